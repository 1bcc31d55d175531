"""A client closes its sockets without running its loop again (R228)."""

import asyncio
import gc
import socket
import warnings
from contextlib import contextmanager

import psutil
import pytest
import uvloop

import kvclient
from kvclient.net.connections import dial

pytestmark = pytest.mark.slow
both_loops = pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])


@contextmanager
def no_warnings_or_logs(caplog):
    """Check that the block and the collection of its garbage neither warn nor log."""
    gc.collect()
    caplog.clear()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        filters = list(warnings.filters)
        yield
        gc.collect()
        assert warnings.filters == filters
    assert [str(each.message) for each in caught] == []
    assert caplog.messages == []


def sockets_to(served):
    ports = {node.port for node in served.nodes}
    return [each for each in psutil.Process().net_connections() if each.raddr and each.raddr.port in ports]


def step(loop, iterations=1):
    for _ in range(iterations):
        loop.call_soon(loop.stop)
        loop.run_forever()


async def connect_and_unlock(served):
    kv = await kvclient.connect(served.nodes[0].address, timeout=30)
    async with kv.lock("lock", ttl=600):
        return kv


@both_loops
def test_closing_a_loop_closes_the_sockets_and_runs_no_callback(served, new_loop, caplog):
    with no_warnings_or_logs(caplog):
        loop, ran = new_loop(), []
        kv = loop.run_until_complete(connect_and_unlock(served))
        assert sockets_to(served)
        loop.call_soon(ran.append, "callback")
        loop.call_later(0, ran.append, "timer")
        loop.close()
        assert ran == []
        assert sockets_to(served) == []
        del kv, loop


def test_the_original_close_of_asyncio_closes_the_sockets(served, caplog):
    with no_warnings_or_logs(caplog):
        loop = asyncio.new_event_loop()
        close = loop.close
        kv = loop.run_until_complete(connect_and_unlock(served))
        close()
        assert sockets_to(served) == []
        del kv, loop, close


@both_loops
def test_closing_a_loop_does_not_wake_a_task_that_waits_for_a_reply(served, new_loop):
    loop = new_loop()
    kv = loop.run_until_complete(connect_and_unlock(served))
    served.everywhere(lambda _: served.nodes[0].HOLD)
    task = loop.create_task(kv.get("k"))
    task._log_destroy_pending = False
    step(loop, 3)
    loop.close()
    assert not task.done()


@both_loops
def test_a_socket_is_closed_although_its_node_has_stopped_reading(served, new_loop, caplog):
    async def stop_reading():
        for peer in served.nodes[0].peers:
            peer.transport.pause_reading()

    with no_warnings_or_logs(caplog):
        loop = new_loop()
        kv = loop.run_until_complete(connect_and_unlock(served))
        asyncio.run_coroutine_threadsafe(stop_reading(), served.loop).result()
        transport = kv._pool.links["n1"]._transport
        while not transport.get_write_buffer_size():
            transport.write(bytes(2**20))
            step(loop)
        loop.close()
        assert sockets_to(served) == []
        del kv, loop, transport


@both_loops
@pytest.mark.parametrize("addresses", [1, 2])
@pytest.mark.parametrize("backlog", [0, 100], ids=["unreachable", "silent"])
def test_a_client_ends_quietly_at_each_step_of_connecting(new_loop, addresses, backlog, caplog, monkeypatch):
    async def resolve(host, _):
        return [host] * addresses

    async def start_connecting(kv):
        call = kv.get("k")
        call.send(None)
        call.close()

    monkeypatch.setattr(dial, "resolve", resolve)
    with socket.create_server(("127.0.0.1", 0), backlog=backlog) as listener, no_warnings_or_logs(caplog):
        for iterations in range(12):
            loop, ran = new_loop(), []
            kv = kvclient.connect(f"127.0.0.1:{listener.getsockname()[1]}", lazy=True, timeout=30)
            starting = loop.create_task(start_connecting(kv))
            step(loop, 1 + iterations)
            starting.result()
            loop.call_soon(ran.append, "callback")
            loop.close()
            assert ran == []
        del kv, loop, starting
