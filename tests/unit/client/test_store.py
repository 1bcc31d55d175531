"""What each `Store` call sends and returns, against a scripted cluster without faults."""

from __future__ import annotations

import asyncio
import copy
import pickle
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from support.scripted_cluster import with_w_1

import kvclient
from kvnode.server import messages as m


@pytest.mark.parametrize("consistency", ["eventual", "quorum", "strong"])
async def test_put_returns_the_same_item_as_a_later_get(cluster: Any, kv: kvclient.Kv, consistency: Any) -> None:
    """R63: the times are derived from the timestamp or the issue time, so no second round trip is needed."""
    put = await kv.put("k", {"a": [1, None]}, ttl=60, consistency=consistency)
    got = await kv.get("k")
    assert got.value == put.value == {"a": [1, None]}
    assert (put.etag, put.created_at, put.expires_at) == (got.etag, got.created_at, got.expires_at)
    assert put.expires_at - put.created_at == timedelta(seconds=60)
    assert abs(put.created_at - datetime.now(UTC)) < timedelta(seconds=30)
    assert (await kv.put("k", "v")).expires_at is None


async def test_operation_times_use_the_server_clock(cluster: Any) -> None:
    """R24: the client learns the server time during the handshake."""
    cluster.clock_ahead_ms = -7_200_000
    kv = await cluster.connect()
    await kv.put("k", 1, consistency="strong")
    (request,) = cluster.requests(m.Mutate)
    assert abs(request.issued_at_ms - cluster.now_ms()) < 10_000
    assert request.deadline_ms - request.issued_at_ms == 5000


async def test_an_item_is_frozen_and_can_be_pickled_and_copied(kv: kvclient.Kv) -> None:
    item = await kv.put("k", {"a": 1}, ttl=5)
    for name in ("key", "value", "etag", "version", "expires_at", "created_at", "explain", "other"):
        with pytest.raises(AttributeError):
            setattr(item, name, 1)
    for twin in (pickle.loads(pickle.dumps(item)), copy.copy(item)):
        assert (twin, twin.value, twin.expires_at, hash(twin)) == (item, item.value, item.expires_at, hash(item))
    assert item != await kv.put("k", {"a": 1})
    assert item != "k"


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({}, m.Write),
        ({"consistency": "quorum"}, m.Write),
        ({"consistency": "strong"}, m.Mutate),
        ({"create": True}, m.Mutate),
        ({"create": True, "consistency": "eventual", "w": 1}, m.Mutate),
        ({"concurrency": "first-write"}, m.Mutate),
        ({"etag": "x"}, m.Mutate),
        ({"etag": "x", "concurrency": "last-write"}, m.Mutate),
    ],
)
@with_w_1
async def test_a_conditional_write_is_strong_regardless_of_consistency(
    cluster: Any, kv: kvclient.Kv, options: dict[str, Any], kind: type[m.Message]
) -> None:
    """Section 2 of the protocol."""
    with pytest.raises(kvclient.EtagMismatch) if options.get("etag") else nullcontext():
        await kv.put("new", 1, **options)
    (request,) = cluster.requests(m.Mutate, m.Write)
    assert type(request) is kind


async def test_etag_mismatch_carries_the_current_item(cluster: Any, kv: kvclient.Kv) -> None:
    first = await kv.put("k", 1, create=True)
    second = await kv.put("k", 2, etag=first.etag)
    for options in ({"etag": first.etag}, {"create": True}, {"etag": "\ud800 no etag"}, {"etag": ""}):
        with pytest.raises(kvclient.EtagMismatch) as lost:
            await kv.put("k", 3, **options)
        assert lost.value.current == second
        assert lost.value.current.value == 2
        assert lost.value.outcome == "not applied"
    with pytest.raises(kvclient.EtagMismatch, match=rf"^'k' in store 'default' already exists \(ETag {second.etag}\)"):
        await kv.put("k", 3, create=True)
    with pytest.raises(kvclient.EtagMismatch) as lost:
        await kv.delete("absent", etag=first.etag)
    assert lost.value.current is None


async def test_delete_is_idempotent_and_checks_an_etag(cluster: Any, kv: kvclient.Kv) -> None:
    item = await kv.put("k", 1, consistency="strong")
    with pytest.raises(kvclient.EtagMismatch):
        await kv.delete("k", etag="AAAA")
    await kv.delete("k", etag=item.etag)
    assert await kv.get("k") is None
    await kv.delete("k")
    await kv.delete("k", consistency="strong")
    with pytest.raises(kvclient.InvalidRequest):
        await kv.delete("k", concurrency="first-write")


