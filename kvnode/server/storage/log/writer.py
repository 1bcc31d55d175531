"""Append records to the write-ahead log, which alternates between two reused segment files (R45, R93).

Invariants:
- A record starts at a block boundary, so no write touches an earlier record.
- A synced record makes all earlier records durable.
- All records of a segment are durable before the first record of the next one is written.

Overwriting a file is about three times cheaper than appending to it, because a sync then changes no file system
metadata. A segment therefore grows in steps, and keeps its size when it is reused.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Final

from kvnode.server.storage.log.files import NAMES, SEGMENTS, LogFolder
from kvnode.server.storage.log.records import HEADER_BYTES, Checkpoint, Rows, aligned, encode_header, encode_payload

_GROWTH_BYTES: Final = 256 * 1024
"""Step by which a log file grows. A write past the file's end is padded to a multiple of this size.

One step has room for 64 small records.
"""


class LogWriter:
    """Appends records to the write-ahead log during one run of the node.

    Its methods block and raise OSError, and only one thread may append at a time.
    """

    def __init__(self, folder: LogFolder, start: Checkpoint, segment_bytes: int) -> None:
        """Create or open the log's files, and sync them.

        The sync makes durable any records that a killed process left in the page cache, before recovery copies their
        rows to the database. Otherwise a power failure could keep some of those rows and lose earlier ones.

        `start` is the position of the first new record. The caller must store it durably in the database before
        appending, or call `resume`.
        """
        self.segment_bytes = segment_bytes
        self.used_bytes = 0
        """The offset of the next record in the current segment."""
        self.is_erasing = False
        """Whether a segment is emptied before it is reused. Otherwise its end keeps the rows of earlier records."""
        self._folder = folder
        self._cycle, self._salt, self._sequence = start
        self._synced = 0
        with ExitStack() as stack:
            opened = []
            for name in NAMES:
                opened.append(file := folder.open(name))
                stack.callback(file.close)
                if file.size:
                    file.sync()
            folder.sync()
            self._files = stack.pop_all()
        self._segment, self._spare, self._witness = opened

    def resume(self, segment: str, used_bytes: int) -> None:
        """Continue after the records, which must be durable, in the first `used_bytes` of `segment`."""
        if segment != SEGMENTS[0]:
            self._segment, self._spare = self._spare, self._segment
        self.used_bytes = used_bytes
        self._synced = self._sequence - 1

    @property
    def position(self) -> Checkpoint:
        """The position of the next record."""
        return Checkpoint(self._cycle, self._salt, self._sequence)

    def append(self, rows: Rows, sync: bool) -> None:
        """Write `rows` as the log's next record.

        On return, the record survives a crash of the process. With `sync`, it also survives a power failure.
        """
        segment = self._segment
        sequence = self._sequence
        at = self.used_bytes
        payload = encode_payload(rows)
        header = encode_header(self._cycle, self._salt, sequence, self._synced, payload)
        end = at + aligned(HEADER_BYTES + len(payload))
        size = (end if end <= segment.size else aligned(end, _GROWTH_BYTES)) - at
        self._sequence = sequence + 1
        self.used_bytes = end
        if sync and self._synced == sequence - 1:
            segment.write_synced(header, payload, at, size)
            self._synced = sequence
        else:
            segment.write(header, payload, at, size)
            if sync:
                self.sync()

    def sync(self) -> None:
        """Make all records durable."""
        if self._synced < self._sequence - 1:
            self._segment.sync()
            self._synced = self._sequence - 1

    def switch_segment(self) -> None:
        """Continue the write-ahead log in the other of its two files, overwriting that file from the start.

        The rows in that file must already be durable in the database.
        """
        self.sync()
        self._segment, self._spare = self._spare, self._segment
        self.used_bytes = 0
        if self.is_erasing:
            self._segment.truncate(0)
            self._segment.sync()
        elif self._segment.size > (usual_bytes := aligned(self.segment_bytes, _GROWTH_BYTES) + _GROWTH_BYTES):
            self._segment.truncate(usual_bytes)

    def write_witness(self) -> None:
        """Write to a separate file how far the log is synced, so that recovery can detect damage to the last records.

        That file needs no sync, because an outdated position in it is still a valid lower bound. This method may be
        called while an append is in progress.
        """
        self._witness.write(
            encode_header(self._cycle, self._salt, sequence=0, synced=self._synced, payload=b""), b"", 0, HEADER_BYTES
        )

    def probe(self) -> None:
        """Write and sync one sector, to test the disk. Like `write_witness`, it does not disturb an append."""
        self.write_witness()
        self._witness.sync()

    def remove(self) -> None:
        """Delete the log's files.

        The database must already hold all their rows, and durably record the log as closed.
        """
        for name in NAMES:
            self._folder.remove(name)
        self._folder.sync()

    def close(self) -> None:
        """Close the files without syncing them."""
        self._files.close()
