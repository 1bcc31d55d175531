"""A node's durable storage: the stored state (*row*) of each key, and the data directory (R1, R45-R48).

`engine` defines the interface. `rocksdb` implements it on disk, and `memory` implements it for tests and simulation.
`row_codec` defines the row format, and `data_dir` manages the directory's lock and identity.

On disk, `logged_rows` writes each row to the node's own write-ahead log (the `log_` modules), and later moves it to
RocksDB (`database`). The `wal_` modules read RocksDB's own log, which releases 0.1 and 0.2 used. `start_check` inspects
a database before a start, and `offline` rescues the intact rows of a damaged one. Both open it through `views`, which
leaves its files unchanged.

This package depends on the value types of `kvnode.core`, but not on messages, peers or protocol logic. A node's only
threads are in this package, and every callback runs on the event loop.
"""
