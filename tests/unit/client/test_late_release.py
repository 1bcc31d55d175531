"""The exit deletes the keys of a loop that was closed without its clients, and no others (R228)."""

import asyncio
import gc
from contextlib import AsyncExitStack, ExitStack

import pytest

import kvclient
import kvclient.sync
from kvclient import runtime
from kvclient.shutdown import held_keys, late_release

pytestmark = pytest.mark.slow
KEYS = ["lock", "alive"]


@pytest.fixture(autouse=True)
def _own_list(monkeypatch):
    monkeypatch.setattr(held_keys, "_held", {})


@pytest.fixture
def observer(served):
    with kvclient.sync.connect(served.nodes[1].address, consistency="strong", timeout=30) as kv:
        yield kv


async def hold(served, last_step=None):
    kv = await kvclient.connect(served.nodes[0].address, timeout=30)
    held = AsyncExitStack()
    lease = await held.enter_async_context(kv.lock("lock", ttl=600))
    await held.enter_async_context(kv.keep_alive("alive", 1, ttl=600))
    if last_step is not None:
        await last_step(kv)
    return lease, held


def abandon(work):
    with ExitStack() as stack:
        loop = asyncio.new_event_loop()
        stack.callback(loop.close)
        return loop.run_until_complete(work)


def remaining(observer):
    return list(filter(observer.exists, KEYS))


def stop(served, nodes):
    for node in nodes:
        asyncio.run_coroutine_threadsafe(node.stop(), served.loop).result()


def test_keys_are_deleted_although_the_client_is_garbage_and_its_seed_is_down(served, observer):
    abandon(hold(served))
    gc.collect()
    assert [loop() for loop in held_keys._held] == [None]
    stop(served, served.nodes[:1])
    late_release.release_abandoned()
    assert remaining(observer) == []


def test_the_holder_learns_that_its_lock_is_released(served):
    lease, _held = abandon(hold(served))
    assert not lease.lost
    late_release.release_abandoned()
    assert lease.lost


def test_keys_that_another_client_has_written_stay(served, observer):
    abandon(hold(served))
    observer.put("lock", {"token": 99, "holder": None}, ttl=600)
    observer.put("alive", 1, ttl=600)
    late_release.release_abandoned()
    assert remaining(observer) == KEYS


def test_keys_are_deleted_although_their_renewals_were_not_answered(served, observer):
    etags = {}

    def apply_silently(message):
        served.answer(message)
        return served.nodes[0].HOLD

    async def renew(kv):
        etags.update({key: (await kv.get(key)).etag for key in KEYS})
        served.everywhere(apply_silently)
        kv._context.locks.renew_all()
        async with asyncio.timeout(30):
            while len({message.name for node in served.nodes for _, message in node.held}) < len(KEYS):
                await asyncio.sleep(0.001)

    abandon(hold(served, renew))
    served.everywhere(None)
    assert [key for key in KEYS if observer.get(key).etag != etags[key]] == KEYS
    late_release.release_abandoned()
    assert remaining(observer) == []


def test_a_holder_that_had_to_wait_leaves_the_queue(served, observer):
    async def take_second():
        kv = await kvclient.connect(served.nodes[0].address, timeout=30)
        lock = kv.lock("lock", ttl=600)
        async with kv.lock("lock", ttl=600):
            second = asyncio.create_task(lock.acquire())
            await asyncio.sleep(0)
        await second
        return lock

    abandon(take_second())
    keys = [held.key for each in held_keys._held.values() for held in each]
    assert [observer.exists(key) for key in keys] == [True, True]  # the lock, and the presence in its queue
    late_release.release_abandoned()
    assert list(filter(observer.exists, keys)) == []


def test_the_keys_of_an_open_loop_stay(served, observer):
    with asyncio.Runner() as runner:
        _held = runner.run(hold(served))
        late_release.release_abandoned()
        assert remaining(observer) == KEYS
    assert held_keys.take_abandoned() == {}


@pytest.mark.parametrize("fault", ["down", "silent"])
def test_a_cluster_that_fails_causes_one_warning(served, fault, caplog, monkeypatch):
    abandon(hold(served))
    if fault == "down":
        stop(served, served.nodes)
    served.everywhere(lambda _: served.nodes[0].HOLD)
    monkeypatch.setattr(late_release, "RELEASE_S", 0.2)
    late_release.release_abandoned()
    assert caplog.text.count("cannot release the locks") == 1


def test_the_expired_keys_of_a_closed_loop_are_forgotten(served, observer, monkeypatch):
    abandon(hold(served))
    later_s = runtime.now_s() + 3600
    monkeypatch.setattr(runtime, "now_s", lambda: later_s)
    with observer.lock("other", ttl=600):
        assert [held.key for each in held_keys._held.values() for held in each] == ["other"]
