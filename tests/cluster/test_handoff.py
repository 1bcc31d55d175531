"""Hinted handoff delivers missed writes to a real node without a read, even after a coordinator restart (R32)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from typing import Any

import pytest

import kvclient

pytestmark = pytest.mark.slow

KEYS = 150
TIMEOUT_S = 60.0


async def hints(kv: kvclient.Kv, *names: str) -> dict[str, int]:
    """Return how many hints each of these nodes holds."""
    stats = await kv.status()
    return {name: stats[name].get("hints", -1) for name in names}


async def wait_for_delivery(kv: kvclient.Kv, *names: str) -> None:
    """Wait until these nodes have no pending hints."""
    end_s = asyncio.get_running_loop().time() + TIMEOUT_S
    while any(left := await hints(kv, *names)) and set(left.values()) != {0}:
        assert asyncio.get_running_loop().time() < end_s, f"hints still pending: {left}"
        await asyncio.sleep(0.1)


async def check_n3_alone(cluster: Any, expected: dict[str, Any]) -> None:
    """Kill the other nodes, and check that n3 alone returns the expected values."""
    for name in ("n1", "n2"):
        await asyncio.to_thread(cluster.control, "kill", name)
    async with kvclient.connect([cluster.addresses[2]]) as kv:
        for key, value in expected.items():
            item = await kv.get(key, consistency="eventual")
            assert item is not None, key
            assert item.value == value


async def test_a_restarted_node_receives_the_writes_it_missed(cluster: Any) -> None:
    control = cluster.control
    await asyncio.to_thread(control, "kill", "n3")
    async with kvclient.connect(cluster.addresses) as kv:
        for number in range(KEYS):
            consistency = "strong" if number % 3 == 0 else "eventual"
            for value in ("old", "new"):
                await kv.put(f"key{number}", f"{value}{number}", consistency=consistency)
    await asyncio.to_thread(control, "kill", "n1")
    await asyncio.to_thread(control, "restart", "n1")
    async with kvclient.connect(cluster.addresses) as kv:
        pending = await hints(kv, "n1", "n2")
        assert sum(pending.values()) >= KEYS, "each key has a hint, however often it was written"
        shown = await asyncio.to_thread(cluster.kvnode, "status", "--wide")
        assert re.search(r"n1 has \d+ writes? queued for n3", shown.stdout)
        stats = json.loads((await asyncio.to_thread(cluster.kvnode, "status", "--json")).stdout)
        assert set(stats["nodes"][0]["hints_owed"]) == {"n3"}
        await asyncio.to_thread(control, "restart", "n3")
        await wait_for_delivery(kv, "n1", "n2")
    await check_n3_alone(cluster, {f"key{number}": f"new{number}" for number in range(KEYS)})


async def test_writes_lost_in_a_paused_nodes_socket_are_delivered_as_hints(cluster: Any) -> None:
    """The node is paused under load, suspected and then killed, which discards the data in its socket buffers."""
    written: dict[str, int] = {}
    async with kvclient.connect(cluster.addresses) as kv:
        await asyncio.to_thread(cluster.control, "pause", "n3")
        for number in range(KEYS // 5):
            # Some of these writes are routed to n3. One may reach its deadline just as the client drops that link.
            with contextlib.suppress(kvclient.OutcomeUnknown, kvclient.DeadlineExceeded, kvclient.NotConnected):
                await kv.put(f"key{number}", number, consistency="eventual", timeout=0.5)
                written[f"key{number}"] = number
        await asyncio.to_thread(cluster.control, "kill", "n3")
        await asyncio.to_thread(cluster.control, "restart", "n3")
        await wait_for_delivery(kv, "n1", "n2")
    assert written
    await check_n3_alone(cluster, written)
