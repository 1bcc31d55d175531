"""Hinted handoff: hints are durable, are delivered when the replica returns, and never count towards a quorum.

See R12, R13, R28, R29, R32 and R37.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from support.fixed_schedules import catch, isolated, propose_and_die, put, read_local, settle, trio, watch, write
from support.world import World, WorldLink

from kvnode.config import Limits, StoreConfig
from kvnode.core.hint_queue import HINT_BYTES, HintQueues
from kvnode.server import messages as m
from kvnode.server.coordinator.hints import handoff, store
from kvnode.server.storage.memory import MemoryEngine


def hints(world: World, index: int) -> list[str]:
    """Return the names of the hint rows on a node's disk."""
    return [name for name, _ in world.hosts[index].engine.scan_meta(store.PREFIX)]


def pending(world: World, index: int) -> int:
    return int(world.hosts[index].node.hints.queues.total)


def with_pending(keys: int, value: bytes = b"v", *, is_limited: bool = True) -> tuple[World, int, int]:
    """Return a world, a node with `keys` pending hints, and their target, which has just become reachable again."""
    world, a, _, c = trio()
    world.hosts[a].node.repair_budget.configure(
        Limits(repair_bytes_per_s=is_limited << 24, repair_operations_per_s=6000 * is_limited)
    )
    with isolated(world, c):
        for number in range(keys):
            write(world, value, a, f"key{number}")
    return world, a, c


def beat(world: World, at: int, *others: int) -> None:
    """Give node `at` a reply from each of `others` to a heartbeat sent now."""
    for other in others:
        world.hosts[at].node.on_heartbeat(other, m.HeartbeatReply(int(world.scheduler.now_s * 1e9), 0, 1, 0, 0, 0, 0))


@pytest.mark.parametrize("w", [1, 2])
def test_a_missed_write_is_delivered_when_the_replica_returns(w: int) -> None:
    """R32: no read is needed."""
    world, a, _, c = trio()
    with isolated(world, c):
        write(world, b"v", a, w=w)
        assert pending(world, a) == 1
        assert read_local(world, c) is None
    settle(world)
    assert read_local(world, c) == b"v"
    assert pending(world, a) == 0
    assert hints(world, a) == []


def test_a_missed_strong_write_is_delivered() -> None:
    """R32: the record is sent as committed (R12)."""
    world, a, _, c = trio()
    with isolated(world, c):
        put(world, b"v", a)
        world.run(0.5)
    settle(world)
    key_state = world.register(c, "k").latest
    assert key_state.committed.content == b"\0v"
    assert not key_state.accepted_ballot
    assert pending(world, a) == 0


def test_a_lost_commit_notification_is_delivered() -> None:
    """The replica has accepted the record but was never notified that it is chosen."""
    world, a, _, c = trio()
    world.run(1.0)
    beat(world, a, *(index for index in range(3) if index != a))
    lost = catch(world, m.Commits, target=c)
    put(world, b"v", a)
    world.run(0.1)
    assert lost.messages
    lost.stop()
    with isolated(world, c):
        world.run(0.1)
    settle(world)
    assert world.register(c, "k").latest.committed.content == b"\0v"


def test_many_writes_of_one_key_create_one_hint() -> None:
    world, a, _, c = trio()
    with isolated(world, c):
        for number in range(50):
            write(world, b"%d" % number, a)
        assert pending(world, a) == 1
        assert len(hints(world, a)) == 1
    world.run(0.2)
    assert read_local(world, c) == b"49"


def test_hints_survive_a_crash_of_the_node_that_holds_them() -> None:
    """A crash loses unsynced writes, but the hint was synced together with its write."""
    world, a, b, c = trio()
    with isolated(world, c):
        for number in range(5):
            write(world, b"v", a, f"key{number}")
        world.crash(a)
        world.restart(a)
        world.run(0.2)
        assert pending(world, a) == 5
    settle(world, 0.5)
    for number in range(5):
        assert read_local(world, c, f"key{number}") == b"v"
    assert pending(world, a) == 0
    assert hints(world, a) == []
    assert b not in (a, c)


