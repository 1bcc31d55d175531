"""Test harness for the network layer: a loopback listener on manual time, a recording handler, and raw peers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from unit.fakes import ManualClock, ManualTimers, manual_runtime

from kvclient.net.addressing.tls import Channel
from kvclient.wire.frames import Decoder, encode
from kvclient.wire.handshake import PROTOCOL_VERSION, VERSION
from kvnode.config import Limits, local
from kvnode.local.plan import free_ports
from kvnode.server import messages as m
from kvnode.server.coordinator.scheduling.fair_queue import FairQueue
from kvnode.server.messages import Hello, MessageError, Welcome
from kvnode.server.net.connection import Refusal, SocketLink
from kvnode.server.net.listener import Listener
from kvnode.server.security.credentials import Credentials
from kvnode.testing.simulation.plaintext import PlaintextCredentials

NODE = {
    "name": "n2", "host": "h", "port": 1, "zone": "", "weight": 1.0, "node_id": 2, "incarnation": 1, "process": 9,
    "epoch": 1, "found": 3, "age": 4, "placing": 5, "types": 6, "restored_from": "", "node_ids": [2], "bound": None,
}  # fmt: skip
_VERSIONS = {"protocol": PROTOCOL_VERSION, "version": VERSION}
CLIENT_HELLO: Any = {**_VERSIONS, "cluster": "", "role": "client"}
NODE_HELLO: Any = {**_VERSIONS, "cluster": "c", "role": "node", **NODE}
WELCOME_FIELDS: Any = {**_VERSIONS, "cluster": "c", "time_ms": 5, "restored_ms": 0, **NODE, "name": "n1"}
BIG = 1 << 26


class Plain(PlaintextCredentials):
    """Connects links and raw peers without TLS."""

    def remote(self, inner: asyncio.Protocol, *, is_server: bool) -> asyncio.Protocol:
        return inner

    def handshakes_done(self, listener: Listener) -> bool:
        return True


class Tls:
    """Connects links and raw peers over TLS, all with the same node certificate."""

    def __init__(self, folder: Path) -> None:
        credentials = Credentials(local(1, folder), "n1")
        self.accepted, self._dialled = credentials.accepted, credentials.dialled
        self._contexts = {True: credentials.accepting, False: credentials._dialling}

    def dialled(self, link: SocketLink) -> asyncio.Protocol:
        return self._dialled(link, "n1")

    def remote(self, inner: asyncio.Protocol, *, is_server: bool) -> asyncio.Protocol:
        return _Channel(inner, self._contexts[is_server], is_server=is_server)

    def handshakes_done(self, listener: Listener) -> bool:
        return all(link.certificate for link in listener._ticker.links)


class _Channel(Channel):
    """A TLS channel with the extra transport method that asyncio streams need."""

    def is_closing(self) -> bool:
        return self._transport.is_closing()


mode: Plain | Tls = Plain()
"""The connection mode of the current test. `conftest` runs each test in both modes."""
READ = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REQUESTS, m.CLIENT_REPLIES, m.BETWEEN_NODES)


async def run_until(is_true: Callable[[], bool], each_iteration: Callable[[], object] = lambda: None) -> None:
    """Run the event loop until `is_true()`. Fails instead of hanging if that never happens."""
    for _ in range(200_000):
        if is_true():
            return
        each_iteration()
        await asyncio.sleep(0)
    raise AssertionError("the condition never became true")


@contextlib.asynccontextmanager
async def advancing_time(timers: ManualTimers) -> AsyncIterator[None]:
    """Advance manual time continuously during the block."""

    async def pass_on() -> None:
        while True:
            timers.advance(0.05)
            await asyncio.sleep(0)

    clock = asyncio.ensure_future(pass_on())
    try:
        yield
    finally:
        clock.cancel()


class Recorder:
    """Base class that lets a test wait for events that a handler records."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    async def until(self, is_true: Callable[[], bool]) -> None:
        while not is_true():
            self._changed.clear()
            await asyncio.wait_for(self._changed.wait(), 20)


