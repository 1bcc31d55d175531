"""Read and parse an import's next entries while its writes are in flight (prefetching).

The writes of a batch complete together. Without prefetching, the nodes would be idle while the next batch is parsed.

The consumer sees the same entries and the same errors, in the same order, as it would without `ReadAhead`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import NoReturn

from kvnode.tools.bulk.streams import Entry

BYTES_MAX = 256 << 10
"""Prefetching pauses once the values of the prefetched entries total this many bytes."""


class ReadAhead(Iterator[Entry]):
    """An iterator over `entries` that holds up to `count` parsed ones. Use it on an event loop."""

    def __init__(self, entries: Iterator[Entry], count: int) -> None:
        self._entries = entries
        self._count = count
        self._ready: deque[tuple[Entry, int]] = deque()
        """The parsed entries, each with the size of its value."""
        self._bytes = 0
        self._error: Exception | None = None
        """The exception that `entries` raised. It is raised again once the prefetched entries have been consumed."""
        self._is_scheduled = False
        self._is_reading = True

    def __next__(self) -> Entry:
        if self._is_reading and not self._is_scheduled:
            self._is_scheduled = True
            loop = asyncio.get_running_loop()
            loop.call_soon(loop.call_soon, self._fill)  # the client sends this iteration's writes in the next one
        if self._ready:
            entry, size = self._ready.popleft()
            self._bytes -= size
            return entry
        error, self._error = self._error, None
        if error is not None:
            raise error
        return next(self._entries)

    def close(self) -> None:
        """Stop prefetching, so that `entries` may be closed."""
        self._is_reading = False

    def _fill(self) -> None:
        self._is_scheduled = False
        while self._is_reading and len(self._ready) < self._count and self._bytes < BYTES_MAX:
            try:
                entry = next(self._entries)
            except Exception as error:  # includes StopIteration
                self._error, self._is_reading = error, False
            else:
                self._parse(entry)

    def _parse(self, entry: Entry) -> None:
        try:
            line = entry.parse()
        except Exception as error:
            # The error may refer to text of any size, so it counts as the whole limit.
            parsed, size = entry._replace(parse=partial(_raise, error)), BYTES_MAX
        else:
            parsed, size = Entry(entry.number, entry.line, lambda: line, entry.name), line.size if line else 0
        self._ready.append((parsed, size))
        self._bytes += size


def _raise(error: Exception) -> NoReturn:
    raise error
