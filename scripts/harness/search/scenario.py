"""Play steps on a cluster, end their faults, and check the history and the replicas' convergence."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from msgspec import structs

import kvclient
from kvnode.core.membership import pack_ring
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.paxos.register import exposed_body
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.testing.checker.events import Events
from kvnode.testing.checker.guarantees import STEPS_MAX, first_violation
from kvnode.testing.checker.history import Recorder
from kvnode.testing.checker.keyed import by_key
from kvnode.testing.checker.operation import Operation, Value
from kvnode.testing.checker.ordering import Ordering, Verdict
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import RULES, ExtraRule, Setup
from scripts.harness.search.attempts import join_attempts
from scripts.harness.search.calls import CALLS, FENCED, LISTINGS, Call, expiry_ns
from scripts.harness.search.cluster import GRACE_S, PLAIN_CLIENT, Cluster
from scripts.harness.search.crdt_rules import CrdtCheck
from scripts.harness.search.holds import Chooser, Holds
from scripts.harness.search.one_order import as_one_order
from scripts.harness.search.ring_changes import HEALTHY_DELAY_S, RingChanges
from scripts.harness.search.script import Start, Step
from scripts.harness.search.values import recorded, value_of
from scripts.harness.search.version_order import check_version_order
from scripts.harness.simulator.lock_check import LockChecker
from scripts.harness.simulator.membership import REPLY_TIMEOUT_S
from scripts.harness.simulator.node_check import check_node
from scripts.harness.simulator.violation import fail_check

CONVERGENCE_S: Final = 45
"""The time after the last fault within which the replicas must agree on the last write."""
VISIBLE_S: Final = 10
"""The time after which every read sees a write that one replica holds (R185)."""
CLOCK_OFFSET_MS: Final = 200
_CLOCK_ERROR_S: Final = 2.5 * CLOCK_OFFSET_MS / 1000
_AFTER_CALL_S: Final = 0.001
"""The pause after a call. The slower replicas receive its requests meanwhile, but not its commit notification."""
_START: Final = ExtraRule("start", "Every call follows the start state.", lambda a, b: a.client == "start")
_FENCING: Final = ExtraRule("fencing", "The holders of a lock write in turn.", lambda a, b: a.req == b.req == FENCED)
_ROUTINE: Final = ("wait", "retry", "release", "repair", "join", "leave", "abort", "resize")
"""The events that are no faults."""


def _overlaps(start: Start, a: Operation, b: Operation) -> bool:
    """Return whether the condition `b` consults a copy of `a`. A history does not have the store's R (R215)."""
    is_earlier_write = a.may_change and a.return_s < b.call_s
    return (
        is_earlier_write
        and b.is_checked
        and b.mode != "strong"
        and start.read_copies > max(1, start.n - (a.copies or 0))
    )


def _seen_at(operations: list[Operation], value: int) -> list[int]:
    """Return the times at which calls have returned `value`. The result of "exists" is a count, not a value."""
    return [each.return_ns or 0 for each in operations if each.saw == value and each.f != "exists"]


