"""Play steps on a cluster, end their faults, and check the history and the replicas' convergence."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from msgspec import structs

from kvnode.core.membership import pack_ring
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.paxos.register import exposed_body
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.testing.checker.guarantees import first_violation
from kvnode.testing.checker.history import Recorder
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.rules import ExtraRule, Setup
from kvnode.testing.simulation.world import SimHost
from scripts.harness.search.calls import CALLS, Call
from scripts.harness.search.cluster import ROWS, Cluster, value_of
from scripts.harness.search.holds import Chooser, Holds
from scripts.harness.search.script import KEYS, Start, Step
from scripts.harness.simulator.membership import REPLY_TIMEOUT_S
from scripts.harness.simulator.violation import fail_check

CONVERGENCE_S: Final = 45
"""The time after the last fault within which the replicas must agree on the last write."""
CLOCK_OFFSET_MS: Final = 200
_CLOCK_ERROR_S: Final = 2.5 * CLOCK_OFFSET_MS / 1000
_AFTER_CALL_S: Final = 0.002
"""The pause after a call. The slower replicas receive its requests meanwhile, but not its commit notification."""
_START: Final = ExtraRule("start", "Every call follows the start state.", lambda a, b: a.client == "start")


def _overlaps(start: Start, a: Operation, b: Operation) -> bool:
    """Return whether the condition `b` consults a copy of `a`. A history does not have the store's R (R215)."""
    is_earlier_write = a.may_change and a.return_s < b.call_s
    return is_earlier_write and b.is_checked and b.mode != "strong" and start.r > max(1, start.n - (a.copies or 0))


