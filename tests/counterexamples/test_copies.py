"""Clones and the nodes of a lost cluster do no harm, and a restore breaks no promise silently (R188-R191).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from io import BytesIO

import pytest
from simulation.small import CONFIG, inside, put, read
from support.fixed_schedules import Case, both_ways, claim
from support.simulated_backups import start_from

import kvclient
from kvnode.config import StoreConfig, store_tables
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimHost, SimWorld
from kvnode.tools.admin import store_settings
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.backup import Backup
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.restore import restore
from scripts.harness.simulator.mutants import copies as mutants

ELSEWHERE = replace(CONFIG, nodes=tuple(replace(node, port=node.port + 100) for node in CONFIG.nodes))
N3_ELSEWHERE = replace(CONFIG, nodes=(*CONFIG.nodes[:2], ELSEWHERE.nodes[2]))


async def send(kv, request, name="n1"):
    return await kv._pool.links[name].send_request(request, kv._pool.loop.time() + 10)


def changed_once(seed: int = 1) -> SimWorld:
    """Return a quiet cluster in a later epoch, whose nodes have therefore stored their addresses."""
    world = SimWorld(seed, CONFIG)

    async def main():
        for index in range(3):
            world.start(index)
        await world.serving()
        async with kvclient.connect(world.addresses) as kv:
            tables = store_tables.to_tables({**CONFIG.stores, "s": StoreConfig("s")})
            assert "refused" not in (await send(kv, store_settings.message(m.SET_STORES, tables))).stats
        await asyncio.sleep(5)

    world.run(main())
    return world


def copy_of(host: SimHost, config=ELSEWHERE) -> SimHost:
    """Return another machine with a copy of the disk of `host`. The two share their network faults."""
    copy = SimHost(host.world, host.index, config)
    copy.rng, copy.node_id, copy.first = host.world.stream("copy"), host.node_id, host.first
    copy.restore(host.backup())
    host.is_restored = True  # so that a claim reports its rejection
    return copy


def listed_ports(host: SimHost) -> list[int]:
    return [port for _, _, port in host.node.clients.welcome(None)["nodes"]]


def ports(config) -> list[int]:
    return [node.port for node in config.nodes]


async def claim_undisturbed(world: SimWorld) -> None:
    """Check the addresses, and that the nodes accept each other's incarnations when they reconnect."""
    claim(all(listed_ports(host) == ports(CONFIG) for host in world.hosts), "clients get the address of a copy")
    for one, other in (("n1", "n2"), ("n1", "n3"), ("n2", "n3")):
        world.network.reset(one, other)
    await asyncio.sleep(3)
    claim(all(host.is_serving and not host.node.stats()["rejected"] for host in world.hosts), "an original has stopped")


# -- clones


@inside(changed_once)
async def a_link_to_a_dead_process_that_comes_up_late_does_not_stop_its_successor(world):
    """If n1 bound the dead process again, it would compare n3's generation at its start with one that came later."""
    n1, _, n3 = world.hosts
    welcome = n1.node.dialer.links[2].greeting
    n3.is_restored = True  # so that a claim reports its rejection
    world.crash(2)
    world.start(2)
    await world.serving()
    await put(world, "k", 1)
    await asyncio.sleep(1)
    assert n3.node.generation.durable > n3.node.generation.found
    n1.node.identities.bind(welcome, lambda: None)  # as at the link's first heartbeat
    await claim_undisturbed(world)


@inside(changed_once)
async def clones_of_running_nodes_stop(world):
    copies = [copy_of(host) for host in world.hosts]
    for _ in range(2):  # a service manager starts them again
        for copy in copies:
            copy.start(accept_data_loss=False)
        await asyncio.sleep(1)
        claim(all("is still running" in str(copy.death) for copy in copies), "a clone runs")
    await claim_undisturbed(world)


@inside(changed_once)
async def a_brief_pause_of_the_original_does_not_let_its_clone_in(world):
    copy = copy_of(world.hosts[2])
    world.pause(2)
    copy.start(accept_data_loss=False)
    await asyncio.sleep(0.1)
    with suppress(kvclient.NotConnected):
        async with kvclient.connect(ELSEWHERE.nodes[2].address, connect_timeout=0.3):
            claim(False, "the clone gives a client addresses")
    await asyncio.sleep(1)
    world.resume(2)
    await asyncio.sleep(1)
    claim(not copy.is_up, "the clone runs")
    await claim_undisturbed(world)


