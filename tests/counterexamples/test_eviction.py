"""Schedules in which a careless eviction would lose a newer write (R131)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, claim, isolated, put, read_local, settle, trio, write
from support.world import World

from kvclient.wire.values import TOMBSTONE, body_times, body_version
from kvnode.core.model.operation import EVICT
from kvnode.core.paxos import change
from kvnode.core.paxos.register import visible_body
from scripts.harness.simulator.mutants import lost_writes


def evict(world: World, at: int, version: bytes) -> None:
    node, key = world.hosts[at].node, world.row_key("k")
    assert node.strong.resolve(key, node.view.of_key(key), EVICT, None, version)
    world.run(0.1)


def version_at(world: World, at: int) -> bytes:
    return body_version(visible_body(world.register(at, "k").latest))


def a_put_that_the_round_sees_stays() -> None:
    world, a, b, _ = trio(old=b"old")
    version = version_at(world, a)
    put(world, b"new", b)
    evict(world, a, version)
    claim(world.read("k", a) == b"new", "the newer value stays")


@pytest.mark.reaches("value-evicted")
def a_put_that_the_round_misses_stays() -> None:
    world, a, _, c = trio(old=b"old")
    settle(world)
    with isolated(world, c):
        write(world, b"new", c)
        evict(world, a, version_at(world, a))
        assert read_local(world, a) is None
    settle(world, 3.0)
    claim(world.read("k", c) == b"new", "the newer value stays")


def eviction_ignores_the_version(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(change, "evict", lambda key, version: key.set_as_successor(TOMBSTONE, 0, key.ballot_ms))


test_holds, test_breaks = both_ways([
    Case("R131", a_put_that_the_round_sees_stays, eviction_ignores_the_version),
    Case("R131", a_put_that_the_round_misses_stays, lost_writes.eviction_takes_the_rounds_ballot),
])  # fmt: skip


def test_an_eviction_is_not_dated_by_the_write_before_it() -> None:
    world, a, _, _ = trio(old=b"old")
    put(world, b"new", a)
    _, written_ms = body_times(visible_body(world.register(a, "k").latest))
    world.run(2.0)
    evict(world, a, version_at(world, a))
    assert read_local(world, a) is None
    assert body_times(visible_body(world.register(a, "k").latest))[1] >= written_ms + 2000
