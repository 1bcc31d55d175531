"""The pool keeps its connections, whatever happens to one of them or to one of its background tasks."""

from __future__ import annotations

import asyncio
import select
import socket
import struct
from typing import Any

import pytest
import uvloop

import kvclient
from kvclient.net.addressing.credentials import ANONYMOUS
from kvclient.net.connections.direct_connection import DirectConnection
from kvclient.net.connections.replies import LOST
from kvclient.ops.locks import holder, keep_alive, lock_queue
from kvclient.wire import frames
from kvnode.server import messages as m


async def until(condition: Any) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


def fail_once(function: Any) -> Any:
    errors = [RuntimeError("a bug")]

    def call(*arguments: Any) -> Any:
        if errors:
            raise errors.pop()
        return function(*arguments)

    return call


@pytest.mark.slow
def test_a_tick_right_after_a_node_died_does_not_write_to_the_closed_transport(make_cluster: Any) -> None:
    """uvloop raises on such a write, and the pool forgets a connection only a few iterations after it has ended."""

    async def main() -> None:
        cluster = make_cluster()
        await cluster.start()
        try:
            kv = await cluster.connect()
            link = kv._pool.links["n1"]
            await cluster.nodes[0].stop()
            await link.lost
            link.borrowed = 1  # a thread of a sync client still has a request there, so a PING is due
            for _ in range(3):
                link.tick()
            assert (await kv.put("k", 1)).value == 1
        finally:
            await cluster.close()

    uvloop.run(main())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("where", ["monitor", "reconnect", "other task"])
async def test_a_bug_in_a_background_task_is_reported_and_the_client_still_reconnects(
    cluster: Any, kv: Any, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections, reported, ticks = kv._pool, [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(str(context["exception"])))
    monkeypatch.setattr(connections, "_tick", fail_once(ticks.append) if where == "monitor" else ticks.append)
    if where == "reconnect":
        monkeypatch.setattr(connections, "_stay_connected", fail_once(connections._stay_connected))
    elif where == "other task":

        async def fail() -> None:
            raise RuntimeError("a bug")

        connections.start(fail())
    first = connections.links["n1"]
    await cluster.nodes[0].stop()
    await cluster.nodes[0].start()
    await until(lambda: reported and ticks and connections.links.get("n1", first) is not first)
    assert reported == ["a bug"]
    assert sorted(connections.links) == ["n1", "n2", "n3"]
    assert (await kv.put("k", 1)).value == 1


@pytest.mark.parametrize(
    ("owner", "method"),
    [(holder.Holder, "_write"), (lock_queue.LockQueue, "_write_presence"), (keep_alive._Heartbeat, "_write")],
)
async def test_a_call_learns_of_a_bug_in_its_background_task(
    cluster: Any, kv: Any, owner: type, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    async with (await cluster.connect()).lock("held", ttl=60), asyncio.timeout(60):
        monkeypatch.setattr(owner, method, fail_once(getattr(owner, method)))
        key = "held" if owner is lock_queue.LockQueue else "free"
        with pytest.raises(kvclient.KvError, match=r"background task.*a bug"):
            async with kv.keep_alive(key, 1, ttl=60) if owner is keep_alive._Heartbeat else kv.lock(key, ttl=60):
                pass


def test_a_direct_connection_sees_a_reset_behind_an_announcement() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = DirectConnection(server.getsockname(), ANONYMOUS)
        with server.accept()[0] as node:
            node.sendall(frames.encode([m.HealthUpdate("")], 1024))
            node.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        reset = select.poll()
        reset.register(connection.descriptor, select.POLLHUP)
        assert reset.poll(60_000)
        assert connection.receive() is LOST
        connection.close()
