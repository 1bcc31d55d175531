"""A lock lasts until its release (R228), reports its loss (R81), and makes its holder's reads strong (R261)."""

import asyncio
import gc
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from unittest.mock import create_autospec

import pytest

import kvclient
import kvnode
from kvclient.net.connections.connection import NodeConnection
from kvclient.testing import Simulator
from kvclient.wire import client_messages as m
from kvclient.wire.lock_keys import queue_key
from kvnode.config import StoreConfig, local

pytestmark = pytest.mark.slow
both_clients = pytest.mark.parametrize("lazy", [False, True], ids=["async", "lazy"])
TTL_S = 6
SPARE_S = 1.5
"""More than the time by which a lock's key outlives its lease."""


def play(scenario, lazy=False, nodes=1, stores=None):
    """Run `scenario` with the client under test, and another one that reads strongly."""

    async def connected(sim):
        strong = kvclient.connect(sim.address, consistency="strong")
        async with kvclient.connect(sim.address, lazy=lazy) as kv, strong as other:
            await scenario(sim, kv, other)

    config = replace(local(nodes), partitions=8)
    Simulator(replace(config, stores={**config.stores, **(stores or {})}))(connected, seeds=1)


def drops(caplog):
    return [message for message in caplog.messages if "no longer refers" in message]


# -- only the program releases a lock


@both_clients
def test_a_lease_alone_keeps_its_lock_until_it_is_released(lazy, caplog):
    async def scenario(sim, kv, other):
        lease = await kv.lock("job", ttl=TTL_S).acquire()
        gc.collect()
        await asyncio.sleep(2 * TTL_S)
        assert (await other.exists("job"), bool(lease.lost)) == (True, False)
        await lease.release()
        assert (await other.exists("job"), bool(lease.lost)) == (False, True)
        await lease.release()

    play(scenario, lazy)
    assert drops(caplog) == []


@both_clients
@pytest.mark.parametrize("call", ["lock", "keep_alive"])
def test_a_dropped_key_lasts_one_ttl_from_then_and_causes_one_warning(lazy, call, caplog):
    async def scenario(sim, kv, other):
        block = kv.lock("job", ttl=TTL_S) if call == "lock" else kv.keep_alive("job", 1, ttl=TTL_S)
        await block.__aenter__()
        await asyncio.sleep(TTL_S / 3 - 0.2)  # a renewal is nearly due
        del block
        await asyncio.sleep(TTL_S - 0.1)
        assert await other.exists("job")
        await asyncio.sleep(SPARE_S)
        assert not await other.exists("job")
        locks = (await kv._real() if lazy else kv)._context.locks
        assert (locks.leases, locks.held, locks.owned, locks.queues) == ({}, {}, set(), {})

    play(scenario, lazy)
    assert ["'job'" in message for message in drops(caplog)] == [True]


@both_clients
@pytest.mark.parametrize("call", ["lock", "keep_alive"])
@pytest.mark.parametrize("observer", [None, "tracing", "recording"])
def test_a_key_that_only_a_finished_request_refers_to_counts_as_dropped(lazy, call, observer, caplog, monkeypatch):
    request = ContextVar("request")
    if observer == "tracing":
        pytest.importorskip("opentelemetry.trace")
        monkeypatch.setenv("KVNODE_TRACING", "true")

    async def scenario(sim, kv, other):
        # As in a server, the task outlives the request. A lazy client also connects during the request.
        token = request.set(kv.lock("job", ttl=TTL_S) if call == "lock" else kv.keep_alive("job", 1, ttl=TTL_S))
        await request.get().__aenter__()
        request.reset(token)
        await asyncio.sleep(TTL_S + SPARE_S)
        assert not await other.exists("job")

    with kvnode.History() if observer == "recording" else nullcontext():
        play(scenario, lazy)
    assert len(drops(caplog)) == 1


def test_closing_the_client_releases_its_dropped_keys():
    async def scenario(sim, kv, other):
        await kv.lock("job", ttl=TTL_S).acquire()
        await kv.keep_alive("me", 1, ttl=TTL_S).__aenter__()
        await asyncio.sleep(1)
        await kv.close()
        assert await other.get_many(["job", "me"]) == {"job": None, "me": None}

    play(scenario)


def test_a_task_that_asks_again_for_a_lock_that_it_has_dropped_gets_it_without_a_deadlock_warning(recwarn):
    async def scenario(sim, kv, other):
        await kv.lock("job", ttl=TTL_S).acquire()
        await asyncio.sleep(0.1)
        async with asyncio.timeout(2 * TTL_S), kv.lock("job", ttl=TTL_S):
            pass

    play(scenario)
    assert [each for each in recwarn if "deadlock" in str(each.message)] == []


