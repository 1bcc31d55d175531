"""A node's durable storage: the stored state (*row*) of each key, and the data directory (R1, R45-R48).

`engine` defines the interface. `disk` implements it on disk, and `memory` implements it for tests and simulation.
`row_codec` defines the row format, and `data_dir` manages the directory's lock and identity.

On disk, `logged_rows` writes each row to the node's own write-ahead `log`, and later moves it to a `database`. That is
either `rocksdb` or `sqlite`, and `backends` chooses between them. `offline` reads the rows of a stopped node.

This package depends on the value types of `kvnode.core`, but not on messages, peers or protocol logic. A node's only
threads are in this package, and every callback runs on the event loop.
"""
