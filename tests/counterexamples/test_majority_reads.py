"""A read whose R overlaps Q2 includes every acknowledged strong write, even before its commit arrives (R31).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, put, settle, trio, watch
from support.membership_changes import MembershipWorld
from support.world import Call, World, name_of

import kvclient
from kvclient.testing import Simulator
from kvnode.config import StoreConfig, local
from kvnode.core import membership
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import majority_writes as mutants


def uncommitted(value: bytes | None = b"new", old: bytes | None = b"old") -> tuple[World, int, int]:
    """Return a world with two live replicas, of which only the second has accepted an acknowledged write."""
    world, a, b, c = trio(old=old)
    world.cut(a, b)
    assert finished(world, world.put("k", value, b) if value else world.delete("k", b)).kind is m.Applied
    world.crash(b)
    assert world.register(c, "k").latest.accepted_ballot
    return world, a, c


def read(world: World, at: int, r: int = 2) -> Call:
    return finished(world, world.get("k", at, strong=False, r=r, timeout_ms=500))


def fill_disks(world: World, *indexes: int) -> None:
    for index in indexes:
        world.hosts[index].engine.writable = False
    world.run(0.3)
    assert all(world.hosts[index].node.peers.health.is_stalled for index in indexes)


@pytest.mark.reaches("eventual-read-finds-proposal")
def a_read_includes_a_strong_write_that_is_only_a_proposal() -> None:
    for value, old in ((b"new", b"old"), (None, b"old"), (b"new", None)):
        for position in (0, 1):
            world, *live = uncommitted(value, old)
            batch = world.request(live[position], m.GetMany, [name_of("k")], 0, 2, 500)
            assert finished(world, batch).reply.bodies == [None]
            claim(read(world, live[position]).value == value, "the read is stale")


def a_read_fails_if_the_proposal_cannot_be_decided() -> None:
    world, a, _c = uncommitted()
    catch(world, m.PrepareBatch, optional=True)
    claim(read(world, a).kind is m.Failed, "the read is stale")


def a_read_includes_a_strong_add_to_a_counter() -> None:
    values = []

    async def scenario(sim):
        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            writer, reader = one.store("hits"), two.store("hits")
            primary = (await writer.explain("k"))["preference"][0]
            await writer.incr("k")
            await one.store("hits", consistency="strong").incr("k")
            sim.faults.kill(primary)
            values.append((await reader.get("k", consistency="quorum")).value)

    config = replace(local(3), partitions=4)
    Simulator(replace(config, stores={**config.stores, "hits": StoreConfig("hits", type="counter")}))(scenario, seeds=1)
    claim(values == [2], "the read is stale")


def full_disks_decide_the_proposal_but_not_for_a_read_of_one_replica() -> None:
    world, a, c = uncommitted()
    fill_disks(world, a, c)
    assert read(world, a, 1).value == b"old"
    claim(read(world, a).value == b"new", "the read is stale")


def test_a_read_includes_a_transaction_whose_intent_is_only_a_proposal() -> None:
    world, a, b, c = trio(old=b"old")
    catch(world, m.Accept, m.AcceptBatch, m.Records, m.Commits, source=a, target=b)
    catch(world, m.Records, m.Commits, source=a, target=c, optional=True)
    put(world, b"new", a)
    primary = next(key for key in map(str, range(99)) if world.owners(key)[0] != a)
    catch(world, m.ResolveIntent, optional=True)
    assert finished(world, world.transact({primary: b"newer", "k": b"newer"})).kind is m.Committed
    world.crash(a)
    assert read(world, b).value == b"newer"


def transact(world: World) -> None:
    """Commit a transaction that writes "new" to its secondary "k"."""
    primary = next(key for key in map(str, range(99)) if world.owners(key)[0] != world.owners("k")[0])
    assert finished(world, world.transact({primary: b"new", "k": b"new"})).kind is m.Committed


def a_read_waits_for_an_intent_until_its_deadline() -> None:
    for old in (b"old", None):
        world, a, _b, _c = trio(old=old)
        steps = catch(world, m.ResolveIntent, m.CheckTxnStatus)
        transact(world)
        short, long = (world.get("k", a, strong=False, r=2, timeout_ms=each) for each in (1500, 9000))
        default = world.get("k", a, strong=False)
        world.run(2.0)
        claim(short.kind is m.Failed and long.reply is None, "the read is stale")
        assert default.value == old
        steps.release()
        assert finished(world, long).value == b"new"


def a_majority_of_the_smaller_set_suffices_in_a_joint_ring() -> None:
    world = MembershipWorld(5, store=StoreConfig("default", replicas=5))
    a, b, *_ = world.owners("k")
    ring = world.membership.ring._replace(stores={"default": Quorums(3, 2, 2)})
    world.adopt(membership.begin_change(world.membership, ring, {}), *range(5))
    world.run(1.0)
    put(world, b"new", a)
    world.crash(a)
    claim(read(world, b).value == b"new", "the read is stale")


@pytest.mark.reaches("local-read-finds-proposal")
def a_read_that_overlaps_the_stores_w_settles_a_proposal_or_fails() -> None:
    for n, w, r, dead in ((3, 3, 1, [0]), (3, 3, 1, [0, 2]), (5, 4, 2, [0])):
        world = World(n, store=StoreConfig("default", replicas=n, w=w))
        put(world, b"new", 0, create=True, w=w)
        for index in dead:
            world.crash(index)
        batch = world.request(1, m.GetMany, [name_of("k")], 0, r, 500)
        claim(finished(world, batch).reply.bodies == [None], "the batch is stale")
        call = read(world, 1, r)
        claim(call.kind is m.Failed if len(dead) == 2 else call.value == b"new", "the read is stale")


MUTANT = mutants.majority_read_ignores_proposals
CASES = [
    Case("R31", a_read_that_overlaps_the_stores_w_settles_a_proposal_or_fails, mutants.read_ignores_the_stores_w),
    Case("R31", a_read_includes_a_strong_write_that_is_only_a_proposal, MUTANT),
    Case("R31", a_read_fails_if_the_proposal_cannot_be_decided, MUTANT),
    Case("R31, R87", a_read_includes_a_strong_add_to_a_counter, MUTANT),
    Case("R31, R186", full_disks_decide_the_proposal_but_not_for_a_read_of_one_replica, MUTANT),
    Case("R31, R56", a_read_waits_for_an_intent_until_its_deadline, MUTANT),
    Case("R31, R179", a_majority_of_the_smaller_set_suffices_in_a_joint_ring, MUTANT),
]
test_holds, test_breaks_without_the_rule = both_ways(CASES)


def test_a_proposal_that_one_reply_shows_committed_needs_no_strong_read() -> None:
    world, a, b, c = trio(old=b"old")
    world.crash(c)
    put(world, b"new", b)
    assert world.register(a, "k").latest.accepted_ballot
    asked = watch(world, m.ReadBatch)
    assert read(world, a).value == b"new"
    assert not asked


def test_a_read_of_a_minority_ignores_the_proposal() -> None:
    world = World(5, store=StoreConfig("default", replicas=5))
    put(world, b"new", 0)
    world.crash(0)
    assert read(world, 1, 2).value is None
    assert read(world, 1, 4).value == b"new"


@pytest.mark.reaches("eventual-read-finds-intent")
def test_a_read_of_a_minority_waits_for_an_intent() -> None:
    world = World(5, store=StoreConfig("default", replicas=5))
    catch(world, m.ResolveIntent)
    transact(world)
    assert read(world, 1).value == b"new"


def test_an_intent_that_one_reply_shows_resolved_does_not_delay_the_read() -> None:
    world, a, b, c = trio(old=b"old")
    resolves = catch(world, m.ResolveIntent)
    transact(world)
    settle(world)
    catch(world, m.Accept, m.AcceptBatch, m.Records, m.Commits, source=a, target=c)
    resolves.release()
    settle(world)
    world.crash(b)
    assert finished(world, world.get("k", c, strong=False, r=2), 0).value == b"new"


def test_reads_of_all_replicas_share_their_strong_reads() -> None:
    world, a, b, _c = trio(old=b"old")
    catch(world, m.Accepted, target=a)
    world.put("k", b"new", a)
    world.run()
    asked = catch(world, m.ReadBatch, source=b)
    calls = [world.get("k", b, strong=False, r=3) for _ in range(50)]
    world.run()
    asked.release()
    later = watch(world, m.ReadBatch)
    assert {finished(world, call).value for call in calls} == {b"new"}
    assert len(later) <= 2