def test_a_lock_can_be_used_again_after_its_lease_has_released_it():
    async def scenario(sim, kv, other):
        lock = kv.lock("job", ttl=TTL_S, wait=0)
        await (await lock.acquire()).release()
        with pytest.raises(kvclient.InvalidRequest, match="call acquire"):
            await lock.release()
        async with lock as lease:
            await lease.release()
            assert not await other.exists("job")

    play(scenario)


def test_the_acquire_of_a_mocked_lock_can_be_awaited():
    async def use(lock):
        await lock.acquire()
        lock.acquire.assert_awaited_once_with()

    asyncio.run(use(create_autospec(kvclient.Lock, instance=True)))


# -- a lost lock


async def lose_by_an_outage(sim):
    sim.faults.kill("n1")
    await asyncio.sleep(TTL_S + 1)
    sim.faults.heal()
    await asyncio.sleep(3)


@both_clients
def test_a_block_raises_lock_lost_if_its_lock_has_expired(lazy):
    async def scenario(sim, kv, other):
        with pytest.raises(kvclient.LockLost, match="'job'") as caught:
            await kv.lock("job", ttl=TTL_S)(lose_by_an_outage)(sim)
        error = caught.value
        assert (error.retryable, error.outcome, isinstance(error, kvclient.LockNotAcquired)) == (
            False,
            "unknown",
            False,
        )
        assert "not applied" not in str(error)

    play(scenario, lazy)


def test_a_block_raises_lock_lost_if_only_its_release_finds_the_key_gone():
    async def scenario(sim, kv, other):
        with pytest.raises(kvclient.LockLost):
            async with kv.lock("job", ttl=TTL_S):
                await other.delete("job")

    play(scenario)


def test_a_block_that_ends_in_time_raises_nothing_although_its_release_fails():
    async def scenario(sim, kv, other):
        async with kv.lock("job", ttl=2) as lease:
            sim.faults.kill("n1")
            await asyncio.sleep(1)
        assert lease.lost.remaining_s < 0

    play(scenario)


async def ask(kv, lease):
    assert lease.lost


async def wait(kv, lease):
    await lease.lost


async def transact(kv, lease):
    with pytest.raises(kvclient.LockNotAcquired):
        await kv.transact("report", kvclient.Put(1), lease=lease)


async def fail(kv, lease):
    raise LookupError


@pytest.mark.parametrize("last_step", [ask, wait, transact, fail])
def test_a_block_raises_no_lock_lost_after(last_step):
    async def scenario(sim, kv, other):
        with suppress(LookupError):
            async with kv.lock("job", ttl=TTL_S) as lease:
                await other.delete("job")
                await asyncio.sleep(TTL_S / 2)
                await last_step(kv, lease)
        assert lease.lost

    play(scenario)


@both_clients
def test_a_release_inside_the_block_does_not_hide_an_earlier_loss(lazy):
    async def scenario(sim, kv, other):
        with pytest.raises(kvclient.LockLost):  # noqa: PT012
            async with kv.lock("job", ttl=TTL_S) as lease:
                await other.delete("job")
                await asyncio.sleep(TTL_S / 2)
                await lease.release()

    play(scenario, lazy)


def test_neither_a_recording_nor_a_repr_tells_the_program_of_the_loss():
    async def scenario(sim, kv, other):
        async with sim.chaos(kinds=["calls"]):
            with pytest.raises(kvclient.LockLost):  # noqa: PT012
                async with kv.lock("job", ttl=TTL_S) as lease:
                    await lose_by_an_outage(sim)
                    assert repr(lease.lost) == "<Loss: True>"

    play(scenario)


def test_get_or_compute_raises_no_lock_lost():
    async def scenario(sim, kv, other):
        assert (await kv.get_or_compute("page", lambda: lose_by_an_outage(sim), lock_ttl=TTL_S)).value is None

    play(scenario)


@both_clients
@pytest.mark.parametrize("through", ["lease", "lock"])
def test_a_release_raises_lock_lost_unless_another_exception_is_under_way(lazy, through):
    async def scenario(sim, kv, other):
        async def work(error=None):
            lease = await (lock := kv.lock("job", ttl=TTL_S)).acquire()
            try:
                await other.delete("job")
                if error:
                    raise error
            finally:
                await asyncio.shield((lease if through == "lease" else lock).release())

        with pytest.raises(kvclient.LockLost):
            await work()
        with pytest.raises(LookupError):
            await work(LookupError)
        try:
            raise OSError
        except OSError:  # this one is being handled, and is not under way
            with pytest.raises(kvclient.LockLost):
                await work()
            with pytest.raises(LookupError):
                await work(LookupError)

    play(scenario, lazy)


# -- the queue


