"""The RocksDB database, which is the default. Only this package imports `rocksdict`.

`database` reads and writes rows. `start_check` inspects a database before a start, and `offline` rescues the intact
rows of a damaged one. Both open it through `views`, which leaves its files unchanged.
"""