class RecordingHandler(Recorder):
    """A listener handler that records its calls, and admits every link by default."""

    def __init__(self) -> None:
        super().__init__()
        self.links: list[SocketLink] = []
        self.batches: list[list[Any]] = []
        self.lost: list[SocketLink] = []
        self.user: Any = None
        self.pending: list[Callable[[dict[str, Any] | Refusal], None]] = []
        self.answer: dict[str, Any] | Refusal | None = WELCOME_FIELDS
        self.on_batch_do: Callable[[SocketLink, list[Any]], object] = lambda link, batch: None

    def admit(
        self, link: SocketLink, hello: dict[str, Any], callback: Callable[[dict[str, Any] | Refusal], None]
    ) -> None:
        self.links.append(link)
        link.user = self.user
        if hello.get("cluster") == "malformed":
            raise MessageError("HELLO names a malformed cluster")
        if self.answer is None:
            self.pending.append(callback)
        else:
            callback(self.answer)
        self._changed.set()

    def on_batch(self, link: SocketLink, batch: list[Any]) -> None:
        self.batches.append(batch)
        self._changed.set()
        self.on_batch_do(link, batch)

    def on_requests(self, link: SocketLink, batch: list[Any]) -> int:
        self.on_batch(link, batch)
        return len(batch)

    def on_lost(self, link: SocketLink) -> None:
        self.lost.append(link)
        self._changed.set()

    def heartbeat_fields(self) -> tuple[int, int, int, int, int]:
        return (1, 17, 2500, 900, 5)

    @property
    def messages(self) -> list[Any]:
        return [message for batch in self.batches for message in batch]

    def reply_with(self, size: int) -> None:
        """Reply to each request with a body of `size` bytes."""
        self.on_batch_do = lambda link, batch: [link.send(m.ItemReply(each.number, bytes(size), {})) for each in batch]


class RawPeer:
    """The remote end of a connection, which can send messages or arbitrary bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._decoder = Decoder(BIG, READ)
        self._inbox: list[Any] = []

    async def send(self, *messages: Any) -> None:
        await self.write(encode(list(messages), BIG))

    async def write(self, data: bytes) -> None:
        self.writer.write(data)
        with contextlib.suppress(ConnectionError):
            await self.writer.drain()

    async def receive(self) -> Any:
        """Return the next message, or None at EOF."""
        while not self._inbox:
            data = await asyncio.wait_for(self.reader.read(1 << 16), 20)
            if not data:
                return None
            self._inbox += [message for batch in self._decoder.feed(data) for message in batch]
        return self._inbox.pop(0)

    async def receive_all(self) -> list[Any]:
        got = []
        while (message := await self.receive()) is not None:
            got.append(message)
        return got

    def hang_up(self) -> None:
        self.writer.close()

    def reset(self) -> None:
        self.writer.transport.abort()


def raw_peer_protocol(callback: Callable[[RawPeer], object], *, is_server: bool) -> asyncio.Protocol:
    """Return a protocol that passes its connection to the callback as a `RawPeer`."""
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader, lambda reader, writer: callback(RawPeer(reader, writer)))
    return mode.remote(protocol, is_server=is_server)


@dataclass
class ListenerFixture:
    """A listener on a free port, with its handler, manual clock and timers."""

    listener: Listener
    handler: RecordingHandler
    clock: ManualClock
    timers: ManualTimers
    remotes: list[RawPeer] = field(default_factory=list)

    async def remote(self) -> RawPeer:
        met: list[RawPeer] = []
        await asyncio.get_running_loop().create_connection(
            lambda: raw_peer_protocol(met.append, is_server=False), "127.0.0.1", self.listener.port
        )
        await run_until(lambda: bool(met) and mode.handshakes_done(self.listener))
        self.remotes += met
        return self.remotes[-1]

    async def client(self, hello: dict[str, Any] = CLIENT_HELLO) -> RawPeer:
        """Return a raw peer that has completed the handshake."""
        one = await self.remote()
        await one.send(Hello(hello))
        assert isinstance(await one.receive(), Welcome)
        return one


@contextlib.asynccontextmanager
async def open_listener(**limits: Any) -> AsyncIterator[ListenerFixture]:
    runtime, clock, timers = manual_runtime()
    handler = RecordingHandler()
    queue = FairQueue(handler.on_requests, asyncio.get_running_loop().call_soon)
    listener = Listener(
        "127.0.0.1", free_ports(1)[0], handler, queue, Limits(**limits), runtime, mode.accepted, lambda link: None
    )
    await listener.start()
    server = ListenerFixture(listener, handler, clock, timers)
    try:
        yield server
    finally:
        for one in server.remotes:
            one.hang_up()
        async with advancing_time(timers):
            await listener.close()
