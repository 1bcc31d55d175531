"""Small requests for many large values make no node load them all at once (R192, R193)."""

from __future__ import annotations

import asyncio
import tracemalloc
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import permutations
from typing import NamedTuple

import pytest
from simulation.small import CONFIG, run

import kvclient
from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m
from kvnode.server.coordinator import page
from kvnode.server.coordinator.page import PageReader
from kvnode.server.replica.row_traits import held_bytes
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import large_rows

MIB = 1 << 20
VALUE = bytes(60_000)
KEYS = [f"k{number}" for number in range(80)]
LIMITS = Limits(register_bytes_max=MIB)


class Peaks(NamedTuple):
    """The most that any node has held at once."""

    loaded_bytes: int
    cached_bytes: int
    large_rounds: int

    def are_bounded(self):
        return 0 < self.loaded_bytes < 1.5 * MIB and self.cached_bytes < 2.25 * MIB and self.large_rounds <= 3


class Cluster:
    """Three nodes with five times as many large values as their caches hold."""

    def __init__(self, limits=LIMITS, partitions=4, spares=0):
        config = replace(CONFIG, partitions=partitions, limits=limits, stores={"default": StoreConfig()})
        self.world = SimWorld(1, config, spares=spares)
        for host in self.world.members:
            self.world.start(host.index)
        self.world.run(self.world.serving())
        self.world.network.socket_bytes = MIB
        self.loaded = Counter()
        """The bytes that each node has loaded between two group commits."""
        self.cached_max = self.rounds_max = 0

    def run(self, scenario, **options):
        """Write the values, run `scenario`, and return the peaks that it has caused."""

        async def main():
            async with kvclient.connect(self.world.addresses, consistency="strong") as kv:
                self.written = {key: await kv.put(key, VALUE, **options) for key in KEYS}
                for host in self.world.members:
                    self.watch(host)
                await scenario(kv)

        run(self.world, main())
        return Peaks(max(self.loaded.values()), self.cached_max, self.rounds_max)

    def watch(self, host):
        engine, node, load = host.engine, host.node, host.engine.load

        def counting(key):
            if (row := load(key)) is not None:
                self.loaded[engine, engine.groups.completed_count] += held_bytes(row)
            self.cached_max = max(self.cached_max, node.registers._total_bytes)
            running = [queue for queue in node.strong._queues.values() if queue.round or queue.reading]
            rows = [node.registers.peek(each.key) for each in running if any(not op.identity for op in each.batch)]
            large = [each for each in rows if each and held_bytes(each.latest) > len(VALUE)]
            self.rounds_max = max(self.rounds_max, len(large))
            return row

        engine.load = counting

    async def until_gone(self):
        async with asyncio.timeout(120):
            while any(host.node.stats()["keys"] != 0 for host in self.world.hosts[:3]):
                await asyncio.sleep(0.5)


@pytest.mark.slow
@pytest.mark.parametrize("level", ["strong", "eventual"])
def test_deletes_load_few_rows_at_once(level):
    async def scenario(kv):
        await kv.delete_many(KEYS, consistency=level)
        await cluster.until_gone()

    cluster = Cluster()
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
def test_touches_load_few_rows_at_once():
    async def scenario(kv):
        assert all(await asyncio.gather(*(kv.touch(key, ttl=1000) for key in KEYS)))

    assert Cluster().run(scenario).are_bounded()


@pytest.mark.slow
def test_conditional_puts_load_few_rows_at_once():
    async def scenario(kv):
        await asyncio.gather(*(kv.put(key, 1, etag=item.etag) for key, item in cluster.written.items()))

    cluster = Cluster()
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
def test_expiry_loads_few_rows_at_once():
    cluster = Cluster()
    assert cluster.run(lambda kv: cluster.until_gone(), ttl=3).are_bounded()


@pytest.mark.slow
def test_transactions_that_wait_for_each_other_load_few_rows_at_once():
    async def scenario(kv):
        await asyncio.gather(*(kv.transact(dict.fromkeys(keys, kvclient.Delete())) for keys in (KEYS, KEYS[::-1])))
        await cluster.until_gone()

    cluster = Cluster()
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
def test_a_small_write_overtakes_the_large_rows():
    async def scenario(kv):
        deletes = [asyncio.create_task(kv.delete(key)) for key in KEYS]
        await asyncio.wait(deletes, return_when=asyncio.FIRST_COMPLETED)
        await kv.put("small", 1)
        assert not all(delete.done() for delete in deletes)
        await asyncio.gather(*deletes)

    assert Cluster().run(scenario).are_bounded()


