"""The purge yields to clients, and holds the writers that it cannot keep up with (R230)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import applied
from support.world import World

from kvclient.wire.status import SLOW_DISK
from kvnode.config import Limits, StoreConfig
from kvnode.core.purge_pace import STEPS_PER_KEY, PurgePace
from kvnode.server import messages as m
from kvnode.server.coordinator.budget.store_budget import StoreBudget
from kvnode.server.repair import purge
from scripts.harness.simulator.mutants.overload import peers_ignore_a_late_purge, writers_never_wait_for_the_purge

KEYS_MAX = 64


def fall_behind(pace: PurgePace, keys: int, now_s: float = 0.0) -> None:
    pace.advance(now_s)
    pace.on_step(is_late=True)
    pace.advance(now_s)
    for _ in range(keys):
        pace.on_new_key()


@pytest.mark.parametrize(("new_keys", "share"), [(0, 1 / 8), (1, 1.0)])
def test_a_late_purge_rests_unless_writers_are_ahead(new_keys: int, share: float) -> None:
    pace, worked = PurgePace(KEYS_MAX, 0.0), 0.0
    for step in range(1000):
        fall_behind(pace, new_keys, step / 100)
        pace.batches = 0.0 if pace.needs_rest else 1.0
        worked += pace.batches / 1000
    assert worked == pytest.approx(share, abs=0.01)


@pytest.mark.parametrize(
    ("new_keys", "seconds", "is_excused", "is_reported"),
    [
        pytest.param(KEYS_MAX, 1, False, True, id="held writers"),
        pytest.param(1, 20, False, True, id="a lasting deficit below the limit"),
        pytest.param(1, 2, False, False, id="a brief deficit"),
        pytest.param(0, 20, False, False, id="a mass expiry without writers"),
        pytest.param(KEYS_MAX, 20, True, False, id="a missing replica"),
    ],
)
def test_the_pace_reports_that_it_slows_writers(
    new_keys: int, seconds: int, is_excused: bool, is_reported: bool
) -> None:
    pace = PurgePace(KEYS_MAX, 0.0)
    for second in range(seconds):
        fall_behind(pace, new_keys, float(second))
        if is_excused:
            pace.excuse()
    pace.advance(float(seconds))
    assert pace.slows_writers is is_reported
    for second in range(40):
        pace.advance(float(seconds + second))
    assert not pace.slows_writers


def closed_gate(**store: object) -> tuple[World, int]:
    """Return a world in which the primary of "k" holds writers, and that node. The key "lease" has a TTL."""
    limits = Limits(purge_keys_max=KEYS_MAX, requests_in_flight_max=32, outbox_bytes_max=1 << 20)
    world = World(3, store=StoreConfig("default", replicas=3, **store), limits=limits)
    at = world.owners("k")[0]
    applied(world, world.put("lease", b"v", at, ttl_ms=60_000))
    applied(world, world.write("deleted", None, at))
    gate = world.hosts[at].node.purge_gate
    fall_behind(gate.pace, KEYS_MAX, world.scheduler.now_s)
    gate.follow_pace()
    return world, at


@pytest.mark.parametrize(
    ("send", "is_held"),
    [
        (lambda world, at: world.put("k", b"v", at, ttl_ms=1000), True),
        (lambda world, at: world.write("k", b"v", at, ttl_ms=1000), True),
        (lambda world, at: world.delete("k", at), True),
        (lambda world, at: world.write("k", None, at), True),
        (lambda world, at: world.transact({"j": b"v", "k": None}, at), True),
        (lambda world, at: world.transact({"j": b"v", "k": b"v"}, at), False),
        (lambda world, at: world.put("k", b"v", at), False),
        (lambda world, at: world.put("lease", b"v", at, ttl_ms=1000), False),
        (lambda world, at: world.delete("lease", at), False),
        (lambda world, at: world.write("deleted", None, at), False),
        (lambda world, at: world.put("deleted", b"v", at, ttl_ms=1000), True),
    ],
)
def test_only_writes_that_make_work_wait_until_the_purge_advances(send, is_held: bool) -> None:
    world, at = closed_gate()
    call = send(world, at)
    world.run(0.2)
    assert (call.reply is None) is is_held
    for _ in range(STEPS_PER_KEY):
        world.hosts[at].node.purge_gate.pace.on_step(is_late=True)
    world.run(0.2)
    assert call.kind in (m.Applied, m.Committed)


def test_a_plain_write_waits_in_a_store_that_evicts() -> None:
    world, at = closed_gate(bytes_max=1 << 20, when_full="evict")
    call = world.put("k", b"v", at)
    world.run(0.2)
    assert call.reply is None


@pytest.mark.patches
def test_a_write_that_waits_for_its_budget_does_not_queue_for_the_purge_again(monkeypatch: pytest.MonkeyPatch) -> None:
    world, at = closed_gate(bytes_max=1 << 20)
    pace = world.hosts[at].node.purge_gate.pace
    fall_behind(pace, 4000, world.scheduler.now_s)
    with monkeypatch.context() as patch:
        patch.setattr(StoreBudget, "must_wait", lambda *_: True)
        call = world.put("k", b"v", at, ttl_ms=60_000)
        for _ in range(2 * STEPS_PER_KEY):  # pays for one write
            pace.on_step(is_late=True)
        world.run(0.2)
        assert call.reply is None
    world.run(0.2)
    assert call.kind is m.Applied


def test_the_queue_and_the_wait_are_bounded() -> None:
    world, at = closed_gate()
    calls = [world.delete("k", at, timeout_ms=1000) for _ in range(5)]
    world.run(0.4)
    assert [call.kind for call in calls] == [None] * 4 + [m.Failed]
    world.run(0.2)
    assert {(call.code, call.outcome) for call in calls} == {("overloaded", "not applied")}


def test_a_purge_that_is_stuck_releases_the_writers() -> None:
    world, at = closed_gate()
    call = world.delete("k", at)
    world.run(2.2)
    assert call.kind is m.Applied


def test_writers_advance_while_the_deficit_is_far_over_its_limit() -> None:
    world, at = closed_gate()
    pace = world.hosts[at].node.purge_gate.pace
    fall_behind(pace, 4000, world.scheduler.now_s)
    calls = [world.put(f"k{number}", b"v", at, ttl_ms=60_000) for number in range(4)]
    for _ in range(4 * STEPS_PER_KEY):
        pace.on_step(is_late=True)
    world.run(0.4)
    assert [call.kind for call in calls] == [m.Applied, m.Applied, None, None]


def test_waiting_values_leave_room_for_other_writes() -> None:
    world, at = closed_gate()
    for _ in range(4):
        world.put("k", bytes(100_000), at, ttl_ms=1000)
    applied(world, world.put("lease", bytes(100_000), at, ttl_ms=1000))


def test_a_renewal_does_not_wait_at_a_replica_that_has_missed_the_lease() -> None:
    world, at = closed_gate()
    other = world.owners("k")[1]
    world.cut_links.add((other, at))
    lease = world.put("k", b"v", other, ttl_ms=60_000)
    applied(world, lease)
    world.cut_links.clear()
    renewal = world.put("k", b"v", at, ttl_ms=60_000, etag=lease.etag)
    world.run(0.2)
    assert renewal.kind is m.Applied


def test_no_writer_waits_for_a_purge_that_one_bad_disk_slows() -> None:
    world, at = closed_gate()
    call, node = world.delete("k", at), world.hosts[at].node
    node.peers.health_table.rows[world.owners("k")[1]].degraded = SLOW_DISK
    node.background.purge.tick(world.scheduler.now_s)
    world.run(0.2)
    assert call.kind is m.Applied


def test_another_coordinator_holds_the_primarys_keys_while_the_primary_says_so() -> None:
    world, at = closed_gate()
    other, pace = world.owners("k")[1], world.hosts[at].node.purge_gate.pace
    fall_behind(pace, 4000, world.scheduler.now_s)
    world.run(0.1)
    calls = [world.write("k", b"v", other, ttl_ms=1000) for _ in range(2)]
    unrelated = next(key for key in map(str, range(99)) if world.owners(key)[0] != at)
    applied(world, world.write(unrelated, b"v", other, ttl_ms=1000))
    for _ in range(4 * STEPS_PER_KEY):
        pace.on_step(is_late=True)
    world.run(0.4)
    assert [call.kind for call in calls] == [m.Applied, None]
    world.crash(at)
    world.run(0.4)
    assert calls[1].kind is m.Applied
    assert not world.hosts[other].node.purge_gate.is_closed


@pytest.mark.patches
def test_a_peer_that_ignores_the_primary_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    peers_ignore_a_late_purge(monkeypatch)
    with pytest.raises(AssertionError):
        test_another_coordinator_holds_the_primarys_keys_while_the_primary_says_so()


def slow_purge(patch: pytest.MonkeyPatch, nodes: int) -> World:
    """Return a world in which a node purges about four keys a second."""
    patch.setattr(purge, "_BATCH_ROUNDS", 1)
    patch.setattr(purge, "_BATCH_ATTEMPTS", 1)
    store = StoreConfig("default", replicas=nodes, gc_grace_s=10)
    world = World(nodes, store=store, limits=Limits(purge_keys_max=KEYS_MAX))
    for index in range(nodes):
        world.slow_disk(index, 0.04)
    return world


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("is_mutated", [False, True])
def test_rows_level_off_when_more_keys_are_offered_than_purged(
    monkeypatch: pytest.MonkeyPatch, is_mutated: bool
) -> None:
    if is_mutated:
        writers_never_wait_for_the_purge(monkeypatch)
    world, rows = slow_purge(monkeypatch, 1), []
    for second in range(180):
        for number in range(12):
            world.write(f"{second}/{number}", b"v", ttl_ms=1000)
        world.run(1.0)
        rows.append(len(world.hosts[0].engine.disk.keys))
    assert (max(rows[120:]) > 1.2 * max(rows[:120])) is is_mutated, rows[::10]
    assert world.hosts[0].node.background.purge.purged > 200 or is_mutated


@pytest.mark.slow
@pytest.mark.patches
def test_no_writer_waits_while_a_replica_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    world = slow_purge(monkeypatch, 3)
    world.crash(2)
    for second in range(15):
        calls = [world.write(f"{second}/{number}", b"v", 0, ttl_ms=1000) for number in range(60)]
        world.run(1.0)
        assert {call.kind for call in calls} == {m.Applied}
    assert world.hosts[0].node.purge_gate.pace.has_deficit
