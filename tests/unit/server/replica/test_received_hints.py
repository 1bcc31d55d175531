"""A replica applies hints by R12 and R29, acknowledges them once durable, and rejects old ones (R13, R37)."""

from __future__ import annotations

from typing import Any

import pytest
from support.fixed_schedules import put, read_local, settle, trio
from support.world import EPOCH, World, body

from kvnode.config import StoreConfig
from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.record import entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.server import messages as m
from kvnode.server.replica.removals import Removals


class Sender:
    """A fake link from a node that delivers hints. It records the replies."""

    index = 1
    requests = 0

    def __init__(self) -> None:
        self.replies: list[Any] = []

    def send(self, message: Any) -> bool:
        self.replies.append(message)
        return True


def send_hint(world: World, at: int, *parts: Any, epoch: int = EPOCH, key: str = "k") -> list[Any]:
    sender = Sender()
    world.hosts[at].node.on_batch(sender, [m.Hints(7, epoch, [world.row_key(key), *parts], m.UNKNOWN_REMOVALS)])
    return sender.replies


def taken(*outcomes: int, wait_ms: int = 0) -> tuple[Any, ...]:
    """Return the expected reply with these outcomes."""
    return m.HintsReply(7, wait_ms, bytes(outcomes), Removals(1).count)


def make_entry(world: World, age_ms: int = 0, base_ballot: bytes = b"") -> bytes:
    version = version_eventual(base_ballot, (world.now_ms() - age_ms) << 16, 5)  # type: ignore[arg-type]
    return entry_make(body(version, b"e"), absent=not base_ballot)


def make_record(world: World) -> tuple[bytes, bytes]:
    ballot = ballot_make(world.now_ms() << 16, 5, 1, 1)
    return ballot, body(version_strong(ballot, 0), b"r")


def test_a_record_is_committed_and_never_accepted() -> None:
    """R13."""
    world, a, _, _ = trio()
    ballot, record = make_record(world)
    replies = send_hint(world, a, ballot, record, b"", b"")
    assert replies == [], "it is not durable yet"
    world.run()
    assert replies == [taken(m.HINT_TAKEN)]
    key_state = world.register(a, "k").durable
    assert (key_state.committed_ballot, key_state.accepted_ballot) == (ballot, b"")


def test_a_record_and_an_entry_are_applied_together() -> None:
    world, a, _, _ = trio()
    ballot, record = make_record(world)
    replies = send_hint(world, a, ballot, record, b"", make_entry(world, base_ballot=ballot))
    world.run()
    assert replies == [taken(m.HINT_TAKEN)]
    assert read_local(world, a) == b"e"
    assert world.register(a, "k").latest.committed_ballot == ballot


@pytest.mark.parametrize("what", ["record", "entry", "nothing"])
def test_an_acknowledged_hint_survives_a_crash(what: str) -> None:
    """A commit need not be durable (R12), but a hinted record must be, because its sender discards the hint."""
    world, a, _, _ = trio()
    ballot, record = make_record(world) if what == "record" else (b"", b"")
    replies = send_hint(world, a, ballot, record, b"", make_entry(world) if what == "entry" else b"")
    world.run()
    assert replies == [taken(m.HINT_TAKEN)]
    world.crash(a)
    world.restart(a)
    assert read_local(world, a) == {"record": b"r", "entry": b"e", "nothing": None}[what]


def test_an_outdated_hint_changes_nothing_and_is_acknowledged() -> None:
    world, a, _, _ = trio()
    ballot, record = make_record(world)
    world.run(1.0)
    put(world, b"new", a)
    before = world.register(a, "k").latest
    replies = send_hint(world, a, ballot, record, b"", make_entry(world, age_ms=1000))
    world.run()
    assert replies == [taken(m.HINT_TAKEN)]
    assert world.register(a, "k").latest == before


@pytest.mark.parametrize(
    ("age_ms", "is_taken"),
    [(59_000, True), pytest.param(61_000, False, marks=pytest.mark.reaches("entry-older-than-grace"))],
)
def test_an_entry_older_than_gc_grace_is_rejected(age_ms: int, *, is_taken: bool) -> None:
    """R37: the delete that superseded it may have been purged on this replica."""
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=60))
    replies = send_hint(world, 0, b"", b"", b"", make_entry(world, age_ms))
    world.run()
    assert replies == [taken(m.HINT_TAKEN if is_taken else m.HINT_STALE)]
    assert read_local(world, 0) == (b"e" if is_taken else None)


def test_an_entry_from_a_clock_far_ahead_is_stored_without_advancing_the_hlc() -> None:
    """R2."""
    world, a, _, _ = trio()
    send_hint(world, a, b"", b"", b"", make_entry(world, -5000))
    world.run()
    assert read_local(world, a) == b"e"
    assert timestamp_to_ms(world.hosts[a].node.hlc.last) <= world.now_ms(a)