@with_w_1
async def test_defaults_of_client_store_and_cluster_are_used_in_that_order(cluster: Any) -> None:
    cluster.stores["careful"] = {**cluster.stores["default"], "consistency": "strong", "ttl_s": 7, "r": 2}
    kv = await cluster.connect(timeout=3, ttl=9)
    await kv.store("careful").put("k", 1)
    await kv.store("careful").get("k")
    await kv.store("careful", consistency="eventual", ttl="never").put("k", 1)
    await kv.store("careful").put("k", 1, ttl=1, timeout=2)
    mutate, write, last = cluster.requests(m.Mutate)[0], cluster.requests(m.Write)[0], cluster.requests(m.Mutate)[1]
    assert (mutate.ttl_ms, mutate.deadline_ms - mutate.issued_at_ms) == (9000, 3000)
    (get,) = cluster.requests(m.Get)
    assert (get.strong, get.r, get.timeout_ms) == (1, 0, 3000)
    assert write.ttl_ms == 0
    assert 2000 < write.timeout_ms <= 3000
    assert (last.ttl_ms, last.deadline_ms - last.issued_at_ms) == (1000, 2000)


async def test_a_new_routing_table_updates_the_store_defaults(cluster: Any, kv: kvclient.Kv) -> None:
    store = kv.store("s")
    cluster.stores["s"] = {**cluster.stores["default"], "consistency": "strong"}
    node = cluster.nodes[0]
    await node.stop()
    await node.start()
    while len(node.hellos) < 2 or not kv._pool.links.get("n1"):
        await kv._pool.wait_for_change(1)
    await store.put("k", 1)
    assert cluster.requests(m.Mutate)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    "call",
    [
        lambda kv: kv.get(""),
        lambda kv: kv.get("k", r=4),
        lambda kv: kv.get("k", timeout=1e9),
        lambda kv: kv.get("k", consistency="srtong"),
        lambda kv: kv.put("k", float("nan")),
        lambda kv: kv.put("k", b"x" * ((1 << 20) + 1)),
        lambda kv: kv.put("k", 1, w=4),
        lambda kv: kv.put("k", 1, ttl=-1),
        lambda kv: kv.put("k", 1, r=4),
        lambda kv: kv.delete("k", r=0),
        lambda kv: kv.update("k", lambda value: 1, r=4),
        lambda kv: kv.get_many("abc"),
        lambda kv: kv.put("k", 1, etag=1),
        lambda kv: kv.put("k", 1, etag="x", create=True),
        lambda kv: kv.put("k", 1, operation_id="nonsense"),
        lambda kv: kv.delete("k", w="some"),
        lambda kv: kv.update("k", lambda value: {1, 2}),
        lambda kv: kv.update("k", lambda value: b"x" * ((1 << 20) + 1)),
        lambda kv: kv.transact("k", []),
        lambda kv: kv.transact("k", ["put"]),
        lambda kv: kv.transact("k", [kvclient.Put(1, etag="x", create=True)]),
        lambda kv: kv.transact("k", [kvclient.Put(b"x" * (1 << 19))] * 3),
    ],
)
async def test_invalid_requests_are_never_sent(cluster: Any, kv: kvclient.Kv, call: Any) -> None:
    with pytest.raises(kvclient.InvalidRequest) as refused:
        await call(kv)
    assert refused.value.outcome == "not applied"
    assert not cluster.requests(m.Mutate, m.Write)


async def test_writes_accept_r_and_update_uses_it_for_its_read(cluster: Any, kv: kvclient.Kv) -> None:
    options: Any = {"r": 2, "w": 2}
    await kv.put("k", 1, **options)
    assert not cluster.requests(m.Get)
    await kv.update("k", lambda value: value + 1, r=3)
    assert [request.r for request in cluster.requests(m.Get)] == [3]
    assert isinstance((await kv.put_many({"a": 1}, **options))["a"], kvclient.Item)
    assert isinstance((await kv.put_many({"a": 1}, r=4, raise_errors=False))["a"], kvclient.InvalidRequest)
    await kv.delete("k", **options)


async def test_the_maximum_ttl_is_accepted_and_stated_in_the_error(kv: kvclient.Kv) -> None:
    item = await kv.put("k", 1, ttl=3_153_600_000)
    assert item.expires_at is not None
    with pytest.raises(kvclient.InvalidRequest, match="at most 3153600000 seconds"):
        await kv.put("k", 1, ttl=3_153_600_001)


async def test_a_value_at_the_size_limit_is_accepted(kv: kvclient.Kv) -> None:
    value = b"x" * (1 << 20)
    await kv.put("k", value)
    assert (await kv.get("k")).value == value


@with_w_1
async def test_an_eventual_write_carries_the_highest_observed_version(cluster: Any, kv: kvclient.Kv) -> None:
    """R50: it is therefore ordered after every value that its client has observed."""
    strong = await kv.put("k", 1, consistency="strong")
    await kv.put("k", 2)
    assert cluster.requests(m.Write)[-1].token == strong.version
    other = await cluster.connect()
    await kv.put("k", 3, consistency="strong")
    seen = await other.get("k")
    await other.put("k", 4)
    assert cluster.requests(m.Write)[-1].token == seen.version
    newest = await kv.put("k", 5, consistency="strong")
    with pytest.raises(kvclient.EtagMismatch):
        await other.put("k", 6, create=True)
    await other.put("k", 7)
    assert cluster.requests(m.Write)[-1].token == newest.version


