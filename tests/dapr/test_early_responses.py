"""A client that is still sending its request receives the error with which the gateway closes the connection."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest

from kvnode.dapr.settings import Bounds

BODY_BYTES = 1 << 20
HEAD = b"POST /v1.0/state/statestore HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n" % BODY_BYTES


def dial(gateway):
    return socket.create_connection(("127.0.0.1", int(gateway.address.rpartition(":")[2])), timeout=30)


def respond_before_the_body(gateway, head):
    """Send the body only once the gateway has responded and ended the stream. Return the response."""
    with dial(gateway) as client, client.makefile("rb") as stream:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)  # The body must not fit in this buffer.
        client.sendall(head + b"\r\n")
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
        response = respond_before_the_body(gateway, HEAD + header + b"\r\n")
    assert response[9:12] == status
    assert text in response


def test_a_plaintext_request_to_a_tls_gateway_is_not_reset(new_gateway, certified):
    with new_gateway(tls=certified.gateway_pair) as gateway:
        assert respond_before_the_body(gateway, HEAD).endswith(b"use https://\n")


def test_a_connection_beyond_the_limit_is_not_reset(new_gateway):
    with new_gateway(bounds=Bounds(connections_max=2)) as gateway, ExitStack() as busy:
        for _ in range(2):
            client = busy.enter_context(dial(gateway))
            client.sendall(HEAD + b"expect: 100-continue\r\n\r\n")
            assert client.recv(99).startswith(b"HTTP/1.1 100")
        assert respond_before_the_body(gateway, HEAD)[9:12] == b"503"
