"""A backup of some stores needs only their replicas, unless another store has the outcome of a transaction (R116)."""

from __future__ import annotations

import asyncio
import io
import json
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, serving
from support.fixed_schedules import Case, both_ways, claim

import kvclient
from kvnode.config import StoreConfig
from kvnode.core.model.dedup import decode_txn_state
from kvnode.tools.bulk.backup import archive, backup
from scripts.harness.simulator.mutants import backups

STORES = {"default": StoreConfig(), "cache": StoreConfig("cache", replicas=1), "orders": StoreConfig("orders")}


def with_cache():
    return serving(replace(CONFIG, partitions=16, stores=STORES))


async def saved(kv, stores):
    file = io.BytesIO()
    await backup.Backup(kv, file, 1.0, can_restart=True, stores=stores).run(require_snapshot=True)
    return {line["key"]: line["value"] for line in list(map(json.loads, archive.decompressed(file)))[1:-1]}


@inside(with_cache)
async def a_transaction_whose_commit_record_is_lost_is_not_dropped(world):
    # A transaction has its primary in the cache, on one node, and commits there.
    # That node dies before its client can resolve the intent on the order.
    # The other two nodes have a quorum of the order, but cannot tell that it is paid.
    async with kvclient.connect(world.addresses) as kv, kvclient.connect(world.addresses) as other:
        await kv.store("orders").put("order", "open")
        await kv.store("cache").put("hint", 0)

        def has_commit(host):
            states = [state for key, state in host.engine.scan(b"", b"\xff") if key.endswith(b"cache\0hint")]
            return any(decode_txn_state(state.accepted.dedup_table).commit_records for state in states)

        paying = asyncio.create_task(
            kv.transact({("cache", "hint"): kvclient.Put(1), ("orders", "order"): kvclient.Put("paid")})
        )
        async with asyncio.timeout(5):
            while not (holders := [host for host in world.hosts if has_commit(host)]):
                await asyncio.sleep(0.0001)
        world.crash(holders[0].index)
        await asyncio.sleep(1)
        try:
            found = await saved(other, ["orders"])
        except kvclient.QuorumUnreachable as error:
            found = str(error)
        paying.cancel()
    claim(found != {"order": "open"}, "a committed transaction is missing")
    assert "'order' of store 'orders' is in a transaction whose outcome is in store 'cache'" in found


test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(
    [
        Case(
            "R116",
            a_transaction_whose_commit_record_is_lost_is_not_dropped,
            backups.snapshot_takes_an_unread_commit_for_none,
        )
    ]
)


@inside(with_cache)
async def test_a_dead_cache_blocks_only_the_backups_that_save_it(world, tmp_path):
    async with kvclient.connect(world.addresses) as kv:
        for name in STORES:
            await kv.store(name).put(name, 1)
        world.crash(2)
        await asyncio.sleep(1)
        with pytest.raises(kvclient.QuorumUnreachable, match="too few replicas of store 'cache' remain, and --store"):
            await saved(kv, None)
        with pytest.raises(kvclient.InvalidRequest, match="'ordres' is not declared and has no keys"):
            await saved(kv, ["ordres"])
        assert await saved(kv, ["orders"]) == {"orders": 1}
        await backup.take(kv, tmp_path / "orders.gz", 1.0, stores=["orders"])
        assert list(await backup.scan_all(kv, "scan", stores=["orders"])) == ["orders"]
    with archive.verified(str(tmp_path / "orders.gz"), rereads=False) as (_, summary):
        assert (list(summary.stores), "limited to store 'orders'" in summary.describe()) == (["orders"], True)
    assert [host.node.snapshots.last_backup_ms for host in world.hosts[:2]] == [0, 0]


@inside(with_cache)
async def test_a_backup_of_fewer_stores_keeps_the_file_that_it_replaces(world, tmp_path):
    async with kvclient.connect(world.addresses) as kv:
        for name in STORES:
            await kv.store(name).put(name, 1)
        for stores, files in ((None, 1), (["orders"], 2), (["orders"], 2), (None, 2)):
            await backup.take(kv, tmp_path / "night.gz", 1.0, stores=stores)
            assert len(list(tmp_path.iterdir())) == files
