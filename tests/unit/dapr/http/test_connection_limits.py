"""The HTTP connection limits, tested over real sockets with small limits.

A request that exceeds a limit is rejected or disconnected, and the application never executes it.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import uvicorn

from kvnode.dapr.admission import Admission
from kvnode.dapr.http import connection_limits
from kvnode.dapr.http.connection_limits import PIPELINE_MAX, ConnectionLimiter
from kvnode.dapr.settings import Bounds

Ends = tuple[asyncio.StreamReader, asyncio.StreamWriter]
HOUR_S = 3600


class Echo:
    """An ASGI application that counts its calls and echoes the body. A numeric path returns that many bytes instead."""

    def __init__(self) -> None:
        self.calls = 0
        self.hold: asyncio.Event | None = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self.calls += 1
        body = b""
        while True:
            message = await receive()
            if message["type"] == "http.disconnect":
                return
            body += message["body"]
            if not message["more_body"]:
                break
        if self.hold is not None:
            await self.hold.wait()
        if scope["path"][1:].isdigit():
            body = b"x" * int(scope["path"][1:])
        headers = [(b"content-length", str(len(body)).encode())]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        for at in range(0, len(body) or 1, 1 << 16):
            await send({"type": "http.response.body", "body": body[at : at + (1 << 16)], "more_body": True})
        await send({"type": "http.response.body", "body": b""})


class Served:
    def __init__(self, app: Echo, limiter: ConnectionLimiter, port: int) -> None:
        self.app = app
        self.limiter = limiter
        self._port = port
        self._writers: list[asyncio.StreamWriter] = []

    async def connect(self) -> Ends:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=1 << 24)
        self._writers.append(writer)
        return reader, writer

    async def send(self, request: bytes) -> tuple[int, dict[str, str], bytes]:
        """Send a request on a new connection, read until it closes, and return the status, headers and body."""
        reader, writer = await self.connect()
        writer.write(request)
        return parse_response(await reader.read())

    async def send_and_wait(self, data: bytes, wait_s: float) -> asyncio.StreamReader:
        """Send `data` on a new connection. Once the server has read it, act as if `wait_s` seconds had passed."""
        reader, writer = await self.connect()
        while not self.limiter.connections:
            await asyncio.sleep(0)
        (connection,) = self.limiter.connections
        writer.write(data)
        while connection.idle_since_s != math.inf:
            await asyncio.sleep(0)
        self.check_timeouts(wait_s)
        return reader

    def check_timeouts(self, later_s: float) -> None:
        for connection in tuple(self.limiter.connections):
            connection.close_if_slow(asyncio.get_running_loop().time() + later_s)

    def close(self) -> None:
        for writer in self._writers:
            writer.close()
        if self.app.hold is not None:
            self.app.hold.set()


def parse_response(raw: bytes) -> tuple[int, dict[str, str], bytes]:
    head, _, body = raw.partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    return int(first.split()[1]), dict(line.lower().split(": ", 1) for line in lines), body


async def read_rest(reader: asyncio.StreamReader) -> bytes:
    """Read until the connection closes. Return no data if it was reset."""
    try:
        return await reader.read()
    except ConnectionError:
        return b""


@asynccontextmanager
async def served(**bounds: Any) -> AsyncIterator[Served]:
    app = Echo()
    with ConnectionLimiter(Admission(Bounds(**bounds))) as limiter:
        config = uvicorn.Config(app, port=0, http=limiter.protocol, lifespan="off", log_config=None)  # type: ignore[arg-type]
        config.load()
        server = uvicorn.Server(config)
        server.lifespan = config.lifespan_class(config)
        await server.startup()
        running = Served(app, limiter, server.servers[0].sockets[0].getsockname()[1])
        try:
            yield running
        finally:
            running.close()
            await server.shutdown()


@pytest.fixture(autouse=True)
def _quick_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "TICK_S", 0.02)


async def test_a_request_within_the_limits_is_served() -> None:
    async with served() as server:
        status, _, body = await server.send(
            b"POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\nconnection: close\r\n\r\nhi"
        )
        assert (status, body, server.app.calls) == (200, b"hi", 1)


@pytest.mark.parametrize(
    "head",
    [
        b"GET / HTTP/1.1\r\nhost: x\r\nx: " + b"y" * 2000 + b"\r\n\r\n",
        b"GET /" + b"a" * 2000 + b" HTTP/1.1\r\nhost: x\r\n\r\n",
        b"GET / HTTP/1.1\r\nhost: x\r\n" + b"x: 1\r\n" * 300 + b"\r\n",
    ],
)
async def test_oversized_headers_are_rejected(head: bytes) -> None:
    async with served(header_bytes_max=1024) as server:
        status, headers, body = await server.send(head)
        assert (status, headers["x-outcome"], server.app.calls) == (431, "not-applied", 0)
        assert json.loads(body)["errorCode"] == "ERR_MALFORMED_REQUEST"
        assert "1024 bytes" in json.loads(body)["message"]


async def test_endless_headers_are_rejected_without_being_buffered() -> None:
    async with served(header_bytes_max=1024) as server:
        _, writer = await server.connect()
        while not server.limiter.connections:
            await asyncio.sleep(0)
        writer.write(b"GET / HTTP/1.1\r\nhost: x\r\nx: ")
        sent = 0
        while server.limiter.connections:
            writer.write(b"y" * 100)
            sent += 100
            await asyncio.sleep(0)
        assert 1024 - 100 < sent < 1 << 20
        assert server.app.calls == 0


async def test_a_connection_that_sends_nothing_is_rejected_by_the_timer() -> None:
    async with served(request_timeout_s=0.05) as server:
        status, _, _ = await server.send(b"")
        assert (status, server.app.calls) == (408, 0)
        assert not server.limiter.connections


@pytest.mark.parametrize("part", [b"GET / HT", b"GET / HTTP/1.1\r\nhost: x\r\nx: y\r\n"])
async def test_a_request_that_does_not_arrive_in_time_is_rejected(part: bytes) -> None:
    async with served(request_timeout_s=HOUR_S) as server:
        reader = await server.send_and_wait(part, 2 * HOUR_S)
        assert (parse_response(await reader.read())[0], server.app.calls) == (408, 0)
        assert not server.limiter.connections


async def test_a_body_that_does_not_arrive_in_time_ends_the_connection() -> None:
    async with served(request_timeout_s=HOUR_S) as server:
        reader = await server.send_and_wait(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nhi", 2 * HOUR_S)
        status, headers, _ = parse_response(await reader.read())
        assert (status, headers["x-outcome"]) == (408, "not-applied")  # The application waits for the whole body.


async def test_a_client_that_does_not_read_its_response_is_disconnected() -> None:
    async with served(request_timeout_s=HOUR_S) as server:
        reader, writer = await server.connect()
        reader._transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(b"GET /100000000 HTTP/1.1\r\nhost: x\r\n\r\n")
        while not server.app.calls:
            await asyncio.sleep(0.01)
        while server.limiter.connections:
            server.check_timeouts(2 * HOUR_S)
            await asyncio.sleep(0.01)


async def test_a_slow_application_does_not_trigger_the_client_timeout() -> None:
    async with served(request_timeout_s=HOUR_S) as server:
        server.app.hold = asyncio.Event()
        reader = await server.send_and_wait(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n", 2 * HOUR_S)
        server.app.hold.set()
        assert parse_response(await reader.read())[0] == 200


async def test_a_connection_beyond_the_limit_gets_503() -> None:
    async with served(connections_max=2) as server:
        for _ in range(2):
            reader, writer = await server.connect()
            writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
        status, _, body = await server.send(b"")
        assert (status, server.app.calls) == (503, 2)
        assert "2 connections" in json.loads(body)["message"]


async def test_an_idle_connection_is_closed_to_admit_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "IDLE_S_MIN", 0.0)
    async with served(connections_max=2) as server:
        server.app.hold = asyncio.Event()
        _, busy = await server.connect()
        busy.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        while not server.app.calls:
            await asyncio.sleep(0.01)
        idle, _ = await server.connect()
        late, writer = await server.connect()
        assert await idle.read() == b""
        writer.write(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        while server.app.calls < 2:
            await asyncio.sleep(0.01)
        server.app.hold.set()
        assert parse_response(await late.read())[0] == 200


async def test_too_many_pipelined_requests_abort_the_connection() -> None:
    async with served() as server:
        server.app.hold = asyncio.Event()
        reader, writer = await server.connect()
        writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n" * (PIPELINE_MAX + 2))
        assert await read_rest(reader) == b""
        assert server.app.calls == 1


async def test_pipelined_requests_get_their_responses_in_order() -> None:
    async with served() as server:
        reader, writer = await server.connect()
        writer.write(
            b"".join(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\n%d" % number for number in range(9))
        )
        for number in range(9):
            await reader.readuntil(b"\r\n\r\n")
            assert await reader.readexactly(1) == b"%d" % number


# -- malformed data after valid requests


def post(body: bytes) -> bytes:
    return b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % len(body) + body


BROKEN = b"POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\nzz\r\n"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("rest", [b"xx", b"\x16\x03\x01\x00", b"GET /\xff HTTP/1.1\r\nhost: x\r\n\r\n", BROKEN])
@pytest.mark.parametrize("whole", [1, 2])
async def test_a_malformed_request_is_rejected_after_the_earlier_responses(rest: bytes, whole: int) -> None:
    """A rejection reports "not applied", so it must not be mistaken for the response to an applied request."""
    async with served() as server:
        server.app.hold = asyncio.Event()
        reader, writer = await server.connect()
        writer.write(post(b"hi") * whole + rest)
        while not server.app.calls:
            await asyncio.sleep(0)
        await asyncio.sleep(0.05)
        server.app.hold.set()
        *responses, last = (await reader.read()).split(b"HTTP/1.1 ")[1:]
        assert [response[:3] + response[-2:] for response in responses] == [b"200hi"] * whole
        assert last.startswith(b"400")
        assert b"x-outcome: not-applied" in last
        assert server.app.calls == whole


@pytest.mark.sampled(3)
@pytest.mark.parametrize("protocol", [b"h2c", b"websocket", b"a, b"])
@pytest.mark.parametrize("size", [1, 7, 1000])
async def test_an_upgrade_request_is_served_as_plain_http(protocol: bytes, size: int) -> None:
    """Java's HTTP client asks for an upgrade with its first request of any kind."""
    send = b"connection: Upgrade, HTTP2-Settings\r\nupgrade: " + protocol + b"\r\nhttp2-settings: AAMAAABk\r\n"
    chunked = b"POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n" + send + b"\r\n2\r\nyo\r\n0\r\n\r\n"
    last = b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
    request = post(b"hi").replace(b"\r\n", b"\r\n" + send, 1) + chunked + last
    async with served() as server:
        reader, writer = await server.connect()
        for at in range(0, len(request), size):
            writer.write(request[at : at + size])
            await asyncio.sleep(0)
        responses = (await reader.read()).split(b"HTTP/1.1 ")[1:]
        assert [(response[:3], response.partition(b"\r\n\r\n")[2]) for response in responses] == [
            (b"200", b"hi"),
            (b"200", b"yo"),
            (b"200", b""),
        ]


@pytest.mark.parametrize("target", [b"example.org:80", b"/a"])
async def test_connect_requests_are_rejected(target: bytes) -> None:
    async with served() as server:
        status, _, body = await server.send(b"CONNECT " + target + b" HTTP/1.1\r\nhost: x\r\n\r\n" + post(b"hi"))
        assert (status, server.app.calls) == (400, 0)
        assert json.loads(body)["errorCode"] == "ERR_MALFORMED_REQUEST"


async def test_a_connection_that_its_client_has_closed_does_not_displace_a_lingering_one(monkeypatch):
    async with served() as server:
        lingering = []
        monkeypatch.setattr(server.limiter.lingering, "add", lingering.append)
        reader, writer = await server.connect()
        writer.write_eof()
        assert (await reader.read(), lingering) == (b"", [])
        assert ((await server.send(b"nonsense\r\n\r\n"))[0], len(lingering)) == (400, 1)
