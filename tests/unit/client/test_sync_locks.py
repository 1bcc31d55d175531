"""The locks of the blocking client last until the program releases them, and follow their holder (R228, R261)."""

import asyncio
import gc
import multiprocessing
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import ContextVar, copy_context

import pytest

import kvclient
import kvclient.sync
from kvclient.wire import client_messages as m


@pytest.fixture
def kv(served):
    with kvclient.sync.connect(served.nodes[0].address, timeout=30, consistency="strong") as client:
        yield client


def until(condition):
    deadline_s = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.005)


def drops(caplog):
    return [message for message in caplog.messages if "no longer refers" in message]


def test_a_lease_alone_keeps_its_lock_and_its_client(served, kv):
    lease = kvclient.sync.connect(served.nodes[0].address, timeout=30).lock("job", ttl=600).acquire()
    assert (kv.exists("job"), bool(lease.lost)) == (True, False)
    assert lease.release() is None
    assert not kv.exists("job")


@pytest.mark.slow
@pytest.mark.parametrize("call", ["lock", "keep_alive"])
def test_a_dropped_client_lets_its_key_expire_and_then_ends(served, call, caplog):
    before = set(threading.enumerate())
    kv = kvclient.sync.connect(served.nodes[0].address, timeout=30)
    (thread,) = (each for each in set(threading.enumerate()) - before if each.name == "kvclient")
    (kv.lock("job", ttl=2) if call == "lock" else kv.keep_alive("job", 1, ttl=2)).__enter__()
    del kv
    gc.collect()
    thread.join(30)
    assert not thread.is_alive()
    assert len(drops(caplog)) == 1
    assert [each for each in served.requests(m.Mutate) if each.action == m.DELETE] == []


@pytest.mark.parametrize("lazy", [False, True])
def test_a_lock_in_the_context_of_a_finished_request_counts_as_dropped(served, lazy, caplog):
    request = ContextVar("request")

    def serve():
        request.set(kv.lock("job", ttl=600))
        request.get().acquire()

    with kvclient.sync.connect(served.nodes[0].address, timeout=60, consistency="strong", lazy=lazy) as kv:
        copy_context().run(serve)
        until(lambda: drops(caplog))
        assert kv.exists("job")


def test_a_block_raises_lock_lost_and_so_does_the_first_release(kv):
    with pytest.raises(kvclient.LockLost), kv.lock("job", ttl=600) as lease:
        kv.delete("job")
    lease.release()
    (lock := kv.lock("job", ttl=600)).acquire()
    kv.delete("job")
    with pytest.raises(kvclient.LockLost):
        lock.release()


def test_a_release_replaces_no_exception_and_repeats_no_known_loss(kv):
    with pytest.raises(LookupError), ExitStack() as stack:  # noqa: PT012
        stack.callback(kv.lock("job", ttl=600).acquire().release)
        kv.delete("job")
        raise LookupError
    with kv.lock("job", ttl=600) as lease:
        kv.delete("job")
        with pytest.raises(kvclient.LockLost):
            lease.release()


def test_a_block_ends_quietly_after_the_program_has_closed_its_client(kv):
    with kv.lock("job", ttl=600) as lease, kv.keep_alive("me", 1, ttl=600):
        kv.close()
    assert lease.lost


def test_a_generator_that_is_closed_releases_its_lock(kv):
    def rows():
        with kv.lock("job", ttl=600):
            yield

    next(rows())
    assert not kv.exists("job")


def test_every_thread_of_a_holders_client_reads_strongly(served):
    def is_strong(key):
        kv.get(key)
        kv.get_many([key])
        return {bool(each.strong) for each in served.requests(m.Get) if each.name.endswith(key.encode())}

    with kvclient.sync.connect(served.nodes[0].address, timeout=30, w=1) as kv, ThreadPoolExecutor(1) as other:
        with kv.lock("job", ttl=600):
            assert (is_strong("own"), other.submit(is_strong, "other").result()) == ({True}, {True})
        assert is_strong("after") == {False}


@pytest.mark.slow
@pytest.mark.starts_process
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_forked_child_follows_the_renewals_and_the_release(kv):
    fork = multiprocessing.get_context("fork")
    here, there = fork.Pipe()

    async def wait(lease):
        await lease.lost

    def follow(lease):
        there.recv()
        there.send((lease.lost.at_s, bool(lease.lost)))
        asyncio.run(wait(lease))
        there.send(lease.lost.remaining_s > 0)

    with kv.lock("job", ttl=600) as lease:
        first_s = lease.lost.at_s
        (child := fork.Process(target=follow, args=(lease,), daemon=True)).start()
        thread, store = kv._here()
        thread.call(store._context.locks.renew_all)
        until(lambda: lease.lost.at_s > first_s)
        here.send(None)
        assert here.recv() == (lease.lost.at_s, False)
    assert here.poll(30)
    assert here.recv() is True
    child.join()
