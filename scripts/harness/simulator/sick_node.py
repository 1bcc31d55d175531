"""Scenarios in which one node is sick, but not dead, and the check that applications do not notice.

Such a scenario has no other fault, and runs with the product's own timeouts. Its ordinary clients are checked for
safety as in any run. An additional client is a canary (`scripts.harness.availability`). With a sick disk, a second
canary is pinned to that node.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from kvclient import Kv
from scripts.harness import availability
from scripts.harness.simulator.scenario import Action, Cluster, Fault, Scenario
from scripts.harness.simulator.violation import fail_check

ONSET_MS: Final = 1500.0
SICK_MS: Final = 4500.0
SHAPES: Final = ((3, 3, 2, 2), (3, 3, 2, 2), (5, 3, 2, 2), (5, 5, 3, 3))
"""Choices for (nodes, N, Q1, Q2), all of which tolerate one failure."""
_SLOW_S: Final = 0.08
"""A healthy call takes a few milliseconds, and one that waits for the sick node takes at least 100."""
_SLOW_SHARE_MAX: Final = 0.02
_PAUSED_MS, _RUNNING_MS = 300.0, 33.0

Sickness = Callable[[int, int, int], Iterable[Fault]]
"""Returns the faults that make a node sick, given its index, the number of nodes, and that of nodes and clients."""


def _throughout(kind: str, amount: float = 0.0) -> Sickness:
    return lambda node, nodes, hosts: [Fault(kind, ONSET_MS, SICK_MS, (node,), amount)]


def _links(kind: str, node: int, hosts: int, amount: float) -> list[Fault]:
    pairs = [pair for other in range(hosts) if other != node for pair in ((node, other), (other, node))]
    return [Fault(kind, ONSET_MS, SICK_MS, pair, amount) for pair in pairs]


def _starved(node: int, nodes: int, hosts: int) -> list[Fault]:
    period_ms = _PAUSED_MS + _RUNNING_MS
    return [Fault("pause", ONSET_MS + n * period_ms, _PAUSED_MS, (node,)) for n in range(int(SICK_MS / period_ms) + 1)]


DISK_SICKNESSES: Final[dict[str, Sickness]] = {
    "hanging sync": _throughout("held disk"),
    "syncs of 200 ms": _throughout("slow disk", 200),
    "syncs of 2 s": _throughout("slow disk", 2000),
}
SICKNESSES: Final[dict[str, Sickness]] = {
    **DISK_SICKNESSES,
    "starved process": _starved,
    "cut off from peers": _throughout("partition"),
    "delayed by 100 ms": lambda node, nodes, hosts: _links("slow link", node, hosts, 100),
    "large values on slow links": lambda node, nodes, hosts: _links(
        "narrow link", node, nodes, availability.SLOW_LINK_BYTES_PER_S
    ),
}


def with_sick_node(rng: random.Random, healthy: Scenario, sickness: str) -> Scenario:
    """Add one of `SICKNESSES`, and the canaries, to a scenario without faults."""
    drawn = healthy.cluster
    cluster = Cluster(drawn.nodes, drawn.replicas, drawn.q1, drawn.q2, is_fifo=drawn.is_fifo, merges=True)
    node, end_ms = rng.randrange(cluster.nodes), ONSET_MS + SICK_MS
    canary = Action("canary", ("s0",), timeout_ms=round(end_ms + 1000 * availability.LARGE_TIMEOUT_S))
    clients = [*healthy.clients, (replace(canary, option="large" if sickness.startswith("large") else ""),)]
    faults = list(SICKNESSES[sickness](node, cluster.nodes, cluster.nodes + len(clients)))
    if sickness in DISK_SICKNESSES:
        faults.insert(0, Fault("steered", 0.0, end_ms, (node,), len(clients)))
        clients.append((replace(canary, option="pinned"),))
    return Scenario(healthy.seed, cluster, tuple(clients), tuple(faults))


async def run_canary(kv: Kv, act: Action, now_s: float) -> None:
    """Run a canary from the start of the scenario, which is `now_s`, until shortly before the node recovers."""
    canary = availability.Canary(
        kv, f"canary {act.option}", "counter", is_pinned=act.option == "pinned", is_large=act.option == "large"
    )
    await canary.run((ONSET_MS + SICK_MS) / 1000 - 0.5)
    for message in availability.violations(canary.calls, now_s + ONSET_MS / 1000, _SLOW_S, _SLOW_SHARE_MAX):
        fail_check("a healthy majority does not keep serving", message)
