"""`kvnode repair` brings a node that was down up to date without reads, and reports the result."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

import kvclient

pytestmark = pytest.mark.slow

KEYS = 40


async def _write(cluster: Any, value: str) -> None:
    async with kvclient.connect(cluster.addresses) as kv:
        for number in range(KEYS):
            consistency: Any = "strong" if number % 2 else "eventual"
            await kv.put(f"k{number}", value, consistency=consistency, timeout=20)


async def _explained(cluster: Any) -> list[dict[str, Any]]:
    async with kvclient.connect(cluster.addresses) as kv:
        return [await kv.explain(f"k{number}") for number in range(KEYS)]


async def _until_connected(cluster: Any) -> None:
    """Wait for all links, because a node that has just started may serve before its peers have dialled it."""
    async with kvclient.connect(cluster.addresses) as kv, asyncio.timeout(60):
        while not all(set(node.get("peers", {}).values()) == {"up"} for node in (await kv.status()).values()):
            await asyncio.sleep(0.05)


def _repaired(cluster: Any) -> dict[str, Any]:
    done = cluster.kvnode("repair", "--json")
    assert done.returncode == 0, done
    stats: dict[str, Any] = json.loads(done.stdout)
    assert stats["complete"]
    return stats


def test_repair_updates_a_node_that_was_down(cluster: Any) -> None:
    asyncio.run(_write(cluster, "old"))
    cluster.control("kill", "n3")
    asyncio.run(_write(cluster, "new"))
    cluster.control("restart", "n3")
    asyncio.run(_until_connected(cluster))
    stats = _repaired(cluster)
    assert {node["node"] for node in stats["nodes"]} == {"n1", "n2", "n3"}
    for explained in asyncio.run(_explained(cluster)):
        shown = {repr([one["committed"], one["overlay"]]) for one in explained["replicas"]}
        assert len(shown) == 1, explained
    again = _repaired(cluster)  # identical replicas need no repair
    assert sum(node["repaired"] for node in again["nodes"]) == 0
    (text,) = [line for line in cluster.kvnode("repair").stdout.splitlines() if "repaired;" in line]
    assert text.startswith("0 keys repaired; 0 of 768 ranges differed")
    named = cluster.kvnode("repair", "--store", "users").stdout
    assert "0 keys of store 'users' repaired; " in named  # the output names the store, which exposes a typo
    status = json.loads(cluster.kvnode("status", "--json").stdout)
    assert all(node["anti_entropy"]["trees"] == 1 for node in status["nodes"])
    assert len({node["anti_entropy"]["roots"]["3"] for node in status["nodes"]}) == 1


def test_repair_reports_the_nodes_it_could_not_compare(cluster: Any) -> None:
    cluster.control("kill", "n2")
    done = cluster.kvnode("repair")
    assert done.returncode == 1
    assert any(line.split()[:3] == ["n1", "n3", "n2"] for line in done.stdout.splitlines())
    assert "n2: cannot connect to" in done.stdout
    assert "; not all replicas were compared; " in done.stdout
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(("store", "message"), [("x" * 129, "1 to 128 bytes"), (b"\xff", "not valid Unicode")])
def test_an_invalid_store_name_is_rejected(shared_cluster: Any, store: str | bytes, message: str) -> None:
    done = shared_cluster.kvnode("repair", "--store", store)
    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr
    assert "Traceback" not in done.stderr
