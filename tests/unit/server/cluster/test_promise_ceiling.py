"""The promise ceiling: a promise below it needs no sync, and still survives a restart (R11)."""

from __future__ import annotations

from support.fixed_schedules import put, settle, trio

from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.version import ballot_greatest_at


def test_after_a_restart_every_key_has_promised_the_ceiling() -> None:
    """R11."""
    world, a, b, _ = trio()
    put(world, b"v", a)
    settle(world)
    ceiling = world.hosts[b].node.ceiling.durable
    assert ceiling
    world.crash(b)
    world.restart(b)
    assert world.register(b, "k").promise >= ballot_greatest_at(ceiling)
    assert world.register(b, "other").promise >= ballot_greatest_at(ceiling)


def test_the_stored_ceiling_never_falls() -> None:
    world, a, _, _ = trio()
    last = 0
    for offset_ms in (0, 400, -400, -5000, 300, 0):
        world.set_clock(a, offset_ms)
        for _ in range(5):
            world.put("k", b"v", a)
            world.run(0.1)
            stored = int.from_bytes(world.hosts[a].engine.load_meta("ceiling") or b"", "big")
            assert stored >= last
            assert world.hosts[a].node.ceiling.durable <= stored
            last = stored


def test_no_ballot_is_covered_before_the_ceiling_is_durable() -> None:
    """R11."""
    world, a, _, _ = trio()
    ceilings = world.hosts[a].node.ceiling
    world.run(10.0)
    world.hold_disk(a)
    ballot, _ = ceilings.ballot(b"", world.hosts[a].node.clock.wall_ms())
    world.run()
    assert not ceilings.covers(ballot)
    world.release_disk(a)
    world.run()
    assert ceilings.covers(ballot)


def test_an_acceptor_rarely_needs_a_sync_for_a_promise() -> None:
    """R11: the first Prepare above the ceiling raises the ceiling in the same group commit."""
    world, a, b, _ = trio()
    world.run(5.0)
    syncs = world.hosts[b].engine.syncs
    for number in range(20):
        world.put(f"key{number}", b"v", a)
        world.run(0.02)
    assert world.hosts[b].engine.syncs - syncs <= 20 + 4, "one sync per Accept, and a few for promises"


def test_a_local_clock_far_ahead_does_not_raise_the_ceiling() -> None:
    """R11, R4: otherwise, after a restart, every key would have promised ballots far in the future."""
    world, a, b, _ = trio()
    world.set_clock(b, 3_600_000)
    world.run(2.0)
    put(world, b"v", a)
    settle(world)
    ceiling = world.hosts[b].node.ceiling.durable
    assert 0 < timestamp_to_ms(ceiling) - world.now_ms() < 1000
