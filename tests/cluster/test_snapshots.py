"""Snapshot backups and partial restores through the command line, on real nodes (R115-R117)."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import kvclient

pytestmark = pytest.mark.slow


async def test_a_deleted_prefix_is_restored_from_a_snapshot_with_one_node_dead(cluster: Any, tmp_path: Path) -> None:
    file = str(tmp_path / "backup.gz")
    async with kvclient.connect(cluster.addresses, consistency="strong", timeout=30) as kv:
        orders = kv.store("orders")
        await orders.put_many({"eu/1": "open", "eu/2": "open", "us/1": "open"}, raise_errors=True)
        cluster.control("kill", "n2")
        taken = cluster.kvnode("backup", file, "--require-snapshot", "--json")
        assert (taken.returncode, taken.stderr) == (0, "")
        assert json.loads(taken.stdout)["snapshot_at"]
        await orders.delete_prefix("eu/")
        await orders.put("eu/1", "paid")
        done = cluster.kvnode("restore", file, "--store", "orders", "--prefix", "eu/")
        assert (done.returncode, done.stdout) == (
            0,
            "store 'orders', prefix 'eu/': 1 key created, 1 kept, 0 replaced\n",
        )
        assert f"of cluster {cluster.config.cluster_name!r}, a snapshot at" in done.stderr
        found = {item.key: item.value async for item in orders.scan(complete=True)}
        assert found == {"eu/1": "paid", "eu/2": "open", "us/1": "open"}
