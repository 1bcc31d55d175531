"""The programs with which people operate and study a cluster. No node depends on them.

`cli` defines the `kvnode` command. `admin` locates and diagnoses a cluster, `bulk` imports, exports, backs up and
restores data, and `lab` has the experiments. The work of a new command belongs here, unless the nodes must do it.
"""
