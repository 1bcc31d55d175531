"""R54, R55, R121: transactions of which one step meets a lost message, a fenced store or another ring."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, finished, watch
from support.membership_changes import MembershipWorld
from support.world import World

from kvclient.wire import codes
from kvnode.server import messages as m


def key_at(world: World, first: int, without: int = -1) -> str:
    """Return a key whose first replica is node `first`, and which node `without` does not replicate."""
    keys = map("k{}".format, range(500))
    return next(key for key in keys if world.owners(key)[0] == first and without not in world.owners(key))


@pytest.mark.reaches("write-waits-for-fence", "write-refused-by-fence", "prewrite-finds-store-fenced")
def test_a_node_that_has_fenced_a_store_takes_neither_a_put_nor_a_prewrite() -> None:
    world = World()
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.hosts[1].node.view.fence.set_decided(["default"])
    assert finished(world, world.put(secondary, b"1")).outcome == "not applied"
    assert finished(world, world.transact({primary: b"1", secondary: b"1"})).outcome == "not applied"
    assert [world.read(primary), world.read(secondary)] == [None, None]


@pytest.mark.reaches("transaction-step-from-other-epoch")
def test_a_prewrite_from_another_epoch_is_refused_and_sent_again() -> None:
    world = MembershipWorld()
    primary, secondary = key_at(world, 0), key_at(world, 1)
    world.exchange(2, 3, 1, 2, 3)
    refusals = watch(world, m.Refused)
    call = world.transact({primary: b"1", secondary: b"1"})
    world.run()
    assert refusals[0][2].code == codes.STALE_EPOCH
    world.adopt(world.membership, 0)
    assert finished(world, call).kind is m.Committed
    assert world.read(secondary) == b"1"


@pytest.mark.reaches("round-finds-intent")
def test_a_coordinator_that_missed_an_intent_finds_it_in_its_round() -> None:
    world = World()
    primary, secondary = key_at(world, 0), key_at(world, 1)
    catch(world, m.ResolveIntent)
    missed = catch(world, m.Accept, m.Records, m.Commits, source=1, target=2)
    assert finished(world, world.transact({primary: b"1", secondary: b"1"})).kind is m.Committed
    missed.stop()
    call = finished(world, world.put(secondary, b"2", 2, create=True))
    assert (call.kind, call.value) == (m.Conflict, b"1")


@pytest.mark.reaches("primary-unreachable", "blocked-operation-fails")
def test_a_blocked_write_fails_if_the_primary_of_the_intent_has_no_quorum() -> None:
    world = World(5)
    secondary = key_at(world, 1, without=0)
    primary = key_at(world, 0)
    catch(world, m.ForwardReply)
    world.transact({primary: b"1", secondary: b"1"})
    world.run()
    for index in set(world.owners(primary)) - set(world.owners(secondary)[:2]):
        world.crash(index)
    call = finished(world, world.put(secondary, b"2"), 1.0)
    assert (call.code, call.outcome) == (codes.QUORUM_UNREACHABLE, "not applied")


@pytest.mark.reaches("commit-lacks-versions")
def test_a_retry_whose_prewrite_is_lost_still_returns_the_versions_of_the_commit() -> None:
    world = World()
    steps = {key_at(world, 0): b"1", key_at(world, 1): b"1"}
    options = {"sequence": 7, "issued_at_ms": world.now_ms(), "timeout_ms": 300}
    first = finished(world, world.transact(steps, **options))
    catch(world, m.Prewrite)
    again = finished(world, world.transact(steps, attempt=2, **options))
    assert (again.kind, again.reply.versions) == (m.Committed, first.reply.versions)


@pytest.mark.reaches("aborted-with-unknown-prewrite")
def test_a_first_attempt_is_not_applied_although_a_prewrite_is_in_doubt() -> None:
    world = World(5)
    primary, secondary = key_at(world, 0), key_at(world, 1, without=0)
    accepts = catch(world, m.Accept, source=1)
    call = world.transact({primary: b"1", secondary: b"1"})
    world.run()
    accepts.stop()
    for index in world.owners(secondary)[1:]:
        world.cut(1, index)
    assert finished(world, call).outcome == "not applied"
    for index in world.owners(secondary)[1:]:
        world.reconnect(1, index)
    assert [world.read(primary), world.read(secondary)] == [None, None]
