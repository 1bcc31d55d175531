"""Store settings that the cluster decides, on virtual time (R120-R123, R257)."""

from __future__ import annotations

import asyncio
import logging
from contextlib import asynccontextmanager
from dataclasses import replace

import msgpack
import pytest
from simulation.small import CONFIG, DYNAMO, inside, serving, serving_dynamo

import kvclient
from kvnode.config import Limits, StoreConfig, UserConfig, local, store_tables
from kvnode.core.membership import pack_ring
from kvnode.core.store_record import NO_RECORD
from kvnode.dapr.served_stores import ServedStores
from kvnode.dapr.settings import DaprStore, GatewaySettings
from kvnode.dapr.state import States
from kvnode.server import messages as m
from kvnode.server.cluster.view import ring_record
from kvnode.server.rebalance.store_changes import StoreChanges
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import diagnosis, store_settings
from scripts.harness.simulator.mutants import store_settings as mutants


def file(**stores):
    """Return the cluster file with these further stores, each given as the fields of `StoreConfig`."""
    return replace(
        CONFIG, stores={**CONFIG.stores, **{name: StoreConfig(name, **each) for name, each in stores.items()}}
    )


LIKES = file(likes={"type": "counter"})
WITHOUT_W = replace(DYNAMO, stores={"default": StoreConfig()})
MINUTE, HOUR = file(s={"ttl_s": 60}), file(s={"ttl_s": 3600})


@asynccontextmanager
async def client(world):
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(0.2)  # until it has a link to every node
        yield kv


async def send(kv, request, node="n1"):
    return (await kv._pool.links[node].send_request(request, kv._pool.loop.time() + 10)).stats


async def apply(kv, config, options=0):
    request = store_settings.message(m.SET_STORES, store_tables.to_tables(config.stores), options)
    return store_settings.parse_reply(await send(kv, request))


async def restart(world, index, config):
    await world.stop(index)
    world.hosts[index].config = config
    world.start(index)
    await world.serving(index)
    await asyncio.sleep(0.5)


def in_use(world, store, key):
    return [host.node.view.store_tables.get(store, {}).get(key) for host in world.members if host.is_up]


def problems(world):
    nodes = [host.node.stats() for host in world.members if host.is_up]
    return "\n".join(diagnosis.problems(None, nodes, is_local=True))


def gateway_stores(kv, names):
    """Return the stores of a gateway whose cluster file declares `names`."""
    served = ServedStores({name: DaprStore(name, name) for name in names}, "")
    served.follow(kv)
    return served


@asynccontextmanager
async def under_load(kv):
    """Keep writing and reading at several levels. A failed request fails the test."""

    async def work(number, options):
        store = kv.store("s")
        while not stopping.is_set():
            await store.put(f"k{number}", 1, **options)
            await store.get(f"k{number}", **options)
            await asyncio.sleep(0.02)

    stopping = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for number, options in enumerate(({}, {"consistency": "strong"})):
            group.create_task(work(number, options))
        await asyncio.sleep(0.1)
        yield
        stopping.set()


@pytest.mark.slow
@inside(serving)
async def test_nodes_clients_and_gateways_follow_within_two_seconds_without_a_failed_request(world):
    changed = file(likes={"type": "counter"}, s={"ttl_s": 60, "consistency": "strong", "mix": "strong-only"})
    async with client(world) as admin, client(world) as kv:
        served = gateway_stores(kv, CONFIG.stores)
        states, store = States(kv, GatewaySettings((), "", served)), kv.store("s")
        assert list(served) == list(CONFIG.stores)
        async with under_load(kv):
            began_s = world.loop.now_s
            assert not (await apply(admin, changed)).refused
            await asyncio.sleep(began_s + 2 - world.loop.now_s)
            assert in_use(world, "s", "ttl") == [60] * 3
            assert (await store.update("u", lambda _: 1)).expires_at is not None
            assert (await kv.store("likes").add("k", 2)).value == 2
            assert states.store("likes").name == "likes"
        with pytest.raises(kvclient.InvalidRequest, match="only strong writes"):
            await store.put("k", 1, consistency="eventual", w=1)


