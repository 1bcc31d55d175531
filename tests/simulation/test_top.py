"""`kvnode top` attributes each call once to its client, and finds the one that causes load (R264)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from simulation.small import inside, serving

import kvclient
from kvclient.wire import client_messages
from kvnode.config import StoreConfig, local
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import top
from kvnode.tools.admin.top_screen import screen
from scripts.harness.simulator.mutants import top as mutants

SECRET = "not-for-operators"
ONE_COPY = replace(local(3), partitions=4, stores={"default": StoreConfig(replicas=1)})


async def report(world: SimWorld, minutes: float = 0, limit: int = 10) -> top.Report:
    """Return the report of the last `minutes`, or of the last seconds."""
    span = top.Span.covering(world.hosts[0].clock.wall_ms() - int(minutes * 60_000), None) if minutes else None
    async with kvclient.connect(world.addresses) as kv:
        return await top.fetch(kv, span, limit)


def doing(row: top.Report) -> tuple[str, str, str]:
    return row["kind"], row["store"], row["key"] + "*" * row["is_prefix"]


async def repeat(
    call: Callable[[kvclient.Kv, int], Awaitable[Any]], count: int, pause_s: float, kv: kvclient.Kv
) -> None:
    for number in range(count):
        await call(kv, number)
        await asyncio.sleep(pause_s)


async def scan(kv: kvclient.Kv, number: int) -> None:
    if not number:
        await kv.put_many({f"order/{order}": SECRET for order in range(100)}, raise_errors=True)
    assert [key async for key in kv.scan("order/")]


@pytest.mark.slow
@inside(serving)
async def test_culprits_stand_out_among_twenty_ordinary_clients_five_minutes_later(world: SimWorld) -> None:
    world.notes_writers = True  # simulated clients have no process id, and now send another
    work = {f"web{at}": partial(repeat, lambda kv, number: kv.get(f"user/{number}"), 100, 0.1) for at in range(20)}
    work["reporter"] = partial(repeat, scan, 40, 0.25)
    work["uploader"] = partial(repeat, lambda kv, number: kv.put("video/7", SECRET * 300_000), 1, 0)
    work["counter"] = partial(repeat, lambda kv, number: kv.get("page-views"), 400, 0.01)
    await asyncio.gather(*(world.run_client(name, each) for name, each in work.items()))
    await asyncio.sleep(300)

    found = await report(world, minutes=6)
    assert [doing(row) for row in found["clients"][:4]] == [
        ("strong put", "default", "video/7"),
        ("scan", "default", "order/*"),
        ("strong get", "default", "page-views"),
        ("strong get", "default", "user/*"),
    ]
    assert len(found["clients"]) + found["others"]["clients"] == len(work)
    assert doing(found["largest"][0]) == ("strong put", "default", "video/7")
    assert found["largest"][0]["bytes"] == pytest.approx(len(SECRET) * 300_000, abs=200)
    assert SECRET not in str(found)
    assert not (await report(world))["clients"], "the last seconds were quiet"
    assert not (await report(world, minutes=2))["clients"]


@inside(partial(serving, ONE_COPY))
async def test_a_forwarded_call_counts_once_for_its_client(world: SimWorld) -> None:
    await world.run_client_at(world.hosts[0], "shop", partial(repeat, lambda kv, n: kv.put(f"cart/{n}", 1), 12, 0))
    assert sum(host.node.statistics.completed for host in world.hosts) > 12, "some puts must be forwarded"
    rows = (await report(world))["clients"]
    assert [(row["calls"], row["nodes"]) for row in rows] == [(12, ["n1"])], "each call must count once"
    assert doing(rows[0]) == ("strong put", "default", "cart/*")


@inside(serving)
async def test_each_key_of_a_batch_and_each_eventual_write_count_once(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        await kv.put("a", 1, w=1)  # it first requests a stamp
        await kv.get_many([f"k{number}" for number in range(30)])
        with suppress(kvclient.EtagMismatch):  # a conflict is no error
            await kv.put("a", 2, create=True)

    await world.run_client("shop", work)
    (row,) = (await report(world))["clients"]
    assert (row["calls"], row["errors"]) == (32, 0), "each call must count once"
    assert len(row["nodes"]) > 1


@inside(serving)
async def test_a_slow_call_is_listed_even_if_it_is_not_sampled(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        await kv.put("k", 1)
        for host in world.hosts:
            host.node.statistics.until_sample = 1000
        others = [host.index for host in world.owners(b"default\0k")[1:]]
        for index in others:
            world.pause(index)
            world.loop.call_later(0.08, world.resume, index)
        await kv.put("k", 2)

    await world.run_client("shop", work)
    slowest = (await report(world))["slowest"]
    assert slowest, "the slow call is missing"
    assert doing(slowest[0]) == ("strong put", "default", "k")
    assert 70 < slowest[0]["duration_ms"] < 200


@inside(serving)
async def test_a_watch_and_a_wait_for_a_lock_are_not_slow(world: SimWorld) -> None:
    async def hold(kv: kvclient.Kv) -> None:
        async with kv.lock("job", ttl=10):
            await asyncio.sleep(1)

    async def watch(kv: kvclient.Kv) -> None:
        async for _ in kv.watch("k"):
            pass

    async def watch_briefly(kv: kvclient.Kv) -> None:
        watching = asyncio.create_task(watch(kv))
        await asyncio.sleep(1)
        await kv.put("k", 1)
        await asyncio.sleep(0.2)
        watching.cancel()

    world.notes_writers = True
    await asyncio.gather(world.run_client("a", hold), world.run_client("b", hold), world.run_client("c", watch_briefly))
    found = await report(world)
    assert len(found["clients"]) == 3
    assert [call for call in found["slowest"] if call["duration_ms"] > 300] == []


@inside(serving)
async def test_each_failed_condition_counts_as_a_conflict(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        stale = (await kv.put("k", 1)).etag
        await kv.put("k", 2)
        for host in world.hosts:
            host.node.statistics.until_sample = 1000
        for _ in range(5):
            with pytest.raises(kvclient.EtagMismatch):
                await kv.put("k", 3, etag=stale)
        with pytest.raises(kvclient.EtagMismatch):
            await kv.transact({"other": kvclient.Put(1), "k": kvclient.Put(3, etag=stale)})

    await world.run_client("shop", work)
    found = await report(world)
    assert [(row["errors"], row["conflicts"]) for row in found["clients"]] == [(0, 6)]
    assert "A conflict is a failed condition" in screen(found)


@inside(serving)
async def test_failed_calls_count_as_errors(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        await kv.put("k", 1)
        for host in world.hosts:
            host.node.statistics.until_sample = 1000
        for _ in range(3):
            without_timeout = client_messages.Get(0, b"default\0k", 0, 1, 0, 0)
            await kv._pool.links["n1"].send_request(without_timeout, world.loop.time() + 1)

    await world.run_client("shop", work)
    assert [(row["calls"], row["errors"]) for row in (await report(world))["clients"]] == [(4, 3)]


@pytest.mark.slow
@inside(serving)
async def test_the_report_names_a_node_that_is_down_and_the_minutes_before_a_restart(world: SimWorld) -> None:
    await asyncio.sleep(130)
    world.crash(1)
    world.start(1)
    await world.serving()
    world.crash(2)
    found = await report(world, minutes=1)
    assert [(gap["node"], gap["before"] is None) for gap in found["missing"]] == [("n3", True), ("n2", False)]
    assert "Missing: all calls on n3 (" in screen(found)
    assert "Missing: calls before " in screen(found)


@inside(serving)
async def test_a_simulated_client_sends_nothing_that_differs_between_runs(world: SimWorld) -> None:
    await world.run_client("shop", partial(repeat, lambda kv, number: kv.get("k"), 1, 0))
    (row,) = (await report(world))["clients"]
    assert (row["program"], row["pid"], row["instance"]) == (None, None, None)


@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "test", "words"),
    [
        (mutants.batch_counts_as_one_call, test_each_key_of_a_batch_and_each_eventual_write_count_once, "count once"),
        (mutants.only_samples_can_be_slow, test_a_slow_call_is_listed_even_if_it_is_not_sampled, "is missing"),
    ],
    ids=["batch", "slow"],
)
def test_the_scenario_fails_with_its_mutant(monkeypatch: Any, mutant: Any, test: Any, words: str) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match=words):
        test()
