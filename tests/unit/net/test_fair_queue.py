"""One client cannot starve the others: requests are queued fairly, and total client buffers are bounded."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from unit.net.harness import House, Stranger, opened, settled

from kvclient.wire.frames import HEADER_BYTES
from kvclient.wire.messages import Goodbye, ItemReply, MessageError, Ping, Status
from kvnode.net.connection import PINGS_MAX, Link
from kvnode.net.fair_queue import REQUESTS_A_TURN, WAITING_MAX

MIB = 1 << 20


def answering(house: House, size: int = 0, served: list[tuple[Link, int]] | None = None) -> None:
    """Make the handler reply to each request with `size` bytes until the link is full, as a node does."""

    def on_requests(link: Link, batch: list[Any]) -> int:
        for done, message in enumerate(batch, 1):
            if served is not None:
                served.append((link, message.number))
            link.send(ItemReply(message.number, bytes(size), {}))
            if link.is_full:
                return done
        return len(batch)

    house.listener._turns._serve = on_requests


def asking(count: int) -> list[Status]:
    return [Status(number) for number in range(count)]


async def answered(guest: Stranger, count: int) -> list[int]:
    return [(await guest.hear()).number for _ in range(count)]


async def test_frame_with_many_requests_does_not_starve_other_clients(house: House) -> None:
    served: list[tuple[Link, int]] = []
    answering(house, served=served)
    greedy, modest = await house.guest(), await house.guest()
    await greedy.say(*asking(8 * REQUESTS_A_TURN))
    await settled(lambda: bool(served))
    await modest.say(Status(-1))
    assert await modest.hear() == ItemReply(-1, b"", {})
    at = next(at for at, (_, number) in enumerate(served) if number == -1)
    assert at <= 4 * REQUESTS_A_TURN
    assert await answered(greedy, 8 * REQUESTS_A_TURN) == list(range(8 * REQUESTS_A_TURN))
    assert house.listener._turns.count == 0


async def test_waiting_clients_share_each_iteration(house: House) -> None:
    served: list[tuple[Link, int]] = []
    answering(house, served=served)
    guests = [await house.guest() for _ in range(4)]
    for guest in guests:
        await guest.say(*asking(4 * REQUESTS_A_TURN))
    await settled(lambda: len(served) == 16 * REQUESTS_A_TURN)
    half = [link for link, _ in served[: 8 * REQUESTS_A_TURN]]
    assert all(half.count(link) >= REQUESTS_A_TURN for link in house.door.links)


async def test_client_that_does_not_read_is_not_served_until_it_does(house: House) -> None:
    """Its work is queued as small requests instead of large replies, and none is lost."""
    served: list[tuple[Link, int]] = []
    answering(house, MIB, served)
    one = await house.guest()
    one.writer.transport.pause_reading()  # type: ignore[attr-defined]
    await one.say(*asking(64))
    await settled(lambda: bool(served))
    for _ in range(200):
        await asyncio.sleep(0)
    assert len(served) < 32
    assert house.door.links[0].held_bytes < 8 * MIB
    one.writer.transport.resume_reading()  # type: ignore[attr-defined]
    assert await answered(one, 64) == list(range(64))


async def test_bad_queued_request_closes_only_its_link(house: House) -> None:
    def on_requests(link: Link, batch: list[Any]) -> int:
        if any(message.number == 2 * REQUESTS_A_TURN for message in batch):
            raise MessageError("malformed content")
        return len(batch)

    house.listener._turns._serve = on_requests
    one, other = await house.guest(), await house.guest()
    await one.say(*asking(3 * REQUESTS_A_TURN))
    assert (await one.hear_all())[-1] == Goodbye("protocol", "malformed content")
    answering(house)
    await other.say(Status(1))
    assert await other.hear()
    assert house.listener._turns.count == 0


async def begun(guest: Stranger, size: int) -> None:
    """Send a frame of `size` bytes without its last byte."""
    await guest.write(size.to_bytes(HEADER_BYTES, "big") + bytes(size - 1))


@pytest.mark.parametrize("kind", ["unfinished frames", "unread answers"])
async def test_largest_consumers_are_disconnected_when_buffers_exceed_the_limit(kind: str) -> None:
    async with opened(clients_bytes_max=8 * MIB) as house:
        answering(house, 3 * MIB)
        guests = [await house.guest() for _ in range(6)]
        modest = await house.guest()
        await begun(modest, 1000)
        for guest in guests:
            if kind == "unfinished frames":
                await begun(guest, 3 * MIB)
            else:
                guest.writer.transport.pause_reading()  # type: ignore[attr-defined]
                await guest.say(Status(1), Status(2))
        await settled(lambda: sum(not link.is_open for link in house.door.links) >= 2)
        house.timers.advance(1.0)
        held = [link.held_bytes for link in house.door.links if link.is_open]
        assert sum(held) <= 8 * MIB
        assert house.door.links[6].is_open


async def test_client_that_overflows_the_queue_is_disconnected(house: House) -> None:
    answering(house)
    modest, one = await house.guest(), await house.guest()
    house.listener._turns.count = WAITING_MAX - REQUESTS_A_TURN
    await one.say(*asking(4 * REQUESTS_A_TURN))
    await house.door.until(lambda: bool(house.door.lost))
    assert house.door.lost == [house.door.links[1]]
    assert house.door.lost[0].code == "overloaded"
    await modest.say(Status(1))
    assert await modest.hear()


async def test_ping_flood_closes_the_link(house: House) -> None:
    one = await house.guest()
    await one.say(*(Ping(number) for number in range(2 * PINGS_MAX)))
    assert (await one.hear_all())[-1].code == "protocol"


async def test_simultaneous_input_from_many_clients_is_decoded_incrementally(house: House) -> None:
    """The frames are queued as bytes, and all are served eventually."""
    served: list[tuple[Link, int]] = []
    answering(house, served=served)
    guests = [await house.guest() for _ in range(8)]
    house.listener._turns._left = 0
    for guest in guests:
        await guest.say(*asking(100))
    await settled(lambda: len(served) == 800)
    for link in house.door.links:
        assert [number for one, number in served if one is link] == list(range(100))


@pytest.mark.parametrize(
    "payload",
    [b"\x90", b"\x91\xdd" + (400_000).to_bytes(4, "big") + b"\x01" * 400_000],
    ids=["nothing", "a message of very many numbers"],
)
async def test_empty_or_expensive_invalid_frame_closes_the_link(house: House, payload: bytes) -> None:
    one = await house.guest()
    await one.write(len(payload).to_bytes(HEADER_BYTES, "big") + payload)
    assert (await one.hear_all())[-1].code == "protocol"


async def test_short_error_can_be_sent_when_the_outbox_is_full() -> None:
    async with opened(outbox_bytes_max=32 * MIB + MIB) as house:
        one = await house.guest()
        one.writer.transport.pause_reading()  # type: ignore[attr-defined]
        (link,) = house.door.links
        sent = sum(link.send(ItemReply(number, bytes(MIB), {})) for number in range(64))
        assert 8 <= sent < 20
        assert link.send_short(ItemReply(99, b"", {}))
        one.writer.transport.resume_reading()  # type: ignore[attr-defined]
        assert await answered(one, sent + 1) == [*range(sent), 99]
