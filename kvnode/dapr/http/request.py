"""One HTTP request: where in it the words stand, its body, and what it holds of the process.

Decides: which headers are read, what an ETag in `If-Match` is, when a body is too large.  Leaves to others: what the
words mean (`options`, `bodies`), and what is done (`http`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from starlette.types import Receive, Scope

from kvclient.options import MAX_AGE_S_MAX
from kvnode.dapr import errors, field_names
from kvnode.dapr.admission import Admission, Held
from kvnode.dapr.errors import Call
from kvnode.dapr.options import Said

METADATA = "metadata."
MISPLACED_HEADERS = frozenset({b"etag", b"ttlinseconds", b"metadata.ttlinseconds"})
"""Words of the API that are no headers of it."""
SAID_NOTHING = Said()
_MAX_AGE = re.compile(r"(?:^|[ ,])max-age=([0-9]{1,9})(?:$|[ ,])")


class ClientGone(Exception):
    """The client closed its connection before it had sent the whole request."""


class TooLarge(Exception):
    """The body has more bytes than are taken; it was not read to its end."""


class Request:
    """One request, and what it holds of the process."""

    __slots__ = ("_most", "_receive", "call", "headers", "held", "query", "read", "scope")

    def __init__(self, scope: Scope, receive: Receive, admission: Admission) -> None:
        self.scope = scope
        self.headers: dict[bytes, bytes] = {}
        self.query: Mapping[str, str] = {}
        self.call: Call | None = None
        """As what its failures are reported."""
        self._receive = receive
        self._most = admission.bounds.body_bytes_max
        self.held = Held(admission)
        self.read = Held(admission)
        """What was read for its answer."""

    def header(self, name: bytes) -> str:
        """Return a header as text, "" if it is not there."""
        return self.headers.get(name, b"").decode("latin-1")

    def etag(self) -> str:
        """Return the ETag of `If-Match`: bare, as Dapr's users send it, or in quotes, as HTTP has it.

        No header and an empty one are none; `""`, what is left of a quoted ETag that its sender did not have, is one
        that nobody has: the request asks for a condition.
        """
        etag = self.header(b"if-match")
        return etag[1:-1] if len(etag) > 2 and etag[0] == etag[-1] == '"' else etag

    def check_conditions(self, *, may_match: bool = False) -> None:
        """Raise StateError if a header makes the write conditional in a way that is not heeded."""
        if b"if-none-match" in self.headers:
            raise errors.malformed("If-None-Match is not heeded: a write with concurrency=first-write creates")
        if not may_match and self.header(b"if-match"):
            raise errors.malformed("If-Match is not heeded here: each item has its own, as the field etag")
        for name in MISPLACED_HEADERS & self.headers.keys():
            field_names.check(field_names.HEADERS, (name.decode(),))

    def said(self) -> Said:
        """Return what the request says for everything in it.  Raises StateError for a word that is nearly one."""
        query, headers = self.query, self.headers
        if not query and b"consistency" not in headers and b"concurrency" not in headers:
            return SAID_NOTHING
        metadata = {name[len(METADATA) :]: text for name, text in query.items() if name.startswith(METADATA)}
        field_names.check(field_names.METADATA, metadata)
        field_names.check(field_names.QUERY, (name for name in query if not name.startswith(METADATA)))
        return Said(
            query.get("consistency", ""),
            query.get("concurrency", ""),
            self.header(b"consistency"),
            self.header(b"concurrency"),
            metadata,
        )

    def max_age_s(self) -> float | None:
        """Return how old an answer may be, as `Cache-Control` says it; None if it does not."""
        found = _MAX_AGE.search(self.header(b"cache-control").lower())
        return None if found is None else min(float(found[1]), MAX_AGE_S_MAX)

    async def body(self) -> bytes:
        """Return the whole body.  Raises TooLarge, ClientGone, StateError if there is no room for it."""
        if int(self.headers.get(b"content-length", b"0")) > self._most:
            raise TooLarge
        chunks: list[bytes] = []
        size, is_whole = 0, False
        while not is_whole:
            message = await self._receive()
            if message["type"] != "http.request":
                raise ClientGone
            chunks.append(message.get("body", b""))
            size += len(chunks[-1])
            self.held.add(len(chunks[-1]), self.call)
            if size > self._most:
                raise TooLarge
            is_whole = not message.get("more_body")
        return b"".join(chunks)