def test_writes_in_flight_when_a_link_is_lost_become_hints() -> None:
    """With w = 1, only a later heartbeat acknowledges an entry."""
    world, a, b, c = trio()
    world.run(3.0)
    beat(world, a, b, c)
    lost = catch(world, m.Entry, target=c)
    write(world, b"v", a)
    assert lost.messages
    assert pending(world, a) == 0
    lost.stop()
    world.cut(a, c)
    world.run(0.1)
    assert pending(world, a) == 1
    world.reconnect(a, c)
    settle(world)
    assert read_local(world, c) == b"v"


def test_acknowledged_writes_do_not_become_hints_when_a_link_is_lost() -> None:
    world, a, b, c = trio()
    write(world, b"v", a)
    for _ in range(5):
        world.run(1.0)
        beat(world, a, b, c)
    world.run(0.1)
    assert world.hosts[a].node.hints.unacked.held == 0, "acknowledged keys are no longer tracked"
    world.cut(a, c)
    world.run(0.1)
    assert pending(world, a) == 0


def test_a_delivered_hint_is_not_recreated_when_the_link_is_lost() -> None:
    """The key was written just before the replica returned, and no heartbeat has acknowledged it since."""
    world, a, _, c = trio()
    with isolated(world, c):
        write(world, b"v", a)
    world.run(0.2)
    assert pending(world, a) == 0
    world.cut(a, c)
    world.run(0.2)
    assert pending(world, a) == 0


@pytest.mark.patches
def test_no_hint_is_delivered_before_the_backfill_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    """A key that is delivered before the backfill reaches it would be sent twice."""
    monkeypatch.setattr(handoff, "_KEYS_PER_TICK", 2)
    world, a, _, c = trio()
    for number in range(20):
        write(world, b"old", a, f"key{number}")
    world.run(1.2)  # so that these keys are in an earlier period
    with isolated(world, c):
        world.run(0.05)
        for number in range(20):
            write(world, b"new", a, f"key{number}")
    settle(world, 3.0)
    assert world.hosts[a].node.hints.stats()["hints_delivered"] == 20


def test_writes_to_a_suspected_replica_create_hints() -> None:
    """Suspicion creates hints even while the link is open, because data in a dead socket is lost."""
    world, a, b, c = trio()
    for _ in range(10):
        world.run(1.0)
        beat(world, a, b, c)
    with world.silenced(c):
        write(world, b"early", a, "early")
        for _ in range(3):
            world.run(1.0)
            beat(world, a, b)
        assert world.hosts[a].node.stats()["peers"] == {
            f"n{b + 1}": "up",
            f"n{c + 1}": "silent",
        }
        write(world, b"late", a, "late")
        assert pending(world, a) == 2
        assert len(hints(world, a)) == 2
    beat(world, a, b, c)
    settle(world)
    assert pending(world, a) == 0
    assert read_local(world, c, "early") == b"early"


def test_a_replica_whose_disk_was_full_later_receives_the_rejected_write() -> None:
    world, a, b, c = trio()
    world.run(3.0)
    beat(world, a, b, c)
    world.hosts[c].engine.writable = False
    write(world, b"v", a)
    world.run(0.2)
    assert pending(world, a) == 1
    for _ in range(5):
        beat(world, a, b, c)
        world.run(1.0)
    assert pending(world, a) == 1, "the replica rejects the hint too"
    world.hosts[c].engine.writable = True
    beat(world, a, b, c)
    world.run(2.0)
    assert read_local(world, c) == b"v"
    assert pending(world, a) == 0


@pytest.mark.reaches("hint-waits-for-sync", "hint-waits-for-proposal")
def test_a_hint_never_carries_a_proposal() -> None:
    """R13: the hint waits until its node has resolved the proposal, and then carries the committed record."""
    world, a, b, c = trio()
    with isolated(world, c):
        propose_and_die(world, a, lambda: world.put("k", b"v", a))
        world.cut(a, b)
        world.cut(a, c)
        world.run(0.2)
        assert pending(world, a) == 1
        assert world.register(a, "k").latest.accepted_ballot
    sent = watch(world, m.Hints)
    world.reconnect(a, b)
    world.run(0.5)
    assert sent == []
    world.run(3.0)
    world.invariants()
    for index in (b, c):
        key_state = world.register(index, "k").latest
        assert key_state.committed.content == b"\0v"
    assert pending(world, a) == 0


