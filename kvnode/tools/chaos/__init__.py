"""`kvnode chaos`: `run` tests a `program` on a temporary cluster under faults, until its `timer` ends.

`workload` is the default program. `gateway` serves programs that use Dapr's API, and `ticker` shows the faults.
`program_watchdog` stops the program. `sweep` runs the program once for each call and fault instead.
"""
