"""Builders of HTTP responses, including Dapr's two JSON error formats (with and without `details`).

An error response has an `x-outcome` header, which reports whether a write was applied, and may have `retry-after`.
Stored values are sent byte for byte, without being decoded or re-encoded.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvclient.content import is_valid_json
from kvnode.dapr.errors import Kind, StateError, format_outcome
from kvnode.dapr.state import Entry

Headers = list[tuple[bytes, bytes]]

IS_STREAM = "kvnode.is_stream"
"""The key in an ASGI scope that marks the response as a stream.

At shutdown, the gateway aborts a marked response if the client has stopped reading it.
"""
_JSON = (b"content-type", b"application/json")
_BINARY = (b"content-type", b"application/octet-stream")
_TEXT = (b"content-type", b"text/plain; charset=utf-8")
NOT_JSON = "an HTTP bulk get cannot return a value that is not JSON: get this key separately, or use gRPC"


class HttpResponse(NamedTuple):
    """The status, headers and body of an HTTP response."""

    status: int
    headers: Headers
    body: bytes = b""


NO_CONTENT = HttpResponse(204, [])


def json_response(status: int, body: Any, headers: Sequence[tuple[bytes, bytes]] = ()) -> HttpResponse:
    """Return a response with `body` serialized as JSON."""
    return raw_json_response(status, json.dumps(body, separators=(",", ":")).encode(), headers)


def raw_json_response(status: int, body: bytes, headers: Sequence[tuple[bytes, bytes]] = ()) -> HttpResponse:
    """Return a response whose body is already encoded JSON."""
    return HttpResponse(status, [_JSON, _length(body), *headers], body)


def text_response(status: int, text: str) -> HttpResponse:
    """Return a plain-text response."""
    body = text.encode()
    return HttpResponse(status, [_TEXT, _length(body)], body)


def plain_error_response(
    status: int, code: str, message: str, headers: Sequence[tuple[bytes, bytes]] = ()
) -> HttpResponse:
    """Return an error response that has only `errorCode` and `message`."""
    return json_response(status, {"errorCode": code, "message": message}, headers)


def etag_response(etag: str) -> HttpResponse:
    """Return the 204 response to a successful write, with the new ETag."""
    return HttpResponse(204, [(b"etag", etag.encode())])


def entry_response(entry: Entry | None) -> HttpResponse:
    """Return the response to a get: 200 with the value, or 204 if `entry` is None."""
    if entry is None:
        return NO_CONTENT
    kind = _JSON if entry.is_json else _BINARY
    headers = [kind, _length(entry.data), (b"etag", entry.etag.encode())]
    if entry.expires:
        headers.append((b"metadata.ttlexpiretime", entry.expires.encode()))
    return HttpResponse(200, headers, entry.data)


def bulk_get_response(keys: Sequence[str], entries: Sequence[Entry | StateError | None]) -> HttpResponse:
    """Return the response to a bulk get: a JSON array with one object per key, in request order."""
    return raw_json_response(200, b"[" + b",".join(map(_bulk_item, keys, entries, strict=True)) + b"]")


def error_response(error: StateError) -> HttpResponse:
    """Return the response for a failed operation."""
    row = error.row
    message = error.message
    if error.kind is Kind.ILLEGAL_KEY:
        message = f"api error: code = InvalidArgument desc = {message}"
    body: dict[str, Any] = {"errorCode": error.code, "message": message}
    if row.reason:
        body["details"] = error.details()
    if error.items:
        body["items"] = [
            {"key": key, "outcome": "applied"}
            if cause is None
            else {
                "key": key,
                "outcome": format_outcome(cause.outcome),
                "errorCode": cause.code,
                "message": cause.detail,
            }
            for key, cause in error.items
        ]
    headers = [(b"x-outcome", format_outcome(error.outcome).encode())]
    if error.retry_after_s:
        headers.append((b"retry-after", b"%d" % error.retry_after_s))
    return json_response(row.status, body, headers)


def _bulk_item(key: str, entry: Entry | StateError | None) -> bytes:
    head = b'{"key":' + json.dumps(key).encode()
    if entry is None:
        return head + b"}"
    if isinstance(entry, StateError):
        return head + b',"error":' + json.dumps(entry.message).encode() + b"}"
    etag = b'"etag":"' + entry.etag.encode() + b'"'
    # A value that is tagged as JSON but is not valid JSON could inject items for other keys.
    if not entry.is_json or not is_valid_json(entry.data):
        return head + b"," + etag + b',"error":' + json.dumps(NOT_JSON).encode() + b"}"
    more = b',"metadata":{"ttlExpireTime":"%s"}' % entry.expires.encode() if entry.expires else b""
    return head + b',"data":' + entry.data + b"," + etag + more + b"}"


def _length(body: bytes) -> tuple[bytes, bytes]:
    return b"content-length", b"%d" % len(body)
