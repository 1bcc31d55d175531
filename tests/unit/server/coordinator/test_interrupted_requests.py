"""R21, R40, R242: a new ring, the loss of its replica or its deadline interrupts each kind of request at each wait.

The tests know nothing of the coordinator's waits. Messages and disk writes take time, and a copy of the request starts
on a new key at every step. When the first copy is answered, each wait of the request therefore holds a later copy. The
interruption then strikes all of them at once.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from support.fixed_schedules import settle
from support.membership_changes import MembershipWorld, delay
from support.world import Call, name_of, put_over

from kvclient.wire.crdt import decode
from kvclient.wire.values import body_content
from kvnode.config import StoreConfig
from kvnode.core import membership
from kvnode.core.model.dedup import has_write_intent
from kvnode.server import messages as m
from kvnode.server.replica.cached_register import MISSED

HERE, RIVAL, THIRD, JOINING = range(4)
STEP_S = 0.002
"""The duration of a message and of a disk write, and the interval between two copies of a request."""
TIMEOUT_MS = 3000
OLD, NEW = 1, 2
"""A key's value before and after a write. A counter shows 3 if it has applied the write twice."""


@dataclass(frozen=True)
class Kind:
    """A kind of request. `send` starts it at the node `HERE`, for the given key."""

    message: type[m.Message]
    send: Callable[[Run, str], Call]
    writes: bool = False
    is_counter: bool = False


def keyed(message: type[m.Message], *fields: Any, **traits: bool) -> Kind:
    return Kind(message, lambda run, key: run.request(HERE, message, name_of(key), *fields), **traits)


def get_many(*level: int) -> Kind:
    return Kind(m.GetMany, lambda run, key: run.request(HERE, m.GetMany, [name_of(key)], *level, TIMEOUT_MS))


def mutate(action: int, content: bytes, **traits: bool) -> Kind:
    return Kind(m.Mutate, lambda run, key: run.mutate(key, action, content, HERE, timeout_ms=TIMEOUT_MS), **traits)


def transaction(steps: Any, **traits: bool) -> Kind:
    return Kind(
        m.Mutate, lambda run, key: run.transact({key: steps, f"+{key}": b"2"}, HERE, timeout_ms=TIMEOUT_MS), **traits
    )


def stamped_put(run: Run, key: str) -> Call:
    return run.write(key, b"2", HERE, w=2, stamp=run.stamps[key].reply.stamp, timeout_ms=TIMEOUT_MS)


def pipelined_strong_get(run: Run, key: str) -> Call:
    call = Call(1, requests=1)  # its connection has another request in flight (R238)
    run.hosts[HERE].node.on_batch(call, [m.Get(1, name_of(key), 1, 1, TIMEOUT_MS, 0)])
    return call


def watch(run: Run, key: str) -> Call:
    return run.request(HERE, m.Watch, name_of(key), run.puts[key].reply.version, 10)


def scan(run: Run, key: str) -> Call:
    partition = int.from_bytes(run.row_key(key)[:2], "big")
    return run.request(HERE, m.Scan, "default", key, [partition], "", 1, m.SCAN_VALUES | m.SCAN_COMPLETE)


