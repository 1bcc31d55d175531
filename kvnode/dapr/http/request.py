"""Access to the options, conditional headers and size-limited body of one HTTP request."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass

from starlette.types import Receive, Scope

from kvclient.internal import MAX_AGE_S_MAX
from kvnode.dapr import errors, field_names
from kvnode.dapr.admission import Admission, Reservation
from kvnode.dapr.errors import Call
from kvnode.dapr.http.bodies import StateItem
from kvnode.dapr.options import RequestOptions

METADATA = "metadata."
MISPLACED_HEADERS = frozenset(
    {
        b"etag",
        b"ttlinseconds",
        b"metadata.ttlinseconds",
        b"metadata.etag",
        b"metadata.concurrency",
        b"options.concurrency",
    }
)
"""Option names that callers send as headers by mistake. A write that has one of them is rejected."""
_PROXY_HEADER = re.compile(rb"(?:forwarded|via|x-forwarded|x-real-ip)(?:-.*)?")
"""Matches the names of the HTTP headers that proxies add to a request."""
NO_OPTIONS = RequestOptions()
_MAX_AGE = re.compile(r"(?:^|[ ,])max-age=([0-9]{1,9})(?:$|[ ,])")
CONNECTION = "kvnode.connection"
"""The key of a request's `Connection` in its ASGI scope."""


@dataclass(slots=True)
class Connection:
    """What the requests of one connection share."""

    refusal: Awaitable[str] | None = None
    """The result of the check of the caller's account, or None until a request needs it."""


class ClientGone(Exception):
    """The client closed its connection before it had sent the whole request."""


class TooLarge(Exception):
    """The request body exceeds the size limit and was not read to the end."""


class Request:
    """One HTTP request, with its share of the process's limits on requests in flight and on buffered bytes."""

    __slots__ = (
        "_body_bytes_max",
        "_receive",
        "call",
        "headers",
        "item",
        "query",
        "read_reservation",
        "reservation",
        "scope",
    )

    def __init__(self, scope: Scope, receive: Receive, admission: Admission) -> None:
        self.scope = scope
        self.headers: dict[bytes, bytes] = {}
        self.query: Mapping[str, str] = {}
        self.item: StateItem | None = None
        """The ETag and options in the body of a get or a delete."""
        self.call: Call | None = None
        """The API operation of this request, once it is known. It supplies the default error code."""
        self._receive = receive
        self._body_bytes_max = admission.bounds.body_bytes_max
        self.reservation = Reservation(admission)
        self.read_reservation = Reservation(admission)
        """A memory reservation for the values that this request has read from the cluster.

        It counts against the process's limit on buffered bytes.
        """

    def header(self, name: bytes) -> str:
        """Return a header's value as text, or "" if it is missing."""
        return self.headers.get(name, b"").decode("latin-1")

    def etag(self) -> str:
        """Return the ETag in `If-Match`, which may be bare (as Dapr's users send it) or quoted (as HTTP specifies).

        A missing or empty header gives an empty string, which means no condition. A header of just two quote characters
        is returned with its quotes. Its sender asked for a condition, so it must act as an ETag that never matches.

        An ETag in `item` counts too. Raises StateError if it differs from that of the header.
        """
        in_header = _unquoted(self.header(b"if-match"))
        in_body = _unquoted(self.item.etag) if self.item else ""
        if in_header and in_body and in_header != in_body:
            raise errors.malformed("If-Match and the body have different ETags: send only one")
        return in_header or in_body

    def check_conditions(self, *, may_match: bool = False) -> None:
        """Raise StateError if a write request has an unsupported header, such as `If-None-Match`.

        Without this check, the header would be ignored silently. `If-Match` counts as unsupported unless `may_match` is
        true.
        """
        if b"if-none-match" in self.headers:
            raise errors.malformed("If-None-Match is not supported: use concurrency=first-write to create a key")
        if b"if-unmodified-since" in self.headers:
            raise errors.malformed("If-Unmodified-Since is not supported: use the key's ETag")
        if not may_match and self.header(b"if-match"):
            raise errors.malformed(
                "If-Match is not supported on this path: remove it, or set the etag field of each item"
            )
        for name in MISPLACED_HEADERS & self.headers.keys():
            field_names.check(field_names.HEADERS, (name.decode(),))

    def options(self) -> RequestOptions:
        """Return the request-wide options. Raises StateError if a name looks like a misspelled or misplaced option."""
        query = self.query
        headers = self.headers
        item = self.item
        if not query and item is None and b"consistency" not in headers and b"concurrency" not in headers:
            return NO_OPTIONS
        metadata = {name[len(METADATA) :]: text for name, text in query.items() if name.startswith(METADATA)}
        field_names.check(field_names.METADATA, metadata)
        field_names.check(field_names.QUERY, (name for name in query if not name.startswith(METADATA)))
        options = RequestOptions(
            query.get("consistency", ""),
            query.get("concurrency", ""),
            self.header(b"consistency"),
            self.header(b"concurrency"),
            metadata,
        )
        if item is None:
            return options
        merged = options.merge_metadata(item.metadata)
        return RequestOptions(
            consistency=options.get_consistency(merged, item.consistency) or "",
            concurrency=options.get_concurrency(merged, item.concurrency) or "",
            metadata=merged,
        )

    def max_age_s(self) -> float | None:
        """Return the `max-age` of the `Cache-Control` header in seconds, or None if there is none."""
        found = _MAX_AGE.search(self.header(b"cache-control").lower())
        return None if found is None else min(float(found[1]), MAX_AGE_S_MAX)

    async def body(self) -> bytes:
        """Read and return the whole request body.

        Raises TooLarge if the body exceeds its size limit, and ClientGone if the client disconnects. Raises StateError
        if the process's limit on buffered bytes is reached.
        """
        if int(self.headers.get(b"content-length", b"0")) > self._body_bytes_max:
            raise TooLarge
        chunks: list[bytes] = []
        size = 0
        is_complete = False
        while not is_complete:
            message = await self._receive()
            if message["type"] != "http.request":
                raise ClientGone
            chunks.append(message.get("body", b""))
            size += len(chunks[-1])
            self.reservation.add(len(chunks[-1]), self.call)
            if size > self._body_bytes_max:
                raise TooLarge
            is_complete = not message.get("more_body")
        return b"".join(chunks)


def _unquoted(etag: str) -> str:
    return etag[1:-1] if len(etag) > 2 and etag[0] == etag[-1] == '"' else etag


def proxy_header(scope: Scope) -> str:
    """Return the name of a header that a proxy has added to the request, or "" if it has none."""
    return next((name.decode("latin-1") for name, _ in scope["headers"] if _PROXY_HEADER.fullmatch(name)), "")
