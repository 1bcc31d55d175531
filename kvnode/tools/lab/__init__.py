"""Interactive experiments that demonstrate replication patterns on a real cluster (`kvnode lab`).

`experiments` contains the lessons, `harness` runs the cluster and injects faults, `message_flow` parses the recorded
messages, and `diagrams` draws them.
"""