KINDS = {
    "get": keyed(m.Get, 0, 1, TIMEOUT_MS, 0),
    "quorum-get": keyed(m.Get, 0, 2, TIMEOUT_MS, 0),
    "strong-get": keyed(m.Get, 1, 1, TIMEOUT_MS, 0),
    "pipelined-strong-get": Kind(m.Get, pipelined_strong_get),
    "session-get": keyed(m.SessionGet, b"", TIMEOUT_MS, 0),
    "quorum-get-many": get_many(0, 2),
    "strong-get-many": get_many(1, 1),
    "watch": Kind(m.Watch, watch),
    "scan": Kind(m.Scan, scan),
    "explain": keyed(m.Explain),
    "timestamp": keyed(m.GetTimestamp, TIMEOUT_MS, b""),
    "quorum-timestamp": keyed(m.GetQuorumTimestamp, TIMEOUT_MS, b"", 2),
    "put": keyed(m.Write, 1, TIMEOUT_MS, b"\x002", 0, b"", b"", writes=True),
    "quorum-put": keyed(m.Write, 2, TIMEOUT_MS, b"\x002", 0, b"", b"", writes=True),
    "stamped-put": Kind(m.Write, stamped_put, writes=True),
    "add": keyed(m.Merge, 1, TIMEOUT_MS, m.ADD, b"\x011", 0, b"", writes=True, is_counter=True),
    "quorum-add": keyed(m.Merge, 2, TIMEOUT_MS, m.ADD, b"\x011", 0, b"", writes=True, is_counter=True),
    "strong-put": mutate(m.PUT, b"\x002", writes=True),
    "strong-add": mutate(m.ADD, b"\x011", writes=True, is_counter=True),
    "transaction": transaction(b"2", writes=True),
    "conflicting-transaction": transaction(put_over("", b"2")),
}
NEVER_PLACED = {
    # These concern a node or the cluster, and no key.
    m.Status, m.AntiEntropyRequest, m.CompactionRequest, m.UsageRequest, m.ChangeMembership, m.RecordRestore,
    m.CancelWatch, m.ListClients,
    # For these, the client asks every replica itself, and names its ring.
    m.TakeSnapshot, m.KeepSnapshot, m.ReadSnapshot, m.TakeMarkedSnapshot, m.ListChanges, m.LookUpRows,
    m.WatchPrefix, m.ReadVersions,
}  # fmt: skip


# -- Obstacles, which add waits. Each yields until the request can meet it, and leaves the key's value as it is.


def nothing(run: Run, key: str) -> Iterator[None]:
    yield from ()


def recovery(run: Run, key: str) -> Iterator[None]:
    run.register(HERE, key).needs_recovery = MISSED
    yield from ()


def proposal(run: Run, key: str) -> Iterator[None]:
    run.mutate(key, m.PUT, b"\x011", RIVAL)
    while not run.register(HERE, key).durable.accepted_ballot:
        yield


def intent(run: Run, key: str) -> Iterator[None]:
    run.transact({f"-{key}": None, key: [[m.PUT, m.CHECK_NONE, "", b"\x011", 0]]}, RIVAL)
    while not has_write_intent(run.register(HERE, key).latest):
        yield


# -- Interruptions


def new_ring_here(run: Run) -> None:
    for index in (HERE, JOINING):
        run.hosts[index].node.epochs.take(run.replacing(THIRD))


def new_ring_elsewhere(run: Run) -> None:
    for index in (RIVAL, THIRD, JOINING):
        run.hosts[index].node.epochs.take(run.replacing(THIRD))


def lost_replica(run: Run) -> None:
    assert run.has_everything(JOINING)
    promised = max(host.node.background.streaming.promised for host in run.hosts)
    finished = membership.finish_change(run.membership, promised)
    for host in run.hosts:
        host.node.epochs.take(finished)


def deadline(run: Run) -> None:
    run.hold_disk(HERE)
    with run.silenced(HERE):
        # A transaction may take another second to find its outcome, and a scan has the node's timeout.
        run.run(TIMEOUT_MS / 1000 + 0.2 + {m.Mutate: 1.0, m.Scan: 2.0}.get(run.kind.message, 0.0))
        assert run.unanswered() == []
    run.release_disk(HERE)


SITUATIONS = [
    *itertools.product([nothing, recovery, proposal, intent], [new_ring_here, lost_replica, deadline]),
    (nothing, new_ring_elsewhere),
]