def started(config):
    world = SimWorld(1, config)
    for index in range(len(config.nodes)):
        world.start(index)
    world.run(asyncio.sleep(1))
    return world


@inside(lambda: started(file(private={})))
async def test_a_gateway_whose_file_omits_a_store_serves_only_its_own(world):
    async with client(world) as kv:
        complete, partial = gateway_stores(kv, [*CONFIG.stores, "private"]), gateway_stores(kv, CONFIG.stores)
        assert not (await apply(kv, file(private={"ttl_s": 60}, new={}))).refused
        await asyncio.sleep(2)
        assert list(partial) == list(CONFIG.stores)
        assert list(complete) == [*CONFIG.stores, "private", "new"]


@inside(serving)
async def test_an_unchanged_ring_is_recognized_during_the_cleanup_after_an_epoch(world):
    """`kvnode apply` changes the settings alone only after this reply."""
    ring = pack_ring(ring_record(CONFIG))
    async with client(world) as kv:
        world.hosts[1].node.background.streaming.leaving = [0]
        assert (await send(kv, m.ChangeMembership(0, "apply", "", "", m.CHANGE_DRY_RUN, ring)))["is_unchanged"]
        ring = pack_ring(ring_record(file(s={"replicas": 1, "q1": 1, "q2": 1})))
        assert "cleanup after ring" in (await send(kv, m.ChangeMembership(0, "apply", "", "", 0, ring)))["refused"]
        world.hosts[1].node.background.streaming.leaving = []


@inside(serving)
async def test_a_client_with_old_settings_may_write_until_it_has_learned_of_strong_only(world):
    async with client(world) as kv:
        await apply(kv, file(s={"mix": "strong-only"}))
        await kv.store("s").put("k", 1, consistency="eventual")


@inside(serving)
async def test_a_plan_lists_the_changes_and_makes_none(world):
    async with client(world) as kv:
        planned = await apply(kv, MINUTE, m.CHANGE_DRY_RUN)
    assert [change.describe() for change in planned.changes] == ["[stores.s] is added", "[stores.s] ttl: 0 -> 60"]
    assert [host.node.view.membership.stores for host in world.hosts] == [NO_RECORD] * 3


@pytest.mark.parametrize("is_n3_paused", [False, True])
@inside(serving)
async def test_a_query_awaits_the_reports_of_slow_nodes_but_not_of_suspected_ones(world, is_n3_paused):
    await asyncio.sleep(2)
    for peer in ("n2", "n3"):
        world.network.wire("n1", peer).latency_s = world.network.wire(peer, "n1").latency_s = 0.3
    async with client(world) as kv:
        if is_n3_paused:
            world.pause(2)
        await asyncio.sleep(3)
        health = world.hosts[0].node.peers.health_table
        assert health.avoided
        assert bool(health.suspected) == is_n3_paused
        began_s = world.loop.now_s
        assert not (await apply(kv, MINUTE, m.CHANGE_DRY_RUN)).refused
        ring = await send(kv, m.ChangeMembership(0, "", "", "", 0, b""))
        assert ring["progress"].keys() == ({"n1", "n2"} if is_n3_paused else {"n1", "n2", "n3"})
        assert world.loop.now_s - began_s < 1.5
        assert not (await apply(kv, MINUTE)).refused
        assert in_use(world, "s", "ttl")[:2] == [60, 60]


@inside(serving)
async def test_a_query_stops_waiting_for_a_node_that_becomes_suspected(world):
    await asyncio.sleep(2)
    async with client(world) as kv:
        world.pause(2)
        await asyncio.sleep(1.3)
        began_s = world.loop.now_s
        assert not world.hosts[0].node.peers.health_table.suspected
        await send(kv, m.ChangeMembership(0, "", "", "", 0, b""))
        assert world.loop.now_s - began_s < 1.5


