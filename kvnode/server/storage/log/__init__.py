"""The node's own write-ahead log, which stands in front of either database (R45, R93, R118).

`logged_rows` appends each group commit to the log, keeps its rows in memory (`pending_rows`), and later moves them to
the database. `records` is the byte layout, `files` has the system calls, `writer` appends, and `recovery` replays.
"""