def test_hints_do_not_count_towards_a_numeric_w() -> None:
    """R28."""
    world, a, _, c = trio()
    with isolated(world, c):
        call = world.write("k", b"v", a, w=3)
        world.run()
        assert call.code == "quorum-unreachable"


def test_an_old_hint_does_not_resurrect_a_deleted_key() -> None:
    """A hint stores only the key. The value is looked up when the hint is delivered."""
    world, a, b, c = trio()
    with isolated(world, c):
        write(world, b"v", a)
        assert pending(world, a) == 1
        call = world.delete("k", b)
        world.run()
        assert call.kind is m.Applied
        world.run(0.2)
    settle(world, 0.5)
    for index in (a, b, c):
        assert read_local(world, index) is None
    assert world.read("k", c) is None


def test_hints_are_bounded_and_dropped_ones_are_counted() -> None:
    world = World(3, limits=Limits(hints_max=5))
    a, _, c = world.owners("k")
    with isolated(world, c):
        for number in range(9):
            write(world, b"v", a, f"key{number}")
    stats = world.hosts[a].node.stats()
    assert stats["hints"] == 5
    assert stats["hints_owed"] == {f"n{c + 1}": 5}
    assert stats["hints_dropped"]["full"] == 4
    assert len(hints(world, a)) == 5


def test_hint_bytes_max_0_disables_hints() -> None:
    world = World(3, limits=Limits(hint_bytes_max=0))
    a, _, c = world.owners("k")
    with isolated(world, c):
        write(world, b"v", a)
        world.run(0.2)
        assert pending(world, a) == 0
        assert hints(world, a) == []
        assert not world.hosts[a].node.hints.unacked.keys
    settle(world)
    assert read_local(world, c) is None


@pytest.mark.slow
def test_a_hint_expires_after_hint_age_s() -> None:
    world = World(3, limits=Limits(hint_age_s=60.0))
    a, _, c = world.owners("k")
    with isolated(world, c):
        write(world, b"v", a)
        world.run(59.0)
        assert pending(world, a) == 1
        world.run(2.0)
        assert pending(world, a) == 0
        assert hints(world, a) == []
    assert world.hosts[a].node.stats()["hints_dropped"]["expired"] == 1


def test_a_hint_expires_after_the_gc_grace_of_its_store() -> None:
    """R37: the key may have been deleted since, and its tombstone purged."""
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=60))
    a, _, c = world.owners("k")
    with isolated(world, c):
        write(world, b"v", a)
        world.run(61.0)
    settle(world)
    assert pending(world, a) == 0
    assert world.hosts[a].node.stats()["hints_dropped"]["expired"] == 1
    assert read_local(world, c) is None


def test_a_key_written_while_its_hint_is_in_flight_stays_pending() -> None:
    world, a, _, c = trio()
    with isolated(world, c):
        write(world, b"old", a)
    replies = catch(world, m.HintsReply, source=c, target=a)
    world.run(0.1)
    assert replies.messages
    world.hosts[a].node.peers.health_table.suspected = 1 << c
    world.hosts[a].node.peers.lossy = 1 << c
    lost = catch(world, m.Entry, target=c)
    write(world, b"new", a)
    assert lost.messages
    lost.stop()
    replies.release()
    settle(world, 1.0)
    assert read_local(world, c) == b"new"
    assert pending(world, a) == 0


def test_hints_in_flight_are_requeued_when_the_link_is_lost() -> None:
    world, a, c = with_pending(3)
    lost = catch(world, m.Hints, target=c)
    world.run(0.1)
    assert lost.messages
    lost.stop()
    with isolated(world, c):
        world.run(0.1)
        assert pending(world, a) == 3
    settle(world)
    assert pending(world, a) == 0
    assert read_local(world, c, "key2") == b"v"


