"""Scenarios with one long fault on one node, which test the bound on how stale the default level may be (R185).

Each key is written by one client, and used by another just after the bound has passed. The second client has no version
of the key, so only the nodes can protect it from an outdated copy.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from kvclient import Kv
from kvnode.testing.checker.operation import Operation, Value
from scripts.harness.call_log import Level
from scripts.harness.checkers.outages import BOUND_S
from scripts.harness.promise_workload import PREFIX, PromiseWorkload, Step
from scripts.harness.simulator.faults import CLOCK_FAULTS, KINDS, PERMANENT
from scripts.harness.simulator.scenario import Action, Cluster, Fault, Scenario

LONG: Final = "long"
"""The option of the action "outage" that selects this workload."""
_OF_LINKS: Final = ("one-way", "half-open", "refuse", "slow link", "lossy link", "narrow link", "reset", "bridge")
"""The faults of a link. The bound starts when they end, whereas it holds throughout the fault of a node."""
_STILL_SERVING: Final = ("full disk", "held disk", "slow disk", *CLOCK_FAULTS)
"""The faults during which the bound also holds for a client that reaches only the faulty node."""
_NOT_OF_ONE_NODE: Final = ("ring", "last copy", "steered", "hang up", "client")
FAULTS: Final = tuple(kind for kind in KINDS if kind not in (*_NOT_OF_ONE_NODE, *PERMANENT))
_CLIENTS: Final = 3
_ONSET_MS: Final = 1500.0
_FAULT_MS: Final = 22_000.0
_LEVELS: Final[tuple[Level, ...]] = ("default", "default", "two", "strong", "strong")
_USES: Final = (Step("get", "default"), Step("get", "default"), Step("put", "default"), Step("delete", "default"))
_TIMEOUT_S: Final = 3.0


def with_long_fault(rng: random.Random, seed: int, kind: str) -> Scenario:
    """Return a scenario in which one node, or a link of it, has a fault of this kind for twice the bound."""
    cluster = Cluster(rng.choice((3, 3, 5)), is_fifo=rng.random() < 0.5, delay_ms=rng.choice(((0.1, 1.0), (2.0, 5.0))))
    nodes = tuple(rng.sample(range(cluster.nodes), 2 if kind in _OF_LINKS else 1))
    amount = 0 if kind == "partition" else KINDS[kind].draw(rng, cluster, _CLIENTS)[1]
    faults = [Fault(kind, _ONSET_MS, _FAULT_MS, nodes, amount)]
    if kind in _STILL_SERVING and rng.random() < 0.5:
        faults.append(Fault("steered", 0.0, 2 * _FAULT_MS, nodes, 0))
    return Scenario(seed, cluster, ((Action("outage", (PREFIX,), option=LONG),),) * _CLIENTS, tuple(faults))


class LongFault:
    """The workload of such a scenario, and the time from which the bound covers each of its writes."""

    def __init__(
        self, scenario: Scenario, workload: PromiseWorkload, rng: random.Random, clock_s: Callable[[], float]
    ) -> None:
        self._workload, self._rng, self._clock_s = workload, rng, clock_s
        faults = [fault for fault in scenario.faults if fault.kind != "steered"]
        self._faulty = {node for fault in faults if fault.kind not in _OF_LINKS for node in fault.nodes}
        self._has_faulty_link = any(fault.kind in _OF_LINKS for fault in faults)
        self._ends_s = inf
        self._written: deque[Operation] = deque()
        self._held_s: dict[Value, float] = {}

    async def run(self, kv: Kv, client: str, began_s: float) -> None:
        """Write keys until the fault ends, and use those of the other clients. The run started at `began_s`."""
        self._ends_s, rng = began_s + (_ONSET_MS + _FAULT_MS) / 1000, self._rng
        async with asyncio.TaskGroup() as group:
            while (now_s := self._clock_s()) < self._ends_s + BOUND_S + 2:
                if now_s < self._ends_s:
                    group.create_task(self._write(kv, client))
                for write in list(self._written):
                    if write.client != client and max(write.return_s, self.held_s(write)) + BOUND_S < now_s:
                        self._written.remove(write)
                        group.create_task(self._workload.call(kv, client, write.key, rng.choice(_USES), _TIMEOUT_S))
                await asyncio.sleep(rng.uniform(0.1, 1.2))

    async def _write(self, kv: Kv, client: str) -> None:
        key, step = f"{PREFIX}/{client}/{len(self._workload.log)}", Step("put", self._rng.choice(_LEVELS))
        self._written.append(await self._workload.call(kv, client, key, step, _TIMEOUT_S))

    def on_stored(self, replica: int, value: int) -> None:
        """Note that the value of an eventual write has reached the disk of `replica`."""
        if replica not in self._faulty:
            self._held_s.setdefault(value, self._clock_s())

    def held_s(self, write: Operation) -> float:
        """Return the time from which a node without a fault has held an acknowledged write, with healthy links."""
        held_s = write.return_s if write.is_strong else self._held_s.get(write.value, inf)
        return max(held_s, self._ends_s) if self._has_faulty_link else held_s
