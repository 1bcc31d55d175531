"""`kvnode chaos`: `run` tests a `program` on a temporary cluster under faults, until its `timer` ends.

`workload` is the default program.
"""
