"""Test harness for the network layer: a loopback listener on manual time, a recording handler, and raw peers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from unit.fakes import ManualClock, ManualTimers, manual_runtime

from kvclient.net.tls import Channel
from kvclient.wire import messages as m
from kvclient.wire.frames import Decoder, encode
from kvclient.wire.messages import PROTOCOL_VERSION, Hello, MessageError, Welcome
from kvnode.config import Limits, local
from kvnode.net.connection import Link, Refusal
from kvnode.net.listener import Listener
from kvnode.security.credentials import Credentials
from kvnode.simulation.plaintext import PlaintextCredentials

NODE = {"name": "n2", "node_id": 2, "incarnation": 1, "process": 9, "epoch": 1, "found": 3, "age": 4}
CLIENT_HELLO: dict[str, Any] = {"protocol": PROTOCOL_VERSION, "cluster": "", "role": "client"}
NODE_HELLO: dict[str, Any] = {"protocol": PROTOCOL_VERSION, "cluster": "c", "role": "node", **NODE}
WELCOME_FIELDS: dict[str, Any] = {"protocol": PROTOCOL_VERSION, "cluster": "c", "time_ms": 5, **NODE, "name": "n1"}
BIG = 1 << 26


class Plain(PlaintextCredentials):
    """Connects links and raw peers without TLS."""

    def stranger(self, inner: asyncio.Protocol, *, is_server: bool) -> asyncio.Protocol:
        return inner

    def has_met(self, listener: Listener) -> bool:
        return True


class Sealed:
    """Connects links and raw peers over TLS, all with the same node certificate."""

    def __init__(self, folder: Path) -> None:
        credentials = Credentials(local(1, folder), "n1")
        self.accepted, self._dialled = credentials.accepted, credentials.dialled
        self._contexts = {True: credentials.accepting, False: credentials._dialling}

    def dialled(self, link: Link) -> asyncio.Protocol:
        return self._dialled(link, "n1")

    def stranger(self, inner: asyncio.Protocol, *, is_server: bool) -> asyncio.Protocol:
        return _Channel(inner, self._contexts[is_server], is_server=is_server)

    def has_met(self, listener: Listener) -> bool:
        return all(link.certificate for link in listener._sweep.links)


class _Channel(Channel):
    """A TLS channel with the extra transport method that asyncio streams need."""

    def is_closing(self) -> bool:
        return self._transport.is_closing()


way: Plain | Sealed = Plain()
"""The connection mode of the current test. `conftest` runs each test in both modes."""
READ = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REQUESTS, m.CLIENT_REPLIES, m.BETWEEN_NODES)


async def settled(is_true: Callable[[], bool], each_turn: Callable[[], object] = lambda: None) -> None:
    """Run the event loop until `is_true()`. Fails instead of hanging if that never happens."""
    for _ in range(200_000):
        if is_true():
            return
        each_turn()
        await asyncio.sleep(0)
    raise AssertionError("it never came true")


@contextlib.asynccontextmanager
async def passing(timers: ManualTimers) -> AsyncIterator[None]:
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


class Hearing:
    """Base class that lets a test wait for events that a handler records."""

    def __init__(self) -> None:
        self._heard = asyncio.Event()

    async def until(self, is_true: Callable[[], bool]) -> None:
        while not is_true():
            self._heard.clear()
            await asyncio.wait_for(self._heard.wait(), 20)


class Door(Hearing):
    """A listener handler that records its calls, and admits every link by default."""

    def __init__(self) -> None:
        super().__init__()
        self.links: list[Link] = []
        self.batches: list[list[Any]] = []
        self.lost: list[Link] = []
        self.user: Any = None
        self.pending: list[Callable[[dict[str, Any] | Refusal], None]] = []
        self.answer: dict[str, Any] | Refusal | None = WELCOME_FIELDS
        self.on_batch_do: Callable[[Link, list[Any]], object] = lambda link, batch: None

    def admit(self, link: Link, hello: dict[str, Any], then: Callable[[dict[str, Any] | Refusal], None]) -> None:
        self.links.append(link)
        link.user = self.user
        if hello.get("cluster") == "malformed":
            raise MessageError("HELLO names a malformed cluster")
        if self.answer is None:
            self.pending.append(then)
        else:
            then(self.answer)
        self._heard.set()

    def on_batch(self, link: Link, batch: list[Any]) -> None:
        self.batches.append(batch)
        self._heard.set()
        self.on_batch_do(link, batch)

    def on_requests(self, link: Link, batch: list[Any]) -> int:
        self.on_batch(link, batch)
        return len(batch)

    def on_lost(self, link: Link) -> None:
        self.lost.append(link)
        self._heard.set()

    def pulse(self) -> tuple[int, int, int, int, int]:
        return (1, 17, 2500, 900, 5)

    @property
    def messages(self) -> list[Any]:
        return [message for batch in self.batches for message in batch]

    def answer_with(self, size: int) -> None:
        """Reply to each request with a body of `size` bytes."""
        self.on_batch_do = lambda link, batch: [link.send(m.ItemReply(each.number, bytes(size), {})) for each in batch]


class Stranger:
    """The remote end of a connection, which can send messages or arbitrary bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._decoder = Decoder(BIG, READ)
        self._inbox: list[Any] = []

    async def say(self, *messages: Any) -> None:
        await self.write(encode(list(messages), BIG))

    async def write(self, data: bytes) -> None:
        self.writer.write(data)
        with contextlib.suppress(ConnectionError):
            await self.writer.drain()

    async def hear(self) -> Any:
        """Return the next message, or None at EOF."""
        while not self._inbox:
            data = await asyncio.wait_for(self.reader.read(1 << 16), 20)
            if not data:
                return None
            self._inbox += [message for batch in self._decoder.feed(data) for message in batch]
        return self._inbox.pop(0)

    async def hear_all(self) -> list[Any]:
        got = []
        while (message := await self.hear()) is not None:
            got.append(message)
        return got

    def hang_up(self) -> None:
        self.writer.close()

    def reset(self) -> None:
        self.writer.transport.abort()


def met_by(then: Callable[[Stranger], object], *, is_server: bool) -> asyncio.Protocol:
    """Return a protocol that passes its connection to the callback as a `RawPeer`."""
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader, lambda reader, writer: then(Stranger(reader, writer)))
    return way.stranger(protocol, is_server=is_server)


@dataclass
class House:
    """A listener on a free port, with its handler, manual clock and timers."""

    listener: Listener
    door: Door
    clock: ManualClock
    timers: ManualTimers
    strangers: list[Stranger] = field(default_factory=list)

    async def stranger(self) -> Stranger:
        met: list[Stranger] = []
        await asyncio.get_running_loop().create_connection(
            lambda: met_by(met.append, is_server=False), "127.0.0.1", self.listener.port
        )
        await settled(lambda: bool(met) and way.has_met(self.listener))
        self.strangers += met
        return self.strangers[-1]

    async def guest(self, hello: dict[str, Any] = CLIENT_HELLO) -> Stranger:
        """Return a raw peer that has completed the handshake."""
        one = await self.stranger()
        await one.say(Hello(hello))
        assert isinstance(await one.hear(), Welcome)
        return one


@contextlib.asynccontextmanager
async def opened(**limits: Any) -> AsyncIterator[House]:
    runtime, clock, timers = manual_runtime()
    door = Door()
    listener = Listener("127.0.0.1", 0, door, Limits(**limits), runtime, way.accepted)
    await listener.start()
    house = House(listener, door, clock, timers)
    try:
        yield house
    finally:
        for one in house.strangers:
            one.hang_up()
        async with passing(timers):
            await listener.close()