class Scenario:
    """One scenario in progress. It uses up its cluster."""

    def __init__(self, cluster: Cluster, holds: Holds) -> None:
        self.cluster, self.holds, self._world = cluster, holds, cluster.world
        self._played: list[tuple[Step, list[str]]] = []
        start, self._keys = cluster.start, dict.fromkeys(cluster.start.keys)
        condition = ExtraRule("condition", "A condition follows a write if W + R > N.", partial(_overlaps, start))
        self._changes = RingChanges(cluster, self.now_ns)
        handover = ExtraRule("handover", "W + R > N holds outside a membership change.", self._overlaps_again)
        rules = _START, _FENCING, condition, handover
        self.setup = Setup(start.n, start.q1, start.q2, clock_error_s=_CLOCK_ERROR_S, extra_rules=rules)
        self.on_step: Callable[[Step], None] | None = None
        self._recorder, self._locks = Recorder(self.now_ns), LockChecker()
        self._sessions = {name: client.session() for name, client in cluster.clients.items()}
        self._calls: dict[int, Call] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._moving = "token", cluster.clients[PLAIN_CLIENT].session()
        """The name and the latest object of the session that moves between clients."""
        for key, item in cluster.items.items():
            expires_ns = expiry_ns(item)
            ttl_ms = max(1, (expires_ns - self.now_ns()) // 10**6) if expires_ns else 0
            index = self._recorder.invoke("start", "write", key, recorded(item), ttl_ms=ttl_ms)
            self._recorder.ok(index, recorded(item), item.etag)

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

    @property
    def _is_healthy(self) -> bool:
        """Whether the steps so far have had no fault, hold or delay."""
        return all(step.name in (*CALLS, "wait", "retry") and not (held or step.delay) for step, held in self._played)

    @property
    def _has_failure(self) -> bool:
        """Whether a node has had a fault, or a link or disk has stopped for longer than a healthy one may."""
        has_fault = any(step.name not in (*CALLS, *_ROUTINE) for step, _ in self._played)
        return has_fault or self.holds.longest_s > HEALTHY_DELAY_S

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
        if self._has_failure:
            self._changes.excuse(operations)
        for call in self._calls.values():
            for at in call.indexes:
                # Without a fault, every call learns the outcome of an intent in time (R56).
                if call.is_secondary(operations[at].key) and not self._is_healthy:
                    operations[at] = replace(operations[at], may_be_intent=True)
            if len(call.attempts) > 1 and call is call.attempts[0]:
                for history in by_key(operations[at] for attempt in call.attempts for at in attempt.indexes):
                    for each in join_attempts(list(history.operations), has_one_sum=call.type in ("value", "counter")):
                        operations[each.index] = each
            if len(call.step.parts) > 1 and call.type != "counter" and (seen := _seen_at(operations, call.step.value)):
                for at in call.indexes:
                    if operations[at].status == "info" and operations[at].may_change:
                        operations[at] = replace(
                            operations[at], status="ok", return_ns=min(seen), client="", session=""
                        )
        return operations

    def _overlaps_again(self, a: Operation, b: Operation) -> bool:
        """Return whether `b` consults the one copy of `a`, a write that is excused only during a membership change."""
        if not self._changes.counts_again(a, b):
            return False
        reads_all = b.is_read and not b.is_strong and self.setup.access(b, is_write=False).spare == 0
        return reads_all or _overlaps(self.cluster.start, replace(a, copies=1), b)

    async def play(self, step: Step, chooser: Chooser | None = None) -> None:
        """Play one step. `chooser` may hold further points."""
        if self.on_step is not None:
            self.on_step(step)
        if not self.cluster.start.cached:
            self.cluster.evict_rows()
        self.holds.begin(step, chooser)
        self._played.append((step, self.holds.reached))
        if step.name in CALLS:
            self._calls[len(self._played) - 1] = await self._call(step)
        elif step.name == "retry":
            await self._retry(step)
        elif step.name in EVENTS:
            EVENTS[step.name](self, step)
            await asyncio.sleep(step.ms / 1000 if step.us is None else step.us / 1e6)
        else:
            raise ValueError(f"there is no step {step.name!r}: use one of {', '.join([*CALLS, 'retry', *EVENTS])}")

    @property
    def retryable(self) -> Call | None:
        """The last call with an operation id. The client forbids a retry while the first attempt is running."""
        # Under another lease, a retry would be another request.
        calls = (call for call in reversed(self._calls.values()) if call.operation_id and not call.is_fenced)
        return next((call for call in calls if call.attempts[0].has_ended), None)

    async def _retry(self, step: Step) -> None:
        if (earlier := self.retryable) is None:
            return
        first = earlier.attempts[0].step
        again = structs.replace(first, by=step.by, timeout=step.timeout, ms=step.ms, us=step.us)
        if step.keys == first.keys[::-1]:
            again = structs.replace(again, on=step.on, parts=first.parts[::-1])
        self._calls[len(self._played) - 1] = await self._call(again, earlier)

    async def _call(self, step: Step, earlier: Call | None = None) -> Call:
        self._keys |= dict.fromkeys(step.keys)
        session, client = self._session(step)
        calls = [Call(step, self.cluster, client, session, self._recorder, self._locks) for _ in range(step.times)]
        for number, call in enumerate(calls):
            call.number = number
        if earlier is not None:
            calls[0].retry(earlier)
        elif step.id:
            calls[0].operation_id = self._operation_id(step)
        if step.pause is None:
            runs = [self._changes.run(call) for call in calls]
        else:
            runs = [self._run_in_turn(calls, step.pause / 1000)]
        self._tasks += [self._world.loop.start_task(self._world.clients[step.by], run) for run in runs]
        if step.us is None:
            await asyncio.wait(self._tasks[-len(runs) :], timeout=step.ms / 1000)
            await asyncio.sleep(_AFTER_CALL_S)
        elif step.us:  # without any pause, two calls of one client share a frame
            await asyncio.sleep(step.us / 1e6)
        return calls[-1]

    async def _run_in_turn(self, calls: list[Call], pause_s: float) -> None:
        for call in calls:
            await self._changes.run(call)
            await asyncio.sleep(pause_s)

    def _session(self, step: Step) -> tuple[str, kvclient.Session]:
        """Return the name of the step's session, if it has one, and the object through which it calls."""
        if step.level != "session":
            return "", self.cluster.clients[step.by]
        if not step.token:
            return step.by, self._sessions[step.by]
        name, session = self._moving
        if any(call.step.token and not call.has_ended for call in self._calls.values()):
            name += "'"  # the token lacks the result of that call, so another session begins
        self._moving = name, self.cluster.clients[step.by].session(session.token)
        return self._moving

    def _operation_id(self, step: Step) -> kvclient.OperationId:
        if step.id == "new":
            with suppress(kvclient.NotConnected):  # a client without a node has only the saved id
                return self.cluster.clients[step.by].new_operation_id()
        return self.cluster.saved_id.with_sequence(len(self._played))

    # -- the end

    async def finish(self) -> None:
        """End all faults, wait until the replicas agree, and read the keys. Raises Violation."""
        self.holds.begin(Step("wait"), None)
        for name in [name for name in self.holds.active if not name.startswith("down-")]:
            self.holds.release(name)
        if self.holds.active:  # a node that returns would deliver its writes, and so hide that the others do not
            await self._check_survivors()
        for name in list(self.holds.active):
            self.holds.release(name)
        await self._converge()
        arrivals = list(self.holds.arrivals)
        history = await self._final_read("strong")
        if self.cluster.start.type == "value":
            check_version_order(history, self.setup, GRACE_S - _CLOCK_ERROR_S)
        if self._is_healthy:
            self._check_availability()
        for each in by_key(history) if self._is_healthy and self.cluster.start.type == "value" else ():
            replicas = [host.name for host in self.cluster.owners(each.key)]
            if self.violation(as_one_order(each.operations, arrivals, replicas)):
                fail_check("order", f"the calls on key {each.key} met at one healthy node, but fit no single order")
        for host in self._world.hosts:
            if host.is_serving:
                check_node(host)

    def _check_availability(self) -> None:
        """Check that a healthy cluster has served every call. The checker accepts a history in which all calls fail."""
        for call in self._calls.values():
            # A listing fails if its client reaches too few replicas, and the outcome of an old id may be forgotten.
            if call.outage and not (call.step.timeout or call.step.name in LISTINGS or call.step.id == "old"):
                fail_check("availability", f"{call.step.name} fails on a healthy cluster: {call.outage}")

    async def _converge(self) -> None:
        until_s, pause_s = self._world.loop.now_s + CONVERGENCE_S, 0.025
        while self._world.loop.now_s < until_s:
            await asyncio.sleep(pause_s)
            pause_s *= 1.2
            if not self._unfinished():
                # The replicas may agree before a former replica or a hint has delivered the last write.
                finals = [self.read_of(key, self._values(key)[0], is_final=True) for key in self._keys]
                if not any(map(self.contradicts, finals)):
                    break
                self._check(self.history())
        else:
            self._check(self.history())
            if not self._unfinished():
                await self._final_read("eventual")  # a strong read could repair the rows, and so hide their fault
        if reason := self._unfinished():
            fail_check("convergence", f"{reason}, {CONVERGENCE_S} s after the last fault")

    async def _check_survivors(self) -> None:
        """Wait until the running replicas agree. If their rows differ for too long, their reads must agree (R185)."""
        for key in self._keys:
            loop, values, since_s = self._world.loop, self._values(key), self._world.loop.now_s
            while len(set(values)) > 1 and 2 * len(values) > len(self.cluster.owners(key)):
                await asyncio.sleep(0.05)
                if values != (values := self._values(key)):
                    since_s = loop.now_s
                elif loop.now_s > since_s + VISIBLE_S:
                    await self._compare_reads(key)
                    break

    async def _compare_reads(self, key: str) -> None:
        seen = {}
        for node in self.cluster.rows(key):
            call = await self._call(Step("get", key, by=f"reader-{node}", r=1, ms=6000))
            if (read := self._recorder.operations[call.indexes[0]]).is_ok:
                seen[node] = read.saw
        if len(set(seen.values())) > 1:
            fail_check("visibility", f"reads of {key} return {seen}, {VISIBLE_S} s after its last change")

    async def _final_read(self, level: kvclient.Consistency) -> list[Operation]:
        """Read all keys, and return the checked history."""
        read = await self._call(Step("get_many", ",".join(self._keys), by="zone-n2", level=level, ms=6000))
        history = [replace(each, is_final=True) if each.index in read.indexes else each for each in self.history()]
        self._check(history)
        if not all(history[at].is_ok for at in read.indexes):
            fail_check("liveness", f"a read at the level {level} fails after the last fault")
        return history

    def violation(self, history: list[Operation]) -> Finding | None:
        """Return the first violation of the rules for the store's type."""
        if (store_type := self.cluster.start.type) == "value":
            return first_violation(history, self.setup)
        checks = (CrdtCheck(each, self.setup, store_type, self._changes.counts_again) for each in by_key(history))
        return next((finding for check in checks for finding in check.findings()), None)

    def contradicts(self, read: Operation) -> bool:
        """Return whether `read` would break a rule. This is faster than `violation`, which also explains why."""
        operations = [*(each for each in self.history() if each.key == read.key), read]
        if self.cluster.start.type != "value":
            return self.violation(operations) is not None
        return Ordering(Events(by_key(operations)[0], self.setup), RULES).search(STEPS_MAX) is Verdict.CONTRADICTED

    def read_of(self, key: str, value: Value, **fields: Any) -> Operation:
        """Return the operation of a read that would return `value` now."""
        now_ns = self.now_ns() + 1000  # after the operations of this instant
        return Operation(-2, -2, "read", key, call_ns=now_ns, return_ns=now_ns, status="ok", saw=value, **fields)

    def _check(self, history: list[Operation]) -> None:
        if finding := self.violation(history):
            fail_check(finding.checker, f"key {finding.key}, {finding.message}")

    def _values(self, key: str) -> list[Value]:
        return [value_of(exposed_body(row)) for row in self.cluster.rows(key).values()]

    def _unfinished(self) -> str:
        if self.is_calling:
            return "a call has not returned"
        for key in self._keys:
            owners, row_key = self.cluster.owners(key), self.cluster.row_keys[key]
            if not all(host.is_serving and not host.node.view.membership.is_joint for host in owners):
                return "a replica does not serve, or its ring is still joint"
            if any(host.node.view.of_key(row_key).members & ~host.node.peers.up for host in owners):
                return "a replica has no link to another"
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
                self.holds.active[f"down-{host.name}"] = partial(self.cluster.start_node, host)
            if restarts:
                self.holds.release(f"down-{host.name}")

    def _stop(self, step: Step) -> None:
        host = self._world.host(step.on)

        async def restart() -> None:
            await host.stop()
            self.cluster.start_node(host)

        self._tasks.append(asyncio.create_task(restart()))

    def _pause(self, step: Step) -> None:
        index = self._world.host(step.on).index
        self._world.pause(index)
        self.holds.active[f"paused-{step.on}"] = partial(self._world.resume, index)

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

    def _break_disk(self, step: Step) -> None:
        host = self._world.host(step.on)

        def repair() -> None:
            host.disk.is_unreadable = False
            self.cluster.start_node(host)  # a node stops when a read fails (R46)

        host.disk.is_unreadable = True
        self.holds.active[f"broken-{step.on}"] = repair

    def _set_clock(self, step: Step) -> None:
        self._world.host(step.on).clock.offset_ms = step.value

    def _change_ring(self, step: Step) -> None:
        self._request(step, m.ChangeMembership(0, step.name, step.on, "", 0, b""))

    def _resize(self, step: Step) -> None:
        n, ring = step.value, self.cluster.owners()[0].node.view.membership.ring
        ring = ring._replace(stores=dict.fromkeys(ring.stores, Quorums(n, n // 2 + 1, n // 2 + 1)))
        self.cluster.replicas_max = max(n, self.cluster.replicas_max)
        self.setup = replace(self.setup, replicas=self.cluster.replicas_max)
        tombstones = self.cluster.oracle.tombstones
        tombstones.replicas = min(n, tombstones.replicas)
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
    "stop": Scenario._stop,
    "pause": Scenario._pause,
    "isolate": Scenario._isolate,
    "fill_disk": Scenario._fill_disk,
    "break_disk": Scenario._break_disk,
    "set_clock": Scenario._set_clock,
    "repair": lambda scenario, step: scenario._request(step, m.AntiEntropyRequest(0, 1, "")),
    "join": Scenario._change_ring,
    "leave": Scenario._change_ring,
    "abort": Scenario._change_ring,
    "resize": Scenario._resize,
}
"""The steps that are not calls."""
