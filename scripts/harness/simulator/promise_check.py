"""Runs `promise_workload` in the simulator, and describes the run to the checker (`checkers.outages`).

Some ordinary scenarios include the workload, under their arbitrary faults. Others have just one of `OUTAGES`, with
three replicas and the product's own timeouts, so that the checker knows which replicas a client can reach.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import Final, NamedTuple

from kvclient import Kv
from kvclient.wire.values import body_content, content_payload
from kvnode.core.model.record import KeyState, entry_body
from kvnode.testing.checker.operation import Operation, Value
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from kvnode.testing.simulation.loop import EPOCH_S
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.checkers.outages import Conditions, Kind, Outage
from scripts.harness.promise_workload import PATTERNS, PREFIX, PromiseWorkload, patterns
from scripts.harness.simulator.evictions import Evictions
from scripts.harness.simulator.faults import ALL_GROUPS, PERMANENT, clocks_are_correct
from scripts.harness.simulator.long_faults import LONG, LongFault
from scripts.harness.simulator.scenario import Action, Cluster, Fault, Scenario
from scripts.harness.simulator.slow_links import SlowLinks
from scripts.harness.simulator.violation import fail_check

ONSET_MS: Final = 700.0
OUTAGE_MS: Final = 4000.0
AFTER_MS: Final = 2000.0
CLIENTS: Final = 3
_TIMEOUT_S: Final = 3.0
_BACKLOG_BYTES_PER_S: Final = 30_000
"""The bandwidth towards a node that returns, in half of the runs. Its few hints then take as long as a real backlog."""
_RECOVERY_S: Final = 10.0
"""The time after a fault within which silent links are replaced and hints are delivered."""
_NEAR_BUDGET: Final = 0.75
"""The fraction of its budget from which a store on disk may evict. Nodes also count writes that are not on disk yet."""
_ROW_PREFIX: Final = f"default\0{PREFIX}".encode()


class OutagePlan(NamedTuple):
    """How to cause one kind of outage."""

    kind: Kind
    fault: str
    amounts: tuple[float, ...] = (0,)
    nodes: int = 1


OUTAGES: Final = {
    "killed": OutagePlan(Kind.UNREACHABLE, "crash", (0, ALL_GROUPS)),
    "frozen": OutagePlan(Kind.UNREACHABLE, "pause"),
    "cut off": OutagePlan(Kind.CUT_OFF, "partition"),
    "slow links": OutagePlan(Kind.SLOW, "slow node", (100, 1000)),
    "slow disk": OutagePlan(Kind.SLOW, "slow disk", (200, 1000)),
    "two down": OutagePlan(Kind.TWO_DOWN, "crash", (0, ALL_GROUPS), nodes=2),
}


def with_outage(rng: random.Random, seed: int, name: str, bytes_max: int = 0, size: int = 3) -> Scenario:
    """Return a scenario in which clients run the workload before, during and after one of `OUTAGES`.

    With `bytes_max`, their store evicts. `size` is the number of nodes.
    """
    plan = OUTAGES[name]
    onset_ms, nodes = round(ONSET_MS * rng.uniform(1, 1.3), 3), tuple(sorted(rng.sample(range(size), plan.nodes)))
    faults = [Fault(plan.fault, onset_ms, OUTAGE_MS, nodes, rng.choice(plan.amounts))]
    if plan.kind in (Kind.UNREACHABLE, Kind.CUT_OFF) and rng.random() < 0.5:
        links = [(other, nodes[0]) for other in range(size) if other != nodes[0]]
        faults += [Fault("narrow link", onset_ms + OUTAGE_MS, AFTER_MS, link, _BACKLOG_BYTES_PER_S) for link in links]
    cluster = Cluster(
        size, is_fifo=rng.random() < 0.5, delay_ms=rng.choice(((0.1, 1.0), (2.0, 5.0))), bytes_max=bytes_max
    )
    return Scenario(seed, cluster, ((Action("outage", (PREFIX,), option=name),),) * CLIENTS, tuple(faults))


def with_promises(rng: random.Random, scenario: Scenario, names: tuple[str, ...] = ()) -> Scenario:
    """Replace some reads and writes by patterns of the workload, drawn from `names` if there are any.

    A scenario is returned unchanged if it rejects eventual writes, if only hints repair it, or if it combines purges
    with wrong clocks (R37).
    """
    cluster = scenario.cluster
    if cluster.mix != "allow" or not cluster.compares or (cluster.gc_grace_s and not clocks_are_correct(scenario)):
        return scenario
    drawn = iter(lambda: rng.choice(names), None) if names else patterns(rng)

    def convert(acts: tuple[Action, ...]) -> Iterator[Action]:
        for position, act in enumerate(acts):
            if act.f in ("watch", "watch prefix", "lock") or rng.random() < 0.2:
                yield act
            elif not position or rng.random() < 0.6:  # the others are dropped, because a pattern has several calls
                yield Action("promise", (PREFIX,), timeout_ms=act.timeout_ms, pause_ms=act.pause_ms, option=next(drawn))

    return replace(scenario, clients=tuple(tuple(convert(acts)) for acts in scenario.clients))


def with_calls(rng: random.Random, acts: tuple[Action, ...], count: int) -> tuple[Action, ...]:
    """Insert `count` everyday strong calls among a client's calls, and make half of its eventual deletes by prefix."""
    calls = list(acts)
    for at, act in enumerate(acts):
        if count and act.f == "delete" and not act.strong and rng.random() < 0.5:
            calls[at] = replace(act, option="delete prefix")
    for _ in range(count):
        act = Action("promise", (PREFIX,), timeout_ms=rng.choice((300, 600)), option="everyday")
        calls.insert(rng.randrange(len(calls) + 1), act)
    return tuple(calls)


