"""The node's own write-ahead log, which stands in front of either database (R45, R93, R118).

`records` is the byte layout, `files` has the system calls, `writer` appends, and `recovery` replays. `pending_rows`
keeps a segment's rows in memory until they are in the database.
"""