@inside(serving)
async def test_the_first_change_names_the_nodes_that_did_not_reply(world):
    await asyncio.sleep(2)
    async with client(world) as kv:
        world.pause(1)
        world.pause(2)
        assert (await apply(kv, MINUTE)).refused.startswith("n2 and n3 did not reply in time")
        world.resume(1)
        world.resume(2)
        await asyncio.sleep(1)
        assert not (await apply(kv, MINUTE)).refused


@inside(serving)
async def test_a_store_object_of_the_old_type_says_what_to_do(world):
    async with client(world) as kv:
        before = kv.store("likes")
        states = States(kv, GatewaySettings((), "", {"likes": DaprStore("likes", "likes")}))
        await apply(kv, LIKES)
        await asyncio.sleep(0.1)
        with pytest.raises(kvclient.InvalidRequest, match=r"get it again with kv.store\('likes'\)"):
            await before.add("k", 1)
        assert await states.store("likes").get("k") is None


@pytest.mark.slow
@inside(serving)
async def test_a_rolling_restart_adds_a_counter_store(world):
    async with client(world) as kv, under_load(kv):
        for index in range(3):
            await restart(world, index, LIKES)
            assert in_use(world, "likes", "type") == ["counter"] * 3
        assert (await kv.store("likes").add("k", 1)).value == 1
    assert not problems(world)


@inside(serving)
async def test_a_cluster_that_restarts_as_a_whole_has_its_edits_when_it_announces_itself(world):
    await asyncio.sleep(0.2)
    for host in world.hosts:
        await host.stop()
        host.config = LIKES
    for host in world.hosts:
        world.start(host.index)
    await world.serving()
    assert in_use(world, "likes", "type") == ["counter"] * 3


@inside(serving)
async def test_a_node_that_was_down_follows_and_is_named(world):
    await asyncio.sleep(0.2)
    await world.stop(2)
    async with client(world) as kv:
        world.hosts[0].config = world.hosts[1].config = MINUTE
        assert not (await apply(kv, MINUTE)).refused
    await restart(world, 2, HOUR)
    assert in_use(world, "s", "ttl") == [60] * 3
    assert problems(world).startswith(
        "the file of n3 differs from the cluster's store settings ([stores.s] ttl is 3600"
    )


@inside(serving)
async def test_an_edit_before_an_apply_is_ignored_although_the_node_was_still_starting(world):
    """R122: the node finishes the merge of its start only after the edit and the change."""
    await asyncio.sleep(0.2)
    await world.stop(2)
    async with client(world) as kv:
        world.start(2)
        world.pause(2)
        world.hosts[2].config = HOUR
        assert not (await apply(kv, MINUTE)).refused
    world.resume(2)
    await world.serving(2)
    await asyncio.sleep(0.5)
    world.hosts[2].node.reload(HOUR)
    await asyncio.sleep(0.5)
    assert in_use(world, "s", "ttl") == [60] * 3
    assert "the file of n3 differs" in problems(world)


@inside(serving)
async def test_an_edit_after_an_apply_takes_effect_at_a_reload(world):
    async with client(world) as kv:
        world.hosts[1].config = MINUTE
        await apply(kv, MINUTE)
    world.hosts[1].node.reload(HOUR)
    await asyncio.sleep(0.5)
    assert in_use(world, "s", "ttl") == [3600] * 3


@inside(serving)
async def test_the_token_counter_survives_a_change_of_hash_tags_and_is_named_if_it_prevents_another_type(world):
    async with client(world) as kv:
        await kv.store("likes").add("lock-tokens", 7)
        assert "hidden key lock-tokens" in (await apply(kv, file(likes={"type": "counter"}))).refused
        assert not (await apply(kv, file(likes={"hash_tags": True}))).refused
        assert (await kv.store("likes").add("lock-tokens", 1)).value == 8
        await kv.store("likes").put("{a}b", 1)
        assert "the store has data" in (await apply(kv, file(likes={"hash_tags": False}))).refused


