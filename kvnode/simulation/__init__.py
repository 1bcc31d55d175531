"""Whole nodes and clients in one process, on virtual time, network and disks, all decided by one seed: see `world`.

Leaves to others: what happens in such a world, and what must hold there (`kvnode.testing`, `tests/simulation`).
"""
