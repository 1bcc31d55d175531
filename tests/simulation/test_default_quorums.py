"""Status and health take the stores' default W and R into account (R183)."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest
from simulation.small import CONFIG, run, serving

import kvclient
from kvnode.config import StoreConfig
from kvnode.dapr.http.health import QuorumHealth
from kvnode.tools.admin import store_summary
from kvnode.tools.cli.status_report import ClusterStatus


async def status_of(kv):
    nodes = [{"node": name, "address": "127.0.0.1:1", **node} for name, node in (await kv.status()).items()]
    return ClusterStatus("local", nodes, kv._context.router.table, None)


async def succeeds(call):
    try:
        await call
    except kvclient.KvError:
        return False
    return True


@pytest.mark.slow
@pytest.mark.remedy("or ask for fewer replicas")
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"w": 3},
        {"r": 3},
        {"consistency": "quorum"},
        {"w": 3, "consistency": "strong"},
        {"concurrency": "first-write"},
        {"concurrency": "first-write", "w": 3},
    ],
    ids=str,
)
def test_the_reported_tolerance_is_what_the_calls_show(settings):
    world = serving(replace(CONFIG, stores={"default": StoreConfig(**settings)}))

    async def scenario():
        await asyncio.sleep(1)
        async with kvclient.connect(world.addresses, timeout=1) as kv:
            before = await status_of(kv)
            report = json.loads(before.as_json())
            for down in (1, 2):
                world.crash(down)
                await asyncio.sleep(2)
                works = {
                    "default_writes": await succeeds(kv.put(f"k{down}", 1)),
                    "default_reads": await succeeds(kv.get("other")),
                    "strong": await succeeds(kv.get("other", consistency="strong")),
                }
                assert works == {kind: down <= most for kind, most in report["quorums"]["default"]["may_fail"].items()}
                is_ok, health = all(works.values()), await kv.health()
                assert health.ok == is_ok
                assert (await QuorumHealth(kv, lambda: ["default"]).check() == "") == works["strong"]
                if down == 1:
                    assert report["survives"]["node"] == ("any one" in before.text(wide=False)) == is_ok
                    text = (await status_of(kv)).text(wide=False)
                    assert ("=3 of 3 replicas" in text) == ("default W or R" in health.reason) != is_ok
                    assert "are rejected" not in text
                    assert await succeeds(kv.put("fewer", 1, w=2))
            world.start(1)
            world.start(2)
            await asyncio.sleep(10)
            assert (await status_of(kv)).text(wide=False).startswith("all is well")

    run(world, scenario())


def test_only_stores_that_differ_from_the_default_store_are_named():
    assert store_summary.quorum_lines({"a": {"w": 3}, "b": {}, "default": {}}) == [
        "N=3, W=1, R=1: 2 nodes may be down for default calls, and 1 for strong calls",
        "store 'a': N=3, W=3, R=1: 0 nodes may be down for writes, 2 for reads, 1 for strong calls",
        "stores 'default', 'a', 'b' can lose an acknowledged write: to prevent that, remove the number for w, so that"
        ' it is "majority"',
        "stores 'default', 'b' can return stale values: to prevent that, remove any number for w and r, and any"
        ' consistency = "eventual"',
    ]


def test_one_warning_names_the_stores_whose_w_or_r_is_above_a_majority():
    (warning,) = store_summary.quorum_warnings({"a": {"w": 3}, "b": {"r": 3}, "default": {"w": 2, "r": 2}})
    assert warning.startswith("stores 'a', 'b': a W or R above a majority does not apply to")
    assert "incr" in warning


@pytest.mark.parametrize(
    ("n", "q1", "q2", "advised"),
    [(3, 1, 3, 2), (3, 3, 1, 2), (3, 2, 3, 2), (5, 2, 4, 3), (5, 3, 4, 3), (3, 3, 2, 0), (4, 2, 3, 0), (1, 1, 1, 0)],
)
def test_a_warning_names_a_store_whose_strong_quorums_miss_a_majority(n, q1, q2, advised):
    """R20, R212. Whatever Q1 is, a strong read may ask only N - Q2 + 1 replicas."""
    sizes = {"replicas": n, "q1": q1, "q2": q2}
    warnings = store_summary.quorum_warnings({"a": sizes | {"mix": "allow"}, "b": sizes | {"mix": "strong-only"}})
    assert len(warnings) == bool(advised)
    assert all(each.startswith(f"store 'a': with q1 = {q1}") and f"q2 to {advised}," in each for each in warnings)