class PromiseCheck:
    """The workload of one run, and what the checker needs to know about the run."""

    def __init__(self, world: SimWorld, scenario: Scenario) -> None:
        self._world, self._scenario = world, scenario
        self._rng = world.stream("promises")
        cluster = scenario.cluster
        epoch_s = WALL_EPOCH_MS / 1000 - EPOCH_S
        self.workload = PromiseWorkload(
            world.loop.time, epoch_s, self._rng, cluster.replicas, w_is_majority=cluster.w_is_majority
        )
        self._outage = next((act.option for acts in scenario.clients for act in acts if act.f == "outage"), "")
        self._long = LongFault(scenario, self.workload, self._rng, world.loop.time) if self._outage == LONG else None
        self.began_s = self.healed_s = 0.0
        """When the faults' schedule began, and when the last fault ended."""
        self._stored_s: dict[Value, float] = {}
        self._evictions = Evictions("default")
        self._sizes: dict[bytes, dict[int, int]] = {}
        """In a store that evicts, the size of each key on each replica's disk."""
        self._full_s: list[tuple[float, float]] = []
        self.slow_links = SlowLinks(world)

    async def run_through_outage(self, kv: Kv, client: str) -> None:
        """Run patterns until a while after the scenario's outage.

        Most of them run around its start and its end. Keys are handed over during the outage, and taken over after it.
        """
        if self._long is not None:
            await self._long.run(kv, client, self.began_s)
            return
        loop, rng = self._world.loop, self._rng
        began_s = self.began_s + min((fault.at_ms for fault in self._scenario.faults), default=0.0) / 1000
        ended_s = began_s + OUTAGE_MS / 1000
        async with asyncio.TaskGroup() as group:  # a call that waits for the affected node must not delay the others
            while (now_s := loop.time()) < ended_s + AFTER_MS / 1000:
                names = [name for name in PATTERNS if not name.endswith("over")]
                if ended_s - 1.5 < now_s and rng.random() < 0.6:
                    names = ["hand over" if now_s < ended_s else "take over"]
                elif -0.2 < now_s - began_s < 0 and rng.random() < 0.5:
                    names = ["abandon"]  # its third call then falls into the start of the outage
                elif 0 < now_s - began_s < 1.5 and rng.random() < 0.4:
                    names = ["write and depend"]  # the client moves to another node between its calls
                group.create_task(self.workload.operate(kv, client, rng.choice(names), _TIMEOUT_S))
                is_busy = -0.2 < now_s - began_s < 0.3 or -0.1 < now_s - ended_s < 1.0
                await asyncio.sleep(rng.expovariate(20.0 if is_busy else 5.0))

    def on_durable(self, replica: int, key: bytes, key_state: KeyState) -> None:
        """Note when the value of an eventual write first reaches a disk, and when the store is full."""
        if self._scenario.cluster.bytes_max:
            self._evictions.on_durable(key, key_state)
            self._measure(replica, key, key_state)
        if key.startswith(_ROW_PREFIX, 2) and (content := body_content(entry_body(key_state.overlay))):
            self._stored_s.setdefault(value := int(content_payload(content)), self._world.loop.time())
            if self._long is not None:
                self._long.on_stored(replica, value)

    def _measure(self, replica: int, key: bytes, key_state: KeyState) -> None:
        """Follow the store's size without the nodes' counts. A key counts with its largest value on any disk."""
        bodies = (key_state.accepted.body, key_state.committed.body, entry_body(key_state.overlay))
        value_bytes = max(len(body_content(body)) for body in bodies)
        self._sizes.setdefault(key, {})[replica] = len(key) + value_bytes if value_bytes else 0
        size_bytes = sum(max(sizes.values()) for sizes in self._sizes.values())
        is_full = size_bytes >= _NEAR_BUDGET * self._scenario.cluster.bytes_max
        if is_full != (bool(self._full_s) and self._full_s[-1][1] == inf):
            now_s = self._world.loop.time()
            self._full_s.append((now_s, inf) if is_full else (self._full_s.pop()[0], now_s))

    async def read_finally(self, kv: Kv, timeout_s: float) -> None:
        """Make the final read of every key, retrying for up to `timeout_s`."""
        loop = self._world.loop
        for key in self.workload.keys:
            end_s = loop.time() + timeout_s
            while not (call := await self.workload.read_finally(kv, key, timeout_s)).is_ok:
                if loop.time() > end_s:
                    fail_check("read fails after all faults have ended", f"strong read of {key}: {call.error}")
                await asyncio.sleep(0.25)

    def may_evict(self, write: Operation, read: Operation) -> bool:
        """Return whether the store has evicted `write`, and was near its budget before `read` ended."""
        was_full = any(from_s < read.return_s and write.call_s < until_s for from_s, until_s in self._full_s)
        return was_full and self._evictions.has_evicted(write)

    def may_be_lost_hint(self, write: Operation) -> bool:
        """Return whether the only copy of `write` may have been a hint on a node that is no replica (R114)."""
        cluster = self._scenario.cluster
        may_be_hint = write.copies == 0 and cluster.nodes + cluster.spares > cluster.replicas
        return may_be_hint and any(self._outages(None)) and self._stored_s.get(write.value, inf) >= self.healed_s

    def conditions(self) -> Conditions:
        """Return what is known about the run."""
        scenario = self._scenario
        conditions = Conditions(
            list(self._outages(OUTAGES[self._outage].kind if self._outage in OUTAGES else None)),
            scenario.cluster.replicas,
            spread_s=0.5 if scenario.cluster.limits else 0.1,  # some limits delay commits
            arrived_s=self._stored_s | (self.workload.deadlines_s if clocks_are_correct(scenario) else {}),
            no_quorum_s=self.slow_links.periods_s,
        )
        return conditions if self._long is None else replace(conditions, held_s=self._long.held_s)

    def _outages(self, kind: Kind | None) -> Iterator[Outage]:
        """Yield the run's outages. `kind` is that of a scenario from `with_outage`."""
        scenario = self._scenario
        is_overloaded = scenario.cluster.limits.get("requests_in_flight_max", inf) < 100
        is_damaged = any(fault.kind in PERMANENT for fault in scenario.faults)
        if scenario.changes or scenario.settings or is_overloaded or is_damaged or not clocks_are_correct(scenario):
            yield Outage(Kind.OTHER, -inf, inf, inf)
        for fault in scenario.faults[:1] if kind else scenario.faults:
            began_s = self.began_s + fault.at_ms / 1000
            ended_s = min(began_s + fault.for_ms / 1000, self.healed_s)
            if began_s < self.healed_s:
                other = Kind.FULL_DISK if fault.kind == "full disk" else Kind.OTHER
                yield Outage(kind or other, began_s, ended_s, ended_s + _RECOVERY_S)
