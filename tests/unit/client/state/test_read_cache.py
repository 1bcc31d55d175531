"""The read cache (R78) serves calls that accept an older item, and never one that needs a fresher or stronger read."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvclient
from kvclient.errors import DeadlineExceeded, InvalidRequest, QuorumUnreachable
from kvnode.server import messages as m

LONG = 1000.0


def reads(cluster: Any) -> int:
    return len(cluster.requests(m.Get, m.SessionGet))


@pytest.fixture
def clock(kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Replace the cache's clock with one that changes only when the test sets `clock.now_s`."""

    class Clock:
        now_s = 0.0
        create_future = staticmethod(kv._pool.loop.create_future)

        def time(self) -> float:
            return self.now_s

    clock = Clock()
    monkeypatch.setattr(kv._context.cache, "_loop", clock)
    return clock


async def test_a_cached_item_is_served_until_it_exceeds_max_age(cluster: Any, kv: kvclient.Kv, clock: Any) -> None:
    await kv.put("k", 1)
    for now_s, max_age, count in ((0, 5, 1), (4, 5, 1), (6, 7, 1), (6, 5, 2), (6, 0, 3), (7, 2, 3), (7, None, 4)):
        clock.now_s = now_s
        assert (await kv.get("k", max_age=max_age)).value == 1
        assert reads(cluster) == count, (now_s, max_age)
    assert await kv.get("absent", max_age=5) is await kv.get("absent", max_age=5) is None
    assert reads(cluster) == 5


async def test_age_counts_from_the_request(cluster: Any, kv: kvclient.Kv, clock: Any) -> None:
    """The value may have changed while the reply was in transit."""
    primary = cluster.primary("k")
    primary.rule = lambda message: primary.HOLD
    read = asyncio.create_task(kv.get("k", max_age=5))
    await primary.received(1, m.Get)
    clock.now_s = 4
    primary.release()
    await read
    for now_s, count in ((5, 1), (6, 2)):
        clock.now_s = now_s
        await kv.get("k", max_age=5)
        assert reads(cluster) == count


async def test_concurrent_reads_of_a_key_share_a_request_and_its_error(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 1)
    primary = cluster.primary("k")
    primary.rule = lambda message: primary.HOLD
    calls = [asyncio.create_task(kv.get("k", max_age=LONG)) for _ in range(100)]
    await primary.received(1, m.Get)
    calls[0].cancel()  # the sender gives up, and another caller resends for the rest
    await primary.received(2, m.Get)
    primary.release()
    assert [item.value for item in await asyncio.gather(*calls[1:])] == [1] * 99
    assert reads(cluster) == 2
    cluster.everywhere(lambda message: primary.failed(message, "quorum-unreachable"))
    failures = await asyncio.gather(*(kv.get("other", max_age=LONG) for _ in range(100)), return_exceptions=True)
    assert {type(failure) for failure in failures} == {QuorumUnreachable}
    assert reads(cluster) < 10


async def test_each_caller_of_a_shared_request_keeps_its_own_timeout(cluster: Any, kv: kvclient.Kv) -> None:
    primary = cluster.primary("k")
    primary.rule = lambda message: primary.HOLD
    long_call = asyncio.create_task(kv.get("k", max_age=LONG))
    await primary.received(1, m.Get)
    with pytest.raises(DeadlineExceeded, match="shared with another call"):
        await kv.get("k", max_age=LONG, timeout=0.01)
    cluster.everywhere(primary.rule)
    short_call = asyncio.create_task(kv.get("late", max_age=LONG, timeout=0.01))
    await asyncio.sleep(0)
    other = asyncio.create_task(kv.get("late", max_age=LONG))
    with pytest.raises(kvclient.KvError):
        await short_call
    cluster.everywhere(None)
    primary.release()
    assert await long_call is await other is None


async def test_a_stronger_read_bypasses_and_replaces_a_weaker_entry(cluster: Any, kv: kvclient.Kv) -> None:
    mine = kv.session()
    for count, (reader, options) in enumerate(
        [(kv, {"r": 1}), (kv, {"r": 2}), (mine, {}), (kv, {}), (kv, {"consistency": "strong", "r": 3})]
    ):
        await reader.get("k", max_age=LONG, **options)
        await kv.get("k", max_age=LONG, r=1)
        assert reads(cluster) == count + 1


