"""A node's durable storage: its rows and its data directory (R1, R45-R48).

`engine` defines the interface. `rocksdb` implements it on disk, and `memory` implements it for tests and simulation.
`row_codec` defines the row format, and `data_dir` manages the directory's lock and identity.

This package depends on the value types of `kvnode.core`, but not on messages, peers or protocol logic. A node's only
threads are in `rocksdb`, and every callback runs on the event loop.
"""