@inside(changed_once)
async def a_peer_that_cannot_dial_the_original_does_not_bind_its_clone(world):
    world.network.wire("n1", "n3").is_refused = True
    world.network.reset("n1", "n3")
    await asyncio.sleep(1)
    world.pause(1)  # otherwise n2 would stop the clone first
    copy_of(world.hosts[2]).start(accept_data_loss=False)
    await asyncio.sleep(1)
    world.resume(1)
    await asyncio.sleep(1)
    await claim_undisturbed(world)


@inside(changed_once)
async def a_clone_behind_a_firewall_does_not_send_clients_to_the_original(world):
    for name in ("n1", "n2"):
        world.network.wire("n3", name).is_refused = True
    (copy := copy_of(world.hosts[2])).start(accept_data_loss=False)
    await asyncio.sleep(2)
    assert copy.is_serving
    claim(listed_ports(copy) == ports(ELSEWHERE), "the clone lists the original's addresses")


@inside(changed_once)
async def a_delayed_reply_of_a_dead_process_does_not_stop_its_successor(world):
    """The machine loses power while a heartbeat reply is in transit, and the new HELLO overtakes that reply."""
    host, dialer = world.hosts[2], world.hosts[0].node.dialer
    link, host.is_restored = dialer.links[2], True
    reply = m.HeartbeatReply(link.pinged_ns, host.clock.wall_ms(), *host.node.heartbeat_fields())
    world.network.black_hole("n1", "n3")
    world.crash(2, silently=True)
    world.start(2)
    await asyncio.sleep(0.1)
    dialer.on_heartbeat_reply(link, reply)
    await asyncio.sleep(0.5)
    claim(host.is_serving, "the restarted node does not serve")


@pytest.mark.parametrize("config", [CONFIG, N3_ELSEWHERE], ids=["same address", "moved"])
@inside(changed_once)
async def test_a_node_returns_at_once_after_a_power_cut(world, config):
    world.crash(2, silently=True)
    world.hosts[2].config = config
    world.start(2)
    await asyncio.sleep(0.2)
    assert world.hosts[2].is_serving
    await asyncio.sleep(5)
    assert [listed_ports(host) for host in world.hosts] == [ports(config)] * 3
    world.crash(0)
    await put(world, "k", 1)


@inside(changed_once)
async def test_an_outdated_copy_does_not_become_current_by_restarting(world):
    copy = copy_of(world.hosts[2])
    await put(world, "k", 1)
    await asyncio.sleep(2)
    world.crash(2)
    for _ in range(6):
        copy.start(accept_data_loss=False)
        await asyncio.sleep(1)
        assert "lacks acknowledged writes" in str(copy.death)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(4))
@inside(changed_once)
async def test_clones_and_power_cuts_in_any_order_stop_no_original_and_lose_no_write(world, seed):
    rng = world.stream("faults")
    async with kvclient.connect(world.addresses) as kv:
        for count in range(1, 9):
            host = rng.choice(world.hosts)
            copy = copy_of(host)
            if rng.random() < 0.5:
                copy.start(accept_data_loss=False)
            else:
                world.crash(host.index, keep_unsynced=0, silently=True)
                await asyncio.sleep(rng.random())
                world.start(host.index)
            assert (await kv.incr("count")).value == count
            await asyncio.sleep(rng.uniform(1, 3))
            assert not copy.is_up
    await claim_undisturbed(world)


# -- the lost cluster


async def take_backup(world: SimWorld) -> bytes:
    file = BytesIO()
    async with kvclient.connect(world.addresses) as kv:
        await Backup(kv, file, 1.0, can_restart=True).run(require_snapshot=True)
    return file.getvalue()


async def restore_from(world: SimWorld, backup: bytes | None) -> None:
    for index in range(3):
        world.crash(index)
    for index in range(3):
        start_from(world, index, backup)
    await world.serving()