@pytest.mark.slow
def test_a_hint_is_resent_if_its_acknowledgement_is_lost() -> None:
    """The receiver's outbox was full. Without a timeout, all hints for that node would wait until the link closes."""
    world, a, _, c = trio()
    with isolated(world, c):
        write(world, b"v", a)
    replies = catch(world, m.HintsReply, source=c, target=a)
    world.run(1.0)
    assert replies.messages
    replies.stop()
    world.run(20.0)
    assert pending(world, a) == 1
    world.run(20.0)
    assert pending(world, a) == 0
    replies.release()  # a late acknowledgement is not counted again
    world.run()
    assert world.hosts[a].node.hints.stats()["hints_delivered"] == 1


@pytest.mark.patches
def test_the_repair_budget_limits_the_delivery_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handoff, "BATCH_HINTS", 2)
    world, a, _c = with_pending(6)
    polls: list[int] = []
    spent: list[tuple[int, int]] = []

    def one() -> float:
        polls.append(1)
        return 0.0 if len(polls) == 1 else 0.5

    node = world.hosts[a].node
    node.repair_budget.wait_s, node.repair_budget.charge = one, lambda *cost: spent.append(cost)
    world.run(0.2)
    assert pending(world, a) == 4
    assert [operations for _, operations in spent] == [2]
    assert all(size_bytes > 2 * HINT_BYTES for size_bytes, _ in spent)
    node.repair_budget.wait_s = lambda: 0.0
    settle(world, 1.0)
    assert pending(world, a) == 0


@pytest.mark.patches
def test_a_receiver_can_request_a_pause() -> None:
    """The receiver has a repair budget too."""
    world, a, c = with_pending(150)
    world.hosts[c].node.repair_budget.charge_incoming = lambda size_bytes, operations: 1.0
    world.run(0.9)
    assert pending(world, a) == 150 - handoff.BATCH_HINTS
    world.run(1.0)
    assert pending(world, a) == 150 - 2 * handoff.BATCH_HINTS


@pytest.mark.patches
def test_the_pause_that_a_receiver_can_request_is_capped() -> None:
    world, a, c = with_pending(40)
    world.hosts[c].node.repair_budget.charge_incoming = lambda size_bytes, operations: 1e6
    world.run(0.5)
    assert pending(world, a) == 40 - handoff.BATCH_HINTS
    world.run(10.0)
    assert pending(world, a) == 0


@pytest.mark.patches
def test_only_one_batch_is_in_flight_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handoff, "BATCH_HINTS", 3)
    world, a, c = with_pending(10)
    held = catch(world, m.Hints, target=c)
    world.run(0.2)
    assert [len(message.fields) for _, _, message in held.messages] == [3 * m.RECORD_FIELDS]
    held.release()
    settle(world, 0.5)
    assert pending(world, a) == 0
    assert all(read_local(world, c, f"key{number}") == b"v" for number in range(10))