@pytest.mark.reaches("commit-below-floor", "hint-below-floor")
def test_a_record_at_or_below_the_floor_is_deferred() -> None:
    """R12, R36."""
    world, a, _, _ = trio()
    ballot, record = make_record(world)
    world.register(a, "k").floor = ballot  # type: ignore[assignment]
    replies = send_hint(world, a, ballot, record, b"", b"")
    assert [type(reply) for reply in replies] == [m.BelowFloor, m.HintsReply]
    assert replies[1] == taken(m.HINT_LATER)
    assert world.register(a, "k").is_absent


def test_a_full_disk_rejects_hints() -> None:
    world, a, _, _ = trio()
    world.hosts[a].engine.writable = False
    ballot, record = make_record(world)
    assert send_hint(world, a, ballot, record, b"", b"")[0].code == "overloaded"
    assert world.register(a, "k").is_absent


def test_hints_from_another_epoch_are_rejected() -> None:
    """R40."""
    world, a, _, _ = trio()
    assert send_hint(world, a, b"", b"", b"", make_entry(world), epoch=EPOCH + 1)[0].code == "stale-epoch"


@pytest.mark.parametrize(
    "parts", [(b"short", b"x" * 80, b"", b""), (bytes(28), b"short", b"", b""), (b"", b"x" * 80, b"", b""),
              (b"", b"", b"", b"short")]
)  # fmt: skip
def test_a_malformed_hint_closes_the_link(parts: tuple[bytes, ...]) -> None:
    world, a, _, _ = trio()
    with pytest.raises(m.MessageError):
        send_hint(world, a, *parts)


@pytest.mark.patches
def test_hints_count_against_the_repair_budget_of_the_receiver() -> None:
    world, a, _, _ = trio()
    charged: list[int] = []

    def charge(size_bytes: int, operations: int) -> float:
        charged.extend((size_bytes, operations))
        return 0.25

    world.hosts[a].node.repair_budget.charge_incoming = charge
    replies = send_hint(world, a, b"", b"", b"", make_entry(world))
    settle(world)
    assert charged
    assert charged[0] > len(make_entry(world))
    assert charged[1:] == [1]
    assert replies == [taken(m.HINT_TAKEN, wait_ms=250)], "the reply requests a pause"


def test_a_batch_gets_one_reply_with_an_outcome_for_each_hint() -> None:
    """The batch needs one sync, and a rejected hint does not affect the rest."""
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=60))
    sender, syncs = Sender(), world.hosts[0].engine.syncs
    fields: list[bytes] = []
    for number, age_ms in enumerate((0, 61_000, 59_000)):
        fields += [world.row_key(f"key{number}"), b"", b"", b"", make_entry(world, age_ms)]
    world.hosts[0].node.on_batch(sender, [m.Hints(7, EPOCH, fields, m.UNKNOWN_REMOVALS)])
    assert sender.replies == [], "they are not durable yet"
    world.run()
    assert sender.replies == [taken(m.HINT_TAKEN, m.HINT_STALE, m.HINT_TAKEN)]
    assert world.hosts[0].engine.syncs == syncs + 1
    world.crash(0)
    world.restart(0)
    assert [read_local(world, 0, f"key{number}") for number in range(3)] == [b"e", None, b"e"]


def test_a_batch_with_nothing_new_is_acknowledged_immediately() -> None:
    """A hint that is delivered twice is harmless (R12, R29), and costs no write."""
    world, a, _, _ = trio()
    entry = make_entry(world)
    send_hint(world, a, b"", b"", b"", entry)
    world.run()
    syncs = world.hosts[a].engine.syncs
    assert send_hint(world, a, b"", b"", b"", entry) == [taken(m.HINT_TAKEN)]
    assert world.hosts[a].engine.syncs == syncs


def test_a_duplicate_hint_is_acknowledged_only_once_the_first_is_durable() -> None:
    world, a, _, _ = trio()
    entry = make_entry(world)
    send_hint(world, a, b"", b"", b"", entry)
    replies = send_hint(world, a, b"", b"", b"", entry)
    assert replies == []
    world.run()
    assert replies == [taken(m.HINT_TAKEN)]


def test_a_batch_with_one_malformed_hint_changes_nothing() -> None:
    world, a, _, _ = trio()
    good = [world.row_key("k"), b"", b"", b"", make_entry(world)]
    for bad in (
        [world.row_key("j"), b"", b"", b"", b"short"],
        [world.row_key("j")],
    ):
        with pytest.raises(m.MessageError):
            world.hosts[a].node.on_batch(Sender(), [m.Hints(7, EPOCH, [*good, *bad])])
    assert world.register(a, "k").is_absent
