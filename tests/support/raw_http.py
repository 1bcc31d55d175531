"""A raw HTTP client for sending requests that no client library would send."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from support.gateways import Gateway

STORE = "/v1.0/state/statestore"
BULK, TRANSACTION = f"{STORE}/bulk", f"{STORE}/transaction"
OCTETS = b"content-type: application/octet-stream"

MALFORMED = (400, "ERR_MALFORMED_REQUEST")
MISMATCH = (409, "ERR_STATE_SAVE")
NO_ROUTE = (404, "ERR_DIRECT_INVOKE")
ABSENT = (204, "")
ERROR_BYTES_MAX = 20_000


@dataclass(frozen=True)
class Response:
    """A parsed HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def code(self) -> str:
        """The `errorCode` of the body, or "" if there is none."""
        return str(self.json.get("errorCode", "")) if self.body else ""

    @property
    def json(self) -> Any:
        """The body, decoded as JSON."""
        return json.loads(self.body)


class Disconnected(Exception):
    """The connection closed without a response."""


def connect(gateway: Gateway, request: bytes = b"") -> socket.socket:
    """Connect to the gateway and send `request`, which may be incomplete."""
    host, port = gateway.address.rsplit(":", 1)
    connection = socket.create_connection((host, int(port)), timeout=30)
    if gateway.settings.tls:
        connection = gateway.trust.wrap_socket(connection, server_hostname=host)
    connection.sendall(request)
    return connection


def head(length: int, method: str = "POST", path: str = STORE) -> bytes:
    """Return the request line and headers of a request whose body has `length` bytes."""
    return f"{method} {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n".encode()


def read_response(connection: socket.socket) -> Response:
    """Read the next response from a connection. Raises Disconnected."""
    with connection.makefile("rb", 0) as stream:
        try:
            first = stream.readline()
        except ConnectionError as error:
            raise Disconnected from error
        if not first:
            raise Disconnected
        lines = iter(lambda: stream.readline().strip().decode("latin-1"), "")
        headers = {name.lower(): text for name, text in (line.split(": ", 1) for line in lines)}
        status = int(first.split()[1])
        if status == 100:
            return read_response(connection)
        return Response(status, headers, stream.read(int(headers.get("content-length", "0"))))


def request(method: str, path: bytes | str, body: bytes | None = None, *lines: bytes) -> bytes:
    """Build a raw request with the extra header `lines`. Content-Length is added if there is a body."""
    path = path if isinstance(path, bytes) else path.encode()
    length = [] if body is None else [b"content-length: %d" % len(body)]
    return b"\r\n".join([method.encode() + b" " + path + b" HTTP/1.1", b"host: x", *lines, *length, b"", body or b""])


def send(gateway: Gateway, request: bytes) -> Response:
    """Send a request on a new connection and return the response. Raises Disconnected."""
    with connect(gateway) as connection:
        with suppress(ConnectionError):  # The response may arrive before the whole request is sent.
            connection.sendall(request)
        return read_response(connection)


def status_and_code(response: Response) -> tuple[int, str]:
    """Check the invariants of every error response, and return the status and `errorCode`."""
    if response.status >= 400:
        assert response.headers["content-type"] == "application/json"
        assert len(response.body) < ERROR_BYTES_MAX, "an error response echoes too much of the request"
        if response.status != 404:
            assert response.headers["x-outcome"] == "not-applied"
    return response.status, response.code


def check_key_is_absent(gateway: Gateway, key: str) -> None:
    """Check, on new connections, that `key` has no value and that the gateway still accepts writes."""
    assert send(gateway, request("GET", f"{STORE}/{key}?consistency=strong")).status == 204
    assert send(gateway, request("POST", STORE, b'[{"key":"witness","value":1}]')).status == 204
