"""`kvnode backup`, and the file that it writes. Start with `backup`.

`snapshot` pauses the nodes at one instant, `pacing` reads their rows, and `snapshot_merge` turns the rows into values.
`archive` is the file format, which restore and salvage use too.
"""