class Scenario:
    """One scenario in progress. It uses up its cluster."""

    def __init__(self, cluster: Cluster, holds: Holds) -> None:
        self.cluster, self.holds, self._world = cluster, holds, cluster.world
        self._played: list[tuple[Step, list[str]]] = []
        start = cluster.start
        rules = _START, ExtraRule("condition", "A condition follows a write if W + R > N.", partial(_overlaps, start))
        self.setup = Setup(start.n, start.q1, start.q2, clock_error_s=_CLOCK_ERROR_S, extra_rules=rules)
        self.on_step: Callable[[Step], None] | None = None
        self._recorder = Recorder(self.now_ns)
        self._sessions = {name: client.session() for name, client in cluster.clients.items()}
        self._calls: dict[int, Call] = {}
        self._tasks: list[asyncio.Task[None]] = []
        for key, item in cluster.items.items():
            ttl_ms = int(key == "a" and start.state == "expiring")
            self._recorder.ok(self._recorder.invoke("start", "write", key, item.value, ttl_ms=ttl_ms), etag=item.etag)

    def now_ns(self) -> int:
        """Return the time of the history's clock."""
        return round(self._world.now_ms * 1e6)

    @property
    def steps(self) -> tuple[Step, ...]:
        """The steps so far, each with the points that it has actually held."""
        return tuple(structs.replace(step, hold=tuple(held)) for step, held in self._played)

    @property
    def is_calling(self) -> bool:
        """Whether a call has not returned yet."""
        return not all(task.done() for task in self._tasks)

    def results(self) -> dict[int, str]:
        """Describe the outcome of each call, by the index of its step."""
        operations = self._recorder.operations
        return {
            at: "; ".join({operations[i].key: str(operations[i]).partition(" -> ")[2] for i in call.indexes}.values())
            for at, call in self._calls.items()
        }

    def history(self) -> list[Operation]:
        """Return the operations. A transaction counts as committed on all keys once a call has seen its value."""
        operations = self._recorder.operations
        for call in self._calls.values():
            if call.has_warned:
                operations[call.indexes[0]] = replace(operations[call.indexes[0]], mode="eventual", copies=0)
            if call.step.parts and (
                seen := [each.return_ns or 0 for each in operations if each.saw == call.step.value]
            ):
                for at in call.indexes:
                    if operations[at].status == "info" and operations[at].may_change:
                        operations[at] = replace(
                            operations[at], status="ok", return_ns=min(seen), client="", session=""
                        )
        return operations

    async def play(self, step: Step, chooser: Chooser | None = None) -> None:
        """Play one step. `chooser` may hold further points."""
        if self.on_step is not None:
            self.on_step(step)
        self.holds.begin(step, chooser)
        self._played.append((step, self.holds.reached))
        if step.name in CALLS:
            self._calls[len(self._played) - 1] = await self._call(step)
        elif step.name in EVENTS:
            EVENTS[step.name](self, step)
            await asyncio.sleep(step.ms / 1000)
        else:
            raise ValueError(f"there is no step {step.name!r}: use one of {', '.join([*CALLS, *EVENTS])}")

    async def _call(self, step: Step) -> Call:
        client = (self._sessions if step.level == "session" else self.cluster.clients)[step.by]
        calls = [Call(step, self.cluster.start, client, self._recorder) for _ in range(step.times)]
        self._tasks += [self._world.loop.start_task(self._world.clients[step.by], call.run()) for call in calls]
        await asyncio.wait(self._tasks[-step.times :], timeout=step.ms / 1000)
        await asyncio.sleep(_AFTER_CALL_S)
        return calls[-1]

    # -- the end

    async def finish(self) -> None:
        """End all faults, wait until the replicas agree, and read the keys. Raises Violation."""
        self.holds.begin(Step("wait"), None)
        for name in list(self.holds.active):
            self.holds.release(name)
        until_s, pause_s = self._world.loop.now_s + CONVERGENCE_S, 0.025
        while self._world.loop.now_s < until_s:
            await asyncio.sleep(pause_s)
            pause_s *= 1.2
            if not self._unfinished():
                # The replicas may agree before a former replica or a hint has delivered the last write.
                finals = [self.read_of(key, self._values(key)[0], is_final=True) for key in KEYS]
                if first_violation([*self.history(), *finals], self.setup) is None:
                    break
                self._check(self.history())
        else:
            self._check(self.history())
        if reason := self._unfinished():
            fail_check("convergence", f"{reason}, {CONVERGENCE_S} s after the last fault")
        read = await self._call(Step("get_many", ",".join(KEYS), by="zone-n2", level="strong", ms=6000))
        history = [replace(each, is_final=True) if each.index in read.indexes else each for each in self.history()]
        self._check(history)
        if not all(history[at].is_ok for at in read.indexes):
            fail_check("liveness", "a strong read fails after the last fault")

    def read_of(self, key: str, value: int | None, **fields: Any) -> Operation:
        """Return the operation of a read that would return `value` now."""
        now_ns = self.now_ns() + 1000  # after the operations of this instant
        return Operation(-2, -2, "read", key, call_ns=now_ns, return_ns=now_ns, status="ok", saw=value, **fields)

    def _check(self, history: list[Operation]) -> None:
        if finding := first_violation(history, self.setup):
            fail_check(finding.checker, f"key {finding.key}, {finding.message}")

    def _values(self, key: str) -> list[int | None]:
        return [value_of(exposed_body(row)) for row in self.cluster.rows(key).values()]

    def _unfinished(self) -> str:
        if self.is_calling:
            return "a call has not returned"
        if not all(host.is_serving and not host.node.view.membership.is_joint for host in self.cluster.owners()):
            return "a replica does not serve, or its ring is still joint"
        if any(host.node.view.of_key(ROWS["a"]).members & ~host.node.peers.up for host in self.cluster.owners()):
            return "a replica has no link to another"
        for key in KEYS:
            if len(set(values := self._values(key))) > 1:
                return f"the replicas of {key} have the values {values}"
            rows = self.cluster.rows(key).values()
            if any(row.accepted_ballot and value_of(row.accepted.body) != values[0] for row in rows):
                return f"a replica of {key} has an undecided proposal with another value"
            if any(map(has_write_intent, rows)):
                return f"a transaction still locks {key}"
        return ""

    # -- events

    def _crash(self, step: Step, *, keep_unsynced: int | None, restarts: bool) -> None:
        for host in map(self._world.host, step.on.split(",")):
            if host.is_up:
                self._world.crash(host.index, keep_unsynced=keep_unsynced)
                self.holds.release(f"disk-{host.name}")
                self.holds.active[f"down-{host.name}"] = partial(self._start, host)
            if restarts:
                self.holds.release(f"down-{host.name}")

    def _start(self, host: SimHost) -> None:
        if not host.has_left:
            self._world.start(host.index)

    def _isolate(self, step: Step) -> None:
        self.holds.active[f"isolated-{step.on}"] = self._block_wires
        self._block_wires()

    def _block_wires(self) -> None:
        isolated = {name for name in self.cluster.names if f"isolated-{name}" in self.holds.active}
        for one in self.cluster.names:
            for other in self.cluster.names:
                self._world.network.wire(one, other).is_blocked = one in isolated or other in isolated

    def _fill_disk(self, step: Step) -> None:
        disk = self._world.host(step.on).disk
        disk.is_full = True
        self.holds.active[f"full-{step.on}"] = partial(setattr, disk, "is_full", False)

    def _set_clock(self, step: Step) -> None:
        self._world.host(step.on).clock.offset_ms = step.value

    def _change_ring(self, step: Step) -> None:
        self._request(step, m.ChangeMembership(0, step.name, step.on, "", 0, b""))

    def _resize(self, step: Step) -> None:
        n, ring = step.value, self.cluster.owners()[0].node.view.membership.ring
        ring = ring._replace(stores=dict.fromkeys(ring.stores, Quorums(n, n // 2 + 1, n // 2 + 1)))
        self.setup = replace(self.setup, replicas=max(n, self.setup.replicas))
        self._request(step, m.ChangeMembership(0, "apply", "", "", 0, pack_ring(ring)))

    def _request(self, step: Step, request: Any) -> None:
        """Send an operator's request through the step's client. The node may refuse it."""

        async def send() -> None:
            links = self.cluster.clients[step.by]._pool.links.values()
            if link := next((link for link in links if link.is_open), None):
                await link.send_request(request, self._world.loop.now_s + REPLY_TIMEOUT_S)

        self._tasks.append(self._world.loop.start_task(self._world.clients[step.by], send()))


EVENTS: Final[dict[str, Callable[[Scenario, Step], None]]] = {
    "wait": lambda scenario, step: None,
    "release": lambda scenario, step: scenario.holds.release(step.on),
    "reset": lambda scenario, step: scenario.holds.reset(step.on),
    "kill": partial(Scenario._crash, keep_unsynced=None, restarts=False),
    "restart": partial(Scenario._crash, keep_unsynced=None, restarts=True),
    "power_off": partial(Scenario._crash, keep_unsynced=0, restarts=False),
    "power_cycle": partial(Scenario._crash, keep_unsynced=0, restarts=True),
    "isolate": Scenario._isolate,
    "fill_disk": Scenario._fill_disk,
    "set_clock": Scenario._set_clock,
    "repair": lambda scenario, step: scenario._request(step, m.AntiEntropyRequest(0, 1, "")),
    "join": Scenario._change_ring,
    "leave": Scenario._change_ring,
    "abort": Scenario._change_ring,
    "resize": Scenario._resize,
}
"""The steps that are not calls."""