async def test_a_cached_session_read_does_not_serve_a_quorum_read(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.session().get("k", max_age=LONG)
    for count, consistency in ((1, "eventual"), (2, "quorum")):
        await kv.get("k", max_age=LONG, consistency=consistency)
        assert reads(cluster) == count


@pytest.mark.parametrize("options", [{}, {"r": 2}, {"consistency": "strong"}])
async def test_a_session_ignores_entries_older_than_what_it_observed(
    cluster: Any, kv: kvclient.Kv, options: Any
) -> None:
    await kv.put("k", 1, consistency="strong")
    await kv.get("k", consistency="strong", max_age=LONG, r=options.get("r"))
    other = await cluster.connect()
    await other.put("k", 2, consistency="strong")
    assert (await kv.session().get("k", max_age=LONG, **options)).value == 1
    writer = other.session(other.token)
    assert (await kv.session(writer.token).get("k", max_age=LONG, **options)).value == 2
    assert reads(cluster) == 2


@pytest.mark.parametrize("consistency", ["eventual", "strong"])
async def test_a_write_replaces_the_cache_entry(cluster: Any, kv: kvclient.Kv, consistency: Any) -> None:
    options = {"consistency": consistency, "max_age": LONG}
    assert await kv.get("k", **options) is None
    made = await kv.put("k", 1, ttl=60, consistency=consistency)
    got = await kv.get("k", **options)
    assert (got, got.value, got.expires_at, got.created_at) == (made, 1, made.expires_at, made.created_at)
    await kv.update("k", lambda number: number + 1)
    assert (await kv.get("k", **options)).value == 2
    await kv.delete("k", consistency=consistency)
    assert await kv.get("k", **options) is None
    assert len([get for get in cluster.requests(m.Get) if not get.strong or consistency == "strong"]) <= 2
    with pytest.raises(kvclient.EtagMismatch):  # a conflict shows that the entry is stale, so it must be dropped
        await kv.put("k", 3, etag=made.etag)
    before = reads(cluster)
    await kv.get("k", **options)
    assert reads(cluster) == before + 1


async def test_a_read_overtaken_by_a_write_is_not_cached(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 1, consistency="strong")
    primary = cluster.primary("k")
    old = cluster.answer(m.Get(1, b"default\0k", 1, 0, 1000, 0))
    primary.rule = lambda message: primary.HOLD if type(message) is m.Get else None
    read = asyncio.create_task(kv.get("k", consistency="strong", max_age=LONG))
    await primary.received(1, m.Get)
    await kv.put("k", 2, consistency="strong")
    peer, message = primary.held.pop()
    peer.send(m.ItemReply(message.number, old.body, {}))
    assert (await read).value == 1  # the read started before the write completed
    primary.rule = None
    assert (await kv.get("k", consistency="strong", max_age=LONG)).value == 2


async def test_the_cache_is_bounded_and_evicts_the_least_recently_used(cluster: Any) -> None:
    kv = await cluster.connect(cache_bytes_max=10_000, max_age=LONG)
    for key in ("a", "b", "c"):
        await kv.put(key, b"x" * 3000)
    await kv.get_many(["a", "b"])
    await kv.get("a")
    await kv.get("c")
    assert reads(cluster) == 3
    await kv.get("a")
    assert reads(cluster) == 3
    await kv.get("b")
    assert reads(cluster) == 4
    assert kv._context.cache._bytes <= 10_000
    assert (await kv.store("default", max_age=0).get("b")).value
    assert reads(cluster) == 5


@pytest.mark.parametrize("max_age", [-1, "1", float("nan"), 1e9])
async def test_an_invalid_max_age_is_rejected(kv: kvclient.Kv, max_age: Any) -> None:
    with pytest.raises(InvalidRequest, match="max_age"):
        await kv.get("k", max_age=max_age)


async def test_nothing_is_cached_without_max_age(kv: kvclient.Kv) -> None:
    await kv.put("k", 1)
    await kv.get("k")
    assert not kv._context.cache._known
