"""One client cannot starve the others: requests are queued fairly, and total client buffers are bounded."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from unit.server.net.harness import ListenerFixture, RawPeer, open_listener, run_until

from kvclient.wire.frames import HEADER_BYTES
from kvnode.server.coordinator.scheduling.fair_queue import REQUESTS_PER_ITERATION, WAITING_MAX
from kvnode.server.messages import Goodbye, ItemReply, MessageError, Ping, Status
from kvnode.server.net.connection import PINGS_MAX, SocketLink

MIB = 1 << 20


def reply_to_requests(
    server: ListenerFixture, size: int = 0, served: list[tuple[SocketLink, int]] | None = None
) -> None:
    """Make the handler reply to each request with `size` bytes until the link is full, as a node does."""

    def on_requests(link: SocketLink, batch: list[Any]) -> int:
        for done, message in enumerate(batch, 1):
            if served is not None:
                served.append((link, message.number))
            link.send(ItemReply(message.number, bytes(size), {}))
            if link.is_full:
                return done
        return len(batch)

    server.listener._queue._serve = on_requests


def make_requests(count: int) -> list[Status]:
    return [Status(number) for number in range(count)]


async def receive_replies(client: RawPeer, count: int) -> list[int]:
    return [(await client.receive()).number for _ in range(count)]


async def test_frame_with_many_requests_does_not_starve_other_clients(server: ListenerFixture) -> None:
    served: list[tuple[SocketLink, int]] = []
    reply_to_requests(server, served=served)
    greedy, modest = await server.client(), await server.client()
    await greedy.send(*make_requests(8 * REQUESTS_PER_ITERATION))
    await run_until(lambda: bool(served))
    await modest.send(Status(-1))
    assert await modest.receive() == ItemReply(-1, b"", {})
    at = next(at for at, (_, number) in enumerate(served) if number == -1)
    assert at <= 4 * REQUESTS_PER_ITERATION
    assert await receive_replies(greedy, 8 * REQUESTS_PER_ITERATION) == list(range(8 * REQUESTS_PER_ITERATION))
    assert server.listener._queue.count == 0


async def test_waiting_clients_share_each_iteration(server: ListenerFixture) -> None:
    served: list[tuple[SocketLink, int]] = []
    reply_to_requests(server, served=served)
    clients = [await server.client() for _ in range(4)]
    for client in clients:
        await client.send(*make_requests(4 * REQUESTS_PER_ITERATION))
    await run_until(lambda: len(served) == 16 * REQUESTS_PER_ITERATION)
    half = [link for link, _ in served[: 8 * REQUESTS_PER_ITERATION]]
    assert all(half.count(link) >= REQUESTS_PER_ITERATION for link in server.handler.links)


@pytest.mark.slow
async def test_client_that_does_not_read_is_not_served_until_it_does(server: ListenerFixture) -> None:
    """Its work is queued as small requests instead of large replies, and none is lost."""
    served: list[tuple[SocketLink, int]] = []
    reply_to_requests(server, MIB, served)
    one = await server.client()
    one.writer.transport.pause_reading()  # type: ignore[attr-defined]
    await one.send(*make_requests(64))
    await run_until(lambda: bool(served))
    for _ in range(200):
        await asyncio.sleep(0)
    assert len(served) < 32
    assert server.handler.links[0].held_bytes < 8 * MIB
    one.writer.transport.resume_reading()  # type: ignore[attr-defined]
    assert await receive_replies(one, 64) == list(range(64))


async def test_bad_queued_request_closes_only_its_link(server: ListenerFixture) -> None:
    def on_requests(link: SocketLink, batch: list[Any]) -> int:
        if any(message.number == 2 * REQUESTS_PER_ITERATION for message in batch):
            raise MessageError("malformed content")
        return len(batch)

    server.listener._queue._serve = on_requests
    one, other = await server.client(), await server.client()
    await one.send(*make_requests(3 * REQUESTS_PER_ITERATION))
    assert (await one.receive_all())[-1] == Goodbye("protocol", "malformed content")
    reply_to_requests(server)
    await other.send(Status(1))
    assert await other.receive()
    assert server.listener._queue.count == 0


async def send_partial_frame(client: RawPeer, size: int) -> None:
    """Send a frame of `size` bytes without its last byte."""
    await client.write(size.to_bytes(HEADER_BYTES, "big") + bytes(size - 1))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", ["unfinished frames", "unread replies"])
async def test_largest_consumers_are_disconnected_when_buffers_exceed_the_limit(kind: str) -> None:
    async with open_listener(clients_bytes_max=8 * MIB) as server:
        reply_to_requests(server, 3 * MIB)
        clients = [await server.client() for _ in range(6)]
        modest = await server.client()
        await send_partial_frame(modest, 1000)
        for client in clients:
            if kind == "unfinished frames":
                await send_partial_frame(client, 3 * MIB)
            else:
                client.writer.transport.pause_reading()  # type: ignore[attr-defined]
                await client.send(Status(1), Status(2))
        await run_until(lambda: sum(not link.is_open for link in server.handler.links) >= 2)
        server.timers.advance(1.0)
        held = [link.held_bytes for link in server.handler.links if link.is_open]
        assert sum(held) <= 8 * MIB
        assert server.handler.links[6].is_open


async def test_client_that_overflows_the_queue_is_disconnected(server: ListenerFixture) -> None:
    reply_to_requests(server)
    modest, one = await server.client(), await server.client()
    server.listener._queue.count = WAITING_MAX - REQUESTS_PER_ITERATION
    await one.send(*make_requests(4 * REQUESTS_PER_ITERATION))
    await server.handler.until(lambda: bool(server.handler.lost))
    assert server.handler.lost == [server.handler.links[1]]
    assert server.handler.lost[0].code == "overloaded"
    await modest.send(Status(1))
    assert await modest.receive()


async def test_ping_flood_closes_the_link(server: ListenerFixture) -> None:
    one = await server.client()
    await one.send(*(Ping(number) for number in range(2 * PINGS_MAX)))
    assert (await one.receive_all())[-1].code == "protocol"


async def test_simultaneous_input_from_many_clients_is_decoded_incrementally(server: ListenerFixture) -> None:
    """The frames are queued as bytes, and all are served eventually."""
    served: list[tuple[SocketLink, int]] = []
    reply_to_requests(server, served=served)
    clients = [await server.client() for _ in range(8)]
    server.listener._queue._left = 0
    for client in clients:
        await client.send(*make_requests(100))
    await run_until(lambda: len(served) == 800)
    for link in server.handler.links:
        assert [number for one, number in served if one is link] == list(range(100))


@pytest.mark.parametrize(
    "payload",
    [b"\x90", b"\x91\xdd" + (400_000).to_bytes(4, "big") + b"\x01" * 400_000],
    ids=["nothing", "a message of very many numbers"],
)
async def test_empty_or_expensive_invalid_frame_closes_the_link(server: ListenerFixture, payload: bytes) -> None:
    one = await server.client()
    await one.write(len(payload).to_bytes(HEADER_BYTES, "big") + payload)
    assert (await one.receive_all())[-1].code == "protocol"


async def test_short_error_can_be_sent_when_the_outbox_is_full() -> None:
    async with open_listener(outbox_bytes_max=32 * MIB + MIB) as server:
        one = await server.client()
        one.writer.transport.pause_reading()  # type: ignore[attr-defined]
        (link,) = server.handler.links
        sent = sum(link.send(ItemReply(number, bytes(MIB), {})) for number in range(64))
        assert 8 <= sent < 20
        assert link.send_short(ItemReply(99, b"", {}))
        one.writer.transport.resume_reading()  # type: ignore[attr-defined]
        assert await receive_replies(one, sent + 1) == [*range(sent), 99]


async def test_a_partly_sent_reply_counts_in_full_until_it_is_sent() -> None:
    """S11: otherwise clients that read most of a large reply, and then stop, could hold memory without limit."""
    async with open_listener(clients_bytes_max=8 * MIB) as server:
        reply_to_requests(server, 8 * MIB)
        client = await server.client()
        link = server.handler.links[0]
        client.writer.transport.pause_reading()
        await client.send(Status(1))
        await run_until(lambda: link.is_full)
        assert link.unsent_bytes < 8 * MIB <= link.held_bytes
        assert link.is_open, "the only consumer may exceed the limit"
        client.writer.transport.resume_reading()
        assert await receive_replies(client, 1) == [1]
        assert link.held_bytes == 0


@pytest.mark.sampled(1)
async def test_clients_that_have_read_their_replies_are_not_disconnected() -> None:
    async with open_listener(clients_bytes_max=12 * MIB) as server:
        reply_to_requests(server, 8 * MIB)
        for client in [await server.client() for _ in range(3)]:
            await client.send(Status(1))
            assert await receive_replies(client, 1) == [1]
        assert [link.is_open for link in server.handler.links] == [True] * 3