@pytest.mark.parametrize("is_deleted", [False, True])
@inside(serving)
async def test_the_type_of_a_store_with_data_is_refused_before_anything_changes(world, is_deleted):
    async with client(world) as kv:
        await kv.store("likes").put("k", "plain")
        if is_deleted:
            await kv.store("likes").delete("k")
        outcome = await apply(kv, file(likes={"type": "counter"}, s={"ttl_s": 60}))
        assert 'store "likes" cannot change from "value" to "counter", because the store has data' in outcome.refused
        assert 'set type = "value" in [stores.likes]' in outcome.refused
        await restart(world, 0, LIKES)
        await kv.store("likes").put("k", "still plain", consistency="strong", w=3)
    assert [host.node.view.epoch for host in world.hosts] == [1] * 3
    assert "because the store has data" in problems(world)


@pytest.mark.slow
@inside(serving)
async def test_a_type_waits_for_a_node_that_is_down_while_other_edits_proceed(world):
    await asyncio.sleep(0.2)
    await world.stop(2)
    async with client(world) as kv:
        assert "only while every node is up" in (await apply(kv, LIKES)).refused
        await restart(world, 0, file(likes={"type": "counter"}, s={"ttl_s": 60}))
    assert (in_use(world, "s", "ttl"), in_use(world, "likes", "type")) == ([60] * 2, [None] * 2)
    assert "start n3" in problems(world)
    world.start(2)
    await asyncio.sleep(5)
    assert in_use(world, "likes", "type") == ["counter"] * 3


@pytest.mark.slow
@pytest.mark.patches
@inside(serving)
async def test_a_write_that_was_admitted_before_the_fence_prevents_the_change(world):
    held = []
    for host in world.hosts:
        submit = host.node.strong.submit

        def hold(key, *arguments, submit=submit):
            held.append(lambda: submit(key, *arguments)) if b"likes" in key else submit(key, *arguments)

        host.node.strong.submit = hold
    async with client(world) as kv:
        writing = asyncio.ensure_future(kv.store("likes").put("k", "plain", consistency="strong", timeout=20))
        await asyncio.sleep(0.01)
        assert held
        assert "no write in progress; nothing was changed" in (await apply(kv, LIKES)).refused
        writing.cancel()
        await asyncio.sleep(0.1)
        assert not any(host.node.view.fence.stores for host in world.hosts)
        assert in_use(world, "likes", "type") == [None] * 3
        for host in world.hosts:
            world.crash(host.index)


@pytest.mark.patches
@inside(serving)
async def test_a_fence_delays_writes_and_is_lifted_if_its_node_dies(world, monkeypatch):
    def stall(*arguments):
        yield 3600.0

    monkeypatch.setattr(StoreChanges, "_await_empty", stall)
    async with client(world) as kv:
        lifted_s = world.loop.now_s + 10
        applying = asyncio.ensure_future(apply(kv, LIKES))
        await asyncio.sleep(0.5)
        applying.cancel()
        world.crash(0)
        assert (
            "is being changed"
            in (await send(kv, m.ChangeMembership(0, "leave", "n1", "", m.CHANGE_DEAD, b""), "n2"))["refused"]
        )
        with pytest.raises(kvclient.KvError, match="is being changed"):
            await kv.store("likes").put("k", "plain", timeout=1)
        await asyncio.sleep(lifted_s - 1 - world.loop.now_s)
        await kv.store("likes").put("k", "plain", consistency="strong")
        assert world.loop.now_s > lifted_s


