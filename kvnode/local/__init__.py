"""Run a cluster on this machine.

`plan` builds the configuration, `supervisor` runs one process per node, `statefile` lets other commands find and
control the supervisor, and `daemon` starts and stops a supervisor in the background. `embedded` is `LocalCluster`.

docs/reference/fault-injection.md lists the names that users' scripts rely on, which must keep working.
"""
