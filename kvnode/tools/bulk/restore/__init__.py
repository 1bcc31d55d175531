"""The three ways to restore a backup.

`restore` fills an empty cluster. `restore_part` restores a `part`, such as a store or a prefix, into a cluster that is
in use, and `preview` shows what that would change. `restore_directories` builds the data directories of a new
cluster. `from_point` gives the first two an ordinary backup of one point of a continuous backup.
"""
