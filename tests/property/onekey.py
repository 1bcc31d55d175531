"""Randomized model check of one CRDT key, running the real acceptor and proposer code against a reference semantics.

Three replicas apply local operations and run competing rounds. Messages are delayed, duplicated or lost, crashes lose
unsynced state, and the key is deleted, expired and purged. Every visible value is compared with the value that its
operations and their causal histories define, which is computed without joins.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, NamedTuple

from unit.core.builders import ballot

from kvclient.wire.client_messages import CHECK_NONE
from kvclient.wire.crdt import TAG_COUNTER, TAG_SET, TAG_SIBLINGS, decode
from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, body_content, body_is_absent
from kvnode.core.model import crdt
from kvnode.core.model.crdt import DELETES, CrdtOp, Origin
from kvnode.core.model.dedup import KEEP_AFTER_DEADLINE_MS
from kvnode.core.model.edit import Edit
from kvnode.core.model.hlc import writer_id
from kvnode.core.model.operation import ACCEPT_AGAIN, REWRITE, Operation, identity_read
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry, KeyState
from kvnode.core.model.version import ABSENT_VERSION, ballot_ms, version_timestamp
from kvnode.core.paxos.proposer import CachedPromise, Next, ReplicaState, Round
from kvnode.core.paxos.register import Register, Verdict, remaining_overlay, visible_body
from kvnode.core.purge_plan import COMMIT_DELAY_MS, ripe_ms
from kvnode.core.quorum import Quorums, Voters
from kvnode.server.messages import ADD, PUT, REMOVE

MS = 1_000_000
GRACE_MS = 1000
NODES = range(3)


class Violation(Exception):
    """A replica exposed a wrong value or lost an operation."""


class Event(NamedTuple):
    """One CRDT operation and the version vector that it had seen."""

    action: int
    what: Any
    seen: dict[Any, int]


Events = dict[tuple[Any, int], Event]


def expected_value(tag: int, events: Events) -> Any:
    """Return the value that a set of operations defines, without joins: the latest put plus what it had not seen."""

    def is_seen(dot: Any, by: Events) -> list[Event]:
        return [event for other, event in by.items() if other != dot and dot[1] <= event.seen.get(dot[0], 0)]

    if tag == TAG_COUNTER:
        puts = {dot: event for dot, event in events.items() if event.action == PUT}
        counted = [event.what for dot, event in events.items() if event.action == ADD and not is_seen(dot, puts)]
        return (puts[max(puts)].what if puts else 0) + sum(counted)
    if tag == TAG_SET:
        return sorted({
            element
            for dot, event in events.items() if event.action != REMOVE
            for element in event.what
            if not any(later.action == PUT or element in later.what for later in is_seen(dot, events))
        })  # fmt: skip
    return sorted(event.what for dot, event in events.items() if event.what and not is_seen(dot, events))


def parts(op: CrdtOp, seen: dict[Any, int]) -> list[Event]:
    """Split a CRDT operation into events, one for each element that it adds to a set."""
    if op.tag != TAG_SET or op.action == REMOVE or len(op.operand) < 2:
        return [Event(op.action, op.operand, seen)]
    return [Event(ADD if at else op.action, (element,), seen) for at, element in enumerate(op.operand)]


class Replica:
    """An acceptor with a simulated disk."""

    def __init__(self, node: int) -> None:
        self.node = node
        self.incarnation = self.since = 1
        self.register = Register(EMPTY_KEY_STATE, NO_BALLOT)
        self.disk = EMPTY_KEY_STATE
        self.rows: list[KeyState] = []
        self.cached: CachedPromise | None = None

    def put(self) -> None:
        self.register.pins += 1
        self.rows.append(self.register.latest._replace(promised=self.register.promised))

    def sync(self) -> None:
        for key_state in self.rows:
            self.register.on_durable(key_state)
            self.disk = key_state
        self.rows = []
        self.register.invariants()

    def crash(self, kept: int) -> None:
        self.disk = [self.disk, *self.rows][min(kept, len(self.rows))]
        self.rows, self.cached, self.incarnation = [], None, self.incarnation + 1
        self.since = self.incarnation
        self.register = Register(self.disk, self.disk.promised, self.register.floor)

    def origin(self, timestamp: int) -> Origin:
        node_id = (self.node + 1) << 32
        return Origin(writer_id(node_id, self.incarnation), writer_id(node_id, self.since), timestamp)

    def state(self) -> ReplicaState:
        _, *visible = self.register.durable
        return ReplicaState(*visible, self.register.floor if self.register.is_absent else NO_BALLOT)


class Schedule:
    """One random execution, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.tag = (TAG_COUNTER, TAG_SET, TAG_SIBLINGS)[seed % 3]
        self.now = 0
        self.replicas = [Replica(node) for node in NODES]
        self.late: list[Callable[[], None]] = []
        self.events: Events = {}
        self.lineage: dict[Ballot, Events] = {NO_BALLOT: {}}
        self.acked: list[tuple[Any, int]] = []
        self.checked: set[bytes] = set()
        self.known: dict[Operation, dict[Any, int]] = {}
        self.purge: Iterator[None] | None = None
        self.purged: dict[Any, int] = {}

    # -- Correctness checks

    def check(self, body: bytes, where: str) -> None:
        content = body_content(body)
        if not content or content in self.checked:
            return
        self.checked.add(content)
        state = decode(content)
        known = {(actor, n): self.events[actor, n] for actor, last in state.seen.items() for n in range(1, last + 1)}
        visible, right = state.value, expected_value(self.tag, known)
        if (sorted(visible) if self.tag == TAG_SIBLINGS else visible) != right:
            raise Violation(f"{where} has the value {visible}, but its operations imply {right}")

    # -- Operations

    def draw(self, *, strong: bool) -> CrdtOp:
        rng, expires_ms = self.rng, self.rng.choice((0, 0, MS + self.now + 40))
        if self.tag == TAG_COUNTER:
            if strong and rng.random() < 0.3:
                return CrdtOp(TAG_COUNTER, PUT, rng.choice((0, 5)), expires_ms)
            return CrdtOp(TAG_COUNTER, ADD, rng.randint(1, 99), expires_ms)
        if self.tag == TAG_SET:
            elements = tuple(rng.sample("abc", rng.choice((0, 1, 2))))
            return CrdtOp(TAG_SET, rng.choice((ADD, ADD, REMOVE, PUT)) if elements else PUT, elements, expires_ms)
        self.now += 1
        return CrdtOp(TAG_SIBLINGS, PUT, rng.choice((b"", b"\x00%d" % self.now, b"\x00%d" % self.now)), expires_ms)

    def operate(self, replica: Replica) -> None:
        """Apply an eventual operation to a replica's latest state, durable or not, and send the result
        to the others.
        """
        register, op = replica.register, self.draw(strong=False)
        body = visible_body(register.latest)
        timestamp = max(MS + self.now << 16, version_timestamp(body[:44]) + 1)  # type: ignore[arg-type]
        after = crdt.apply_op(body, op, replica.origin(timestamp))
        if after == body:
            return
        before, state = decode(body_content(body)).seen if body_content(body) else {}, decode(body_content(after))
        actor = next(actor for actor, last in state.seen.items() if last != before.get(actor, 0))
        for number, event in enumerate(parts(op, before), before.get(actor, 0) + 1):
            if (actor, number) in self.events:
                raise Violation("two operations have the same id")
            self.events[actor, number] = event
        entry, born = Entry(b"\x03" + after), self.now
        self.take(replica, entry, born)
        self.late += [lambda other=other: self.take(other, entry, born) for other in self.others(replica)]
        if self.rng.random() < 0.5:
            replica.sync()
            self.acked.append((actor, state.seen[actor]))

    def others(self, replica: Replica) -> list[Replica]:
        return [other for other in self.replicas if other is not replica]

    def take(self, replica: Replica, entry: Entry, born: int) -> None:
        """Store an overlay entry, unless it is so late that it may predate a purge (R37)."""
        key_state = replica.register.latest
        is_known = (
            bool(key_state.committed.body) and not key_state.settled and key_state.committed.version != ABSENT_VERSION
        )
        if (self.now - born <= GRACE_MS or is_known) and replica.register.store(entry) is Verdict.DONE:
            replica.put()

    def round(self, coordinator: Replica, identity: int = 0, op: CrdtOp | None = None) -> None:
        """Start a Paxos round, whose messages are delivered at random later times."""
        op = op or self.draw(strong=True)
        now_ms = MS + self.now
        if identity:
            op = DELETES[self.tag]
            operation = identity_read(identity, 0, now_ms, 5, lambda result: None)
        else:
            edit = Edit(CHECK_NONE, NO_VERSION, b"", 0, crdt_op=op)
            operation = Operation((edit,), b"%08d" % self.now, 1, 1, 0, now_ms, now_ms + GRACE_MS)
        cached, coordinator.cached = None if identity == REWRITE else coordinator.cached, None
        ballots = [
            ballot(2 * self.now, coordinator.node + 1, now_ms),
            ballot(2 * self.now + 1, coordinator.node + 1, now_ms),
        ]
        self.now += 1
        self.known[operation] = self.known_to_two()
        round_ = Round(cached.ballot if cached else ballots[0], ballots[1], [operation], Voters(7, Quorums(3, 2, 2)))
        local = coordinator.register.durable
        has_base = cached and cached.builds_on(local)
        if has_base and round_.begin_cached(cached, local.committed, local.overlay, now_ms) is Next.PROPOSE:
            self.propose(coordinator, round_, op)
            return
        round_ = Round(ballots[0], ballots[1], [operation], Voters(7, Quorums(3, 2, 2)))
        self.late += [lambda other=other: self.prepare(coordinator, other, round_, op) for other in self.replicas]

    def known_to_two(self) -> dict[Any, int]:
        """Return the version vector of the operations that are durable on a majority, which every quorum must see."""
        seen = [
            decode(content).seen for r in self.replicas if (content := body_content(visible_body(r.register.durable)))
        ]
        return {actor: sorted(each.get(actor, 0) for each in seen)[-2] for actor in {*chain(*seen)} if len(seen) > 1}

    def check_result(self, round_: Round, body: bytes, chosen: Ballot) -> None:
        """Check that a round's result includes every operation that was durable on a majority when the round began."""
        self.events |= self.lineage[chosen]
        self.check(body, "the register")
        seen = decode(body_content(body)).seen if body_content(body) else {}
        for actor, number in self.known[round_.operations[0]].items():
            if max(seen.get(actor, 0), self.purged.get(actor, 0)) < number:
                raise Violation("a round missed an operation that was durable on a majority")

    def prepare(self, coordinator: Replica, other: Replica, round_: Round, op: CrdtOp) -> None:
        if other.register.prepare(round_.ballot, 1 << 40, 0) is not Verdict.DONE:
            return
        other.put()
        other.sync()
        state = other.state()

        def promise() -> None:
            step = round_.on_promise(other.node, state, ballot_ms(round_.ballot))
            if step is Next.PROPOSE:
                self.propose(coordinator, round_, op)
            elif step is Next.ANSWERED:
                self.check_result(round_, round_.base.body, round_.base_ballot)

        self.late.append(promise)

    def propose(self, coordinator: Replica, round_: Round, op: CrdtOp) -> None:
        """Record the operations that the register has applied if this record is chosen, and send the Accepts."""
        lineage = self.lineage[round_.ballot] = dict(self.lineage[round_.base_ballot])
        content = body_content(round_.record.body)
        seen = decode(content).seen if content else {}
        actor = max((actor for actor in seen if not int.from_bytes(actor[8:], "big")), default=None)
        new = [n for n in range(1, seen.get(actor, 0) + 1) if not {(actor, n)} & (lineage.keys() | self.events.keys())]
        has_expired = len(new) > len(parts(op, {}))
        if has_expired or (body_is_absent(round_.record.body) and (op.action == REMOVE or not op.operand)):
            new = self.note(lineage, seen, actor, new, DELETES[self.tag])
        self.note(lineage, seen, actor, new, op)
        self.late += [lambda other=other: self.accept(coordinator, other, round_) for other in self.replicas]

    def note(self, lineage: Events, seen: dict[Any, int], actor: Any, new: list[int], op: CrdtOp) -> list[int]:
        """Assign the numbers `new` to the events of an operation, and return the numbers left over.

        If the record was overtaken and cannot be chosen, some of its numbers may already be in use.
        """
        whole = parts(op, {**seen, actor: new[0] - 1}) if new else []
        lineage.update({(actor, number): event for number, event in zip(new, whole, strict=False)})
        return new[len(whole) :]

    def accept(self, coordinator: Replica, other: Replica, round_: Round) -> None:
        register, record = other.register, round_.record
        verdict = register.accept(round_.ballot, record, round_.base_version, round_.next_ballot)
        if verdict not in (Verdict.DONE, Verdict.REPEAT):
            return
        overlay = register.latest.overlay and remaining_overlay(record.body, register.latest.overlay)
        other.put()
        other.sync()

        def accepted() -> None:
            if not round_.tally.won and round_.on_accepted(other.node, overlay) is Next.CHOSEN:
                self.choose(coordinator, round_)

        self.late.append(accepted)

    def choose(self, coordinator: Replica, round_: Round) -> None:
        self.check_result(round_, round_.record.body, round_.ballot)
        if round_.operations[0].identity == REWRITE:
            self.purge = self.purge or self.purge_steps(round_)
        else:
            coordinator.cached = round_.cached_promise()
        self.late += [lambda other=other: self.commit(other, round_) for other in self.replicas]

    def commit(self, other: Replica, round_: Round) -> None:
        if other.register.commit(round_.ballot, round_.record) is Verdict.DONE and self.rng.random() < 0.5:
            other.put()

    # -- Purge (R35)

    def delete_and_purge(self, coordinator: Replica) -> None:
        """Delete the key with no concurrent activity, let its deduplication table expire, and begin its purge."""
        for op, identity in ((DELETES[self.tag], 0), (None, REWRITE)):
            self.exchange()
            self.now += KEEP_AFTER_DEADLINE_MS + GRACE_MS
            self.round(coordinator, identity, op)
            self.exchange()

    def exchange(self) -> None:
        """Deliver all pending messages, and copy every overlay entry to every replica."""
        while self.late:
            self.late.pop(0)()
        for one in self.replicas:
            for other in self.replicas:
                if one.register.latest.overlay:
                    self.take(other, one.register.latest.overlay, self.now)

    def purge_steps(self, round_: Round) -> Iterator[None]:
        """Run the three purge steps, yielding so that other events can interleave. Any replica may abort the purge."""
        body = round_.record.body
        if not body_is_absent(body):
            return
        for actor, last in decode(body_content(body)).seen.items() if body_content(body) else ():
            self.purged[actor] = max(last, self.purged.get(actor, 0))
        for replica in self.replicas:
            self.commit(replica, round_)
            yield
        self.now += COMMIT_DELAY_MS + GRACE_MS + 1  # no replica has dropped an entry since its commit above
        batch = ballot(2 * self.now, 9, MS + self.now)

        def promise(register: Register) -> Verdict:
            is_ripe = register.holds_just(round_.ballot) and ripe_ms(register.latest, GRACE_MS) <= ballot_ms(batch)
            return register.promise_purge(batch) if is_ripe else Verdict.MISMATCH

        for step in (promise, lambda register: register.settle(batch)):
            for replica in self.replicas:
                if step(replica.register) is not Verdict.DONE:
                    return
                self.lineage[batch] = self.lineage[round_.ballot]
                replica.put()
                replica.sync()
                yield
        for replica in self.replicas:
            if replica.register.remove(batch) is Verdict.DONE:
                replica.register.pins += 1
                replica.register.on_durable(EMPTY_KEY_STATE)
                replica.rows, replica.disk = [], EMPTY_KEY_STATE
            yield

    # -- Execution

    def step(self) -> None:
        rng, dice = self.rng, self.rng.random() if self.purge is None or self.rng.random() < 0.2 else 1.0
        replica = rng.choice([*self.replicas, *(each for each in self.replicas if each.cached)])
        if dice < 0.25:
            self.operate(replica)
        elif dice < 0.35:
            self.round(replica)
        elif dice < 0.80:
            for _ in range(min(len(self.late), rng.choice((1, 4, 20)))):
                at = rng.randrange(len(self.late))
                message = self.late[at] if rng.random() < 0.1 else self.late.pop(at)
                if rng.random() < 0.9:
                    message()
        elif dice < 0.86:
            replica.sync()
        elif dice < 0.90:
            replica.crash(rng.randint(0, 3))
        elif self.purge is None and dice < 0.92:
            self.delete_and_purge(replica)
        elif self.purge is not None and next(self.purge, self) is self:
            self.purge = None
        self.now += 1

    def run(self) -> None:
        for _ in range(self.rng.choice((40, 150))):
            self.step()
            for replica in self.replicas:
                self.check(visible_body(replica.register.durable), f"replica {replica.node}")
        self.quiesce()

    def quiesce(self) -> None:
        """Stop the faults, let the replicas converge, and check that no acknowledged operation is missing."""
        self.late.clear()
        self.now += 100
        for replica in self.replicas:
            replica.sync()
            replica.cached = None
        for _ in range(3):  # The first round may be preempted. A settled tombstone is not accepted again.
            self.round(self.replicas[0], ACCEPT_AGAIN)
            self.exchange()
            self.now += 1
        bodies = [visible_body(replica.register.latest) for replica in self.replicas]
        visible = {b"" if body_is_absent(body) else body for body in bodies}  # A purge may be in progress.
        if len(visible) > 1:
            raise Violation(f"the replicas did not converge: {visible}")
        content = body_content(max(bodies))
        seen = decode(content).seen if content else {}
        for actor, number in self.acked:
            if max(seen.get(actor, 0), self.purged.get(actor, 0)) < number:
                raise Violation("an acknowledged operation is lost")
