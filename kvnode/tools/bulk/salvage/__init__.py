"""`kvnode salvage`: write a backup from the data directories of stopped nodes. Start with `salvage`.

The copies of a key are merged by `backup.replica_merge`, as those of a snapshot are.
"""
