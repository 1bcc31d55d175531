"""Read and parse an import's next entries while its writes are in flight (prefetching).

The writes of a batch complete together. Without prefetching, the nodes would be idle while the next batch is parsed.

The consumer sees the same entries and the same errors, in the same order, as it would without prefetching.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Iterator
from functools import partial
from typing import NoReturn

from kvnode.tools.bulk.importing.streams import Entry

BYTES_MAX = 256 << 10
"""Prefetching pauses once the values of the prefetched entries total this many bytes."""


class ReadAhead(Iterator[Entry]):
    """An iterator over `entries` that reads and parses up to `count` of them in advance. It needs an event loop."""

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
                self._error = error
                self._is_reading = False
            else:
                parsed, size = _parse(entry)
                self._ready.append((parsed, size))
                self._bytes += size


class ThreadedReadAhead(Iterator[Entry]):
    """An iterator that reads and parses `entries` in advance, in a thread, because reading them may block.

    Before each `next`, the caller must call `pending`. If that returns an awaitable, the caller must await it and call
    `pending` again.
    """

    def __init__(self, entries: Iterator[Entry], count: int) -> None:
        self._count = count
        self._loop = asyncio.get_running_loop()
        self._arrived = asyncio.Event()
        self._room = threading.Condition()
        """A condition that guards the state shared with the reading thread, and wakes it when the buffer has room."""
        self._ready: deque[tuple[Entry, int]] = deque()
        self._bytes = 0
        self._error: Exception | None = None
        self._is_awaited = False
        self._is_reading = True
        self._loop.run_in_executor(None, self._read, entries)

    def pending(self) -> Awaitable[object] | None:
        """Return None if the next entry or the end of the input has arrived, and otherwise an awaitable.

        After awaiting it, call this method again.
        """
        with self._room:
            if self._ready or not self._is_reading:
                return None
            self._is_awaited = True
        self._arrived.clear()
        return self._arrived.wait()

    def __next__(self) -> Entry:
        with self._room:
            if self._ready:
                entry, size = self._ready.popleft()
                self._bytes -= size
                self._room.notify()
                return entry
            assert not self._is_reading, "an entry was taken without waiting for it"
            error, self._error = self._error, None
        raise error or StopIteration

    def close(self) -> None:
        """Stop prefetching, and wake any task that is waiting for the next entry.

        If the thread is blocked reading `entries`, the caller must interrupt that read.
        """
        with self._room:
            self._is_reading = False
            self._room.notify()
        self._arrived.set()

    def _read(self, entries: Iterator[Entry]) -> None:
        try:
            while self._is_reading:
                parsed, size = _parse(next(entries))
                with self._room:
                    self._ready.append((parsed, size))
                    self._bytes += size
                    self._wake_consumers()
                    self._room.wait_for(self._has_room_or_is_closed)
        except Exception as error:  # includes StopIteration
            with self._room:
                self._error = error
                self._is_reading = False
                self._wake_consumers()

    def _has_room_or_is_closed(self) -> bool:
        return not self._is_reading or (len(self._ready) < self._count and self._bytes < BYTES_MAX)

    def _wake_consumers(self) -> None:
        if self._is_awaited:
            self._is_awaited = False
            self._loop.call_soon_threadsafe(self._arrived.set)


def _parse(entry: Entry) -> tuple[Entry, int]:
    """Parse `entry` now, and return a tuple of an equivalent entry and the size of its value.

    The new entry's `parse` returns the saved result, or raises the saved error.
    """
    try:
        line = entry.parse()
    except Exception as error:
        # The error may refer to text of any size, so it counts as the whole limit.
        return entry._replace(parse=partial(_raise, error)), BYTES_MAX
    return Entry(entry.number, entry.line, lambda: line, entry.name), line.size if line else 0


def _raise(error: Exception) -> NoReturn:
    raise error