def test_an_idle_node_without_a_configured_rate_sends_large_batches_at_once() -> None:
    """R144: other repair has spent the default rate."""
    world, a, c = with_pending(300, is_limited=False)
    world.hosts[a].node.repair_budget.charge(0, 60_000)
    sent = watch(world, m.Hints)
    world.run(0.2)
    assert [len(message.fields) // m.RECORD_FIELDS for _, target, message in sent if target == c] == [256, 44]


def test_a_batch_is_also_limited_by_its_size_in_bytes() -> None:
    world, _a, c = with_pending(8, bytes(20_000))
    held = catch(world, m.Hints, target=c)
    world.run(0.2)
    assert [len(message.fields) for _, _, message in held.messages] == [2 * m.RECORD_FIELDS]


@pytest.mark.reaches("hint-deferred")
def test_a_deferred_hint_is_resent_shortly_afterwards() -> None:
    """The other hints of its batch count as delivered."""
    world, a, c = with_pending(3)
    replies = catch(world, m.HintsReply, source=c, target=a)
    world.run(0.1)
    [(source, target, message)] = replies.messages
    replies.messages = [(source, target, replace(message, outcomes=bytes([m.HINT_TAKEN, m.HINT_LATER, m.HINT_TAKEN])))]
    replies.release()
    world.run(0.5)
    assert pending(world, a) == 1
    settle(world, 1.0)
    assert pending(world, a) == 0


@pytest.mark.parametrize(("wait_ms", "outcomes"), [(0, b""), (0, bytes(4)), (-1, bytes(3))])
def test_a_reply_that_does_not_match_its_batch_closes_the_link_and_keeps_the_hints(
    wait_ms: int, outcomes: bytes
) -> None:
    world, a, c = with_pending(3)
    replies = catch(world, m.HintsReply, source=c, target=a)
    world.run(0.1)
    [(_, _, message)] = replies.messages
    with pytest.raises(m.MessageError):
        world.hosts[a].node.on_batch(WorldLink(world, a, c), [m.HintsReply(message.number, wait_ms, outcomes)])
    assert pending(world, a) == 3
    assert len(hints(world, a)) == 3


def test_a_recreated_hint_keeps_its_row() -> None:
    """This holds even if the previous hint was removed just before."""
    world, a, _, c = trio()
    rows = world.hosts[a].node.hints._rows
    with isolated(world, c):
        write(world, b"v", a)
        rows.remove(c, world.row_key("k"))
        rows.put(c, world.row_key("k"), world.now_ms())
        world.run(0.2)
        assert len(hints(world, a)) == 1
        rows.remove(c, world.row_key("k"))
        world.run(0.2)
        assert hints(world, a) == []


def test_a_hint_removed_during_loading_is_not_loaded() -> None:
    """The scan still returns its row. If it were queued without a row, a new hint for the key would not write one."""
    engine = MemoryEngine(lambda callback: callback(), pytest.fail)
    rows, queues = store.HintStore(["a", "b"], engine), HintQueues([1], 1 << 20, 1 << 10)
    keys = [b"\0\0default\0%03d" % number for number in range(300)]
    for key in keys:
        rows.put(1, key, 1000)
    rows.begin_loading()
    rows.load(queues, lambda key: True)
    assert queues.total < len(keys)
    rows.remove(1, keys[-1])
    rows.load(queues, lambda key: True)
    assert not rows.is_loading
    assert queues.total == len(keys) - 1


def test_hints_for_a_node_that_is_no_longer_configured_are_removed() -> None:
    world, a, _, _ = trio()
    world.hosts[a].engine.put_meta(f"{store.PREFIX}gone/0000/default\0k", bytes(8), sync=True, callback=None)
    world.run()
    world.crash(a)
    world.restart(a)
    world.run(0.2)
    assert pending(world, a) == 0
    assert hints(world, a) == []


def test_writes_lost_with_a_link_become_hints_despite_an_immediate_reconnect() -> None:
    """A heartbeat acknowledges only what was sent on its own link, not on the previous one."""
    world, a, b, c = trio()
    lost = catch(world, m.Entry, target=c)
    write(world, b"v", a)
    world.run(4.0)
    assert pending(world, a) == 0
    lost.stop()
    world.cut(a, c)
    world.reconnect(a, c)
    beat(world, a, b, c)
    settle(world)
    assert read_local(world, c) == b"v"


@pytest.mark.reaches("recovery-finds-newer-data")
def test_after_hints_expired_a_restarted_node_recovers_keys_until_anti_entropy_ran() -> None:
    """R65."""
    world = World(3, limits=Limits(hint_age_s=60))
    a, b, c = world.owners("k")
    write(world, b"old", a)
    world.run(5.0)
    world.crash(c)
    write(world, b"new", a)
    world.run(100.0)
    assert pending(world, a) == 0
    world.restart(c)
    world.run(1.0)
    assert world.hosts[c].node.registers.awaited & 1 << a
    assert read_local(world, c) == b"new"
    world.hosts[a].node.hints.on_compared(c)
    world.hosts[b].node.hints.on_compared(c)
    world.run(1.0)
    assert not world.hosts[c].node.registers.awaited
