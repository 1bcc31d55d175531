"""The durable ceiling: a promise below it needs no sync, and none is forgotten (R11)."""

from __future__ import annotations

from schedule import put, settle, trio

from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.version import ballot_greatest_at


def test_every_promise_counts_as_the_ceiling_after_a_restart() -> None:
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


def test_nothing_is_covered_before_the_ceiling_is_on_disk() -> None:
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


def test_a_follower_promises_without_a_sync_after_one_that_needed_it() -> None:
    """R11: the first prepare above the ceiling takes a new ceiling into its group."""
    world, a, b, _ = trio()
    world.run(5.0)
    syncs = world.hosts[b].engine.syncs
    for number in range(20):
        world.put(f"key{number}", b"v", a)
        world.run(0.02)
    assert world.hosts[b].engine.syncs - syncs <= 20 + 4, "one for each accept, and now and then one for a promise"


def test_a_clock_that_is_far_ahead_raises_no_ceiling_by_what_others_ask() -> None:
    """R11, R4: after a restart every key would have promised ballots of years to come."""
    world, a, b, _ = trio()
    world.set_clock(b, 3_600_000)
    world.run(2.0)
    put(world, b"v", a)
    settle(world)
    ceiling = world.hosts[b].node.ceiling.durable
    assert 0 < timestamp_to_ms(ceiling) - world.now_ms() < 1000
