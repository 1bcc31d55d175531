"""Check that what a node keeps in memory matches its rows. The simulator and the search both end with this."""

from __future__ import annotations

from collections import deque

from kvnode.server.replica.usage import Usage
from kvnode.testing.simulation.world import SimHost
from scripts.harness.simulator.index_check import first_difference
from scripts.harness.simulator.violation import fail_check


def check_node(host: SimHost, *, is_damaged: bool = False) -> None:
    """Check the registers, Merkle trees, usage counts and name index of a serving node. Raises Violation."""
    for register in host.node.registers._cache.values():
        register.invariants()
    trees = host.node.background.trees
    if not is_damaged and not host.node.engine.groups.backlog_bytes:
        counted = _usage_by_store(host)
        for partition in set(trees.partitions) - set(trees.missing):
            deque(trees.build(partition), maxlen=0)  # a rebuild, without its pauses, reveals any drift
        if counted != (actual := _usage_by_store(host)):
            fail_check("usage does not match the rows", f"{host.name} counted {counted}, but has {actual}")
        # Last, because a listing can queue writes, for which a rebuild without pauses would wait forever.
        if difference := first_difference(host):
            fail_check("name index does not match the rows", difference)
    if drifted := trees.drifted:
        fail_check("Merkle tree does not match its rows", f"{drifted} on {host.name}")


def _usage_by_store(host: SimHost) -> dict[str, Usage]:
    return {store: host.node.usage.of(store) for store in host.node.view.stores}
