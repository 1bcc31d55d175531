"""Network faults between real nodes: `kvnode up --proxied`, `partition`, `slow` and `heal`."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from support import real_clusters

import kvclient.sync
import kvnode
from kvclient.errors import KvError
from kvnode.local import statefile
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import probe

pytestmark = pytest.mark.slow


@pytest.fixture
def proxied(new_cluster: Callable[..., Any]) -> Iterator[Any]:
    """Three nodes that connect through proxies and detect failures quickly."""
    with new_cluster("proxied", proxied=True, heartbeat_s=0.2, link_silence_s=2.0) as running:
        yield running


async def peers(cluster: Any, name: str) -> dict[str, str]:
    node = cluster.config.node(name)
    stats: dict[str, Any] = await probe.status(node.host, node.port)
    return dict(stats["peers"])


async def wait_for_peers(cluster: Any, name: str, **expected: str) -> None:
    async with asyncio.timeout(30):
        while await peers(cluster, name) != expected:
            await asyncio.sleep(0.05)


@asynccontextmanager
async def strong(cluster: Any) -> AsyncIterator[kvclient.Kv]:
    async with kvclient.connect(cluster.addresses, consistency="strong", timeout=20) as kv:
        yield kv


async def test_the_majority_serves_during_a_partition_and_the_minority_catches_up(proxied: Any) -> None:
    """The side with two of three replicas serves, and the other never returns stale data."""
    async with strong(proxied) as kv:
        await kv.put("k", "before")
        message = await asyncio.to_thread(proxied.kvnode, "partition", "n1,n2/n3")
        assert message.returncode == 0
        assert message.stdout.startswith("cut: n1 | n3, n2 | n3")
        await wait_for_peers(proxied, "n3", n1="down", n2="down")
        for number in range(60):  # covers every primary
            await kv.put(f"k{number}", number)
        await kv.put("k", "during")
        assert (await kv.get("k")).value == "during"  # type: ignore[union-attr]
        for number in range(12):  # for any primary, each replica reports its own state and n3 never serves the read
            result = await kv.explain(f"k{number}")
            assert all("error" not in replica for replica in result["replicas"])
            assert result["strong_read_by"] in ("n1", "n2")
            assert not result["strong_read"].startswith("is refused")
        await wait_for_peers(proxied, "n1", n2="up", n3="down")
        message = await asyncio.to_thread(proxied.kvnode, "heal")
        assert message.returncode == 0
        await wait_for_peers(proxied, "n3", n1="up", n2="up")
        assert (await kv.get("k")).value == "during"  # type: ignore[union-attr]


async def test_a_distant_zone_does_not_erase_an_earlier_quorum_put(proxied: Any) -> None:
    """R212. The put returns before it has reached n1, which holds a cached promise."""
    slow = {"links": [["n2", "n1"], ["n3", "n1"]], "delay_ms": 30, "jitter_ms": 0, "bytes_per_s": 0}
    await asyncio.to_thread(statefile.send_request, proxied.directory, 30, do="slow", **slow)
    async with (
        kvclient.connect(proxied.addresses, zone="zone1", timeout=20) as far,
        kvclient.connect(proxied.addresses, zone="zone2", timeout=20) as near,
    ):

        async def overwritten(key: str) -> str:
            first = await far.put(key, 1, consistency="strong")
            await asyncio.sleep(0.1)
            await near.put(key, 100, consistency="quorum")
            return first.etag

        for number in range(5):
            await overwritten(key := f"incr/{number}")
            assert (await far.incr(key)).value == 101
            await overwritten(key := f"update/{number}")
            assert (await far.update(key, lambda value: value + 1)).value == 101
            etag = await overwritten(key := f"etag/{number}")
            with pytest.raises(kvclient.EtagMismatch):
                await far.put(key, 2, etag=etag)
            assert (await near.get(key, consistency="strong")).value == 100


async def test_a_bridge_partition_keeps_serving(proxied: Any) -> None:
    """No stable leader is needed: n2 reaches a quorum with either side."""
    await asyncio.to_thread(proxied.kvnode, "partition", "n1,n2/n2,n3")
    await wait_for_peers(proxied, "n1", n2="up", n3="down")
    await wait_for_peers(proxied, "n3", n1="down", n2="up")
    async with strong(proxied) as kv:
        for number in range(60):
            await kv.put(f"k{number}", number)
            assert (await kv.get(f"k{number}")).value == number  # type: ignore[union-attr]


async def test_a_one_way_cut_is_detected_by_both_sides(proxied: Any) -> None:
    await asyncio.to_thread(proxied.kvnode, "partition", "--one-way", "n1")
    await wait_for_peers(proxied, "n1", n2="down", n3="down")
    await wait_for_peers(proxied, "n2", n1="down", n3="up")
    async with strong(proxied) as kv:
        await kv.put("k", 1)


async def test_under_connection_resets_each_update_applies_once_or_fails_as_not_applied(proxied: Any) -> None:
    """R21-R23: no update is lost or duplicated, and every failure is definite."""
    links = [[one.id, other.id] for one in proxied.config.nodes for other in proxied.config.nodes if one is not other]
    async with strong(proxied) as kv:
        updates = (kv.update("n", lambda n: n + 1, default=0) for _ in range(50))
        counting = asyncio.gather(*updates, return_exceptions=True)
        while not counting.done():
            await asyncio.to_thread(statefile.send_request, proxied.directory, 10, do="reset", links=links)
            await asyncio.sleep(0.05)
        refused = [error for error in await counting if isinstance(error, KvError)]
        assert {error.outcome for error in refused} <= {"not applied"}
        counted = await kv.get("n")
        assert (counted.value if counted else 0) == 50 - len(refused)


async def test_an_isolated_node_rejects_strong_reads_but_serves_eventual_requests(proxied: Any) -> None:
    await asyncio.to_thread(proxied.kvnode, "partition", "n1/n2/n3")
    # A later report of the lost quorum could make the client switch nodes between its put and its get.
    async with asyncio.timeout(30):
        for node in proxied.config.nodes:
            while (await probe.status(node.host, node.port))["degraded"] != "no-quorum":
                await asyncio.sleep(0.05)
    async with strong(proxied) as kv:
        with pytest.raises(KvError) as refused:
            await kv.get("k", timeout=1)
        assert refused.value.outcome == "not applied"
        await kv.put("k", "from one", consistency="eventual", w=1)
        assert (await kv.get("k", consistency="eventual", r=1)) is not None


async def test_a_partition_persists_across_a_node_restart(proxied: Any) -> None:
    await asyncio.to_thread(proxied.kvnode, "partition", "n3")
    await asyncio.to_thread(proxied.control, "restart", "n1")
    await wait_for_peers(proxied, "n1", n2="up", n3="down")


def test_an_invalid_partition_is_rejected(proxied: Any) -> None:
    unknown = proxied.kvnode("partition", "n1/n9")
    assert unknown.returncode == 2
    assert 'unknown node "n9"; the nodes are n1, n2, n3' in unknown.stderr
    assert proxied.kvnode("partition", "n1,n2,n3").returncode == 2
    with pytest.raises(LocalError, match="malformed control request"):
        statefile.send_request(proxied.directory, 10, do="slow", links=[])


def test_without_proxies_the_network_cannot_be_cut(shared_cluster: Any) -> None:
    message = shared_cluster.kvnode("partition", "n1")
    assert message.returncode == 1
    assert "`kvnode up --proxied --" in message.stderr


@pytest.mark.remedy("links slowed by")
def test_status_shows_a_delay_until_heal_ends_it() -> None:
    cluster = kvnode.LocalCluster(nodes=2, w=2)

    def run(*arguments: str) -> Any:
        return real_clusters.kvnode(*arguments, "--data-dir", str(cluster.directory), cwd=cluster.directory)

    with cluster, kvclient.sync.connect(cluster.address, timeout=20) as kv:
        assert cluster.nodes == ("n1", "n2")
        assert "no node 'n3'" in run("slow", "n3", "--delay", "1").stderr
        assert run("slow", "n1", "--delay", "100ms").stdout.startswith("slowed by 100 ms: n1;")
        began_s = time.monotonic()
        kv.put("tea", 1)
        assert time.monotonic() - began_s > 0.19
        assert "links slowed by 100 ms: n1 | n2;" in run("status").stdout
        run("heal")
        assert json.loads(run("status", "--json").stdout)["delays"] == []