@pytest.mark.parametrize(
    ("table", "text"),
    [
        ({"s": {"ttl": -1}}, "ttl = -1"),
        ({"s": {"tll": 1}}, 'did you mean "ttl"'),
        ({"s": {"replicas": 1}}, "belongs to the ring"),
        ({"default": {"type": "set"}}, "the default store must"),
        ({"s": {}}, "lack [stores.default]"),
        ([], "malformed"),
    ],
)
@inside(serving)
async def test_invalid_settings_are_refused(world, table, text):
    async with client(world) as kv:
        request = m.ChangeMembership(1, m.SET_STORES, "", "", 0, msgpack.packb(table))
        assert text in (await send(kv, request))["refused"]


def disagreeing(config=MINUTE):
    world = SimWorld(1, CONFIG)
    world.hosts[2].config = config
    for index in range(3):
        world.start(index)
    world.run(asyncio.sleep(1))
    return world


@inside(disagreeing)
async def test_files_that_disagree_at_the_first_start_are_reported_until_the_operator_chooses(world):
    assert "[stores.s] ttl is 60 in n3, but 0 in n1, n2" in problems(world)
    await restart(world, 0, file(other={}))
    assert world.hosts[0].node.view.membership.stores == NO_RECORD
    async with client(world) as kv:
        assert not (await apply(kv, file(other={}))).refused
    assert in_use(world, "s", "ttl") == [None] * 3


@inside(lambda: disagreeing(LIKES))
async def test_nodes_that_reject_each_other_give_the_reason_and_recover_with_the_right_file(world):
    assert "n1 and n3 reject each other: nodes" in problems(world)
    assert '[stores.likes] type is "counter" in n3, but "value" in n1, n2' in problems(world)
    assert "check the network" not in problems(world)
    await restart(world, 2, CONFIG)
    await asyncio.sleep(3)
    assert not problems(world)


@inside(serving)
async def test_different_users_and_limits_are_reported(world):
    await restart(world, 2, replace(CONFIG, limits=Limits(timeout_s=9.0), users={"ann": UserConfig()}))
    assert "the limits of n3 differ from those of n1, n2 (timeout_s = 9.0, not 5.0)" in problems(world)
    assert "the users of n3 differ from those of n1, n2" in problems(world)
    world.hosts[0].config = world.hosts[2].config
    assert "the file of n1 has other users than those in effect" in problems(world)
    assert "the file of n1 has edits that need a restart ([limits] timeout_s)" in problems(world)


@inside(serving)
async def test_every_edit_that_a_reload_cannot_take_is_named(world):
    first, *others = CONFIG.nodes
    edits = {
        "[cluster] undeclared_stores": {"undeclared_stores": "refuse"},
        "[security] audit": {"security": replace(CONFIG.security, audit="writes")},
        "[metrics] port": {"metrics": replace(CONFIG.metrics, port=9500)},
        "[[nodes]] n1: port": {"nodes": (replace(first, port=7500), *others)},
        "[security] clients": {"security": replace(CONFIG.security, clients="users"), "users": {"a": UserConfig()}},
    }
    for key, edit in edits.items():
        world.hosts[0].config = replace(CONFIG, **edit)
        assert problems(world) == f"the file of n1 has edits that need a restart ({key}): restart one node at a time"
    world.hosts[0].config = replace(CONFIG, cluster_name="other")
    assert problems(world) == "the file of n1 has an edit of [cluster] name, which needs a new cluster"


@inside(serving)
async def test_status_advises_apply_only_for_a_file_that_has_an_edit(world):
    async with client(world) as kv:
        await apply(kv, MINUTE)
    assert "kvnode stores --toml" in problems(world)
    assert "kvnode apply" not in problems(world)
    world.hosts[0].config = file(other={"ttl_s": 5})
    assert "`kvnode apply` applies it" in problems(world)


@inside(serving)
async def test_a_change_that_was_planned_for_an_earlier_epoch_is_rejected(world):
    """R155."""
    async with client(world) as kv:
        condition = (await apply(kv, MINUTE, m.CHANGE_DRY_RUN)).epoch << m.CHANGE_IF_EPOCH_SHIFT
        assert not (await apply(kv, HOUR, condition)).refused
        assert (await apply(kv, MINUTE, condition)).is_outdated
        heavier = replace(CONFIG, nodes=tuple(replace(node, weight=2.0) for node in CONFIG.nodes))
        request = m.ChangeMembership(0, "apply", "", "", condition, pack_ring(ring_record(heavier)))
        assert "planned for ring 1, but this is ring 2" in (await send(kv, request))["refused"]
    assert in_use(world, "s", "ttl") == [3600] * 3


