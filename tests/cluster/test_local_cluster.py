"""`LocalCluster` with N, W and R, a cluster file, and faults."""

from __future__ import annotations

import asyncio

import pytest

import kvclient.sync
import kvnode
from kvnode.local import embedded, statefile
from kvnode.local.statefile import LocalError

FILE = """
[cluster]
name = "shop"
data_dir = "production"
partitions = 16

[[nodes]]
id = "east"
host = "127.0.0.1"
port = 1

[[nodes]]
id = "west"
host = "127.0.0.1"
port = 2

[stores.default]
replicas = 2
w = 2
"""


@pytest.mark.slow
def test_a_cluster_file_runs_on_free_ports_with_faults(tmp_path):
    file, directory = tmp_path / "shop.toml", tmp_path / "data"
    file.write_text(FILE)
    cluster = kvnode.LocalCluster(directory=directory, config=file, r=2, hold_repair=True)
    with cluster as url, kvclient.sync.connect(url, timeout=30) as kv:
        assert [kv.stores()["default"][key] for key in ("replicas", "w", "r")] == [2, 2, 2]
        kv.put("k", 1)
        assert kv.status()["west"]["is_repair_held"]
        cluster.faults.partition("east/west")
        with pytest.raises(kvclient.KvError):
            kv.get("k", timeout=0.3)
        cluster.faults.kill("west")
        cluster.faults.heal()
        assert kv.get("k").value == 1
    assert not (tmp_path / "production").exists()
    with pytest.raises(LocalError, match="not running"):
        cluster.faults.kill("west")
    for other in ({"nodes": 2, "w": 1}, {"config": file}):
        with pytest.raises(LocalError, match="replicas=2, w=2, r=2"):
            kvnode.LocalCluster(directory=directory, **other).start()
    with cluster as again:
        assert again == url


@pytest.mark.slow
def test_a_cluster_without_proxies_refuses_only_network_faults(monkeypatch):
    monkeypatch.setattr(embedded, "PROXIED_NODES_MAX", 0)
    cluster = kvnode.LocalCluster()
    with cluster as url:
        with pytest.raises(ValueError, match="at most 0 nodes"):
            cluster.faults.slow("n1", delay=1)
        cluster.faults.pause("n1")
        cluster.faults.heal()
        with kvclient.sync.connect(url) as kv:
            kv.put("k", 1)


def test_the_name_and_the_policies_of_a_cluster_file_are_used(tmp_path):
    file = tmp_path / "shop.toml"
    file.write_text(FILE + '[security]\naudit = "writes"\ncerts = "production"\n[metrics]\nport = 0')
    config = kvnode.LocalCluster(config=file)._config(tmp_path / "data")
    assert (config.cluster_name, config.security.audit, config.metrics.port) == ("shop", "writes", 0)
    assert "production" not in config.to_toml()


def test_a_cluster_file_with_users_is_refused(tmp_path):
    file = tmp_path / "shop.toml"
    file.write_text(FILE + '[security]\nclients = "users"\n[users.ann]\nmay = [{ do = "admin" }]')
    with pytest.raises(kvclient.ConfigError, match="does not authenticate"):
        kvnode.LocalCluster(config=file)._config(tmp_path / "data")


@pytest.mark.parametrize(
    "arguments", [{"nodes": 0}, {"nodes": 3, "replicas": 5}, {"replicas": 3, "w": 4}, {"r": 0}, {"config": "absent"}]
)
def test_an_impossible_cluster_is_refused(arguments):
    with pytest.raises(kvclient.ConfigError):
        kvnode.LocalCluster(**arguments).start()


@pytest.mark.slow
async def test_async_with_lets_other_tasks_run_and_stops_a_cancelled_start(tmp_path):
    cluster, loop, ran = kvnode.LocalCluster(directory=tmp_path), asyncio.get_running_loop(), []
    loop.call_soon(ran.append, "during the start")
    async with cluster as url:
        assert ran == ["during the start"]
        async with kvclient.connect(url, timeout=30) as kv:
            await kv.put("k", 1)
        loop.call_soon(ran.append, "during the stop")
    assert (ran[-1], statefile.is_supervised(tmp_path)) == ("during the stop", False)
    first = statefile.load(tmp_path).pid
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), cluster:
            pytest.fail("the start was cancelled")
    assert statefile.load(tmp_path).pid != first
    assert not statefile.is_supervised(tmp_path)
