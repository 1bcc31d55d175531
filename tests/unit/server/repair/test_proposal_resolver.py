"""Abandoned proposals are decided in the background (R32)."""

from __future__ import annotations

from typing import Any

import pytest
from support.fixed_schedules import catch, isolated, propose_and_die, put, settle, trio, watch
from support.membership_changes import four, step_disk
from support.world import World

from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m
from kvnode.server.coordinator.strong import recovery
from kvnode.server.replica.undecided import Undecided


def proposals(world: World, index: int) -> dict[str, Any]:
    stats: dict[str, Any] = world.hosts[index].node.background.stats()["proposals"]
    return stats


def forget_rounds(world: World, index: int) -> None:
    """Make a node abandon the rounds that it is coordinating."""
    queues = world.hosts[index].node.strong._queues
    for queue in queues.values():
        queue.end_batch()
    queues.clear()


def undecided(world: World, key: str = "k") -> list[int]:
    return [index for index in world.owners(key) if world.register(index, key).latest.accepted_ballot]


def test_abandoned_proposal_is_decided_without_a_read() -> None:
    world, a, _b, c = trio(old=b"old")
    accepts = catch(world, m.Accept, source=c, target=a)
    world.put("k", b"half", c)
    world.run()
    world.crash(c)
    accepts.stop()
    assert undecided(world)
    world.run(10.0)
    assert undecided(world) == []
    assert sum(proposals(world, index)["resolved"] for index in world.owners("k") if index != c) >= 1
    assert proposals(world, a)["undecided"] == 0


@pytest.mark.reaches("recovery-given-up")
def test_proposal_counts_as_undecided_while_its_outcome_is_queried() -> None:
    world, a, b, c = trio(old=b"old")
    accepts = catch(world, m.Accept, source=c, target=a)
    world.put("k", b"half", c)
    world.run()
    world.crash(c)
    accepts.stop()
    questions = catch(world, m.ReadBatch)
    for _ in range(40):
        assert undecided(world) == [b]
        assert proposals(world, b)["undecided"] == 1
        world.run(0.05)
    assert questions.messages