@pytest.mark.patches
def test_a_node_that_ignores_the_planned_epoch_is_caught(monkeypatch):
    monkeypatch.setattr("kvnode.core.membership.check_planned_for", lambda epoch, number: None)
    with pytest.raises(AssertionError):
        test_a_change_that_was_planned_for_an_earlier_epoch_is_rejected()


@inside(serving)
async def test_every_node_logs_a_changed_setting_and_the_audit_log_has_it_once(world):
    logged = []
    world.on_event = lambda kind, *details: logged.append(details[-1])
    logging.getLogger("kvnode").setLevel(logging.INFO)
    async with client(world) as kv:
        await apply(kv, MINUTE, m.CHANGE_DRY_RUN)
        await apply(kv, MINUTE)
    assert logged.count("ring 2: [stores.s] ttl: 0 -> 60") == 3
    assert logged.count("setting") == 2  # the store is declared, and gets a TTL


MANY = {f"tenant{number}": {} for number in range(1100)}


@pytest.mark.slow
@pytest.mark.parametrize(("bytes_max", "ttls"), [(store_tables.TABLES_BYTES_MAX, [60] * 3), (1000, [60, 0, 0])])
@inside(lambda: serving(file(**MANY)))
async def test_an_edit_takes_effect_at_a_restart_however_many_stores_there_are(world, monkeypatch, bytes_max, ttls):
    monkeypatch.setattr(store_tables, "TABLES_BYTES_MAX", bytes_max)
    async with client(world) as kv:
        assert (await apply(kv, file(**MANY)))[:2] == ([], "")
    await restart(world, 0, file(**MANY | {"tenant7": {"ttl_s": 60}}))
    await asyncio.sleep(1)
    assert in_use(world, "tenant7", "ttl") == ttls


@pytest.mark.slow
@inside(lambda: serving(file(**MANY)))
async def test_the_ring_changes_however_many_stores_there_are(world):
    edited = replace(file(**MANY), nodes=(replace(CONFIG.nodes[0], weight=2.0), *CONFIG.nodes[1:]))
    async with client(world) as kv:
        assert not (await apply(kv, edited, m.CHANGE_DRY_RUN)).refused
        reply = await send(kv, m.ChangeMembership(0, "apply", "", "", 0, pack_ring(ring_record(edited))))
        assert not reply.get("refused")
        await asyncio.sleep(10)
    for host in world.members:
        membership = host.node.view.membership
        assert (membership.is_joint, membership.ring.nodes[0].weight) == (False, 2.0)


@inside(serving)
async def test_the_first_record_does_not_wait_for_a_node_that_is_down_whatever_its_release(world):
    """A node of release 0.3 cannot link, so it reads no epoch before its upgrade."""
    await asyncio.sleep(1)
    await world.stop(2)
    for host in world.hosts[:2]:
        host.node.identities._engine.put_meta("version/n3", b"6", sync=True, callback=None)
    async with client(world) as kv:
        assert (await apply(kv, MINUTE)).refused == ""
    world.start(2)
    await asyncio.sleep(3)
    assert in_use(world, "s", "ttl") == [60] * 3


FOUR = replace(local(4), partitions=4)
"""The smallest cluster that begins to serve before one of its nodes has ever started."""
FOUR_EDITED = replace(FOUR, stores=MINUTE.stores)


async def start_without_n4(world):
    for index in range(3):
        world.start(index)
    for index in range(3):
        await asyncio.wait_for(world.serving(index), 30)


