"""Errors at the TLS level at worst close the connection (S1)."""

from __future__ import annotations

import asyncio
import os
import ssl
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from unit.server.net import harness
from unit.server.net.harness import ListenerFixture, RawPeer, Tls, run_until

from kvclient.wire.frames import encode
from kvnode.server.messages import ItemReply, Status
from kvnode.server.net.tls_detection import HandshakeLimiter


@pytest.fixture
def mode(tls: Tls, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the tests of this module only over TLS."""
    monkeypatch.setattr(harness, "mode", tls)


def encrypt(remote: RawPeer, data: bytes) -> bytes:
    """Encrypt `data` with the peer's TLS session, and return the records without sending them."""
    channel: Any = remote.writer.transport
    channel._tls.write(data)
    return bytes(channel._out.read())


def send_raw(remote: RawPeer, data: bytes) -> None:
    """Write bytes directly to the socket, bypassing TLS."""
    channel: Any = remote.writer.transport
    channel._transport.write(data)


@pytest.mark.parametrize("damage", ["forged", "flipped", "cut", "garbage"])
async def test_corrupt_record_after_a_request_closes_only_its_link(server: ListenerFixture, damage: str) -> None:
    """The reply to the request is queued after the TLS session has already failed."""
    raised: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: raised.append(context))
    server.handler.on_batch_do = lambda link, batch: link.send(ItemReply(1, b"x", {}))
    client = await server.client()
    link, transport = server.handler.links[0], client.writer.transport
    transport.pause_reading()  # type: ignore[attr-defined]
    while not link.unsent_bytes:  # otherwise the connection closes before the reply is queued
        link.send(ItemReply(0, bytes(100_000), {}))
        await asyncio.sleep(0)
    first, second = (encrypt(client, encode([Status(number)], 1000)) for number in (1, 2))
    send_raw(
        client,
        first
        + {
            "forged": b"\x17\x03\x03\x00\x40" + os.urandom(64),
            "flipped": second[:-1] + bytes([second[-1] ^ 1]),
            "cut": second[:7] + first,
            "garbage": os.urandom(300),
        }[damage],
    )
    await server.handler.until(lambda: bool(server.handler.messages))
    await asyncio.sleep(0)
    transport.resume_reading()  # type: ignore[attr-defined]
    with suppress(ConnectionError):
        while await client.reader.read(1 << 20):
            pass
    await server.handler.until(lambda: bool(server.handler.lost))
    await run_until(lambda: not server.listener._ticker.links)
    assert server.handler.messages[:1] == [Status(1)]
    assert server.handler.lost[0].code == "tls"
    assert not raised


async def test_bytes_after_close_notify_end_the_link(server: ListenerFixture) -> None:
    """OpenSSL consumes none of them, so a loop that reads until all are consumed would never end."""
    client = await server.client()
    channel: Any = client.writer.transport
    with suppress(ssl.SSLWantReadError):
        channel._tls.unwrap()
    send_raw(client, channel._out.read() + b"more")
    await server.handler.until(lambda: bool(server.handler.lost))
    assert not server.handler.messages


async def test_only_a_few_handshakes_start_per_iteration() -> None:
    """Each takes 1-2 ms, so a hundred at once would starve the established connections."""
    limiter, done = HandshakeLimiter(), []
    for number in range(10):
        limiter.submit(partial(done.append, number))
    turns = []
    for _ in range(5):
        await asyncio.sleep(0)
        turns.append(len(done))
    assert turns[-4:] in ([4, 8, 10, 10], [8, 10, 10, 10])
    assert done == list(range(10))


async def test_records_are_reassembled_from_single_bytes_and_for_large_values(server: ListenerFixture) -> None:
    client = await server.client()
    data = encrypt(client, encode([Status(1)], 1000) + encode([Status(2)], 1000))
    for at in range(len(data)):
        send_raw(client, data[at : at + 1])
        await asyncio.sleep(0)
    await server.handler.until(lambda: len(server.handler.messages) == 2)
    server.handler.links[0].send(ItemReply(1, b"x" * 300_000, {}))
    assert len((await client.receive()).body) == 300_000
