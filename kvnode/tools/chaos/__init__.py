"""`kvnode chaos`: `run` tests a `program` on a temporary cluster under faults. `workload` is the default program."""
