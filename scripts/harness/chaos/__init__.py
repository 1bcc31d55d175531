"""The fault-injection harness behind `scripts/chaos.py`.

`cluster` and `disks` inject faults, `nemeses` defines the fault scenarios, and `schedule` orders them. `workload` runs
clients and records their history, `client_stats` summarizes it, and `verdict` checks it with
`kvnode.testing.checker`. `report` and `charts` render the results. `perseus` is a separate availability benchmark.
"""