async def lost_node_returns(world: SimWorld, *, is_recognized: bool) -> SimHost:
    """Restore the cluster with n3 at another address, and start the lost n3.

    Unless it `is_recognized`, its handshake is that of a node that has never served, which shows no cluster.
    """
    lost, backup = copy_of(world.hosts[2], CONFIG), await take_backup(world)
    for host in world.hosts:
        host.config = N3_ELSEWHERE
    await restore_from(world, backup)
    lost.start(accept_data_loss=False)
    if not is_recognized:
        fields = lost.node.identities.handshake_fields
        lost.node.identities.handshake_fields = lambda: fields() | {"bound": None}
    await asyncio.sleep(3)
    claim(all(listed_ports(host) == ports(N3_ELSEWHERE) for host in world.hosts), "clients get the lost address")
    return lost


@inside(changed_once)
async def a_node_of_the_lost_cluster_is_refused(world):
    lost = await lost_node_returns(world, is_recognized=True)
    claim("different clusters" in lost.node.stats()["links"]["n1"].get("rejection", ""), "it is not told why")
    assert not any(host.node.identities.candidates() for host in world.hosts)


@pytest.mark.patches
@inside(changed_once)
async def an_unrecognized_lost_node_changes_no_address(world):
    await lost_node_returns(world, is_recognized=False)


@inside(lambda: SimWorld(1, CONFIG, spares=5))
async def test_new_nodes_that_have_bound_each_other_are_still_candidates(world):
    for host in world.hosts:
        world.start(host.index)
    await asyncio.sleep(20)
    assert len(world.hosts[0].node.identities.candidates()) == 5


# -- promises


async def claim_in_doubt(call) -> None:
    try:
        await call
    except kvclient.OutcomeUnknown as error:
        unknown = error
    else:
        claim(False, "an operation of the lost cluster has run again")
    assert "restored" in str(unknown)
    assert unknown.retryable is False


@inside(changed_once)
async def an_operation_id_does_not_run_again_after_a_restore(world):
    async with kvclient.connect(world.addresses) as kv:
        job, unused = (kv.new_operation_id(timeout=1800) for _ in range(2))
        await kv.incr("balance", 100, operation_id=job)
        await restore_from(world, await take_backup(world))
        await claim_in_doubt(kv.incr("balance", 100, operation_id=job))
        await asyncio.sleep(3)
        assert (await kv.incr("balance", 1, operation_id=unused)).value == 101
        fresh = str(kv.new_operation_id(timeout=1800))
        assert (await kv.incr("balance", 1, operation_id=fresh)).value == 102
        for index in range(3):
            world.crash(index, keep_unsynced=0)
        for index in range(3):
            world.start(index)
        await asyncio.sleep(3)
        await claim_in_doubt(kv.incr("balance", 100, operation_id=job))
        assert (await kv.incr("balance", 1, operation_id=fresh)).value == 102


@inside(changed_once)
async def test_an_operation_id_does_not_run_again_after_an_online_restore(world, tmp_path):
    async with kvclient.connect(world.addresses) as kv:
        job = str(kv.new_operation_id(timeout=1800))
        await kv.incr("balance", 100, operation_id=job)
    backup = await take_backup(world)
    await restore_from(world, None)
    options = importer.ImportJob(str(tmp_path / "backup"), "default", True, 5.0, "strong", 1, False, None, again=False)
    async with kvclient.connect(world.addresses) as kv:
        target, summary = Target(kv._pool.seeds.addresses, ()), archive.check(BytesIO(backup), "backup")
        assert (await restore.run_restore(kv, target, options, BytesIO(backup), summary)).is_complete
        await claim_in_doubt(kv.incr("balance", 100, operation_id=job))


@inside(changed_once)
async def a_node_that_missed_an_online_restore_learns_of_it(world):
    """The id is younger than this cluster, as when the old cluster keeps serving until the backup is taken."""
    async with kvclient.connect(world.addresses) as kv:
        job = str(kv.new_operation_id(timeout=1800))
        world.crash(2)
        await asyncio.sleep(1)
        await restore.record_restore(kv)
    world.start(2)
    await asyncio.sleep(3)
    await claim_in_doubt(world.run_client_at(world.hosts[2], "c", lambda kv: kv.incr("k", 1, operation_id=job)))


