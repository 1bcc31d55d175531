"""What goes wrong below the messages: at worst it ends the connection (S1)."""

from __future__ import annotations

import asyncio
import os
import ssl
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from unit.net import harness as houses
from unit.net.harness import House, Sealed, Stranger, settled

from kvclient.wire.frames import encode
from kvclient.wire.messages import ItemReply, Status
from kvnode.net.tls_detection import Porter


@pytest.fixture
def way(sealed: Sealed, monkeypatch: pytest.MonkeyPatch) -> None:
    """All of these are over TLS."""
    monkeypatch.setattr(houses, "way", sealed)


def sealed_by(stranger: Stranger, data: bytes) -> bytes:
    """Return what a stranger's side would send."""
    channel: Any = stranger.writer.transport
    channel._tls.write(data)
    return bytes(channel._out.read())


def send(stranger: Stranger, data: bytes) -> None:
    """Send bytes as they are."""
    channel: Any = stranger.writer.transport
    channel._transport.write(data)


@pytest.mark.parametrize("damage", ["forged", "flipped", "cut", "garbage"])
async def test_a_damaged_record_behind_a_request_ends_the_link_and_nothing_else(house: House, damage: str) -> None:
    """The answer to the request is queued when TLS is over already."""
    raised: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: raised.append(context))
    house.door.on_batch_do = lambda link, batch: link.send(ItemReply(1, b"x", {}))
    guest = await house.guest()
    link, transport = house.door.links[0], guest.writer.transport
    transport.pause_reading()  # type: ignore[attr-defined]
    while not link.unsent_bytes:  # else the connection is gone before the answer is
        link.send(ItemReply(0, bytes(100_000), {}))
        await asyncio.sleep(0)
    first, second = (sealed_by(guest, encode([Status(number)], 1000)) for number in (1, 2))
    send(
        guest,
        first
        + {
            "forged": b"\x17\x03\x03\x00\x40" + os.urandom(64),
            "flipped": second[:-1] + bytes([second[-1] ^ 1]),
            "cut": second[:7] + first,
            "garbage": os.urandom(300),
        }[damage],
    )
    await house.door.until(lambda: bool(house.door.messages))
    await asyncio.sleep(0)
    transport.resume_reading()  # type: ignore[attr-defined]
    with suppress(ConnectionError):
        while await guest.reader.read(1 << 20):
            pass
    await house.door.until(lambda: bool(house.door.lost))
    await settled(lambda: not house.listener._sweep.links)
    assert house.door.messages[:1] == [Status(1)]
    assert house.door.lost[0].code == "tls"
    assert not raised


async def test_bytes_behind_the_end_of_tls_end_the_link(house: House) -> None:
    """OpenSSL takes none of them: who reads until all are taken never ends."""
    guest = await house.guest()
    channel: Any = guest.writer.transport
    with suppress(ssl.SSLWantReadError):
        channel._tls.unwrap()
    send(guest, channel._out.read() + b"more")
    await house.door.until(lambda: bool(house.door.lost))
    assert not house.door.messages


async def test_a_few_handshakes_begin_in_one_turn() -> None:
    """Each takes a millisecond or two: a hundred strangers would keep a node from everybody else."""
    porter, done = Porter(), []
    for number in range(10):
        porter.ring(partial(done.append, number))
    turns = []
    for _ in range(5):
        await asyncio.sleep(0)
        turns.append(len(done))
    assert turns[-4:] in ([4, 8, 10, 10], [8, 10, 10, 10])
    assert done == list(range(10))


async def test_a_value_of_many_records_comes_whole_byte_by_byte(house: House) -> None:
    guest = await house.guest()
    data = sealed_by(guest, encode([Status(1)], 1000) + encode([Status(2)], 1000))
    for at in range(len(data)):
        send(guest, data[at : at + 1])
        await asyncio.sleep(0)
    await house.door.until(lambda: len(house.door.messages) == 2)
    house.door.links[0].send(ItemReply(1, b"x" * 300_000, {}))
    assert len((await guest.hear()).body) == 300_000
