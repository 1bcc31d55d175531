"""`GetMany` answers a key exactly as `Get` would, or leaves it to `Get` (R201)."""

from __future__ import annotations

import pytest
from support.world import World, name_of

from kvnode.server import messages as m
from kvnode.server.coordinator import optimistic_reads

STRONG, QUORUM, EVENTUAL = (1, 0), (0, 2), (0, 1)


def bodies(world, keys, level=STRONG):
    call = world.request(0, m.GetMany, [name_of(key) for key in keys], *level, 5000)
    world.run(0.3)
    return call.reply.bodies


@pytest.fixture
def world():
    world = World()
    for key in "abc":
        world.put(key, b"old")
    world.run(0.1)
    return world


@pytest.mark.parametrize("level", [STRONG, QUORUM, EVENTUAL, (1, 3), (0, 3)])
def test_present_deleted_and_missing_keys_get_the_replies_of_single_reads(world, level):
    world.delete("b")
    world.run(0.1)
    alone = [world.get(key, 0, strong=bool(level[0]), r=level[1]) for key in "abx"]
    assert bodies(world, "abx", level) == [call.reply.body for call in alone]


def stale_replica(world, level=STRONG):
    world.on_post = lambda source, target, message: target != 0 or isinstance(message, m.BatchReply)
    writes = [world.put(key, b"new", 1) for key in "ax"]
    world.run(0.1)
    assert [call.kind for call in writes] == [m.Applied] * 2
    assert [body is None for body in bodies(world, "axb", level)] == [True, True, False]


@pytest.mark.parametrize("level", [STRONG, QUORUM])
def test_a_replica_that_missed_a_write_leaves_that_key_unanswered(world, level):
    stale_replica(world, level)


def committed_transaction(world, level=EVENTUAL):
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent)
    other = next(key for key in map(str, range(50)) if world.owners(key)[0] != world.owners("a")[0])
    call = world.transact({other: b"new", "a": b"new"})
    world.run(0.1)
    assert call.kind is m.Committed
    assert bodies(world, "a", level) == [None]


@pytest.mark.parametrize("level", [STRONG, QUORUM, EVENTUAL])
def test_a_key_with_an_intent_is_not_answered(world, level):
    committed_transaction(world, level)


def test_a_key_whose_intent_is_not_on_the_local_disk_yet_is_not_answered(world):
    """The two other replicas are a quorum, so the transaction commits all the same."""
    world.hold_disk(0)
    world.on_post = lambda source, target, message: not isinstance(message, m.ResolveIntent | m.Commits)
    other = next(key for key in map(str, range(50)) if world.owners(key)[0] != world.owners("a")[0])
    call = world.transact({other: b"new", "a": b"new"})
    world.run(0.1)
    assert call.kind is m.Committed
    assert bodies(world, "a", EVENTUAL) == [None]


def test_a_key_that_two_replicas_refute_does_not_end_the_wait_for_the_other_keys(world):
    world.on_post = lambda source, target, message: target != 0 or isinstance(message, m.BatchReply)
    world.put("a", b"new", 1)
    world.run(0.1)
    assert [body is None for body in bodies(world, "abc", (0, 3))] == [True, False, False]


def test_a_strong_read_leaves_an_eventual_write_to_a_round(world):
    world.write("a", b"new")
    world.run(0.1)
    assert bodies(world, "a") == [None]
    assert bodies(world, "a", EVENTUAL)[0].endswith(b"new")


@pytest.mark.parametrize("level", [STRONG, EVENTUAL])
def test_expired_values_and_invalid_requests_are_not_answered(world, level):
    world.put("a", b"brief", ttl_ms=50)
    world.run(0.1)
    assert [body is None for body in bodies(world, ["a", "", "b"], level)] == [True, True, False]
    assert bodies(world, "b", (level[0], 4)) == [None]


def test_one_dead_replica_is_passed_over_and_a_silent_quorum_ends_the_request(world):
    world.crash(1)
    assert all(bodies(world, "abc") + bodies(world, "abc"))
    with world.silenced(2):
        assert bodies(world, "abc") == [None] * 3


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("level", [STRONG, QUORUM])
def test_other_replicas_answer_in_place_of_a_silent_one(nodes, level):
    world = World(nodes)
    keys = [key for key in map(str, range(40)) if 0 in world.owners(key)]
    with world.silenced(1):
        for _ in range(2):  # the replicas take turns
            assert bodies(world, keys, level) == [b""] * len(keys)


@pytest.mark.parametrize("level", [STRONG, QUORUM])
def test_a_lagging_replica_confirms_the_newer_local_copy(world, level):
    world.on_post = lambda source, target, message: target != 1 or isinstance(message, m.ReadBatch)
    world.put("a", b"new", 0)
    world.run(0.1)
    world.crash(2)
    assert bodies(world, "a", level)[0].endswith(b"new")


def test_the_only_replica_answers_a_strong_read_alone():
    assert bodies(World(1), "ab") == [b"", b""]


def test_a_hedge_does_not_count_one_replica_twice(world):
    with world.silenced(1):
        assert bodies(world, "abc", (1, 3)) == [None] * 3


@pytest.mark.parametrize("level", [STRONG, QUORUM, EVENTUAL])
def test_a_node_with_a_stalled_disk_answers_no_key(world, level):
    """R186"""
    world.hold_disk(0)
    world.put("c", b"new", 1)
    world.run(4.0)
    assert bodies(world, "ab", level) == [None, None]


def test_a_node_that_is_behind_answers_no_key_before_it_has_recovered_it(world):
    """R184"""
    world.crash(0)
    world.write("a", b"new", 1)
    world.write("x", b"new", 1)
    world.run(0.1)
    with world.silenced(1):
        world.restart(0)
        assert bodies(world, "ax", EVENTUAL) == [None, None]


def test_the_size_of_the_reply_is_limited(world):
    for key in "ab":
        world.put(key, bytes(m.GET_MANY_BYTES_MAX // 2))
    world.run(0.1)
    assert [body is None for body in bodies(world, "ab")] == [False, True]


def test_each_answered_key_counts_as_one_get(world):
    bodies(world, ["a", "b", ""])
    statistics = world.hosts[0].node.statistics
    assert (statistics.done["strong get"], statistics.in_flight) == (2, 0)


@pytest.mark.patches
@pytest.mark.parametrize(
    ("name", "result", "scenario"),
    [
        ("digests_agree", True, stale_replica),
        ("has_write_intent", False, committed_transaction),
    ],
)
def test_mutant_is_caught(monkeypatch, world, name, result, scenario):
    monkeypatch.setattr(optimistic_reads, name, lambda *_: result)
    with pytest.raises(AssertionError):
        scenario(world)
