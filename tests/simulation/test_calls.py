"""The everyday calls (R106, R107) against simulated nodes, where expiry and faults cost no real time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import pytest

import kvclient
from kvclient import InvalidRequest, Kv, OperationRefused, Put
from kvclient.testing import Simulation, Simulator
from kvclient.wire.lock_keys import TOKENS, queue_key
from kvnode.config import local

simulator = Simulator(local(3))
Scenario = Callable[[Any, Simulation], Awaitable[None]]


def simulated(scenario: Scenario) -> Callable[[], None]:
    """Turn a scenario into a test that gives it a client with strong consistency."""

    async def connected(sim: Simulation) -> None:
        async with kvclient.connect(sim.address, consistency="strong") as kv:
            await scenario(kv, sim)

    def test() -> None:
        simulator(connected, seeds=1)

    return test


@simulated
async def test_touch_sets_or_removes_the_expiry_and_never_creates_a_key(kv: Any, sim: Simulation) -> None:
    assert await kv.touch("missing", 5) is False
    assert not await kv.exists("missing")
    first = await kv.put("longer", "v", ttl=2)
    await kv.put("forever", "v", ttl=2)
    await kv.put("shorter", "v")
    assert await kv.touch("longer", timedelta(minutes=1)) is True
    assert await kv.touch("forever", "never")
    assert await kv.touch("shorter", 1)
    await asyncio.sleep(4)
    longer, forever = await kv.get("longer"), await kv.get("forever")
    assert (longer.value, forever.value, forever.expires_at) == ("v", "v", None)
    assert longer.etag != first.etag, "an expiry never changes under one version (R63)"
    assert await kv.touch("shorter", 60) is False, "an expired key is not revived"


@simulated
async def test_a_retried_touch_is_not_applied_again(kv: Any, sim: Simulation) -> None:
    await kv.put("k", 1)
    operation = kv.new_operation_id()
    assert await kv.touch("k", 1, operation_id=operation)
    later = await kv.put("k", 2)
    assert await kv.touch("k", 1, operation_id=str(operation))
    assert await kv.get("k") == later


@simulated
async def test_every_kind_of_write_can_keep_the_expiry(kv: Any, sim: Simulation) -> None:
    expiry = (await kv.put("k", 0, ttl=60)).expires_at

    async def in_transaction(tx: kvclient.Transaction) -> None:
        tx.put("k", 7, ttl="keep")

    await asyncio.sleep(1)
    assert (await kv.put("k", 1, ttl="keep", consistency="eventual")).expires_at == expiry
    assert (await kv.update("k", lambda n: n + 1, ttl="keep")).expires_at == expiry
    assert (await kv.transact("k", Put(3, ttl="keep"))).expires_at == expiry
    assert (await kv.add("k", 1)).expires_at == (await kv.incr("k", ttl=5)).expires_at == expiry
    assert (await kv.transact({"other": Put(1), "k": Put(6, ttl="keep")}))["k"].expires_at == expiry
    async with kv.lock("lock", ttl=30) as lease:
        assert (await kv.transact("k", Put(6, ttl="keep"), lease=lease)).expires_at == expiry
    await kv.atomically(in_transaction)
    item = await kv.get("k")
    assert (item.value, item.expires_at) == (7, expiry)
    assert (await kv.put("k", 8)).expires_at is None, "the default is still to replace it"


@simulated
async def test_keep_gives_a_new_key_the_default_and_a_permanent_key_none(kv: Any, sim: Simulation) -> None:
    store = kv.store("short", ttl=10)
    await store.put("permanent", 0, ttl="never")
    assert (await store.put("permanent", 1, ttl="keep")).expires_at is None
    for made in (await store.put("a", 1, ttl="keep", create=True), await store.update("b", lambda _: 1, ttl="keep")):
        assert made.expires_at == (await store.get(made.key)).expires_at == made.created_at + timedelta(seconds=10)


@simulated
async def test_updates_that_share_a_write_keep_the_expiry_of_the_one_before(kv: Any, sim: Simulation) -> None:
    before = await kv.put("k", 0, ttl=10)
    ttls = ("keep", 100, "keep")
    first, second, third = await asyncio.gather(*(kv.update("k", lambda n: n + 1, ttl=ttl) for ttl in ttls))
    assert first.expires_at == before.expires_at < second.expires_at
    assert second.expires_at == third.expires_at == (await kv.get("k")).expires_at


@simulated
async def test_incr_checks_its_conditions_atomically(kv: Any, sim: Simulation) -> None:
    with pytest.raises(OperationRefused, match="does not exist and create is False") as refused:
        await kv.incr("k", create=False)
    assert refused.value.current is None
    assert not await kv.exists("k")
    results = await asyncio.gather(*(kv.incr("k", max=3) for _ in range(5)), return_exceptions=True)
    assert sorted(each.value for each in results if isinstance(each, kvclient.Item)) == [1, 2, 3]
    assert [str(each) for each in results if isinstance(each, Exception)] == [
        "cannot add 1: the value is 3 and the maximum is 3"
    ] * 2
    with pytest.raises(OperationRefused, match="the minimum is 0"):
        await kv.incr("k", -4, min=0)
    assert (await kv.incr("k", -3, min=0, create=False)).value == 0


@pytest.mark.slow
@simulated
async def test_each_value_is_popped_by_exactly_one_caller_despite_lost_replies(kv: Any, sim: Simulation) -> None:
    async with kvclient.connect(sim.address) as other:
        for number in range(12):
            await kv.put("job", number)
            popping = asyncio.gather(*(client.pop("job", timeout=30) for client in (kv, other, kv)))
            await asyncio.sleep(number * 0.0004)
            sim.faults.reset_connections(f"n{number % 3 + 1}")
            assert [item.value for item in await popping if item is not None] == [number]
            await asyncio.sleep(3)


@simulated
async def test_count_and_delete_prefix_leave_out_other_and_internal_keys(kv: Any, sim: Simulation) -> None:
    await kv.put_many({f"l{number}": number for number in range(30)} | {"k": 0, "m": 0}, raise_errors=True)
    await kv.put("lapsed", 1, ttl=1)
    await kv.put_many({TOKENS: 7, queue_key("l1"): []})
    await kv.delete_many(["l0", "missing", TOKENS, queue_key("l1")])
    await asyncio.sleep(3)
    assert (await kv.count("l"), await kv.count("l", complete=True), await kv.count()) == (29, 29, 31)
    assert [await kv.delete_prefix("l"), await kv.delete_prefix("l")] == [29, 0]
    assert await kv.delete_prefix("", everything=True, consistency="eventual") == 2
    assert [await kv.exists(key) for key in (TOKENS, queue_key("l1"))] == [True, True]


@simulated
async def test_prefix_calls_survive_a_dead_node_and_do_not_trust_a_stale_one(kv: Any, sim: Simulation) -> None:
    sim.faults.partition("n1/n2,n3")
    await kv.put_many({f"k{number}": number for number in range(20)}, raise_errors=True)
    assert await kv.count("k", complete=True) == 20
    sim.faults.kill("n1")
    assert await kv.count("k") == 20
    assert await kv.delete_prefix("k") == 20
    assert await kv.count("k", complete=True) == 0


@pytest.mark.slow
@simulated
async def test_a_kept_alive_key_outlasts_its_ttl_and_an_outage_but_not_its_block(kv: Any, sim: Simulation) -> None:
    async with kv.keep_alive("web/1", "here", timedelta(seconds=3)):
        assert (await kv.get("web/1")).value == "here"
        await asyncio.sleep(7)
        assert await kv.exists("web/1")
        sim.faults.kill("n1", "n2")
        await asyncio.sleep(5)
        sim.faults.heal()
        await asyncio.sleep(8)
        assert await kv.exists("web/1")
    assert not await kv.exists("web/1")
    async with kv.keep_alive("web/1", "old", 30):
        await kv.put("web/1", "successor")
    assert (await kv.get("web/1")).value == "successor"


@simulated
async def test_a_kept_alive_key_ends_with_its_client(kv: Any, sim: Simulation) -> None:
    closed = await kvclient.connect(sim.address)
    async with closed.keep_alive("closed", 1, 60):
        await closed.close()
        assert not await kv.exists("closed")

    async def program() -> None:
        async with kvclient.connect(sim.address) as own, own.keep_alive("crashed", 1, 3):
            await asyncio.sleep(60)

    assert await sim.crash(program(), after=5)
    assert await kv.exists("crashed")
    await asyncio.sleep(4)
    assert not await kv.exists("crashed")


@simulated
async def test_a_lock_can_be_acquired_and_released_without_a_block(kv: Any, sim: Simulation) -> None:
    lock = kv.lock("l", ttl=timedelta(seconds=5))
    first = await lock.acquire()
    with pytest.raises(kvclient.LockNotAcquired):
        await kv.lock("l", ttl=5, wait=timedelta(0)).acquire()
    await lock.release()
    assert first.lost
    with pytest.raises(InvalidRequest, match=r"call acquire\(\)"):
        await lock.release()
    async with lock as second:
        assert second.token > first.token


@simulated
async def test_invalid_and_undefined_calls_are_refused_with_a_remedy(kv: Kv, sim: Simulation) -> None:
    counters, sets = kv.store("counters"), kv.store("sets")
    refusals: list[tuple[Callable[[], Any], str]] = [
        (lambda: kv.delete_prefix(""), "pass everything=True"),
        (lambda: kv.delete_many("abc"), "pass a list"),
        (lambda: kv.touch("k", "keep"), "only when a value is put"),  # type: ignore[arg-type]
        (lambda: kv.touch("k", timedelta(seconds=-1)), "greater than 0"),
        (lambda: kv.incr("k", min=2, max=1), "must not be greater than max"),
        (lambda: kv.incr("k", 1.5), "amount must be int"),  # type: ignore[arg-type]
        (lambda: kv.pop(TOKENS), "reserved for locks"),
        (lambda: kv.get_many(["k", ""], raise_errors=True), "a key must have"),
        (lambda: kv.put_many({"k": 1, "bad": (1,)}, raise_errors=True), "tuple"),
        (lambda: counters.touch("k", 1), "does not support touch"),
        (lambda: counters.pop("k"), "does not support pop"),
        (lambda: counters.incr("k", max=3), "does not support incr with min, max"),
        (lambda: counters.put("k", 1, ttl="keep"), 'does not support ttl="keep"'),
        (lambda: sets.put("k", ["a"], ttl="keep"), 'does not support ttl="keep"'),
        (lambda: sets.transact("k", Put(["a"], ttl="keep")), 'does not support ttl="keep"'),
        (lambda: sets.incr("k"), "does not support incr"),
        (lambda: sets.keep_alive("k", ["a"], 1), "does not support keep_alive"),
    ]
    for call, text in refusals:
        with pytest.raises(InvalidRequest, match=text):
            await call()
    assert (await counters.incr(TOKENS, 2)).value == 2
    assert (await counters.exists(TOKENS), await counters.count(), await counters.delete_prefix("l")) == (True, 1, 1)
    assert not await counters.exists(TOKENS)


@simulated
async def test_each_kind_of_call_takes_a_ttl_with_units(kv: Any, sim: Simulation) -> None:
    await kv.put("put", 1, ttl="9s")
    await kv.store("default", ttl="9s").put("default", 1)
    await kv.incr("incr", ttl="9s")
    await kv.transact({"transact": Put(1, ttl="9s")})
    async with kv.lock("lock", ttl="9s"), kv.keep_alive("alive", 1, "9s"):
        assert (await kv.get("alive")).expires_at
    with pytest.raises(InvalidRequest, match="minutes or months"):
        kv.lock("lock", ttl="6M")
    keys = ("put", "default", "incr", "transact")
    assert all([await kv.exists(key) for key in keys])
    await asyncio.sleep(11)
    assert not any([await kv.exists(key) for key in keys])
