"""Untrusted input on the metrics port cannot harm a node (S14). The tests use uvloop, as nodes do."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http import HTTPStatus

import pytest
import uvloop

from kvnode.server.monitoring.server import BYTES_MAX, CONNECTIONS_MAX, Request, Response, Server

GET = b"GET /a?b HTTP/1.1\r\n\r\n"
Address = tuple[str, int]


def handler(request: Request) -> Response:
    if request.path == "/error":
        raise RuntimeError
    return Response(HTTPStatus.OK, request.path)


def read_all(caller: socket.socket) -> bytes:
    """Read until the connection closes, and return the data."""
    with suppress(ConnectionError), caller.makefile("rb") as file:
        return file.read()
    return b""


def request(address: Address, data: bytes) -> bytes:
    with socket.create_connection(address, 30) as caller:
        caller.sendall(data)
        return read_all(caller)


def run_client(client: Callable[[Address], object], timeout_s: float = 600) -> object:
    """Run a client function against a server and return its result. No exception may reach the event loop."""
    escaped: list[object] = []

    async def serve() -> object:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: escaped.append(context))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with closing(await Server(handler, lambda: context, timeout_s).listen("127.0.0.1", 0)) as listening:
            found = await asyncio.to_thread(client, listening.sockets[0].getsockname())
        await listening.wait_closed()
        return found

    found = uvloop.run(serve())
    assert not escaped
    return found


@pytest.mark.parametrize(
    ("data", "status", "body"),
    [
        (GET, b"200", b"/a"),
        (GET + GET, b"200", b"/a"),
        (b"HEAD /a HTTP/1.0\r\n\r\n", b"200", b""),
        (b"POST /a HTTP/1.1\r\n\r\n", b"405", b"use GET or HEAD\n"),
        (b"\xff\0\r\n\r\n", b"400", b"expected an HTTP/1.1 request\n"),
        (b"GET /" + b"a" * BYTES_MAX, b"", b""),
    ],
    ids=["get", "two", "head", "post", "noise", "endless"],
)
def test_connection_gets_at_most_one_response(data: bytes, status: bytes, body: bytes) -> None:
    found = run_client(lambda address: request(address, data))
    assert (found[9:12], found.partition(b"\r\n\r\n")[2]) == (status, body)


def test_incomplete_request_times_out() -> None:
    assert run_client(lambda address: request(address, b"GET /"), timeout_s=0.05) == b""


def test_handler_error_closes_only_its_connection_and_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    broken = b"GET /error HTTP/1.1\r\n\r\n"
    assert run_client(lambda address: [request(address, data)[-2:] for data in (broken, broken, GET)]) == [
        b"",
        b"",
        b"/a",
    ]
    assert caplog.text.count("metrics port failed") == 1


def test_idle_connections_are_evicted_for_a_probe() -> None:
    def client(address: Address) -> tuple[bytes, bytes]:
        with ExitStack() as stack:
            idlers = [stack.enter_context(socket.create_connection(address, 30)) for _ in range(CONNECTIONS_MAX)]
            return request(address, GET)[-2:], read_all(idlers[0])

    assert run_client(client) == (b"/a", b"")


def test_server_survives_garbage_and_resets() -> None:
    def client(address: Address) -> None:
        rng = random.Random(1)
        for _ in range(30):
            for begin in (b"", GET, GET[:9], b"\x16", b"\x16\x03\x01\x00\x10"):
                with socket.create_connection(address, 30) as caller:
                    caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", rng.randrange(2), 0))
                    caller.sendall(begin + rng.randbytes(rng.randrange(40)))
            assert request(address, GET).endswith(b"/a")

    run_client(client)
