"""An orchestrator that stops a node whenever all are ready never costs a quorum, and is never stuck (R152)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import CONFIG, run
from support.simulated_backups import backup, start_from

import kvclient
from kvnode.config import Limits, local
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import readiness

KEYS = [f"k{number}" for number in range(32)]
"""Enough keys that each of five nodes holds some, and so has something to rebuild."""
SLOW_STREAMS = Limits(repair_bytes_per_s=65536)


class Orchestrator:
    """Starts and stops the nodes of a simulated cluster, and reads their probes."""

    def __init__(self, nodes, limits=CONFIG.limits):
        self.world = SimWorld(1, replace(local(nodes), partitions=8, limits=limits))
        self.hosts = self.world.hosts

    def start(self, index, unreachable_from=()):
        self.resolve(index, stale_at=unreachable_from)
        self.world.start(index)

    def resolve(self, index, stale_at=()):
        """Make the name of a node resolve to its address, except on the hosts `stale_at`."""
        for host in self.hosts:
            self.world.network.wire(host.name, self.hosts[index].name).is_refused = host.index in stale_at

    def reasons(self):
        return {host.name: why for host in self.hosts if host.is_up and (why := host.node.lifecycle.why_not_ready())}

    async def until_ready(self, timeout_s=15.0):
        for _ in range(round(timeout_s / 0.05)):
            if not self.reasons():
                return
            await asyncio.sleep(0.05)
        raise AssertionError(f"not ready: {self.reasons()}")

    async def start_all(self):
        for host in self.hosts:
            self.start(host.index)
        await self.until_ready()

    async def unready_during(self, seconds):
        """Return each distinct set of nodes that is not ready within `seconds`."""
        seen = set()
        for _ in range(round(seconds / 0.05)):
            seen.add(" ".join(self.reasons()))
            await asyncio.sleep(0.05)
        return seen

    async def write(self, value=1):
        async with kvclient.connect(self.world.addresses, consistency="strong", timeout=2) as kv:
            results = await kv.put_many(dict.fromkeys(KEYS, value), raise_errors=False)
        assert [each for each in results.values() if isinstance(each, Exception)] == []

    async def change(self, what, node="", options=0):
        async with kvclient.connect(self.world.addresses) as kv:
            request = m.ChangeMembership(0, what, node, "", options, b"")
            stats = (await kv._pool.links["n1"].send_request(request, self.world.loop.time() + 10)).stats
        assert "refused" not in stats


CLUSTERS = pytest.mark.parametrize("nodes", [3, 5])


def simulate(scenario, nodes=3, limits=CONFIG.limits):
    made = Orchestrator(nodes, limits)
    run(made.world, scenario(made))


async def drain_with_stale_names(made):
    await made.start_all()
    everyone = range(len(made.hosts))
    for index in (2, 1):
        await made.world.stop(index)
        await made.write()
        made.start(index, unreachable_from=everyone)
        asyncio.get_running_loop().call_later(5, made.resolve, index, [0])
        asyncio.get_running_loop().call_later(20, made.resolve, index)  # after it has stopped awaiting hints
        assert await made.unready_during(19.8) == {made.hosts[index].name}
        await made.until_ready()
    await made.world.stop(0)
    await made.write()


async def restart_beside_a_dead_node(made):
    await made.start_all()
    made.world.crash(1, silently=True)
    assert await made.unready_during(8) == {""}
    await made.world.stop(2)
    made.start(2)
    await made.until_ready()
    await made.write()


async def restart_after_missed_writes(made, value_bytes=30_000, *, loses_a_peer=False):
    await made.start_all()
    await made.world.stop(2)
    await made.write(b"x" * value_bytes)
    if loses_a_peer:
        made.world.crash(0)
    made.start(2)
    await made.until_ready(60)
    assert await made.unready_during(15) == {""}


async def rebuild(made):
    await made.start_all()
    await made.write(b"x" * 30_000)
    made.world.crash(2)
    made.hosts[2].replace_disk()
    made.start(2)
    await asyncio.sleep(1)
    await made.change("replace", "n3")
    await check_unready_while_joint(made, "n3")


async def check_unready_while_joint(made, name):
    await asyncio.sleep(0.2)
    polls = 0
    while all(host.node.view.membership.is_joint for host in made.hosts[:2]):
        assert name in made.reasons()
        assert len(made.reasons()) == 1
        polls += 1
        await asyncio.sleep(0.1)
    assert polls > 2
    await made.until_ready()
    await made.world.stop(1)
    await made.write()


@pytest.mark.slow
@CLUSTERS
def test_a_restarted_node_is_not_ready_until_every_running_node_can_connect_to_it(nodes):
    simulate(drain_with_stale_names, nodes)


@pytest.mark.slow
@CLUSTERS
def test_a_node_that_is_gone_for_good_blocks_no_other(nodes):
    simulate(restart_beside_a_dead_node, nodes)


@pytest.mark.slow
@CLUSTERS
def test_a_node_is_not_ready_during_its_rebuild(nodes):
    simulate(rebuild, nodes, SLOW_STREAMS)


@pytest.mark.slow
@CLUSTERS
def test_a_first_start_becomes_ready_although_the_nodes_start_one_by_one(nodes):
    async def scenario(made):
        for index in range(nodes):
            made.start(index)
            await asyncio.sleep(2)
        await made.until_ready()
        await made.write()

    simulate(scenario, nodes)


@pytest.mark.slow
@CLUSTERS
def test_all_nodes_become_ready_after_restarting_at_new_addresses(nodes):
    async def scenario(made):
        await made.start_all()
        for index in range(nodes):
            made.world.crash(index)
        for index in range(nodes):
            made.start(index, unreachable_from=range(nodes))
        for index in range(nodes):
            await asyncio.sleep(3)
            assert made.hosts[index].name in made.reasons()
            made.resolve(index)
        await made.until_ready()
        await made.world.stop(0)
        await made.write()

    simulate(scenario, nodes)


@pytest.mark.slow
def test_a_node_waits_for_a_peer_that_only_a_third_node_reaches():
    async def scenario(made):
        await made.start_all()
        await made.world.stop(2)
        made.resolve(1, stale_at=[2])
        made.start(2, unreachable_from=[1])
        assert all("n3" in unready for unready in await made.unready_during(8))
        assert made.reasons()["n3"].startswith("n2 cannot connect to this node")
        made.resolve(1)
        made.resolve(2)
        await made.until_ready()

    simulate(scenario)


@pytest.mark.slow
def test_a_node_that_can_connect_to_no_other_is_the_only_one_that_is_not_ready():
    async def scenario(made):
        await made.start_all()
        await made.world.stop(2)
        made.resolve(0, stale_at=[2])
        made.resolve(1, stale_at=[2])
        made.start(2)
        assert await made.unready_during(10) == {"n3"}

    simulate(scenario)


@pytest.mark.slow
def test_one_node_is_not_ready_while_the_members_take_over_the_data_of_a_dead_one():
    async def scenario(made):
        await made.start_all()
        await made.write(b"x" * 30_000)
        await asyncio.sleep(4)  # unconfirmed writes would become hints, which are overdue at this rate (R184)
        made.world.crash(3)
        await made.change("leave", "n4", m.CHANGE_DEAD)
        await check_unready_while_joint(made, "n1")

    simulate(scenario, 4, limits=SLOW_STREAMS)


@pytest.mark.slow
def test_a_restored_cluster_is_ready_once_all_its_nodes_have_the_backup():
    content = backup()

    async def scenario(made):
        for index, each in enumerate((content, content, None)):
            start_from(made.world, index, each)
        await asyncio.sleep(5)
        assert await made.unready_during(5) == {"n1 n2 n3"}  # a new directory needs both of the others (R1)
        made.world.crash(2)
        start_from(made.world, 2, content)
        await made.until_ready()
        await made.world.stop(0)
        await made.write()

    simulate(scenario)


def test_a_full_disk_makes_a_node_unready_unless_most_are_full():
    async def scenario(made):
        await made.start_all()
        made.hosts[2].disk.is_full, made.hosts[2].engine.writable = True, False
        await asyncio.sleep(5)
        assert made.reasons() == {"n3": "the disk of this node is full, so it accepts no writes"}
        made.hosts[1].disk.is_full, made.hosts[1].engine.writable = True, False
        await asyncio.sleep(5)
        assert made.reasons() == {}

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("loses_a_peer", [False, True])
@pytest.mark.parametrize("value_bytes", [1, 30_000])
def test_a_restarted_node_is_not_ready_until_it_has_caught_up(value_bytes, loses_a_peer):
    simulate(
        lambda made: restart_after_missed_writes(made, value_bytes, loses_a_peer=loses_a_peer), limits=SLOW_STREAMS
    )


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [
        (readiness.only_outbound_links_count, drain_with_stale_names),
        (readiness.missed_writes_are_ignored, restart_after_missed_writes),
        (readiness.rebuild_is_ignored, rebuild),
        (readiness.dead_node_is_awaited, restart_beside_a_dead_node),
    ],
)
def test_the_mutants_are_caught(mutant, scenario, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        simulate(scenario, limits=SLOW_STREAMS)
