"""How the proxy handles cut, slow and reset links, over real sockets."""

from __future__ import annotations

import asyncio
import random
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from kvnode.local.proxy import BUFFER_BYTES_MAX, CLEAR, Condition, Connection, NetworkPath, Proxy

CUT = Condition(is_cut=True)
Ends = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Target:
    """The server behind the proxy. It queues every connection that it accepts."""

    def __init__(self) -> None:
        self.accepted: asyncio.Queue[Ends] = asyncio.Queue()

    def on_connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted.put_nowait((reader, writer))


class ProxySetup:
    """A proxy and the server behind it."""

    def __init__(self, proxy: Proxy, target: Target) -> None:
        self.proxy = proxy
        self.out, self.back = proxy.outbound, proxy.inbound
        self.target = target
        self.ends: list[Ends] = []
        """Keeps all connections alive, because a garbage-collected writer closes its socket."""

    async def dial(self) -> Ends:
        self.ends.append(await asyncio.open_connection(self.proxy.host, self.proxy.port))
        return self.ends[-1]

    async def accepted(self) -> Ends:
        self.ends.append(await self.target.accepted.get())
        return self.ends[-1]

    async def connected(self) -> tuple[Ends, Ends]:
        """Open a connection, and return its client end and its server end."""
        return await self.dial(), await self.accepted()

    @property
    def connection(self) -> Connection:
        (only,) = self.proxy.connections
        return only


@asynccontextmanager
async def proxy_setup() -> AsyncIterator[ProxySetup]:
    target, rng = Target(), random.Random(1)
    server = await asyncio.start_server(target.on_connected, "127.0.0.1", 0)
    async with server, asyncio.TaskGroup() as tasks:
        address = server.sockets[0].getsockname()
        proxy = Proxy(NetworkPath(rng), NetworkPath(rng), address, tasks)
        await proxy.start()
        made = ProxySetup(proxy, target)
        yield made
        proxy.close()
        for _, writer in made.ends:
            writer.close()


async def until(holds: Callable[[], bool]) -> None:
    """Run the event loop until the condition is true."""
    async with asyncio.timeout(10):
        while not holds():
            await asyncio.sleep(0)


async def test_data_and_end_of_stream_pass_in_both_directions() -> None:
    async with proxy_setup() as it:
        (reader, writer), (far_reader, far_writer) = await it.connected()
        writer.write(b"question")
        assert await far_reader.readexactly(8) == b"question"
        far_writer.write(b"answer")
        far_writer.close()
        assert await reader.read() == b"answer"
        writer.close()
        await until(lambda: not it.proxy.connections)


async def test_data_sent_over_a_cut_link_is_buffered_and_delivered_in_order() -> None:
    async with proxy_setup() as it:
        (_, writer), (far_reader, _) = await it.connected()
        it.out.set(CUT)
        for part in (b"one,", b"two,", b"three"):
            writer.write(part)
        await until(lambda: it.connection.near.out.buffered_bytes == 13)
        assert not far_reader._buffer  # type: ignore[attr-defined]
        it.out.set(CLEAR)
        assert await far_reader.readexactly(13) == b"one,two,three"


async def test_a_one_way_cut_lets_the_other_direction_through() -> None:
    async with proxy_setup() as it:
        (reader, _), (_, far_writer) = await it.connected()
        it.out.set(CUT)
        far_writer.write(b"still works")
        assert await reader.readexactly(11) == b"still works"


async def test_data_from_a_sender_that_closed_during_a_cut_arrives_later() -> None:
    """A real network also delivers what a process sent before it died."""
    async with proxy_setup() as it:
        (_, writer), (far_reader, _) = await it.connected()
        it.out.set(CUT)
        writer.write(b"final data")
        writer.close()
        await until(lambda: it.connection.near.out.buffered_bytes == 10)
        it.out.set(CLEAR)
        assert await far_reader.read() == b"final data"


async def test_forwarding_eof_to_a_socket_with_an_unread_reset_closes_cleanly() -> None:
    """While the buffer is full, the proxy does not read from that socket and so does not see its reset."""
    async with proxy_setup() as it:
        (_, writer), (_, far_writer) = await it.connected()
        it.out.set(CUT)
        it.back.set(CUT)
        connection = it.connection
        far_writer.write(bytes(2 * BUFFER_BYTES_MAX))
        writer.close()
        await until(lambda: connection.far.out.buffered_bytes > BUFFER_BYTES_MAX)
        await until(lambda: connection.near.out.is_ending)
        far_writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        far_writer.transport.abort()
        await asyncio.sleep(0)
        it.out.set(CLEAR)
        it.back.set(CLEAR)
        await until(lambda: not it.proxy.connections)