@pytest.mark.parametrize("offset_ms", [-600_000, 600_000])
@pytest.mark.parametrize("is_online", [False, True])
@inside(changed_once)
async def test_a_wrong_clock_does_not_move_the_time_of_a_restore(world, is_online, offset_ms):
    backup = await take_backup(world)
    async with kvclient.connect(world.addresses) as kv:
        world.crash(2)
        world.hosts[2].clock.offset_ms = offset_ms
        await asyncio.sleep(5)
        began_ms = world.now_ms
        if is_online:
            await restore.record_restore(kv)
        world.start(2)
    if not is_online:
        await restore_from(world, backup)
    await asyncio.sleep(3)
    restored_ms = world.hosts[0].node.clock.wall_ms() - (world.now_ms - began_ms)
    assert [host.node.restore_time.time_ms - restored_ms for host in world.hosts] == pytest.approx([0] * 3, abs=500)


@inside(changed_once)
async def an_eventual_write_of_the_lost_cluster_is_not_acknowledged_and_dropped(world):
    await put(world, "k", 1)
    backup, name = await take_backup(world), b"default\0k"
    async with kvclient.connect(world.addresses) as kv:
        stamp = (await send(kv, m.GetTimestamp(number=0, name=name, timeout_ms=5000, token=b""))).stamp
    await restore_from(world, backup)
    async with kvclient.connect(world.addresses) as kv:
        reply = await send(kv, m.Write(0, name, 1, 5000, b"", 0, b"", stamp))
        assert await read(world, "k") == 1
        claim(isinstance(reply, m.Failed) and reply.outcome == "unknown", "a delete without effect is acknowledged")
        await kv.put("k", 2)
        assert (await kv.get("k")).value == 2


@inside(changed_once)
async def a_lease_is_kept_or_reported_lost_when_its_client_reconnects(world):
    async with kvclient.connect(world.addresses) as kv, kv.lock("saved", ttl=600) as saved:
        backup = await take_backup(world)
        async with kv.lock("later", ttl=600) as later, kv.keep_alive("worker", 1, ttl=600):
            await restore_from(world, backup)
            await asyncio.sleep(1)
            claim(bool(later.lost), "a holder trusts a lock that others can acquire")
            assert not saved.lost
            assert await read(world, "worker") == 1


CASES = [
    Case(
        "R1",
        a_link_to_a_dead_process_that_comes_up_late_does_not_stop_its_successor,
        mutants.earlier_process_is_bound_again,
    ),
    Case("R188", clones_of_running_nodes_stop, mutants.incumbent_is_not_probed),
    Case("R188", a_brief_pause_of_the_original_does_not_let_its_clone_in, mutants.clone_welcomes_clients_at_once),
    Case(
        "R188",
        a_peer_that_cannot_dial_the_original_does_not_bind_its_clone,
        mutants.incumbents_own_heartbeats_are_ignored,
    ),
    Case(
        "R188",
        a_clone_behind_a_firewall_does_not_send_clients_to_the_original,
        mutants.clone_lists_its_stored_addresses,
    ),
    Case(
        "R188",
        a_delayed_reply_of_a_dead_process_does_not_stop_its_successor,
        mutants.any_reply_proves_that_the_incumbent_runs,
    ),
    Case("R189", a_node_of_the_lost_cluster_is_refused, mutants.clusters_are_told_apart_by_name_only),
    Case("R189", an_unrecognized_lost_node_changes_no_address, mutants.any_admitted_node_sets_its_address),
    Case("R190", an_operation_id_does_not_run_again_after_a_restore, mutants.retries_run_across_a_restore),
    Case("R190", a_node_that_missed_an_online_restore_learns_of_it, mutants.retries_run_across_a_restore),
    Case(
        "R190",
        an_eventual_write_of_the_lost_cluster_is_not_acknowledged_and_dropped,
        mutants.retries_run_across_a_restore,
    ),
    Case(
        "R191",
        a_lease_is_kept_or_reported_lost_when_its_client_reconnects,
        mutants.leases_are_not_checked_in_a_new_cluster,
    ),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
