"""The snapshots that backups read from SQLite: a committed `State`, and its `Copy` for a long backup (R68, R115).

SQLite cannot empty its journal while a connection reads an earlier state, and each write then adds a page to it. A
thread therefore copies such a state to a file of its own, and removes that file when the backup ends. If the copy
cannot be written, the state stays in the journal. If it cannot be read later, only the backup fails.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from kvnode.server.storage.errors import DamagedRow, SnapshotLost, StorageError
from kvnode.server.storage.sqlite import files
from kvnode.server.storage.sqlite.blocks import PAGE_BYTES
from kvnode.server.storage.sqlite.reader import Reader

_STEP_PAGES: Final = 256

_log = logging.getLogger(__name__)


class State:
    """The rows after one commit. They stay readable while this object is referenced."""

    def __init__(self, reader: Reader, spare: Reader, size_bytes: int) -> None:
        """Both readers show the state. A copy reads from `spare`, so that the event loop never waits for it."""
        self.size_bytes = size_bytes
        self.spare: Reader | None = spare
        """None once a copy has begun."""
        self.source: Reader | Copy = reader
        """Where the rows are read: the database, until a copy is complete."""

    def rows(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end. Raises SnapshotLost if the state's copy cannot be read."""
        yield from self.source.rows(start, end, False)


class Copy:
    """The copy of a state in `file`, and the thread that writes and later removes it."""

    def __init__(self, state: State, file: Path, lacks_room: Callable[[], bool]) -> None:
        self.remaining_bytes = state.size_bytes
        """The space that the file has yet to take."""
        self.has_ended = threading.Event()
        """Set once the state has moved to the copy, or the copy was abandoned."""
        self._was_awaited = False
        self._file = file
        self._lacks_room = lacks_room
        self._original, state.spare = state.spare, None
        self._reader: Reader | None = None
        is_dropped = self._is_dropped = threading.Event()
        self._state = weakref.ref(state, lambda _: is_dropped.set())
        self.thread = threading.Thread(target=self._run, name="kvnode-snapshot", daemon=True)
        self.thread.start()

    def rows(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end. Raises SnapshotLost."""
        assert self._reader is not None
        try:
            yield from self._reader.rows(start, end, reverse)
        except StorageError as error:
            problem = "is damaged" if isinstance(error, DamagedRow) else "cannot be read"
            raise SnapshotLost(f"its copy {self._file} {problem} ({error.__cause__})") from error

    def wait_once(self, timeout_s: float) -> None:
        """Wait for `has_ended`. Later calls return at once, so that a slow copy delays only one flush."""
        if not self._was_awaited:
            self._was_awaited = True
            self.has_ended.wait(timeout_s)

    def close(self) -> None:
        """Stop copying, and remove the file."""
        self._is_dropped.set()
        self.thread.join()

    def _run(self) -> None:
        with suppress(OSError), ExitStack() as stack:  # The next start removes a file that remains.
            stack.callback(self._file.unlink, missing_ok=True)
            try:
                self._write()
                connection = stack.enter_context(closing(files.connect(self._file, "mode=ro&immutable=1")))
                connection.executescript(files.READ_SETTINGS)
                self._reader = Reader(connection, self._file.parent)
            except (OSError, sqlite3.Error) as error:
                if not self._is_dropped.is_set():
                    _log.warning(
                        "the snapshot of a backup stays in SQLite's journal, which grows until the backup ends,"
                        " because its copy %s cannot be written (%s)",
                        self._file,
                        str(error),  # A log record that kept the traceback would pin the journal.
                    )
                stack.close()  # A flush that waits for the copy needs its space.
                return
            finally:
                self._end_copying()
            self._is_dropped.wait()

    def _write(self) -> None:
        assert self._original is not None
        self._file.touch(0o600)
        with closing(files.connect(self._file, "mode=rw")) as target:
            target.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            self._original.connection.backup(target, pages=_STEP_PAGES, progress=self._on_step)

    def _on_step(self, status: int, remaining_pages: int, pages: int) -> None:
        self.remaining_bytes = remaining_pages * PAGE_BYTES
        if self._is_dropped.is_set():
            raise OSError("the snapshot is closed")
        if self._lacks_room():
            raise OSError("the disk has no room for it")

    def _end_copying(self) -> None:
        """Let the state read from the copy if that is complete, and release the original in any case."""
        if self._reader is not None and (state := self._state()) is not None:
            state.source = self
        self._original = None
        self.remaining_bytes = 0
        self.has_ended.set()
