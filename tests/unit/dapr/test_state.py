"""The state operations on a scripted cluster: single values, bulk calls, transactions and key listings."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest
from support.scripted_cluster import with_w_1

import kvclient
from kvclient import RawJson
from kvclient.internal import folders
from kvnode.dapr import configuration, errors
from kvnode.dapr import state as states
from kvnode.dapr.errors import Call, Kind, StateError
from kvnode.dapr.options import Delete, Save
from kvnode.dapr.settings import DaprStore, GatewaySettings
from kvnode.dapr.state import Entry, States, StateStore
from kvnode.server import messages as m


def settings(stores: Mapping[str, DaprStore]) -> GatewaySettings:
    return GatewaySettings(seeds=(), cluster="test", stores=stores, app_id="app")


@pytest.fixture
def store(kv: kvclient.Kv) -> StateStore:
    return StateStore(kv, DaprStore("dapr", "users"))


async def refused(work: Any, kind: Kind) -> StateError:
    with pytest.raises(StateError) as caught:
        await work
    assert caught.value.kind is kind, caught.value
    return caught.value


def names_read(cluster: Any) -> list[bytes]:
    single = [request.name for request in cluster.requests(m.Get)]
    return single + [name for request in cluster.requests(m.GetMany) for name in request.names]


# -- stores


def test_an_unknown_store_is_not_found_and_without_any_store_it_is_not_configured() -> None:
    with pytest.raises(StateError) as caught:
        States(None, settings({})).store("x")  # type: ignore[arg-type]
    assert caught.value.kind is Kind.NOT_CONFIGURED


async def test_stores_are_looked_up_by_their_dapr_names(kv: kvclient.Kv) -> None:
    states = States(kv, settings({"statestore": DaprStore("statestore", "users"), "b": DaprStore("b", "users", "b||")}))
    await states.store("statestore").save(Save("k", b"1"))
    await states.store("b").save(Save("k", b"2"))
    users = kv.store("users")
    found = [await users.get(key) for key in ("k", "b||k")]
    assert [item and item.value for item in found] == [b"1", b"2"]
    with pytest.raises(StateError) as caught:
        states.store("users")
    assert caught.value.kind is Kind.NOT_FOUND
    assert caught.value.metadata["appID"] == "app"


# -- one value


@pytest.mark.parametrize("value", [b"", b"\x00\xff", RawJson('{"b": 1.0,  "a":12345678901234567890}'), RawJson("null")])
async def test_a_value_is_returned_unchanged(store: StateStore, value: bytes | RawJson) -> None:
    etag = await store.save(Save("k", value))
    entry = await store.get("k")
    assert entry is not None
    assert (entry.etag, entry.expires) == (etag, "")
    assert entry.data == (value if isinstance(value, bytes) else value.encode())
    assert entry.is_json == isinstance(value, RawJson)


async def test_a_missing_key_reads_as_none_and_can_be_deleted(store: StateStore) -> None:
    assert await store.get("k") is None
    await store.delete(Delete("k"))


@with_w_1
async def test_unspecified_options_use_the_stores_defaults(cluster: Any, kv: kvclient.Kv) -> None:
    strong = StateStore(kv, DaprStore("s", "users", consistency="strong", ttl_s=60))
    await strong.save(Save("k", b"1"))
    await strong.get("k")
    assert cluster.requests(m.Mutate)[-1].ttl_ms == 60_000
    assert cluster.requests(m.Get)[-1].strong == 1
    await strong.save(Save("k", b"1", consistency="eventual", ttl="never"))
    await strong.get("k", "eventual")
    assert cluster.requests(m.Write)[-1].ttl_ms == 0
    assert cluster.requests(m.Get)[-1].strong == 0


async def test_the_stores_ttl_overrides_the_clusters_default(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.stores["default"]["ttl_s"] = 60
    kv = await cluster.connect()
    for ttl_s, ttl_ms in ((None, 60_000), (0, 0), (5, 5_000)):
        await StateStore(kv, DaprStore("s", "users", ttl_s=ttl_s)).save(Save("k", b"1"))
        assert cluster.requests(m.Mutate)[-1].ttl_ms == ttl_ms


async def test_a_failure_reports_its_outcome(cluster: Any, store: StateStore) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    for work in (store.get("k"), store.save(Save("k", b"1")), store.delete(Delete("k"))):
        assert (await refused(work, Kind.UNAVAILABLE)).outcome == "not applied"
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "outcome-unknown", "unknown", 1))
    for work in (store.save(Save("k", b"1")), store.delete(Delete("k")), store.transact([Delete("k")])):
        assert (await refused(work, Kind.UNKNOWN)).outcome == "unknown"


async def test_messages_do_not_reveal_prefixes_store_names_or_operation_ids(cluster: Any, kv: kvclient.Kv) -> None:
    store = StateStore(kv, DaprStore("dapr", "inside", "hidden||"))
    etag = await store.save(Save("k", b"1"))
    texts = [
        (await refused(work, kind)).message
        for kind, work in [
            (Kind.ETAG_MISMATCH, store.save(Save("k", b"2", concurrency="first-write"))),
            (Kind.ETAG_MISMATCH, store.delete(Delete("k", concurrency="first-write"))),
            (Kind.ETAG_MISMATCH, store.save(Save("k", b"2", "stale"))),
            (Kind.ETAG_MISMATCH, store.transact([Delete("k", "stale")])),
        ]
    ]
    assert all(f"'k' has the ETag {etag}" in text for text in texts)
    texts.append((await refused(store.save(Save("none", b"2", "stale")), Kind.ETAG_MISMATCH)).message)
    assert "'none' does not exist" in texts[-1]
    texts.append((await refused(store.save(Save("k" * 1020, b"2")), Kind.MALFORMED)).message)
    assert f"at most {1024 - len('hidden||')} bytes" in texts[-1]
    texts.append((await refused(store.save(Save("\ud800", b"2")), Kind.MALFORMED)).message)
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "outcome-unknown", "unknown", 1))
    texts.append((await refused(store.save(Save("k", b"1", etag)), Kind.UNKNOWN)).message)
    assert "read the key" in texts[-1]
    for text in texts:
        assert all(word not in text for word in ("hidden", "inside", "operation id")), text


async def test_invalid_json_is_rejected(store: StateStore) -> None:
    await refused(store.save(Save("k", RawJson("{"))), Kind.MALFORMED)


async def test_a_sidecars_keys_may_contain_the_separator(kv: kvclient.Kv) -> None:
    behind = StateStore(kv, DaprStore("s", "users"), has_prefixed_keys=True)
    await behind.save(Save("app||type||id||k", b"1"))
    assert await behind.get("app||type||id||k") is not None
    assert await behind.keys() == (["app||type||id||k"], "")


# -- bulk


async def test_a_bulk_save_returns_the_result_of_each_item(store: StateStore) -> None:
    await store.save(Save("b", b"0"))
    results = await store.save_many([Save("a", b"1"), Save("b", b"2", "stale"), Save("c", b"3")])
    assert [type(result) for result in results] == [str, StateError, str]
    entries = [await store.get(key) for key in "abc"]
    assert [entry and entry.data for entry in entries] == [b"1", b"0", b"3"]
    assert [entry.etag for entry in entries if entry][::2] == results[::2]


async def test_one_illegal_key_fails_a_bulk_call_before_anything_is_written(cluster: Any, store: StateStore) -> None:
    await refused(store.save_many([Save("a", b"1"), Save("b||c", b"2")]), Kind.ILLEGAL_KEY)
    await refused(store.delete_many([Delete("a"), Delete("")]), Kind.MALFORMED)
    await refused(store.get_many(["a", "b||c"]), Kind.ILLEGAL_KEY)
    await refused(store.transact([Save("a", b"1"), Delete("b||c")]), Kind.ILLEGAL_KEY)
    assert cluster.requests(m.Write, m.Mutate, m.Get, m.GetMany) == []


async def test_the_last_write_to_a_key_in_a_bulk_save_wins(store: StateStore) -> None:
    results = await store.save_many([Save(f"k{n % 2}", b"%d" % n) for n in range(11)])
    for number, key in ((10, "k0"), (9, "k1")):
        entry = await store.get(key)
        assert entry is not None
        assert (entry.data, entry.etag) == (b"%d" % number, results[number])


async def test_a_bulk_delete_returns_the_result_of_each_item(store: StateStore) -> None:
    etag = await store.save(Save("a", b"1"))
    results = await store.delete_many([Delete("a", "stale"), Delete("b"), Delete("a", etag)])
    assert [type(result) for result in results] == [StateError, type(None), type(None)]
    assert await store.get("a") is None
    assert await store.save_many([]) == await store.delete_many([]) == await store.get_many([]) == []


async def test_a_bulk_get_keeps_the_order_of_the_request_and_its_repetitions(cluster: Any, store: StateStore) -> None:
    await store.save_many([Save("a", b"1"), Save("b", b"2")])
    before = len(names_read(cluster))
    entries = await store.get_many(["b", "missing", "a", "b"])
    assert [entry.data if hasattr(entry, "data") else entry for entry in entries] == [b"2", None, b"1", b"2"]
    assert len(names_read(cluster)) - before == 3
    assert await store.get_many(["a"], 1, "eventual") == [await store.get("a")]
    assert sum(not request.strong for request in cluster.requests(m.Get)) == 1


@pytest.mark.parametrize(("parallelism", "most"), [(1, 1), (3, 3), (0, 20), (-5, 20), (10**9, 20)])
async def test_a_bulk_get_respects_its_parallelism(
    cluster: Any, store: StateStore, parallelism: int, most: int
) -> None:
    cluster.everywhere(lambda message: "hold")
    work = asyncio.ensure_future(store.get_many([f"k{n}" for n in range(20)], parallelism))
    for _ in range(50):
        await asyncio.sleep(0)
    await asyncio.gather(*(node.received(len(node.kinds(m.Get)), m.Get) for node in cluster.nodes))
    work.cancel()
    with pytest.raises(asyncio.CancelledError):
        await work
    assert len(names_read(cluster)) <= most


async def test_a_bulk_get_shares_requests_among_its_keys(cluster: Any, store: StateStore) -> None:
    assert await store.get_many([f"k{number}" for number in range(200)]) == [None] * 200
    assert len(cluster.requests(m.Get, m.GetMany)) < 20


async def test_after_a_failed_read_a_slow_key_of_a_bulk_get_delays_no_other(cluster: Any, store: StateStore) -> None:
    def rule(message: Any) -> Any:
        if isinstance(message, m.GetMany):
            return m.ItemsReply(message.number, [])
        if isinstance(message, m.Get) and message.name.endswith(b"bad"):
            return cluster.nodes[0].failed(message, kvclient.InvalidRequest.code)
        return "hold" if isinstance(message, m.Get) and message.name.endswith(b"slow") else None

    cluster.everywhere(rule)
    work = asyncio.ensure_future(store.get_many(["bad", "a", "slow", "b", "c", "last"], parallelism=2))
    while not any(name.endswith(b"last") for name in names_read(cluster)):
        await asyncio.sleep(0.001)
    for node in cluster.nodes:
        node.release()
    assert [type(entry) for entry in await work] == [StateError] + [type(None)] * 5


async def test_an_unstorable_value_fails_a_bulk_save_before_anything_is_written(
    cluster: Any, store: StateStore
) -> None:
    for value in (RawJson("{"), RawJson('"' + "x" * (1 << 20) + '"'), b"x" * ((1 << 20) + 1)):
        error = await refused(store.save_many([Save("a", b"1"), Save("b", value), Save("c", b"1")]), Kind.MALFORMED)
        assert "'b'" in error.message
    assert cluster.requests(m.Write, m.Mutate) == []


async def test_a_bulk_get_stops_reading_at_the_admission_byte_limit(cluster: Any, store: StateStore) -> None:
    await store.save_many([Save(f"k{number}", b"x" * 1000) for number in range(100)])
    held: list[int] = []

    def reserve(size: int, call: Call) -> None:
        if sum(held) + size > 10_000:
            raise errors.make_error(Kind.UNAVAILABLE, call, "dapr", "", "overloaded")
        held.append(size)

    error = await refused(store.get_many([f"k{number}" for number in range(100)], 2, None, reserve), Kind.UNAVAILABLE)
    assert error.code == "ERR_STATE_BULK_GET"
    assert len(names_read(cluster)) < 15
    held.clear()
    await refused(store.get_many(["k0"] * 11, reserve=reserve), Kind.UNAVAILABLE)  # A repeated key counts each time.
    held.clear()
    assert await store.get_many(["k0"] * 10, reserve=reserve)


async def test_a_bulk_call_ends_at_its_time_limit_even_if_every_item_is_slow(
    cluster: Any, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.dapr.state.BULK_S_MAX", 0.2)

    def slow(message: list[Any]) -> Any:
        asyncio.get_running_loop().skip_time(0.01)
        return None

    cluster.everywhere(slow)
    results = await StateStore(kv, DaprStore("s", "users")).save_many([Save("k", b"%d" % n) for n in range(1000)])
    late = [result for result in results if isinstance(result, StateError)]
    assert len(late) > 900
    assert {(error.kind, error.outcome) for error in late} == {(Kind.UNAVAILABLE, "not applied")}
    assert len(cluster.requests(m.Write, m.Mutate)) == len(results) - len(late)


# -- transactions


async def test_a_transaction_on_one_key_is_one_change(cluster: Any, store: StateStore) -> None:
    await store.transact([Save("k", b"1"), Delete("k"), Save("k", RawJson("2"), concurrency="first-write")])
    entry = await store.get("k")
    assert entry is not None
    assert (entry.data, entry.is_json) == (b"2", True)
    assert [request.action for request in cluster.requests(m.Mutate, m.Write)] == [m.TRANSACT]
    await store.transact([Delete("k", entry.etag)])
    assert await store.get("k") is None


async def test_a_failed_condition_aborts_the_whole_transaction(store: StateStore) -> None:
    etag = await store.save(Save("k", b"1"))
    for last in (Save("k", b"3", "stale"), Delete("k", "stale"), Delete("k", "", "first-write")):
        await refused(store.transact([Save("k", b"2"), last]), Kind.ETAG_MISMATCH)
    entry = await store.get("k")
    assert entry is not None
    assert (entry.data, entry.etag) == (b"1", etag)


async def test_a_first_write_default_also_applies_in_a_transaction(cluster: Any) -> None:
    cluster.stores["default"]["concurrency"] = "first-write"
    store = StateStore(await cluster.connect(), DaprStore("dapr", "users"))
    await store.transact([Save("k", b"1")])
    await refused(store.transact([Save("k", b"2")]), Kind.ETAG_MISMATCH)
    await refused(store.transact([Delete("k"), Save("k", b"2"), Save("k", b"3")]), Kind.ETAG_MISMATCH)
    entry = await store.get("k")
    assert entry is not None
    assert entry.data == b"1"
    await store.transact([Save("k", b"4", entry.etag), Save("k", b"5", concurrency="last-write")])
    await store.transact([Delete("k"), Save("k", b"6")])
    entry = await store.get("k")
    assert entry is not None
    assert entry.data == b"6"


async def test_a_transaction_can_delete_a_missing_key(store: StateStore) -> None:
    await store.transact([Delete("k"), Delete("k", "", "first-write")])
    assert await store.get("k") is None


async def test_a_multi_key_transaction_is_atomic_and_ordered_per_key(cluster: Any, store: StateStore) -> None:
    etag = await store.save(Save("c", b"1", concurrency="first-write"))
    changes = [Save("a", b"1"), Save("b", b"1"), Delete("a"), Save("b", b"2"), Save("c", b"", etag), Delete("none")]
    await store.transact(changes)
    found = await store.get_many(["a", "b", "c"], consistency="strong")
    assert [entry and entry.data for entry in found] == [None, b"2", b""]  # type: ignore[union-attr]
    lost = await refused(store.transact(changes), Kind.ETAG_MISMATCH)
    assert (lost.row.status, lost.code, lost.outcome) == (500, "ERR_STATE_TRANSACTION", "not applied")
    assert "'c' has the ETag" in lost.message


async def test_a_transaction_that_cannot_be_atomic_is_rejected(cluster: Any, store: StateStore) -> None:
    await store.transact([])
    await refused(store.transact([Save("a", b"1"), Save("b", b"1", amount=1)]), Kind.MALFORMED)
    await refused(store.transact([Save("a", b"1")] * 4097), Kind.TOO_MANY_OPERATIONS)
    assert cluster.requests(m.Write, m.Mutate) == []


# -- key listings


async def test_keys_come_in_pages(store: StateStore) -> None:
    await store.save_many([Save(f"k{n:03}", b"") for n in range(120)] + [Save("other", b"")])
    every, sizes, token = [], [], ""
    while not sizes or token:
        keys, token = await store.keys("k", 50, token)
        every += keys
        sizes.append(len(keys))
    assert sizes == [50, 50, 20]
    assert every == [f"k{n:03}" for n in range(120)]
    assert await store.keys("k", 120) == (every, "")
    assert await store.keys("nothing") == ([], "")
    assert (await store.keys("", 10**9))[1] == ""


async def test_a_listing_strips_its_prefix_and_omits_other_apps_keys(kv: kvclient.Kv) -> None:
    mine, plain = StateStore(kv, DaprStore("s", "users", "app||")), StateStore(kv, DaprStore("s", "users"))
    await mine.save_many([Save(f"k{n}", b"") for n in range(5)])
    await plain.save_many([Save(f"a{n}", b"") for n in range(5)])
    keys, token = await mine.keys(limit=3)
    assert keys == ["k0", "k1", "k2"]
    assert await mine.keys(token=token) == (["k3", "k4"], "")
    keys, token = await plain.keys(limit=4)
    assert keys == ["a0", "a1", "a2", "a3"]
    assert await plain.keys(token=token) == (["a4"], "")


@pytest.mark.parametrize("prefix", ["", "app||"])
@pytest.mark.parametrize("reverse", [False, True])
async def test_a_listing_pages_through_a_range_in_either_order(kv: kvclient.Kv, prefix: str, reverse: bool) -> None:
    store = StateStore(kv, DaprStore("s", "users", prefix))
    await store.save_many([Save(f"k{n}", b"") for n in range(9)])
    await kv.store("users").put_many({f"{prefix}k4||{n}": 1 for n in range(9)})
    found, token = await store.keys(limit=2, after="k1", before="k7", reverse=reverse)
    while token:
        keys, token = await store.keys(limit=2, token=token, after="k1", before="k7", reverse=reverse)
        found += keys
    assert found == sorted(["k2", "k3", "k4", "k5", "k6"], reverse=reverse)


@pytest.mark.slow
async def test_a_listing_skips_other_apps_keys_without_scanning_them_all(cluster: Any, kv: kvclient.Kv) -> None:
    cluster.limits["scan_page_max"] = 20
    kv = await cluster.connect()
    others, plain = (StateStore(kv, DaprStore("s", "users", prefix)) for prefix in ("app||", ""))
    await others.save_many([Save(f"k{n}", b"") for n in range(500)] + [Save("\U0010ffff\U0010ffff", b"")])
    await kv.store("users").put("z" * 1020 + "||z", b"")
    await plain.save_many([Save(key, b"") for key in ("a", "app", "app|", "app|z", "b", "zz")])
    before = len(cluster.requests(m.Scan))
    assert await plain.keys() == (["a", "app", "app|", "app|z", "b", "zz"], "")
    assert len(cluster.requests(m.Scan)) - before < 20


@pytest.mark.parametrize("reverse", [False, True])
async def test_a_listing_pages_through_folders_in_either_order(kv: kvclient.Kv, reverse: bool) -> None:
    store, folder_of = StateStore(kv, DaprStore("s", "users", "app||")), folders.split_at("", "/")
    await kv.store("users").put_many({f"app||{key}": 1 for key in ("a/1", "a/2", "b", "c/||x", "d/0||x", "d/1", "d/2")})
    found, token = await store.keys("", 1, "", folder_of, reverse=reverse)
    while token:
        keys, token = await store.keys("", 1, token, folder_of, reverse=reverse)
        found += keys
    assert found == sorted(["a/", "b", "d/"], reverse=reverse)


async def test_a_page_with_a_pattern_examines_a_bounded_number_of_keys(kv: kvclient.Kv, monkeypatch: Any) -> None:
    monkeypatch.setattr(states, "PAGE_EXAMINED_MAX", 3)
    store = StateStore(kv, DaprStore("s", "users", "app||"))
    await store.save_many([Save(key, b"") for key in ("a", *(f"k{n}" for n in range(8)), "z")])
    pages, token = [], ""
    while not pages or token:
        keys, token = await store.keys(token=token, match="k[027]")
        pages.append(keys)
    assert pages == [["k0", "k2"], [], ["k7"]]


@pytest.mark.parametrize("token", ["!", "é", "====", "_w", "a"])
async def test_an_invalid_page_token_is_rejected(store: StateStore, token: str) -> None:
    await refused(store.keys(token=token), Kind.MALFORMED)


async def test_a_page_limit_of_zero_is_rejected(store: StateStore) -> None:
    await refused(store.keys(limit=0), Kind.MALFORMED)


# -- deadlines


async def test_the_callers_deadline_bounds_every_cluster_request(cluster: Any, store: StateStore) -> None:
    limited = store.within(2.0)
    assert store.within(None) is store
    await limited.get("k")
    await limited.save(Save("k", b"1"))
    await limited.save_many([Save("k", b"2"), Save("k", b"3")])
    await limited.delete(Delete("k"))
    await limited.transact([Save("k", b"5")])
    limits_ms = [request.timeout_ms for request in cluster.requests(m.Get)]
    limits_ms += [request.timeout_ms for request in cluster.requests(m.Write)]
    limits_ms += [request.deadline_ms - request.issued_at_ms for request in cluster.requests(m.Mutate)]
    assert len(limits_ms) == 6
    assert all(0 < limit_ms <= 2000 for limit_ms in limits_ms)
    await store.within(100_000.0).get("k")  # More than the cluster's maximum.
    assert cluster.requests(m.Get)[-1].timeout_ms == 3_600_000


async def test_nothing_is_sent_after_the_callers_deadline(cluster: Any, store: StateStore) -> None:
    late = store.within(0.0)
    for work in (late.get("k"), late.save(Save("k", b"1")), late.delete(Delete("k")), late.transact([Save("k", b"1")])):
        assert (await refused(work, Kind.UNAVAILABLE)).outcome == "not applied"
    results = await late.save_many([Save("a", b"1"), Save("b", b"1")])
    assert all(isinstance(result, StateError) for result in results)
    assert not cluster.requests()


# -- response size and siblings


@pytest.mark.parametrize("copies", [1, 2])
async def test_a_bulk_response_is_limited_to_the_maximum_size(
    store: StateStore, monkeypatch: pytest.MonkeyPatch, copies: int
) -> None:
    monkeypatch.setattr(states, "BULK_BYTES_MAX", 1000)
    for number in range(6):
        await store.save(Save(f"k{number}", b"x" * 300))
    keys = [f"k{number}" for number in range(6)] if copies == 1 else ["k0"] * 6
    found = await store.get_many([*keys, "absent"], 1)
    assert [isinstance(entry, Entry) for entry in found[:6]] == [True] * 3 + [False] * 3
    assert isinstance(found[5], StateError)
    assert "get this key separately" in found[5].message
    # Skipped after the limit, or read before it.
    assert isinstance(found[6], StateError) if copies == 1 else found[6] is None


async def test_an_increment_of_a_counter_is_strong(make_cluster: Any) -> None:
    cluster = make_cluster(merging=("counter",))
    await cluster.start()
    store = StateStore(await cluster.connect(), DaprStore("dapr", "counter"))
    assert (await store.increment(Save("k", b"2"), 2)).data == b"2"
    assert [request.action for request in cluster.requests(m.Mutate)] == [m.ADD]
    await cluster.close()


async def test_a_read_returns_all_siblings_or_fails(make_cluster: Any) -> None:
    cluster = make_cluster(merging=("siblings",))
    await cluster.start()
    kv = await cluster.connect()
    for value in (kvclient.RawJson('{"n": 1.0}'), b"\xff", "latest"):
        await kv.store("siblings").put("k", value, beside=True)
    await kv.store("siblings").put("alone", "only")
    store = StateStore(kv, DaprStore("dapr", "siblings"))
    with pytest.raises(StateError, match=r"has 3 siblings.*`siblings: true`") as raised:
        await store.with_siblings({"siblings": "false"}).get("k")
    several, alone = await store.get_many(["k", "alone"])
    assert (several.message, several.kind, alone.data) == (raised.value.message, Kind.FAILED, b'"only"')

    assert (await configuration.get(store, ["k"], None, lambda size, call: None))["k"].value == "latest"

    view = store.with_siblings({"siblings": "true"})
    entry = await view.get("k")
    assert entry.data == b'[{"n": 1.0},"/w==","latest"]'
    assert await view.get_many(["k", "none"]) == [entry, None]
    await store.save(Save("k", RawJson('"merged"'), etag=entry.etag))
    assert (await store.get("k")).data == b'"merged"'
    await cluster.close()


def test_a_programs_own_siblings_metadata_is_ignored(store: StateStore) -> None:
    assert store.with_siblings({"siblings": "3"}) is store