@pytest.mark.parametrize("direction", ["out", "back"])
async def test_no_connection_is_completed_over_a_cut_link(direction: str) -> None:
    async with proxy_setup() as it:
        link: NetworkPath = getattr(it, direction)
        link.set(CUT)
        _, writer = await it.dial()
        writer.write(b"hello")
        await until(lambda: len(it.proxy.connections) == 1 and it.connection.near.out.buffered_bytes == 5)
        assert it.target.accepted.empty()
        link.set(CLEAR)
        far_reader, _ = await it.accepted()
        assert await far_reader.readexactly(5) == b"hello"


async def test_a_connection_abandoned_during_a_cut_never_reaches_the_target() -> None:
    async with proxy_setup() as it:
        it.out.set(CUT)
        _, writer = await it.dial()
        writer.write(b"hello")
        await until(lambda: len(it.proxy.connections) == 1)
        writer.close()
        await until(lambda: not it.proxy.connections)
        it.out.set(CLEAR)
        (_, later), (far_reader, _) = await it.connected()
        later.write(b"later")
        assert await far_reader.readexactly(5) == b"later"


async def test_a_reset_aborts_both_ends_and_the_next_connection_succeeds() -> None:
    async with proxy_setup() as it:
        (reader, _), (far_reader, _) = await it.connected()
        it.proxy.reset()
        for end in (reader, far_reader):
            with pytest.raises(ConnectionResetError):
                await end.read()
        (_, writer), (again, _) = await it.connected()
        writer.write(b"again")
        assert await again.readexactly(5) == b"again"


async def test_connecting_to_a_down_target_causes_a_reset() -> None:
    async with proxy_setup() as it:
        it.proxy.target = (it.proxy.host, 1)
        reader, _ = await it.dial()
        with pytest.raises(ConnectionResetError):
            await reader.read()


async def test_a_delayed_and_throttled_link_preserves_the_data() -> None:
    sent = random.Random(2).randbytes(20_000)
    async with proxy_setup() as it:
        (_, writer), (far_reader, _) = await it.connected()
        it.out.set(Condition(delay_s=0.01, jitter_s=0.02, bytes_per_s=200_000))
        for at in range(0, len(sent), 1000):
            writer.write(sent[at : at + 1000])
            await writer.drain()
        assert await far_reader.readexactly(len(sent)) == sent


async def test_clearing_a_link_delivers_delayed_data_immediately() -> None:
    async with proxy_setup() as it:
        (_, writer), (far_reader, _) = await it.connected()
        it.out.set(Condition(delay_s=3600))
        writer.write(b"in an hour")
        await until(lambda: it.connection.near.out.buffered_bytes == 10)
        it.out.set(CLEAR)
        assert await far_reader.readexactly(10) == b"in an hour"


async def test_the_proxy_stops_reading_when_its_buffer_is_full() -> None:
    """Memory is bounded: the remaining data waits in the sender's own buffers."""
    sent = bytes(4 * BUFFER_BYTES_MAX)
    async with proxy_setup() as it:
        (_, writer), (far_reader, _) = await it.connected()
        it.out.set(CUT)
        writer.write(sent)
        stream = it.connection.near.out
        await until(lambda: stream.buffered_bytes > BUFFER_BYTES_MAX)
        held = stream.buffered_bytes
        for _ in range(100):
            await asyncio.sleep(0)
        assert stream.buffered_bytes == held
        it.out.set(CLEAR)
        assert await far_reader.readexactly(len(sent)) == sent


@pytest.mark.slow
async def test_a_receiver_that_does_not_read_applies_backpressure() -> None:
    sent = bytes(64 << 20)
    async with proxy_setup() as it:
        (_, writer), (far_reader, _) = await it.connected()
        writer.write(sent)
        await until(lambda: it.connection.far.is_full)
        assert not it.connection.near._is_reading
        assert await far_reader.readexactly(len(sent)) == sent


@pytest.mark.parametrize("former", [Condition(delay_s=3600), Condition(jitter_s=3600), Condition(bytes_per_s=1)])
@pytest.mark.parametrize("between", [[], [CLEAR], [CUT]], ids=["replaced", "healed", "cut"])
async def test_a_former_delay_holds_nothing_up(former: Condition, between: list[Condition]) -> None:
    first = bytes(range(100))
    async with proxy_setup() as it:
        (_, writer), (far_reader, _) = await it.connected()
        it.out.set(former)
        writer.write(first)
        await until(lambda: it.connection.near.out.buffered_bytes > 0)
        for condition in (*between, Condition(delay_s=0.001)):
            it.out.set(condition)
        writer.write(b"second")
        received = asyncio.ensure_future(far_reader.readexactly(106))
        await asyncio.wait([received], timeout=10)
        has_arrived = received.done()
    assert has_arrived
    assert received.result() == first + b"second"