@with_w_1
async def test_a_superseded_write_is_reported_in_explain(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.everywhere(lambda message: m.Applied(message.number, bytes(44), 1) if type(message) is m.Write else None)
    assert (await kv.put("k", 1)).explain == {"superseded": True}


async def test_explanations_are_returned_only_on_request(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("k", 1)
    assert (await kv.get("k")).explain is None
    assert (await kv.get("k", explain=True)).explain
    assert (await kv.explain("k"))["agree"] is True


async def test_transact_is_atomic_and_returns_the_resulting_item(cluster: Any, kv: kvclient.Kv) -> None:
    item = await kv.transact("k", [kvclient.Put(1, create=True), kvclient.Put({"x": 2}, ttl=60)])
    assert item == await kv.get("k")
    assert (item.value, item.expires_at) == ({"x": 2}, (await kv.get("k")).expires_at)
    with pytest.raises(kvclient.EtagMismatch) as lost:
        await kv.transact("k", [kvclient.Put(3), kvclient.Delete(etag="none")])
    assert lost.value.current == item
    assert await kv.transact("k", [kvclient.Put(3, etag=item.etag), kvclient.Delete()]) is None
    assert await kv.get("k") is None


@pytest.mark.slow
async def test_batch_calls_return_a_result_or_an_error_per_key(cluster: Any, kv: kvclient.Kv) -> None:
    values = {f"k{number}": number for number in range(500)}
    done = await kv.put_many({**values, "": 0, "bad": float("inf")}, consistency="strong", raise_errors=False)
    assert list(done) == [*values, "", "bad"]
    assert all(done[key].value == value for key, value in values.items())
    assert isinstance(done[""], kvclient.InvalidRequest)
    assert isinstance(done["bad"], kvclient.InvalidRequest)
    got = await kv.get_many([*values, "absent", "k1", ""], raise_errors=False)
    assert {key: got[key].value for key in values} == values
    assert got["absent"] is None
    assert isinstance(got[""], kvclient.InvalidRequest)
    assert await kv.get_many([]) == {}


@pytest.mark.slow
async def test_batch_calls_end_at_the_total_timeout(cluster: Any, kv: kvclient.Kv) -> None:
    """With 60 s per key and 0.5 s in total, requests in flight time out and the rest are never sent."""
    cluster.everywhere(lambda message: "hold")
    keys = [f"k{number}" for number in range(500)]
    found = await kv.get_many(keys, timeout=60, total_timeout=0.5, raise_errors=False)
    put = await kv.put_many(
        dict.fromkeys(keys, 1), timeout=60, total_timeout=0.5, exactly_once=False, raise_errors=False
    )
    assert all(isinstance(error, kvclient.DeadlineExceeded) for error in found.values())
    assert {type(error) for error in put.values()} == {kvclient.OutcomeUnknown, kvclient.DeadlineExceeded}
    assert len(cluster.requests()) < 500


@with_w_1
async def test_an_eventual_write_carries_the_version_of_an_observed_tombstone(cluster: Any, kv: kvclient.Kv) -> None:
    """An eventual write must be ordered after a delete that its client has observed (R50)."""
    other, deleted = await cluster.connect(), []
    for options in ({}, {"etag": "other"}):
        await other.put("k", 0, consistency="strong")
        await other.delete("k", consistency="strong")
        deleted.append(cluster.version(b"default\0k"))
        if options:
            with pytest.raises(kvclient.EtagMismatch) as lost:
                await kv.put("k", 2, **options)
            assert lost.value.current is None
        else:
            assert await kv.get("k") is None
        await kv.put("k", 1)
    assert [request.token for request in cluster.requests(m.Write)] == deleted


async def test_calls_from_another_event_loop_are_rejected_before_sending(cluster: Any, kv: kvclient.Kv) -> None:
    async def scanned() -> list[kvclient.Item]:
        return [item async for item in kv.scan()]

    calls = [lambda: kv.get("k"), lambda: kv.put("k", 1), lambda: kv.update("k", str), scanned, kv.status, kv.close]
    for call in calls:
        with pytest.raises(kvclient.InvalidRequest, match="another event loop"):
            await asyncio.to_thread(lambda call=call: asyncio.run(call()))
    assert not cluster.requests()
    assert await kv.get("k") is None


async def test_common_usage_mistakes_raise_errors_with_a_remedy(cluster: Any, kv: kvclient.Kv) -> None:
    with pytest.raises(kvclient.InvalidRequest, match="mapping of keys to values"):
        await kv.put_many([("k", 1)])  # type: ignore[arg-type]
    with pytest.raises(kvclient.InvalidRequest, match="does not start with kvnode:"):
        kvclient.connect(f"http://{cluster.nodes[0].address}")
    with pytest.raises(AttributeError, match="async with"):
        kvclient.connect(cluster.nodes[0].address).get("k")
    with pytest.raises(TypeError, match="connect separately in each process"):
        pickle.dumps(kv)
    assert (repr(kv), repr(kv.store("users"))) == ("Kv('default')", "Store('users')")
