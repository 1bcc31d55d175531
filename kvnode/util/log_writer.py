"""A logging handler that never blocks its caller: a bounded queue, which a thread writes to stderr.

A write to a pipe blocks while its reader stalls, and one collector often reads the logs of all nodes. A line is dropped
if the queue is full or its write fails. The log states how many were dropped once it can be written again.

The thread uses file descriptors, because a blocked write to `sys.stderr` would hold a lock that Python needs to exit.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import sys
import threading
from collections import Counter
from itertools import groupby
from typing import Final, NamedTuple, TextIO

QUEUE_BYTES_MAX: Final = 4 << 20
"""Lines are dropped while this much is queued. Fatal errors and lines for stdout may use twice as much."""
FLUSH_TIMEOUT_S: Final = 2.0
"""How long a process that exits waits for the reader."""


class _Line(NamedTuple):
    descriptor: int
    data: bytes
    kind: str
    """Either "log" or "audit", which are counted separately."""
    records: int = 1
    """The number of records that are lost with this line. A report of dropped records stands for all of them."""


class LogWriter(logging.Handler):
    """Writes records to the file descriptor of `stream` on a thread of its own, in order."""

    def __init__(self, stream: TextIO) -> None:
        super().__init__()
        self._descriptor = stream.fileno()
        self._encoding = stream.encoding
        self._errors = stream.errors or "strict"
        self._changed = threading.Condition()
        self._queue: list[_Line] = []
        self._queued_bytes = 0
        self._dropped = Counter[str]()
        self._is_writing = self._is_mid_line = self._is_stalled = False
        # The thread inherits this mask. Otherwise it would receive a signal that the main thread has blocked.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=self._run, name="kvnode-log", daemon=True).start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record, or drop it if the queue is full."""
        try:
            line = self._format_line(record)
        except Exception as error:  # `handleError` would write to stderr on this thread
            line = self._format_line(_warning(f"cannot format the log message {record.msg!a}: {error!a}"))
        self._put(line, is_essential=record.levelno >= logging.CRITICAL)

    def print(self, text: str) -> None:
        """Queue a line for stdout. It is written after all earlier records."""
        if sys.stdout is not None:  # otherwise its descriptor may belong to another file
            self._put(_Line(1, self._encode(text), "log", records=0), is_essential=True)

    def flush(self) -> None:
        """Wait up to `FLUSH_TIMEOUT_S` for the queue to be written, but only once for each stalled write."""
        with self._changed:
            if not self._is_stalled:
                is_empty = self._changed.wait_for(lambda: not (self._queue or self._is_writing), FLUSH_TIMEOUT_S)
                self._is_stalled = not is_empty

    def _encode(self, text: str) -> bytes:
        return f"{text}\n".encode(self._encoding, self._errors)

    def _format_line(self, record: logging.LogRecord, records: int = 1) -> _Line:
        kind = "audit" if hasattr(record, "audit") else "log"
        return _Line(self._descriptor, self._encode(self.format(record)), kind, records)

    def _put(self, line: _Line, *, is_essential: bool) -> None:
        with self._changed:
            if self._queued_bytes >= (2 if is_essential else 1) * QUEUE_BYTES_MAX:
                self._dropped[line.kind] += line.records
                return
            self._queue_reports()
            self._queue.append(line)
            self._queued_bytes += len(line.data)
            self._changed.notify_all()

    def _queue_reports(self) -> None:
        """Queue the number of dropped records. The audit log gets an event too, because it is often read alone."""
        for kind in ("log", "audit"):
            if count := self._dropped.pop(kind, 0):
                record = _warning(
                    f"dropped {count} log lines because stderr was not writable; check its reader or disk"
                )
                if kind == "audit":
                    record.audit = {"event": "dropped", "lines": count}
                self._queue.append(self._format_line(record, count))

    def _run(self) -> None:
        while True:
            with self._changed:
                self._is_writing = self._is_stalled = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._queue)
                self._queue_reports()
                lines = self._queue
                self._queue = []
                self._queued_bytes = 0
                self._is_writing = True
            for descriptor, group in groupby(lines, lambda line: line.descriptor):
                self._write(descriptor, list(group))

    def _write(self, descriptor: int, lines: list[_Line]) -> None:
        """Write the lines together, because the thread must wait for the GIL after each system call."""
        is_log = descriptor == self._descriptor
        data = (b"\n" if is_log and self._is_mid_line else b"") + b"".join(line.data for line in lines)
        written = _write_all(descriptor, data)
        if is_log and written:
            self._is_mid_line = not data.endswith(b"\n", 0, written)
        unwritten = len(data) - written
        while lines and unwritten > 0:
            line = lines.pop()
            unwritten -= len(line.data)
            with self._changed:
                self._dropped[line.kind] += line.records


def _warning(message: str) -> logging.LogRecord:
    return logging.LogRecord("kvnode", logging.WARNING, pathname="", lineno=0, msg=message, args=None, exc_info=None)


def _write_all(descriptor: int, data: bytes) -> int:
    """Write `data`, and return the number of bytes written. It is smaller after an error, as on a full disk."""
    written = 0
    while written < len(data):
        try:
            written += os.write(descriptor, memoryview(data)[written:])
        except BlockingIOError:  # another process has made the shared pipe non-blocking
            select.select((), (descriptor,), ())
        except OSError:
            break
    return written