def test_a_replica_that_loses_the_key_during_its_query_leaves_the_proposal_to_the_new_ones() -> None:
    """R32, R43: the replies arrive after the ring has changed, and before the replica has dropped its row."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    world.run(2.0)
    catch(world, m.Accept, source=a, target=b)
    catch(world, m.Accept, source=a, target=d)
    replies = catch(world, m.BatchReply, target=c)
    world.put("k", b"half", a)
    world.run(0.4)
    assert replies.messages
    world.hold_disk(c)
    world.finish_change(c)
    while world.hosts[c].node.view.membership.is_joint:
        step_disk(world, c)
    assert not world.hosts[c].node.view.of_key(world.row_key("k")).is_local
    assert world.register(c, "k").latest.accepted_ballot
    assert proposals(world, c)["undecided"] == 1
    replies.release()
    world.run()
    assert proposals(world, c)["undecided"] == 0


@pytest.mark.reaches("joining-replica-postpones-proposal")
def test_a_joining_node_tracks_a_proposal_until_it_is_a_replica() -> None:
    # d replaces c. It accepts a write in the joint ring, and never receives the commit.
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    catch(world, m.Commits, target=d)
    put(world, b"new", a)
    world.run(0.5)
    assert undecided(world) == [d]
    assert proposals(world, d)["undecided"] == 1
    world.finish_change(a, b, c, d)
    world.run(0.2)
    assert undecided(world) == []


def test_only_the_first_replica_in_the_preference_list_runs_a_round() -> None:
    """Concurrent rounds would preempt each other, so only one of the two replicas with the proposal resolves it."""
    world = World(5, store=StoreConfig("default", replicas=5, q1=2, q2=4))
    a, b, c, d, e = world.owners("k")
    put(world, b"old", a)
    settle(world)
    accepts = [catch(world, m.Accept, source=e, target=target) for target in (b, d)]
    world.put("k", b"half", e)
    world.run()
    world.crash(e)
    for caught in accepts:
        caught.stop()
    assert set(undecided(world)) == {a, c, e}
    asked = watch(world, m.PrepareBatch, m.Read, m.ReadBatch)
    world.run(10.0)
    assert undecided(world) == [e]
    # the queries of a recovery have positive numbers, and any replica sends those
    assert {source for source, _, message in asked if message.number < 0} == {a}


def test_chosen_proposal_is_committed_quickly_without_a_round() -> None:
    """R65: an acknowledged write whose coordinator failed is visible once the replicas have queried each other."""
    world, a, b, c = trio(old=b"old")
    marks = catch(world, m.Commits, m.Records, source=b)
    put(world, b"new", b)
    world.run(0.5)
    world.hosts[b].node.commits._pending.clear()
    marks.stop()
    ballot = world.register(b, "k").latest.committed_ballot
    rounds = catch(world, m.PrepareBatch, m.Accept, optional=True)
    world.run(0.1)
    assert not rounds.messages
    assert [world.register(index, "k").latest.committed_ballot for index in (a, b, c)] == [ballot] * 3


@pytest.mark.slow
def test_row_walker_finds_a_proposal_from_before_a_restart() -> None:
    world, _a, _b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"orphan", c))
    assert len(world.hosts[c].node.registers.undecided) == 0
    assert undecided(world) == [c]
    world.run(20.0)
    assert undecided(world) == []


@pytest.mark.slow
@pytest.mark.parametrize("old", [b"old", None])
def test_proposal_unknown_to_other_replicas_is_eventually_cleared(old: bytes | None) -> None:
    """The other replicas always reply before this node's disk does, so no round's quorum sees the proposal."""
    world, _a, _b, c = trio(old=old)
    propose_and_die(world, c, lambda: world.put("k", b"orphan", c))
    world.disk_delays_s[c] = 0.05
    world.run(20.0)
    assert undecided(world) == []
    assert world.read("k", c) == old


@pytest.mark.slow
def test_resolver_backs_off_in_a_minority_partition() -> None:
    world, a, b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"orphan", c))
    for other in (a, b):
        world.cut(c, other)
    steps = world.scheduler._count
    before = next(steps)
    world.run(60.0)
    timers = next(steps) - before
    assert timers < 3 * 60 * 20 * 2, "the resolver retries too often"
    assert undecided(world) == [c]
    assert proposals(world, c)["undecided"] == 1
    for other in (a, b):
        world.reconnect(c, other)
    world.run(70.0)
    assert undecided(world) == []


@pytest.mark.patches
def test_resolver_waits_without_repair_budget() -> None:
    world, _a, _b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"orphan", c))
    world.hosts[c].node.repair_budget.take = lambda cost: False
    world.run(30.0)
    assert undecided(world) == [c]


@pytest.mark.slow
def test_resolver_has_no_work_in_a_healthy_busy_cluster() -> None:
    world, a, b, _c = trio()
    for number in range(30):
        put(world, b"%d" % number, (a, b)[number % 2])
        world.run(0.2)
    world.run(5.0)
    assert [proposals(world, index)["resolved"] for index in world.owners("k")] == [0, 0, 0]
    assert [len(host.node.registers.undecided) for host in world.hosts] == [0, 0, 0]


def test_undecided_set_counts_overflow_beyond_its_limit() -> None:
    noted = Undecided(2)
    for key in (b"a", b"b", b"c"):
        noted.note(key)
    assert (len(noted), noted.overflowed) == (2, 1)
    noted.forget(b"a")
    noted.note(b"c")
    assert noted.oldest(1.0, 10) == [b"b", b"c"]
    assert noted.oldest(1.0, 10) == []


def test_undecided_set_returns_only_old_enough_keys() -> None:
    noted = Undecided(10)
    noted.note(b"a")
    noted.now_s = 5.0
    noted.note(b"b")
    noted.note(b"a")  # accepted again, which resets its age
    assert noted.oldest(5.0, 10) == []
    noted.now_s = 7.0
    assert noted.oldest(6.0, 1) == [b"a"]
    assert noted.oldest(6.0, 10) == [b"b"]


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [1.0, 30.0])
def test_resolve_delay_is_configurable(after_s: float) -> None:
    world = World(3, limits=Limits(resolve_after_s=after_s, scan_pause_s=3600.0))
    a, b, c = world.owners("k")
    put(world, b"old", a)
    settle(world)
    world.run(10.0)  # let the first row walk finish
    accepts = catch(world, m.Accept, source=c)
    world.put("k", b"orphan", c, timeout_ms=10)
    world.run()
    forget_rounds(world, c)
    accepts.stop()
    assert undecided(world) == [c]
    world.run(20.0)
    assert undecided(world) == ([] if after_s == 1.0 else [c])
    assert b != c


def test_a_proposal_whose_key_is_busy_at_its_turn_is_decided_later() -> None:
    world, a, b, c = trio(old=b"old")
    accepts = catch(world, m.Accept, source=c, target=a)
    world.put("k", b"half", c)
    world.run()
    world.crash(c)
    accepts.stop()
    strong = world.hosts[b].node.strong
    queues_max, strong._queues_max = strong._queues_max, 0  # no background round can start
    world.run(10.0)
    assert undecided(world) == [b]
    strong._queues_max = queues_max
    world.run(10.0)
    assert (undecided(world), proposals(world, b)["undecided"]) == ([], 0)


def abandon_proposals(limits: Limits, count: int) -> tuple[World, list[str]]:
    """Return a world in which two replicas hold `count` acknowledged puts, whose coordinator has died unheard."""
    world = World(3, limits=limits)
    world.run(10.0)  # let the first row walk finish
    keys = [f"k{number}" for number in range(count)]
    commits = catch(world, m.Commits, source=0)
    calls = [world.put(key, b"new", 0) for key in keys]
    world.run(0.05)
    assert all(isinstance(call.reply, m.Applied) for call in calls)
    world.crash(0)
    commits.stop()
    return world, keys


def still_undecided(world: World, keys: list[str]) -> list[str]:
    return [key for key in keys if any(world.register(index, key).latest.accepted_ballot for index in (1, 2))]


def test_proposals_beyond_the_limit_are_decided_before_the_next_walk_over_all_rows() -> None:
    world, keys = abandon_proposals(Limits(undecided_max=2), 8)
    assert still_undecided(world, keys) == keys
    world.run(3.0)
    assert still_undecided(world, keys) == []


@pytest.mark.slow
def test_proposals_that_find_no_room_for_a_round_are_decided_after_a_partition() -> None:
    world, keys = abandon_proposals(Limits(undecided_max=2), 8)
    with isolated(world, 1):
        world.run(30.0)
    world.run(60.0)
    assert still_undecided(world, keys) == []


@pytest.mark.patches
def test_proposals_that_find_no_room_for_a_query_are_queried_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "KEYS_MAX", 2)
    world, keys = abandon_proposals(Limits(), 8)
    world.run(3.0)
    assert still_undecided(world, keys) == []


def test_an_untracked_proposal_is_found_although_its_first_row_is_written_late() -> None:
    world = World(3, limits=Limits(undecided_max=1))
    world.run(10.0)
    keys = ["k0", "k1", "k2"]
    world.disk_delays_s[1] = 1.0
    accepts = catch(world, m.Accept, source=0, target=2)
    for key in keys:
        world.put(key, b"new", 0)
    while len(still_undecided(world, keys)) < len(keys):
        world.run(0.01)
    world.crash(0)
    accepts.stop()
    world.run(0.9)
    world.disk_delays_s[1] = 0.0
    world.run(20.0)
    assert still_undecided(world, keys) == []
