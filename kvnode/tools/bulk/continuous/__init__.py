"""`kvnode backup --follow`, and the SQLite file that it writes: a series of snapshots, each of which is a *point*.

`layout` is the file format, and `point` describes one point. `slots` holds the values. `writer` adds points, each as a
`draft`, and removes them by `erasure`, for which `space` keeps room. `reader` reads them, also while the follower
writes. `verification` checks the whole file, and `comparison` checks one point against a snapshot. `choice` selects the
point for `--at`, `overview` describes the file, and `history` lists a key's changes. `extraction` writes a point as an
ordinary backup.

Start with `follower`, the command's loop. It stays with one cluster by its `identity`, and backs off as its `schedule`
says, for which `copies` asks the nodes. `increments` reads the keys of a snapshot that have changed, and falls back to
`whole_read`, with which `audit` compares a point now and then. Between two points, `upkeep` frees space.
"""
