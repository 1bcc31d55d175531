"""The fault-injection harness behind `scripts/chaos.py`.

`cluster` and `disks` inject faults, `nemeses` defines the fault scenarios, and `schedule` orders them. `workload` runs
clients and records their history, and `verdict` checks it with
`kvnode.testing.checker`. `report` renders the results. `perseus` is a separate availability benchmark.
"""
