"""Builders of HTTP responses, including Dapr's two JSON error formats (with and without `details`).

An error response has an `x-outcome` header, which reports whether a write was applied, and may have `retry-after`.
Stored values are sent byte for byte, without being decoded or re-encoded.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvclient.content import checked_json
from kvnode.dapr.errors import Kind, StateError, word_of
from kvnode.dapr.state import Entry

Headers = list[tuple[bytes, bytes]]

_JSON = (b"content-type", b"application/json")
_BINARY = (b"content-type", b"application/octet-stream")
_TEXT = (b"content-type", b"text/plain; charset=utf-8")
NOT_JSON = "an HTTP bulk get cannot return a value that is not JSON: get this key separately, or use gRPC"


class Answer(NamedTuple):
    """The status, headers and body of an HTTP response."""

    status: int
    headers: Headers
    body: bytes = b""


NO_CONTENT = Answer(204, [])


def of_json(status: int, body: Any, headers: Sequence[tuple[bytes, bytes]] = ()) -> Answer:
    """Return a response with `body` serialized as JSON."""
    return of_json_bytes(status, json.dumps(body, separators=(",", ":")).encode(), headers)


def of_json_bytes(status: int, body: bytes, headers: Sequence[tuple[bytes, bytes]] = ()) -> Answer:
    """Return a response whose body is already encoded JSON."""
    return Answer(status, [_JSON, _length(body), *headers], body)


def of_text(status: int, text: str) -> Answer:
    """Return a plain-text response."""
    body = text.encode()
    return Answer(status, [_TEXT, _length(body)], body)


def of_code(status: int, code: str, message: str, headers: Sequence[tuple[bytes, bytes]] = ()) -> Answer:
    """Return an error response that has only `errorCode` and `message`."""
    return of_json(status, {"errorCode": code, "message": message}, headers)


def of_etag(etag: str) -> Answer:
    """Return the 204 response to a successful write, with the new ETag."""
    return Answer(204, [(b"etag", etag.encode())])


def of_entry(entry: Entry | None) -> Answer:
    """Return the response to a get: 200 with the value, or 204 if `entry` is None."""
    if entry is None:
        return NO_CONTENT
    kind = _JSON if entry.is_json else _BINARY
    headers = [kind, _length(entry.data), (b"etag", entry.etag.encode())]
    if entry.expires:
        headers.append((b"metadata.ttlexpiretime", entry.expires.encode()))
    return Answer(200, headers, entry.data)


def of_entries(keys: Sequence[str], entries: Sequence[Entry | StateError | None]) -> Answer:
    """Return the response to a bulk get: a JSON array with one object per key, in request order."""
    return of_json_bytes(200, b"[" + b",".join(map(_bulk_item, keys, entries)) + b"]")


def of_error(error: StateError) -> Answer:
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
            else {"key": key, "outcome": word_of(cause.outcome), "errorCode": cause.code, "message": cause.detail}
            for key, cause in error.items
        ]
    headers = [(b"x-outcome", word_of(error.outcome).encode())]
    if error.retry_after_s:
        headers.append((b"retry-after", b"%d" % error.retry_after_s))
    return of_json(row.status, body, headers)


def _bulk_item(key: str, entry: Entry | StateError | None) -> bytes:
    head = b'{"key":' + json.dumps(key).encode()
    if entry is None:
        return head + b"}"
    if isinstance(entry, StateError):
        return head + b',"error":' + json.dumps(entry.message).encode() + b"}"
    etag = b'"etag":"' + entry.etag.encode() + b'"'
    # A value that is tagged as JSON but is not valid JSON could inject items for other keys.
    if not entry.is_json or checked_json(entry.data) is None:
        return head + b"," + etag + b',"error":' + json.dumps(NOT_JSON).encode() + b"}"
    more = b',"metadata":{"ttlExpireTime":"%s"}' % entry.expires.encode() if entry.expires else b""
    return head + b',"data":' + entry.data + b"," + etag + more + b"}"


def _length(body: bytes) -> tuple[bytes, bytes]:
    return b"content-length", b"%d" % len(body)
