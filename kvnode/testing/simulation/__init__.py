"""Deterministic simulation: real nodes and clients in one process, with virtual time, network and disks.

One seed determines the whole run. Start with `world`. Workloads and correctness checks are in `kvnode.testing` and
`scripts/harness/simulator`.
"""