@inside(lambda: SimWorld(1, FOUR))
async def test_until_every_node_has_connected_once_nothing_is_recorded_and_a_restart_takes_the_file(world):
    await start_without_n4(world)
    await restart(world, 0, FOUR_EDITED)
    assert in_use(world, "s", "ttl") == [60, None, None]
    async with client(world) as kv:
        assert "has connected once; start n4 first" in (await apply(kv, FOUR_EDITED)).refused
    assert [host.node.view.epoch for host in world.hosts[:3]] == [1] * 3


@inside(lambda: SimWorld(1, FOUR))
async def test_an_edit_that_every_node_has_taken_from_its_file_creates_no_record(world):
    await start_without_n4(world)
    for index in range(3):
        await restart(world, index, FOUR_EDITED)
    world.hosts[3].config = FOUR_EDITED
    world.start(3)
    await asyncio.sleep(3)
    assert in_use(world, "s", "ttl") == [60] * 4
    assert [host.node.view.membership.stores for host in world.hosts] == [NO_RECORD] * 4


@inside(serving)
async def test_a_node_takes_the_types_of_its_file_if_an_upgraded_node_already_has_them(world):
    await asyncio.sleep(1)
    for host in world.hosts:
        await host.stop()
        host.config = LIKES
    world.hosts[2].disk.rows, world.hosts[2].disk.keys = (
        rows := {key: row for key, row in world.hosts[2].disk.rows.items() if b"store-file" not in key},
        sorted(rows),
    )
    for index in range(3):
        world.start(index)
    await asyncio.sleep(5)
    assert in_use(world, "likes", "type") == ["counter"] * 3
    assert not problems(world)


@pytest.mark.slow
@inside(serving_dynamo)
async def test_a_store_keeps_r_1_until_the_last_node_is_upgraded(world):
    await asyncio.sleep(1)
    await world.stop(2)
    for host in world.hosts[:2]:
        host.node.identities._engine.put_meta("version/n3", b"16", sync=True, callback=None)
    async with client(world) as kv:
        outcome = await apply(kv, WITHOUT_W)
        assert (outcome.refused, outcome.is_postponed, in_use(world, "default", "r")) == ("", True, [1, 1])
        world.start(2)
        await asyncio.sleep(3)
        await apply(kv, WITHOUT_W)
        await asyncio.sleep(1)
        assert in_use(world, "default", "r") == ["majority"] * 3


@pytest.mark.slow
@inside(serving)
async def test_a_command_of_the_previous_release_does_not_lower_a_majority(world):
    async with client(world) as kv:
        for link in world.hosts[0].node.listener.clients:
            link.greeting["version"] = 16
        assert not (await apply(kv, file(default={"r": 1, "ttl_s": 60}))).refused
        await asyncio.sleep(1)
    assert (in_use(world, "default", "r"), in_use(world, "default", "ttl")) == (["majority"] * 3, [60] * 3)


@pytest.mark.slow
@inside(serving_dynamo)
async def test_the_new_default_of_a_file_does_not_replace_a_number_that_was_applied(world):
    async with client(world) as kv:
        assert not (await apply(kv, replace(DYNAMO, stores={"default": StoreConfig(w=2)}))).refused
    await restart(world, 0, DYNAMO)  # the node now knows of that change, and would propose a later edit of `w`
    await restart(world, 0, WITHOUT_W)
    await asyncio.sleep(2)
    assert in_use(world, "default", "w") == [2] * 3


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (mutants.majority_does_not_wait_for_the_upgrade, test_a_store_keeps_r_1_until_the_last_node_is_upgraded),
        (mutants.previous_command_lowers_a_majority, test_a_command_of_the_previous_release_does_not_lower_a_majority),
        (
            mutants.new_default_replaces_an_applied_number,
            test_the_new_default_of_a_file_does_not_replace_a_number_that_was_applied,
        ),
    ],
)
def test_a_mutant_of_the_upgrade_to_a_majority_is_caught(mutant, test, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        test()
