"""What one client sees with reads of one replica while a node is away and after it returns (R111-R113).

The tests of a write that only one replica has use a store with `w = 1`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from itertools import permutations, product

import pytest
from simulation.small import DYNAMO, ONE_READ, inside, run, serving, serving_dynamo

import kvclient
from kvclient import Delete, Put
from kvclient.ops.requests import read_check
from kvclient.wire.status import CATCHING_UP, NO_QUORUM
from kvnode.config import Limits, StoreConfig, local
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.simulator.mutants import lost_writes

NAME = b"default\0k"
FOUR_NODES = replace(local(4), partitions=4, stores=DYNAMO.stores)


def cut(world: SimWorld, *hosts: SimHost, is_blocked: bool = True) -> None:
    """Block all traffic between each of `hosts` and the other nodes. Clients still reach them."""
    for one, other in permutations(world.hosts, 2):
        if one in hosts or other in hosts:
            world.network.wire(one.name, other.name).is_blocked = is_blocked


def heal(world: SimWorld) -> None:
    cut(world, *world.hosts, is_blocked=False)


def cause(host: SimHost) -> str:
    return host.node.peers.health.degraded


async def until(condition: Callable[[], object], within_s: float = 30.0) -> None:
    async with asyncio.timeout(within_s):
        while not condition():
            await asyncio.sleep(0.002)


def count_requests(kv: kvclient.Kv) -> int:
    return sum(link.requests.count for link in kv._context.router.links.values())


def route(kv: kvclient.Kv, host: SimHost) -> None:
    """Send the next second's requests for the key to `host`, as a change of the client's route would."""
    router = kv._context.router
    router.pin(NAME, router.links[host.name])


def non_replica(world: SimWorld) -> SimHost:
    return next(host for host in world.hosts if host not in world.owners(NAME))


def lose_writes_from(world: SimWorld, host: SimHost) -> None:
    """Keep the eventual writes that `host` coordinates from reaching the other replicas. Rounds are not affected."""
    for handlers in (other.node._table for other in world.hosts if other is not host):
        handlers[m.Entry] = lambda link, entry, take=handlers[m.Entry]: link.index == host.index or take(link, entry)


# -- R256: a default write needs a majority


@pytest.mark.reaches("cached-promise-lacks-quorum")
@inside(lambda: serving(ONE_READ))
async def test_a_put_at_a_cut_off_node_fails_as_not_applied_and_names_the_remedy(world: SimWorld):
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", 1)  # leaves a cached promise
        cut(world, *world.hosts)
        await asyncio.sleep(2.5)  # the nodes suspect each other, but their links are still open
        with pytest.raises(kvclient.QuorumUnreachable, match="With w = 1"):
            await kv.put("k", 2)
        with pytest.raises(kvclient.QuorumUnreachable, match=r"not applied$"):
            await kv.put("k", 2, operation_id=kv.new_operation_id())


# -- R112: the client checks its reads


async def own_write_is_read_from_the_cut_off_node(world: SimWorld) -> None:
    primary = world.owners(NAME)[0]
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", "old", w=3)
        cut(world, primary)
        await kv.put("k", "new")
        await until(lambda: cause(primary) == NO_QUORUM)
        await asyncio.sleep(0.1)
        assert (await kv.get("k")).value == "new"
        assert (await kv.get_many(["k"]))["k"].value == "new"
        assert (await kv.get("k", max_age=0.001)).value == "new"
        await kv.delete("other")
        assert (await kv.get("k", consistency="strong")).value == "old"  # no quorum can reach the write


async def own_strong_write_is_read_after_its_coordinator_died(world: SimWorld) -> None:
    """The other replicas hold the write only as a proposal."""
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", "old", w=3)
        await kv.delete("k", consistency="strong")
        world.crash(world.owners(NAME)[0].index)
        assert not await kv.exists("k")


@inside(serving_dynamo)
async def test_a_read_returns_the_newest_reply_while_the_only_copy_is_unreachable(world: SimWorld) -> None:
    primary = world.owners(NAME)[0]
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", "old", w=3)
        cut(world, primary)
        await kv.put("k", "new")
        world.crash(primary.index)
        assert (await kv.get("k")).value == "old"
        world.crash(world.owners(NAME)[1].index)
        assert (await kv.get("k")).value == "old"
        await kv.put("k", "newer")
        assert (await kv.get("k")).value == "newer"


@inside(lambda: serving(ONE_READ))
async def test_the_checks_send_nothing_on_a_healthy_cluster(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        before = count_requests(kv)
        await kv.put("k", 1)
        await kv.get("k")
        assert await kv.touch("k", 60)
        await kv.put("k", 5)
        assert (await kv.incr("k")).value == 6
        await kv.get("k")
        assert count_requests(kv) - before == 6


@pytest.mark.slow
@inside(lambda: serving(replace(ONE_READ, stores={"default": StoreConfig(r=1, gc_grace_s=60)})))
async def test_the_client_forgets_a_version_that_was_purged(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        await kv.delete("k", consistency="strong", timeout=1)
        key = world.hosts[0].node.view.of(NAME).prefix + NAME
        while any(host.node.registers.known(key).committed_ballot for host in world.hosts):
            await asyncio.sleep(5)
        assert await kv.get("k") is None
        before = count_requests(kv)
        assert await kv.get("k") is None
        assert count_requests(kv) - before == 1


@inside(lambda: serving(FOUR_NODES))
async def test_a_forwarded_reply_does_not_count_as_that_of_a_missing_replica(world: SimWorld) -> None:
    holder, outsider = world.owners(NAME)[0], non_replica(world)
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", "old", w=3)
        cut(world, holder)
        item = await kv.put("k", "new")
        world.pause(holder.index)
        await asyncio.sleep(read_check.RECENT_MS / 1000 + 1)
        route(kv, outsider)
        assert (await kv.get("k")).value == "old"
        assert kv._context.seen.version(NAME) == item.version


# -- R111: a strong call sees the client's own eventual write


def keep_apart(world: SimWorld, one: SimHost, other: SimHost) -> None:
    """Delay the traffic between two nodes, so that neither is in a quorum that the other coordinates."""
    for wire in (world.network.wire(one.name, other.name), world.network.wire(other.name, one.name)):
        wire.latency_s = 0.004


@inside(serving_dynamo)
async def test_a_session_read_sees_the_own_eventual_write(world: SimWorld) -> None:
    other, _, holder = world.owners(NAME)
    lose_writes_from(world, holder)
    keep_apart(world, holder, other)
    async with kvclient.connect(world.addresses) as kv:
        for value in range(6):  # a strong read alternates between the other replicas
            route(kv, holder)
            await kv.put("k", value)
            item = await kv.get("k", consistency="session")
            assert item is not None
            assert item.value == value


@inside(serving_dynamo)
async def test_a_late_acknowledgement_of_an_older_write_does_not_hide_the_newer_one(world: SimWorld) -> None:
    late, holder, _ = world.owners(NAME)
    lose_writes_from(world, holder)
    keep_apart(world, holder, late)
    async with kvclient.connect(world.addresses) as kv:
        older = kv._defaults.put("k", 10, None, False, *[None] * 8)
        reply = await older.start()
        await asyncio.sleep(0.01)
        route(kv, holder)
        await kv.put("k", 20)
        older.finish(reply)
        route(kv, late)
        assert (await kv.incr("k")).value == 21


@inside(lambda: serving(FOUR_NODES))
async def test_a_node_that_forwarded_the_own_write_is_not_taken_to_have_it(world: SimWorld) -> None:
    holder, other, _ = world.owners(NAME)
    outsider = non_replica(world)
    lose_writes_from(world, holder)
    keep_apart(world, holder, other)
    async with kvclient.connect(world.addresses) as kv:
        route(kv, outsider)
        await kv.put("k", 10)
        world.network.wire(outsider.name, holder.name).is_refused = True
        world.network.reset(outsider.name, holder.name)  # it now forwards to `other`
        await until(lambda: not outsider.node.peers.up >> holder.index & 1)
        assert (await kv.incr("k")).value == 11


@pytest.mark.parametrize("first", ["get", "touch"])
@inside(serving_dynamo)
async def test_a_touch_is_hedged_once_a_strong_result_has_included_the_own_write(world: SimWorld, first: str) -> None:
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", 1)
        await (kv.get("k", consistency="strong") if first == "get" else kv.touch("k", 60))
        world.pause(world.owners(NAME)[0].index)
        began_s = world.loop.time()
        assert await kv.touch("k", 60)
        assert world.loop.time() - began_s < 1  # the client suspects the node only later


@inside(serving_dynamo)
async def test_a_strong_read_sees_the_own_write_that_its_holder_passed_on_before_it_lost_its_quorum(world: SimWorld):
    holder, other, _ = world.owners(NAME)
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", "old", w=3)
        cut(world, holder)
        await kv.put("k", "new")
        route(kv, other)
        read = asyncio.create_task(kv.get("k", consistency="strong"))
        await asyncio.sleep(0.1)  # the client has missed its write, and asks the holder
        world.network.wire(holder.name, other.name).is_blocked = False
        assert (await read).value == "new"


async def add_sees_the_own_write_despite_a_late_acknowledgement(world: SimWorld) -> None:
    """The acknowledgement of an older write arrives while the add waits for the slow holder of the newer one."""
    late, holder, third = world.owners(NAME)
    async with kvclient.connect(world.addresses) as kv:
        older = kv._defaults.put("k", 10, None, False, *[None] * 8)
        reply = await older.start()
        await asyncio.sleep(0.01)
        for other in (late, third):
            world.network.wire(holder.name, other.name).latency_s = 0.8
        route(kv, holder)
        await kv.put("k", 20)
        adding = asyncio.create_task(kv.incr("k"))
        await asyncio.sleep(0.001)
        older.finish(reply)
        assert (await adding).value == 21


async def dependent_calls_see_the_own_write(world: SimWorld) -> None:
    holder, other, _ = world.owners(NAME)
    lose_writes_from(world, holder)
    keep_apart(world, holder, other)
    async with kvclient.connect(world.addresses) as kv:

        async def write_then_reroute(value: int) -> kvclient.Item:
            route(kv, holder)
            item = await kv.put("k", value, ttl=1000 + value)
            route(kv, other)
            return item

        await write_then_reroute(10)
        assert (await kv.incr("k")).value == 11
        await write_then_reroute(20)
        assert (await kv.pop("k")).value == 20
        await write_then_reroute(30)
        assert await kv.touch("k", 60)
        item = await write_then_reroute(40)
        assert (await kv.put("k", 41, ttl="keep")).expires_at == item.expires_at
        item = await write_then_reroute(50)
        await kv.put("k", 51, etag=item.etag, operation_id=kv.new_operation_id())
        item = await write_then_reroute(60)
        await kv.transact({"k": kvclient.Put(61, etag=item.etag), "other": kvclient.Put(0)})
        await write_then_reroute(70)
        assert (await kv.update("k", lambda value: value + 1)).value == 71


# -- R113: catching up


async def returning_node_shows_no_old_value(world: SimWorld, outage: str) -> None:
    """The reader has no versions of its own, and reaches only the returning node."""
    away = world.hosts[0]
    keys = [f"k{number}" for number in range(200)]
    async with kvclient.connect(world.addresses) as writer:
        await writer.put_many(dict.fromkeys(keys, "old"), w=3)
        cut(world, away) if outage == "cut" else world.pause(away.index)
        await asyncio.sleep(7 if outage == "cut" else 3.9)  # only the cut closes the links
        await writer.delete_many(keys)
        inbound = [world.network.wire(host.name, away.name) for host in world.hosts[1:]]
        for wire in inbound:
            wire.is_refused = True  # after a cut, no hint arrives before the read
        heal(world)
        world.resume(away.index)
        if outage == "cut":
            await until(lambda: not away.node.peers.is_cut_off())
            await asyncio.sleep(0.06)
        request = m.Get(0, b"default\0k199", 0, 1, 5000, 0)
        reply = await writer._context.router.links[away.name].send_request(request, world.loop.time() + 5)
        for wire in inbound:
            wire.is_refused = False
        assert reply.body[60:] == b""
        assert cause(away) in (CATCHING_UP, NO_QUORUM)
        assert [host.node.lifecycle.why_not_ready() for host in world.hosts[1:]] == ["", ""]
        await until(lambda: not cause(away))
        assert not any(host.node.hints.has_pending_for(away.index) for host in world.hosts)


async def cut_off_node_shows_no_old_value(world: SimWorld) -> None:
    await returning_node_shows_no_old_value(world, "cut")


async def frozen_node_shows_no_old_value(world: SimWorld) -> None:
    await returning_node_shows_no_old_value(world, "freeze")


@pytest.mark.slow
@inside(serving_dynamo)
async def test_catching_up_ends_under_constant_writes_and_with_a_dead_peer(world: SimWorld) -> None:
    away, _, dead = world.owners(NAME)
    async with kvclient.connect(world.addresses) as kv:

        async def write() -> None:
            while True:
                await kv.put("k", 1)
                await asyncio.sleep(0.02)

        writer = asyncio.create_task(write())
        cut(world, away)
        await until(lambda: cause(away) == NO_QUORUM)
        world.crash(dead.index)
        heal(world)
        await until(lambda: cause(away) == CATCHING_UP)
        assert "missed" in away.node.lifecycle.why_not_ready()
        await until(lambda: not cause(away), within_s=5)
        assert writer.cancel()


@inside(lambda: serving(replace(ONE_READ, limits=Limits(hint_bytes_max=0))))
async def test_without_hints_a_node_catches_up_by_anti_entropy(world: SimWorld) -> None:
    away = world.owners(NAME)[0]
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(5)
        cut(world, away)
        await asyncio.sleep(7)  # the links close
        await kv.put("k", "missed")
        heal(world)
        await until(lambda: cause(away) == CATCHING_UP)
        await until(lambda: not cause(away))
        assert away.node.registers.known(away.node.view.of(NAME).prefix + NAME).committed_ballot


@pytest.mark.slow
@inside(lambda: serving(replace(local(9), stores=ONE_READ.stores, partitions=32, limits=Limits(hints_max=1))))
async def test_a_returning_node_catches_up_within_one_retry_interval_for_each_peer(world: SimWorld) -> None:
    """R32: the node serves one session at a time, and the peers that it rejects must not back off."""
    away = world.hosts[-1]
    async with kvclient.connect(world.addresses) as kv:
        world.crash(away.index)
        await asyncio.sleep(7)
        await kv.put_many({f"k{number}": 1 for number in range(300)}, raise_errors=True)
    await asyncio.sleep(2)
    world.start(away.index)
    await asyncio.sleep(1)
    assert away.node.registers.awaited > 0
    await until(lambda: not away.node.registers.awaited, within_s=2.5 * (len(world.hosts) - 1))


@inside(serving_dynamo)
async def test_nodes_that_all_catch_up_all_serve(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        cut(world, *world.hosts)
        await until(lambda: all(cause(host) == NO_QUORUM for host in world.hosts))
        heal(world)
        while any(map(cause, world.hosts)):
            item = await kv.put("k", world.loop.time())
            assert (await kv.get("k")).etag == item.etag


CASES = [
    (own_write_is_read_from_the_cut_off_node, lost_writes.client_accepts_an_outdated_read),
    (own_strong_write_is_read_after_its_coordinator_died, lost_writes.client_accepts_an_outdated_read),
    (dependent_calls_see_the_own_write, lost_writes.client_forgets_where_its_write_is),
    (add_sees_the_own_write_despite_a_late_acknowledgement, lost_writes.client_hedges_past_a_former_holder),
    (cut_off_node_shows_no_old_value, lost_writes.node_serves_without_catching_up),
    (frozen_node_shows_no_old_value, lost_writes.node_serves_without_catching_up),
]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("scenario", [scenario for scenario, _ in CASES])
def test_the_scenario_passes(scenario) -> None:
    world = serving_dynamo()
    run(world, scenario(world))


@pytest.mark.sampled(1)
@pytest.mark.patches
@pytest.mark.parametrize(("scenario", "mutant"), CASES)
def test_the_scenario_fails_with_its_mutant(scenario, mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    world = serving_dynamo()
    with pytest.raises(AssertionError):
        run(world, scenario(world))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_id", [False, True])
def test_an_add_sees_the_own_write_although_a_concurrent_put_changes_the_holder(has_id: bool) -> None:
    """Of five replicas, three form a quorum that has neither put."""

    async def scenario(world: SimWorld) -> None:
        *others, first, second = world.owners(NAME)
        async with kvclient.connect(world.addresses) as kv:
            await kv.put("k", 10)
            await asyncio.sleep(0.01)
            for slow, other in product((first, second), others):
                world.network.wire(slow.name, other.name).latency_s = 0.8
            route(kv, first)
            await kv.put("k", 20)
            adding = asyncio.create_task(kv.incr("k", operation_id=kv.new_operation_id() if has_id else None))
            await asyncio.sleep(0.001)
            route(kv, second)
            await kv.put("k", 30)
            assert (await adding).value in (21, 31)

    world = serving(replace(local(5), partitions=8, stores={"default": StoreConfig(replicas=5, w=1)}))
    run(world, scenario(world))


def test_an_add_that_began_before_the_puts_is_hedged_past_a_slow_node() -> None:
    async def scenario(world: SimWorld) -> None:
        slow, late, other = world.owners(NAME)
        async with kvclient.connect(world.addresses) as kv:
            for host in (late, other):
                world.network.wire(slow.name, host.name).latency_s = 0.8
            route(kv, slow)
            adding = asyncio.create_task(kv.incr("k"))
            await asyncio.sleep(0.001)
            route(kv, late)
            older = kv._defaults.put("k", 10, None, False, *[None] * 8)
            reply = await older.start()
            await asyncio.sleep(0.01)
            route(kv, other)
            await kv.put("k", 20)
            older.finish(reply)
            await asyncio.wait_for(adding, 1)

    world = serving_dynamo()
    run(world, scenario(world))


@inside(serving_dynamo)
async def test_a_transaction_that_cannot_read_the_own_write_is_unknown_only_if_its_id_may_be_used(world: SimWorld):
    async def outcome(operation_id) -> str:
        with pytest.raises(kvclient.KvError) as failure:
            await kv.transact({"k": [Delete(etag="1")], "other": [Put(1)]}, operation_id=operation_id)
        return failure.value.outcome

    async with kvclient.connect(world.addresses) as kv:
        unused, used, refused = (kv.new_operation_id() for _ in range(3))
        await kv.transact({"k": [Put(1)], "other": [Put(1)]}, operation_id=used)
        cut(world, *world.hosts)
        await until(lambda: all(cause(host) == NO_QUORUM for host in world.hosts))
        kv._context.issued.end(refused, kv._context.issued.begin(refused, is_text=False) + 1)  # as after a rejection
        await kv.put("k", 3)
        assert [await outcome(each) for each in (None, unused, refused)] == ["not applied"] * 3
        assert [await outcome(each) for each in (used, str(unused))] == ["unknown"] * 2


# -- R58: a read-only call under steady writes


@pytest.mark.slow
@inside(lambda: serving(ONE_READ))
async def test_a_snapshot_finishes_beside_steady_transfers(world: SimWorld) -> None:
    keys, rng = [f"account{number}" for number in range(20)], world.stream("transfers")

    async def move(transaction: kvclient.Transaction, source: str, target: str) -> None:
        found = await transaction.get_many([source, target])
        transaction.put(source, found[source].value - 1)
        transaction.put(target, found[target].value + 1)

    async def transfer(kv: kvclient.Kv) -> None:
        while True:
            pair = rng.sample(keys, 2)
            await kv.atomically(lambda transaction, pair=pair: move(transaction, *pair))

    async with kvclient.connect(world.addresses) as writer, kvclient.connect(world.addresses) as reader:
        await writer.put_many(dict.fromkeys(keys, 100), consistency="strong")
        tasks = [asyncio.create_task(transfer(writer)) for _ in range(12)]
        for _ in range(3):
            found = await reader.snapshot([*keys, "absent"], timeout=1)
            assert found.pop("absent") is None
            assert sum(item.value for item in found.values()) == 2000
        assert any(item.value != 100 for item in found.values())
        for task in tasks:
            assert task.cancel()
        await asyncio.wait(tasks)