class Run(MembershipWorld):
    """A cluster in which copies of one request have been interrupted, each at another point."""

    def __init__(self, kind: Kind, obstacle: Callable[..., Iterator[None]], interrupt: Callable[[Run], None]) -> None:
        super().__init__(
            store=StoreConfig("default", replicas=3, type="counter" if kind.is_counter else StoreConfig.type)
        )
        self.kind = kind
        self.calls: dict[str, Call] = {}
        keys = [f"{number:02}" for number in range(16 if obstacle in (nothing, recovery) else 32)]
        self.puts = {key: self.mutate(key, m.PUT, b"\x011", RIVAL) for key in keys}
        settle(self)
        self.stamps = {key: self.request(HERE, m.GetTimestamp, name_of(key), TIMEOUT_MS, b"") for key in keys}
        if interrupt is lost_replica:
            self.adopt(self.replacing(HERE), *range(4))
            self.run(5.0, until=lambda: self.has_everything(JOINING))
        delay(self, STEP_S, *range(4))
        for index in range(4):
            self.slow_disk(index, STEP_S / 2)
        self._fill_waits([self._send_after(obstacle(self, key), key) for key in keys])
        self.disk_delays_s.clear()
        interrupt(self)
        self.run(6.0, until=lambda: not self.unanswered())

    def _send_after(self, obstacle: Iterator[None], key: str) -> Iterator[None]:
        yield from obstacle
        self.calls[key] = self.kind.send(self, key)

    def _fill_waits(self, copies: list[Iterator[None]]) -> None:
        for started in itertools.count(1):
            assert started <= len(copies), "the request waits longer than the copies can cover"
            for copy in copies[:started]:
                next(copy, None)
            if any(call.reply for call in self.calls.values()):
                return
            self.run(STEP_S)

    def replacing(self, index: int) -> membership.Epoch:
        name, candidate = self.config.nodes[index].id, self.candidate(JOINING)
        return membership.begin_replace(self.membership, name, candidate, is_dead=False, accepts_loss=False)

    def unanswered(self) -> list[str]:
        return [key for key, call in self.calls.items() if call.reply is None]

    def values(self, reply: Any) -> list[int | None]:
        """Return the values that a reply shows, with None for an absent key."""
        if isinstance(reply, m.Page):
            bodies = [body for _, body in reply.rows] or [b""]
        else:
            bodies = reply.bodies if isinstance(reply, m.ItemsReply) else [getattr(reply, "body", None)]
        contents = [body_content(body) for body in bodies if body is not None]
        return [(decode(each).value if self.kind.is_counter else int(each[1:])) if each else None for each in contents]

    def final_values(self) -> dict[str, int | None]:
        settle(self, 0.3)
        reads = {key: self.get(key, RIVAL, r=3) for key in self.calls}
        self.run(6.0, until=lambda: all(read.reply for read in reads.values()))
        return {key: self.values(read.reply)[0] for key, read in reads.items()}


def may_fail(run: Run, interrupt: Callable[[Run], None], call: Call) -> bool:
    """Return whether the node may leave the retry to the client."""
    if interrupt is not lost_replica:
        return interrupt is deadline
    if run.kind.message is m.Mutate and run.kind.writes:
        # The youngest copy has proposed nothing, but a transaction begins with its prewrites.
        return call is not list(run.calls.values())[-1] or run.kind is KINDS["transaction"]
    return run.kind.message in (m.Watch, m.Scan)  # these are never forwarded


def test_the_table_has_every_kind_of_request() -> None:
    assert {kind.message for kind in KINDS.values()} == set(m.CLIENT_REQUESTS) - NEVER_PLACED


@pytest.mark.sampled(7)
@pytest.mark.parametrize(("obstacle", "interrupt"), SITUATIONS)
@pytest.mark.parametrize("name", KINDS)
def test_an_interrupted_request_gets_one_true_answer(name: str, obstacle: Any, interrupt: Any) -> None:
    kind = KINDS[name]
    run = Run(kind, obstacle, interrupt)
    assert run.unanswered() == []
    after = NEW if kind.writes else OLD
    allowed = {"applied": {after}, "not applied": {OLD}, "unknown": {OLD, after}}
    # A strong write hides an eventual one that keeps an older version, or that cannot wait for it (R224).
    if (
        obstacle in (proposal, intent)
        and kind.message is not m.Mutate
        and (name == "stamped-put" or interrupt is deadline)
    ):
        allowed["applied"].add(OLD)
    for key, value in run.final_values().items():
        call = run.calls[key]
        assert set(run.values(call.reply)) <= {after}, key
        assert call.outcome == "applied" or may_fail(run, interrupt, call), (key, call.reply)
        assert value in allowed[call.outcome], (key, call.reply)
    node = run.hosts[HERE].node
    node.view.fence.set_wanted(["default"])
    assert node.view.fence.is_drained
    assert node.statistics.in_flight == 0
