"""A write to a majority never loses to a strong or majority write that was acknowledged before it began (R178).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import (
    Case,
    applied,
    both_ways,
    catch,
    claim,
    finished,
    isolated,
    put,
    settle,
    trio,
    watch,
    write,
)
from support.membership_changes import four
from support.purge_steps import purge_world_at_step, removed_at
from support.world import Call, World, name_of

from kvclient.wire import codes
from kvnode.config import StoreConfig
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import majority_writes as mutants


def ask(world: World, at: int, w: int = 2) -> Call:
    return world.request(at, m.GetQuorumTimestamp, name_of("k"), 2000, b"", w)


def overwrite(world: World, at: int, value: bytes | None = b"second") -> None:
    """Write in the two steps of R25, and claim that a strong read then returns the value."""
    write(world, value, at, w=2, stamp=finished(world, ask(world, at)).reply.stamp)
    claim(finished(world, world.get("k", at)).value == value, "the later write is lost")


@pytest.mark.reaches("version-query-needs-strong-read")
def a_delete_follows_a_strong_write_that_its_replica_missed() -> None:
    world, a, b, _c = trio(old=b"old")
    world.cut(a, b)
    put(world, b"first", b)
    settle(world)
    overwrite(world, a, None)


def a_put_in_one_step_follows_a_write_from_a_clock_that_is_ahead() -> None:
    world, a, b, _c = trio()
    world.cut(a, b)
    world.set_clock(b, 60_000)
    write(world, b"first", b, w=2)
    write(world, b"second", a, w=2)
    claim(world.read("k", a) == b"second", "the later write is lost")


def uncommitted() -> tuple[World, int, int]:
    """Return a world with two live replicas, of which only the second has accepted an acknowledged write."""
    world, a, b, c = trio(old=b"old")
    world.cut(a, b)
    put(world, b"first", b)
    world.crash(b)
    assert world.register(c, "k").latest.accepted_ballot
    return world, a, c


def a_put_follows_a_strong_write_that_is_only_a_proposal() -> None:
    world, a, _c = uncommitted()
    overwrite(world, a)


def a_put_fails_if_a_proposal_cannot_be_decided() -> None:
    for position in (1, 2):
        made = uncommitted()
        world, at = made[0], made[position]
        catch(world, m.PrepareBatch, optional=True)
        call = finished(world, world.write("k", b"second", at, w=2, timeout_ms=1000))
        claim(call.kind is m.Failed and call.outcome == "not applied", "the write is based on the old record")


def a_put_follows_a_transaction_whose_intent_is_unresolved() -> None:
    world, a, _b, c = trio(old=b"old")
    catch(world, m.ResolveIntent, optional=True)
    missed = catch(world, m.Accept, m.Records, m.Commits, source=a, target=c)
    primary = next(key for key in map(str, range(99)) if world.owners(key)[0] != a)
    assert finished(world, world.transact({primary: b"first", "k": b"first"})).kind is m.Committed
    missed.stop()
    overwrite(world, c)


def a_put_follows_one_on_a_tombstone_that_its_replica_has_removed() -> None:
    world, a, b, _c, removals = purge_world_at_step(m.PURGE_REMOVE)
    removals.release(target=b)
    world.run()
    assert removed_at(world, b)
    world.cut(a, b)
    write(world, b"first", a, w=2)
    overwrite(world, b)


def a_joint_ring_asks_the_old_replicas_too() -> None:
    world, a, b, c, d = four()
    world.cut(a, b)
    put(world, b"first", b)
    catch(world, m.CheckRows, m.Records, m.PartitionStreamed)
    world.exchange(c, d, a, b, c, d)
    with world.silenced(c):
        call = ask(world, a)
        world.run()
        claim(call.reply is None, "the version comes from replicas that all lack the write")
    write(world, b"second", a, w=2, stamp=finished(world, call).reply.stamp)
    assert finished(world, world.get("k", a)).value == b"second"


LOCAL, UNDECIDED = mutants.majority_write_takes_a_local_version, mutants.majority_write_ignores_proposals_and_intents
CASES = [
    Case("R178", a_delete_follows_a_strong_write_that_its_replica_missed, LOCAL),
    Case("R178", a_put_in_one_step_follows_a_write_from_a_clock_that_is_ahead, LOCAL),
    Case("R178", a_put_follows_a_strong_write_that_is_only_a_proposal, UNDECIDED),
    Case("R178", a_put_fails_if_a_proposal_cannot_be_decided, UNDECIDED),
    Case("R178, R56", a_put_follows_a_transaction_whose_intent_is_unresolved, UNDECIDED),
    Case("R178, R38", a_put_follows_one_on_a_tombstone_that_its_replica_has_removed, LOCAL),
    Case("R178, R41", a_joint_ring_asks_the_old_replicas_too, LOCAL),
]
test_holds, test_breaks_without_the_rule = both_ways(CASES)


@pytest.mark.reaches("request-restarts")
def test_the_query_is_repeated_in_a_new_ring() -> None:
    world, a, b, c, d = four()
    world.exchange(c, d, b, c, d)
    call = ask(world, a)
    world.adopt(world.membership, a)
    assert finished(world, call).kind is m.TimestampReply


@pytest.mark.reaches("version-query-loses-quorum")
def test_the_query_needs_w_replies_and_its_failure_counts_as_that_of_a_put() -> None:
    world, a, b, c = trio()
    for silent in (b, b, c, c):
        with world.silenced(silent):
            assert finished(world, ask(world, a), 0.06).kind is m.TimestampReply
    with world.silenced(c):
        assert finished(world, ask(world, a, 3), 3).refusal == (codes.DEADLINE_EXCEEDED, "not applied", 0)
    call = ask(world, a)
    with world.silenced(b, c):
        world.run()
    with isolated(world, a):
        assert finished(world, call, 0).refusal == (codes.QUORUM_UNREACHABLE, "not applied", 0)
    assert world.hosts[a].node.statistics.completed == 2


def test_a_write_to_a_minority_asks_no_other_replica() -> None:
    world = World(5, store=StoreConfig("default", replicas=5))
    asked = watch(world, m.ReadBatch)
    applied(world, world.write("k", b"v", w=2))
    assert not asked


def test_a_forwarded_request_still_asks_a_quorum() -> None:
    world = World(4)
    (outside,) = set(range(4)) - set(world.owners("k"))
    forwarded = watch(world, m.Forward)
    assert finished(world, ask(world, outside)).kind is m.TimestampReply
    assert type(forwarded[0][2].request) is m.GetQuorumTimestamp
