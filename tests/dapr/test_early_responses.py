"""A client that is still sending its request receives the error with which the gateway closes the connection."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from kvnode.dapr.settings import Bounds

pytestmark = pytest.mark.slow

BODY_BYTES = 1 << 20
HEAD = b"POST /v1.0/state/statestore HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n" % BODY_BYTES
CHUNKED = b"POST /v1.0/state/statestore HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n"


def post_with_late_body(gateway, head):
    with gateway.dial() as client:
        return send_body_after_response(client, head + b"\r\n")


def send_body_after_response(client, start):
    """Send `start`, and the body only once the gateway has responded and ended the stream. Return the response."""
    with client.makefile("rb") as stream:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)  # The body must not fit in this buffer.
        client.sendall(start)
        response = stream.read()
        client.sendall(b" " * BODY_BYTES)
    return response


@pytest.mark.parametrize(
    ("changes", "header", "status", "text"),
    [
        ({}, b"x: " + b"y" * 20_000, b"431", b"headers exceed the limit"),
        ({}, b"no colon", b"400", b"malformed HTTP request"),
        ({"bounds": Bounds(body_bytes_max=1024)}, b"connection: close", b"400", b"body exceeds the limit"),
        ({"token": "a-token-of-the-test"}, b"connection: close", b"401", b"invalid api token"),
    ],
    ids=["long headers", "malformed", "large body", "no token"],
)
def test_a_rejected_request_is_not_reset(new_gateway, changes, header, status, text):
    with new_gateway(**changes) as gateway:
        response = post_with_late_body(gateway, HEAD + header + b"\r\n")
    assert response[9:12] == status
    assert text in response


def test_a_plaintext_request_to_a_tls_gateway_is_not_reset(new_gateway, certified):
    with new_gateway(tls=certified.gateway_pair) as gateway:
        assert post_with_late_body(gateway, HEAD).endswith(b"use https://\n")


def test_a_connection_beyond_the_limit_is_not_reset(new_gateway):
    with new_gateway(bounds=Bounds(connections_max=2)) as gateway, ExitStack() as busy:
        for _ in range(2):
            client = busy.enter_context(gateway.dial())
            client.sendall(HEAD + b"expect: 100-continue\r\n\r\n")
            assert client.recv(99).startswith(b"HTTP/1.1 100")
        assert post_with_late_body(gateway, HEAD)[9:12] == b"503"


def test_a_request_that_is_rejected_during_the_drain_is_not_reset(new_gateway):
    with ExitStack() as running, ThreadPoolExecutor() as pool:
        gateway = running.enter_context(new_gateway())
        with gateway.dial() as busy, gateway.dial() as rejected, gateway.dial() as idle:
            for client in (busy, rejected):
                client.sendall(CHUNKED + b"expect: 100-continue\r\n\r\n")
                assert client.recv(99).startswith(b"HTTP/1.1 100")
            idle.sendall(b"GET /v1.0/healthz/outbound HTTP/1.1\r\nhost: localhost\r\n\r\n")
            assert idle.recv(4096).startswith(b"HTTP/1.1 204")
            stopping = pool.submit(running.close)
            assert idle.recv(1) == b""  # The drain begins by closing the idle connections.
            assert send_body_after_response(rejected, b"not a chunk\r\n")[9:12] == b"400"
        stopping.result()
