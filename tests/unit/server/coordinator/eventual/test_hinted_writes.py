"""At a node that is not a replica, a durable hint acknowledges a write with w="any", and no other write (R28, R29)."""

from __future__ import annotations

from typing import Any

import pytest
from support.fixed_schedules import isolated, put, read_local, settle
from support.world import Call, World

from kvclient.wire.values import parse_etag
from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m

ANY = 0


def four(**options: Any) -> tuple[World, int, tuple[int, ...]]:
    """Return a four-node world, the node that is not a replica of "k", and the three replicas."""
    world = World(4, store=StoreConfig("default", replicas=3), **options)
    owners = world.owners("k")
    return world, next(index for index in range(4) if index not in owners), owners


def written(world: World, at: int, value: bytes | None, **options: Any) -> Call:
    call = world.write("k", value, at, w=ANY, **options)
    world.run()
    assert call.reply is not None
    return call


def test_a_write_is_hinted_for_all_replicas_and_delivered() -> None:
    world, outsider, owners = four()
    with isolated(world, outsider):
        assert written(world, outsider, b"v").kind is m.Applied
        assert world.hosts[outsider].node.stats()["hints"] == 3
    settle(world, 0.5)
    for index in owners:
        assert read_local(world, index) == b"v"
    assert world.hosts[outsider].node.stats()["hints"] == 0
    assert world.read("k") == b"v", "a strong read includes it"


def test_a_hinted_write_is_durable_when_it_is_acknowledged() -> None:
    world, outsider, owners = four()
    with isolated(world, outsider):
        world.hold_disk(outsider)
        call = world.write("k", b"v", outsider, w=ANY)
        world.run()
        assert call.reply is None
        world.release_disk(outsider)
        world.run()
        assert call.kind is m.Applied
        world.crash(outsider)
        world.restart(outsider)
    settle(world, 0.5)
    assert read_local(world, owners[2]) == b"v"


def test_a_stalled_disk_makes_the_outcome_unknown() -> None:
    world, outsider, _ = four()
    with isolated(world, outsider):
        world.hold_disk(outsider)
        call = world.write("k", b"v", outsider, w=ANY, timeout_ms=300)
        world.run(0.5)
        assert call.outcome == "unknown"
        world.release_disk(outsider)
        world.run()


def test_the_newest_entry_of_a_key_is_kept() -> None:
    world, outsider, owners = four()
    with isolated(world, outsider):
        for number in range(5):
            assert written(world, outsider, b"%d" % number).kind is m.Applied
        assert world.hosts[outsider].node.stats()["hints"] == 3
    settle(world, 0.5)
    assert {read_local(world, index) for index in owners} == {b"4"}


def test_a_hinted_write_never_overrides_a_strong_write_that_it_has_not_seen() -> None:
    """R7: its base is an absent key."""
    world, outsider, owners = four()
    with isolated(world, outsider):
        written(world, outsider, b"weak")
        put(world, b"strong", owners[0])
        assert written(world, outsider, b"weaker").kind is m.Applied
    settle(world, 0.5)
    for index in owners:
        assert read_local(world, index) == b"strong"
    assert world.read("k") == b"strong"
    assert world.hosts[outsider].node.stats()["hints"] == 0


def test_a_token_of_a_strong_write_is_rejected_if_it_cannot_be_confirmed() -> None:
    """R28."""
    world, outsider, owners = four()
    token = parse_etag(put(world, b"strong", owners[0]).etag)
    with isolated(world, outsider):
        assert written(world, outsider, b"v", token=token).code == "quorum-unreachable"


def test_a_hinted_write_supersedes_the_eventual_write_in_its_token() -> None:
    """R29: its timestamp is above the token's."""
    world, outsider, owners = four()
    call = world.write("k", b"v", owners[0])
    world.run()
    token = parse_etag(call.etag)
    assert token
    with isolated(world, outsider):
        kept = written(world, outsider, b"later", token=token)
        assert (parse_etag(kept.etag) or b"") > token


@pytest.mark.parametrize("w", [1, 2, None])
def test_a_write_that_requires_replicas_is_not_hinted(w: int | None) -> None:
    """R28, C10: hints count only for w="any", and never for a strong write."""
    world, outsider, _ = four()
    with isolated(world, outsider):
        call = world.put("k", b"v", outsider) if w is None else world.write("k", b"v", outsider, w=w)
        world.run()
        assert call.code == "quorum-unreachable"
        assert world.hosts[outsider].node.stats()["hints"] == 0


def test_the_write_is_forwarded_if_a_replica_is_reachable() -> None:
    world, outsider, owners = four()
    assert written(world, outsider, b"v").kind is m.Applied
    assert read_local(world, owners[0]) == b"v"
    assert world.hosts[outsider].node.stats()["hints"] == 0


def test_the_write_is_hinted_if_all_replicas_are_suspected() -> None:
    world, outsider, owners = four()
    node = world.hosts[outsider].node
    for index in owners:
        node.on_heartbeat(index, m.HeartbeatReply(int(world.scheduler.now_s * 1e9), 0, 1, 0, 0, 0, 0))
    world.run(3.0)
    with world.silenced(*owners):
        assert written(world, outsider, b"v").kind is m.Applied
    assert node.stats()["hints"] == 3
    assert set(node.stats()["peers"].values()) == {"silent"}


def test_the_write_fails_if_hints_are_disabled() -> None:
    world, outsider, _ = four(limits=Limits(hint_bytes_max=0))
    with isolated(world, outsider):
        assert written(world, outsider, b"v").code == "quorum-unreachable"


@pytest.mark.slow
@pytest.mark.reaches("hint-older-than-grace")
def test_a_hinted_write_older_than_gc_grace_is_dropped() -> None:
    """R37: the key may have been deleted and purged since."""
    world = World(4, store=StoreConfig("default", replicas=3, gc_grace_s=60))
    outsider = next(index for index in range(4) if index not in world.owners("k"))
    with isolated(world, outsider):
        written(world, outsider, b"v")
        world.run(61.0)
    settle(world, 0.5)
    assert world.hosts[outsider].node.stats()["hints"] == 0
    assert read_local(world, world.owners("k")[0]) is None


def test_the_short_gc_grace_of_another_store_drops_no_hint() -> None:
    world, outsider, owners = four(other_stores=(StoreConfig("brief", gc_grace_s=2),))
    with isolated(world, outsider):
        written(world, outsider, b"v")
        world.run(3.0)
    settle(world, 0.5)
    assert read_local(world, owners[0]) == b"v"
