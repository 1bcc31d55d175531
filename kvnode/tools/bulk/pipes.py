"""Read and write pipes, FIFOs and terminals, whose other end may pause for any time.

A wait for one of them must not block the event loop. The client would miss its replies and heartbeats, so writes in
flight would end with unknown outcomes, and connections would be dropped. Such waits therefore take place in a thread.
Regular files are read and written on the event loop, which is faster.
"""

from __future__ import annotations

import asyncio
import errno
import io
import os
import select
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from tempfile import SpooledTemporaryFile, gettempdir
from typing import IO, Any

from kvclient import InvalidRequest

BATCH_CHARS = 256 << 10
"""`LineWriter` writes its lines once they have this many characters."""
_CLOSE_CHECK_S = 0.1
_SPOOLED_BYTES_MAX = 1 << 20


def can_pause(file: IO[Any]) -> bool:
    """Return whether reading or writing `file` may wait for another process or for the user."""
    return not file.seekable() or file.isatty()


@contextmanager
def spooling(what: str, owner: ExitStack) -> Iterator[IO[bytes]]:
    """A context manager for writing `what` to a temporary file, which is then rewound, and lasts as long as `owner`.

    A small file stays in memory. Any OSError within the block becomes InvalidRequest.
    """
    file = SpooledTemporaryFile(_SPOOLED_BYTES_MAX)  # noqa: SIM115

    @owner.callback
    def close() -> None:
        with suppress(OSError):  # closing the file repeats a failed write
            file.close()

    try:
        yield file
        file.flush()
        file.seek(0)
    except OSError as error:
        raise InvalidRequest(
            f"cannot write {what} to {gettempdir()}: {error.strerror or error}; set TMPDIR to a directory with"
            " free space"
        ) from error


class PipeReader(io.RawIOBase):
    """Reads a file descriptor in full chunks, and lets another thread interrupt a blocked read with `close`.

    `close` leaves the descriptor open. An ordinary file object is unsuitable because its reads cannot be interrupted,
    so the process could not exit while it waits for input.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._has_ended = False
        """True once the input has ended. It must be remembered, because a terminal reports the end only once."""

    def read(self, size: int = -1) -> bytes:
        """Return `size` bytes, or fewer at the end of the input. Raises OSError, also if the reader is closed."""
        assert size > 0
        data = bytearray()
        while len(data) < size and not self._has_ended:
            if self.closed:
                raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))
            if select.select([self._descriptor], [], [], _CLOSE_CHECK_S)[0]:
                chunk = os.read(self._descriptor, size - len(data))
                data += chunk
                self._has_ended = not chunk
        return bytes(data)


class LineWriter:
    """Collects lines and passes them in batches to the callback `write`, which runs in a thread if `is_threaded`.

    As an async context manager, it writes the remaining lines on exit, even after an error.
    """

    def __init__(self, write: Callable[[list[str]], object], *, is_threaded: bool) -> None:
        self._write = write
        self._is_threaded = is_threaded
        self._lines: list[str] = []
        self._chars = 0
        self._writing: asyncio.Future[object] | None = None

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *_: object) -> None:
        await self.flush()

    async def add(self, line: str) -> None:
        """Add a line. If that completes a batch, wait until it is written."""
        self._lines.append(line)
        self._chars += len(line)
        if self._chars >= BATCH_CHARS:
            await self.flush()

    async def flush(self) -> None:
        """Write the lines that have been collected so far.

        If an earlier flush was cancelled, its thread may still be writing. This call waits for that thread first, so
        that the lines stay in order.
        """
        if self._writing is not None:
            await asyncio.shield(self._writing)
        lines = self._lines
        self._lines = []
        self._chars = 0
        if not self._is_threaded:
            self._write(lines)
            return
        self._writing = asyncio.get_running_loop().run_in_executor(None, self._write, lines)
        await asyncio.shield(self._writing)