@pytest.mark.slow
def test_a_replica_that_lags_behind_the_quorum_loads_few_rows_at_once():
    async def scenario(kv):
        kept = [key for key in KEYS if world.owners(b"default\0" + key.encode())[0].index == 2]
        world.pause(2)
        for key in KEYS:
            if key not in kept:
                await kv.delete(key)  # one at a time, because the limit applies between frames
        world.resume(2)
        await kv.delete_many(kept)
        await cluster.until_gone()

    cluster = Cluster()
    world = cluster.world
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
@pytest.mark.parametrize("has_missed_deletes", [False, True])
def test_a_lagging_replica_exceeds_its_limit_by_one_frame_of_each_peer(has_missed_deletes):
    async def scenario():
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            await kv.put_many(dict.fromkeys(KEYS, VALUE), w=3, raise_errors=True)
            await asyncio.sleep(3)
            if has_missed_deletes:  # the coordinators' rows are then small, so R193 does not limit their frames
                await world.stop(2)
                await kv.delete_many(KEYS)
                world.start(2)
                await world.serving()
                await asyncio.sleep(0.2)
            for link in host.node.listener.links:
                if link.kind == "node":
                    link._on_batch = counting
            world.pause(2)
            await kv.delete_many([key for key in KEYS if world.owners(b"default\0" + key.encode())[0] is not host])
            world.resume(2)
            await asyncio.sleep(3)

    def counting(link, batch):
        loads = host.node.registers.loads
        before_bytes = loads._loaded_bytes
        host.node.on_batch(link, batch)
        if loads.is_full and loads._loaded_bytes > before_bytes:
            excess_frames[loads._fills, link.index] += 1

    world, excess_frames = Cluster(replace(LIMITS, hint_bytes_max=0)).world, Counter()
    host = world.hosts[2]
    run(world, scenario())
    assert max(excess_frames.values()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("level", ["strong", "eventual"])
@pytest.mark.parametrize("hint_bytes_max", [MIB, 0], ids=["hints", "anti-entropy"])
def test_a_replica_that_missed_the_deletes_loads_few_rows_at_once(hint_bytes_max, level):
    async def scenario(kv):
        await world.stop(2)
        await kv.delete_many(KEYS, consistency=level)
        world.start(2)
        cluster.watch(world.hosts[2])
        await cluster.until_gone()

    cluster = Cluster(replace(LIMITS, hint_bytes_max=hint_bytes_max), partitions=1)
    world = cluster.world
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
def test_a_replica_that_returns_during_a_membership_change_loads_few_rows_at_once():
    async def scenario(kv):
        world.start(3)
        await asyncio.sleep(2)
        world.hosts[3].node._table[m.PartitionStreamed] = lambda link, message: None  # the change cannot end
        await kv._pool.links["n1"].send_request(m.ChangeMembership(0, "join", "n4", "", 0, b""), world.loop.time() + 10)
        await asyncio.sleep(2)
        await world.stop(2)
        await kv.delete_many(KEYS)
        world.start(2)
        cluster.watch(world.hosts[2])
        await cluster.until_gone()
        assert world.hosts[2].node.view.membership.is_joint

    cluster = Cluster(replace(LIMITS, hint_bytes_max=0), partitions=2, spares=1)
    world = cluster.world
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
def test_eviction_loads_few_rows_at_once():
    async def scenario(kv):
        # Each round outlasts the delay of its predecessor's commit notification. Faster rounds would share one frame
        # of commits, whose rows a replica may load beyond its limit (R192).
        for source, target in permutations(world.hosts, 2):
            wire = world.network.wire(source.name, target.name)
            wire.latency_s = LIMITS.commit_delay_s
            wire.jitter_s = 0.0
        for host in world.hosts:
            host.config = replace(host.config, stores={"default": StoreConfig(bytes_max=10_000, when_full="evict")})
        world.hosts[0].node.reload(world.hosts[0].config)
        await cluster.until_gone()

    cluster = Cluster()
    world = cluster.world
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_does_not_hold_a_row_of_every_partition(reverse):
    async def scenario():
        async with kvclient.connect(world.addresses) as kv:
            await kv.put_many({**dict.fromkeys(KEYS, VALUE), "k1a": b"", "k7a": b""}, w=3, raise_errors=True)

    world = Cluster(partitions=64).world
    run(world, scenario())
    scan = m.Scan(1, "default", "", list(range(64)), "", 100, m.SCAN_REVERSE * reverse)
    world.hosts[0].engine.has_index = False
    reader = PageReader(world.hosts[0].node.registers, scan, 0)
    tracemalloc.start()
    try:
        reader.read()
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()
    assert [key for key, _ in reader.rows] == sorted([*KEYS, "k1a", "k7a"], reverse=reverse)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("reverse", [False, True])
def test_a_merge_does_not_load_a_row_of_every_partition_for_each_page(monkeypatch, reverse):
    async def scenario():
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            await kv.put_many(dict.fromkeys(KEYS, VALUE), w=3, raise_errors=True)
            await asyncio.sleep(3)
            for host in world.hosts:
                host.engine.has_index = False
            assert [item.key async for item in kv.scan(values=False, reverse=reverse)] == sorted(KEYS, reverse=reverse)
            assert max(loads) <= 5
            assert sum(loads) < 6 * len(KEYS)
            await kv.put_many({f"{key}a": 1 for key in KEYS}, raise_errors=True)  # into the recorded gaps
            assert await kv.delete_prefix("k") == 2 * len(KEYS)

    def counting(reader):
        loads.append(0)
        with monkeypatch.context() as patch:
            patch.setattr(reader._scans, "rows", partial(counted, reader._scans.rows))
            return read(reader)

    def counted(rows, *bounds, **options):
        for row in rows(*bounds, **options):
            loads[-1] += 1
            yield row

    loads, read, world = [], PageReader.read, Cluster(partitions=64).world
    monkeypatch.setattr(page, "HEADS_BYTES_MAX", 4 * len(VALUE))
    monkeypatch.setattr(PageReader, "read", counting)
    run(world, scenario())


def test_large_rows_displace_enough_small_ones():
    async def scenario(kv):
        for host in cluster.world.hosts:
            for name in (b"default\0absent%d" % number for number in range(2000)):
                host.node.registers.get(host.node.view.of(name).prefix + name)
        for key in KEYS:
            await kv.get(key, r=3)

    cluster = Cluster()
    assert cluster.run(scenario).are_bounded()


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [
        (large_rows.window_is_always_open, test_touches_load_few_rows_at_once),
        (large_rows.eviction_is_not_paced, test_eviction_loads_few_rows_at_once),
        (large_rows.peers_never_wait, test_a_replica_that_lags_behind_the_quorum_loads_few_rows_at_once),
        (
            large_rows.peers_never_wait,
            lambda: test_a_lagging_replica_exceeds_its_limit_by_one_frame_of_each_peer(False),
        ),
        (
            large_rows.repairs_are_not_sliced,
            lambda: test_a_replica_that_missed_the_deletes_loads_few_rows_at_once(MIB, "strong"),
        ),
    ],
)
def test_the_mutants_are_caught(mutant, scenario, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        scenario()


@pytest.mark.slow
def test_a_stored_value_is_read_repaired_and_deleted_after_the_limit_is_lowered():
    """R232"""
    world, value = Cluster(Limits(hint_bytes_max=0)).world, bytes(MIB + 100_000)

    async def main():
        await world.stop(2)
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            await kv.put("k", value)
        for index in (0, 1):
            await world.stop(index)
        for host in world.members:
            host.config = replace(host.config, limits=Limits(value_bytes_max=1024))
            world.start(host.index)
        await world.serving()
        await asyncio.sleep(30)
        assert [host.node.stats()["keys"] for host in world.members] == [1, 1, 1]
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            assert (await kv.get("k")).value == value
            with pytest.raises(kvclient.InvalidRequest):
                await kv.put("k", value)
            await kv.delete("k")

    run(world, main())


@pytest.mark.slow
@pytest.mark.patches
def test_a_limit_on_stored_values_is_caught(monkeypatch):
    large_rows.lowered_limit_applies_to_stored_values(monkeypatch)
    with pytest.raises(AssertionError):
        test_a_stored_value_is_read_repaired_and_deleted_after_the_limit_is_lowered()
