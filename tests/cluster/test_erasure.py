"""After a delete or an expiry, `kvnode compact` leaves the value in no file of any node (R95)."""

from __future__ import annotations

import json
import os
import time
from dataclasses import replace

import pytest
from support.real_clusters import RealCluster, kvnode
from support.skips import needs_rocksdb

import kvclient.sync
from kvnode.config import local
from kvnode.local import daemon
from kvnode.local.plan import on_free_ports

pytestmark = pytest.mark.slow


def files_with(cluster, values):
    files = [file for file in cluster.directory.glob("n?/**/*") if file.is_file()]
    return sorted(str(file) for file in files if any(value[:16] in file.read_bytes() for value in values))


@pytest.mark.parametrize("engine", [pytest.param("rocksdb", marks=needs_rocksdb), "sqlite"])
def test_no_node_keeps_a_value_although_one_has_missed_its_delete(tmp_path, monkeypatch, engine):
    cluster = RealCluster(on_free_ports(replace(local(3, tmp_path / "cluster"), storage_engine=engine)))
    sizes = {"small": 16, "medium": 5000, "large": 50_000}
    erased = {f"{end}/{size}": os.urandom(sizes[size]) for end in ("strong", "eventual", "expired") for size in sizes}
    kept = {f"kept/{number}": os.urandom(50_000) for number in range(40)}  # they hide the garbage of their blob file
    # Nothing but the command brings the deletes to n3.
    with daemon.cluster(cluster.config, "--hold-repair"), kvclient.sync.connect(cluster.addresses, timeout=30) as kv:
        kv.put_many(erased | kept, w=3)
        assert cluster.kvnode("compact").returncode == 0
        cluster.control("kill", "n3")
        for size in sizes:
            kv.delete(f"strong/{size}")
            kv.delete(f"eventual/{size}", w=1)
            kv.touch(f"expired/{size}", 0.01)
        time.sleep(0.01)
        assert cluster.kvnode("compact").returncode == 1
        assert files_with(cluster, erased.values())
        cluster.control("restart", "n3")
        monkeypatch.setenv("KVNODE_URL", f"kvnode://{cluster.config.nodes[0].address}")
        done = kvnode("compact", "--json", cwd=tmp_path)
        assert (done.returncode, files_with(cluster, erased.values())) == (0, []), done.stdout
        assert [node["node"] for node in json.loads(done.stdout)["nodes"]] == ["n1", "n2", "n3"]
        assert {item.key: item.value for item in kv.scan(complete=True)} == kept