@pytest.mark.parametrize("end", ["release", "wait has passed", "cancelled"])
def test_a_waiter_has_left_the_queue_when_its_call_ends(end):
    async def scenario(sim, kv, other):
        lease = await other.lock("job", ttl=TTL_S).acquire()
        if end == "release":
            asyncio.get_running_loop().call_later(1, lease.give_back)
        with suppress(kvclient.LockNotAcquired, TimeoutError):
            async with asyncio.timeout(1 if end == "cancelled" else None), kv.lock("job", ttl=TTL_S, wait=2):
                pass
        assert kv._context.locks.leases == {}
        assert await other.get(queue_key("job")) is None

    play(scenario)


# -- reads under a lock


async def jobs_seen(store, **options):
    """Return how many of the 70 markers each kind of read finds. A batch of that size is sent in several steps."""
    keys = [f"done/{number}" for number in range(70)]
    return {
        "get": sum([await store.get(key, **options) is not None for key in keys[:12]]) * 70 // 12,
        "exists": sum([await store.exists(key) for key in keys[12:24]]) * 70 // 12,
        "scan": len([item async for item in store.scan("done/")]),
        "ls": len([entry async for entry in store.ls("done/")]),
        "count": await store.count("done/"),
        "get_many": sum(item is not None for item in (await store.get_many(keys)).values()),
    }


@both_clients
def test_each_read_under_a_lock_shows_the_writes_that_a_replica_has_missed(lazy):
    async def scenario(sim, kv, other):
        await kv.exists("connected")
        sim.faults.partition("n3")
        await other.put_many({f"done/{number}": True for number in range(70)})
        async with kv.lock("job", ttl=60):
            seen = await jobs_seen(kv)
        assert seen == dict.fromkeys(seen, 70)

    play(scenario, lazy, nodes=3)


@pytest.fixture
def is_strong(monkeypatch):
    """Return a function that reads a key, and returns whether the request was a strong one."""
    sent = []
    send = NodeConnection.send_request

    def noting(link, message, *arguments):
        if type(message) is m.Get and message.name.endswith(b"\0probe"):
            sent.append(bool(message.strong))
        return send(link, message, *arguments)

    async def read(store, **options):
        sent.clear()
        await store.get("probe", **options)
        return sent[0]

    monkeypatch.setattr(NodeConnection, "send_request", noting)
    return read


@pytest.mark.patches
def test_reads_are_strong_for_all_tasks_of_the_holders_client_and_only_while_it_holds(is_strong):
    async def scenario(sim, kv, other):
        async def read_later(event):
            await event.wait()
            return await is_strong(kv)

        earlier = asyncio.create_task(read_later(acquired := asyncio.Event()))
        async with kvclient.connect(sim.address) as second, kv.lock("job", ttl=TTL_S):
            outlasting = asyncio.create_task(read_later(released := asyncio.Event()))
            assert await is_strong(kv.store("other"))
            assert await asyncio.create_task(is_strong(kv))
            assert not await is_strong(second)
            acquired.set()
            assert await earlier
        released.set()
        assert (await outlasting, await is_strong(kv)) == (False, False)

        (lease,) = await asyncio.gather(kv.lock("job", ttl=TTL_S).acquire())
        assert await is_strong(kv)
        await other.delete("job")
        await lease.lost
        assert not await is_strong(kv)

    play(scenario, nodes=3, stores={"default": StoreConfig(r=1)})


@pytest.mark.patches
def test_an_option_or_a_store_with_a_number_for_w_still_decides_under_a_lock(is_strong):
    async def scenario(sim, kv, other):
        async with kv.lock("job", ttl=TTL_S):
            for number, options in enumerate(({"consistency": "eventual"}, {"r": 2}, {"max_age": 5})):
                assert not await is_strong(kv.store(f"call{number}"), **options), options
                assert not await is_strong(kv.store(f"handle{number}", **options)), options
            assert not await is_strong(kv.store("cache"))
            assert await is_strong(kv.store("default", max_age=5), max_age=0)
        async with kvclient.connect(f"kvnode://{sim.address}?r=1") as by_url, by_url.lock("job", ttl=TTL_S):
            assert not await is_strong(by_url)

    play(scenario, nodes=3, stores={"default": StoreConfig(r=1), "cache": StoreConfig(w=1)})


@pytest.mark.patches
def test_the_lock_of_get_or_compute_makes_reads_strong_but_keep_alive_does_not(is_strong):
    async def scenario(sim, kv, other):
        async with kv.keep_alive("me", 1, ttl=TTL_S):
            assert not await is_strong(kv)
            assert (await kv.get_or_compute("page", lambda: is_strong(kv))).value is True

    play(scenario, nodes=3, stores={"default": StoreConfig(r=1)})
