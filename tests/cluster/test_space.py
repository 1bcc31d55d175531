"""Disk space comes back on real nodes: by itself, on request, and on a full disk (R68, R95)."""

from __future__ import annotations

import json
import os
import shutil
import time
from pathlib import Path

import pytest
from support.real_clusters import RealCluster, run_cluster

import kvclient.sync

pytestmark = pytest.mark.slow
MIB = 1 << 20


def write(cluster: RealCluster, count: int, size_bytes: int) -> list[str]:
    keys = [f"old/{number}" for number in range(count)]
    with kvclient.sync.connect(cluster.addresses, consistency="strong", timeout=30) as kv:
        for key in keys:
            kv.put(key, os.urandom(size_bytes))
    return keys


def files_bytes(cluster: RealCluster) -> int:
    return sum(node["bytes"] for node in json.loads(cluster.kvnode("status", "--json").stdout)["nodes"])


def test_the_space_of_deleted_values_comes_back_without_an_operator(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", write_buffer_bytes=2 * MIB) as cluster:
        keys = write(cluster, 300, 100_000)
        full_bytes = files_bytes(cluster)
        with kvclient.sync.connect(cluster.addresses, consistency="strong", timeout=30) as kv:
            kv.delete_many(keys)
        deadline_s = time.monotonic() + 150
        while files_bytes(cluster) > full_bytes / 2:
            assert time.monotonic() < deadline_s
            time.sleep(1)


@pytest.mark.remedy("Deleting keys frees no disk space")
def test_compact_frees_space_and_reports_a_dead_node(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster") as cluster:
        keys = write(cluster, 60, 100_000)  # one blob file, and too little for an automatic compaction
        cluster.kvnode("compact")
        with kvclient.sync.connect(cluster.addresses, consistency="strong", timeout=30) as kv:
            kv.delete_many(keys[1:])
            cluster.control("kill", "n3")
            done = cluster.kvnode("compact", "--json")
            assert len(kv.get(keys[0]).value) == 100_000
        report = json.loads(done.stdout)
        assert (done.returncode, report["complete"]) == (1, False)
        assert ["error" in node for node in report["nodes"]] == [False, False, True]
        assert min(node["freed_bytes"] for node in report["nodes"][:2]) > 2 * MIB
        cluster.control("restart", "n3")
        done = cluster.kvnode("compact")
        assert (done.returncode, done.stdout.split()[:4]) == (0, ["node", "before", "after", "freed"])


def test_nodes_start_on_full_disks_and_take_deletes_there(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster") as cluster:
        keys = write(cluster, 2, 50_000)
    reserve_bytes = int(1.3 * shutil.disk_usage(tmp_path).free)
    if reserve_bytes > 1 << 40:
        pytest.skip("the disk is larger than any reserve")
    with run_cluster(tmp_path / "cluster", disk_reserve_bytes=reserve_bytes) as cluster:
        assert "is full" in cluster.kvnode("status").stdout
        with kvclient.sync.connect(cluster.addresses, timeout=20) as kv:
            with pytest.raises(kvclient.Overloaded):
                kv.put("one-more", 1, timeout=1)
            for key, consistency in zip(keys, ("strong", "eventual"), strict=True):
                assert kv.get(key, consistency="strong") is not None
                kv.delete(key, consistency=consistency)
                assert kv.get(key, consistency="strong") is None
