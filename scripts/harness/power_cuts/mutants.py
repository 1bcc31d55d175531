"""Deliberate bugs in the write-ahead log, each of which the power cuts must expose."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from kvnode.server.storage import name_codec
from kvnode.server.storage.log import recovery as log_recovery
from kvnode.server.storage.log.files import SEGMENTS, LogFolder
from kvnode.server.storage.log.pending_rows import PendingRows
from kvnode.server.storage.log.records import (
    BLOCK_BYTES,
    NO_CHECKPOINT,
    Checkpoint,
    Rows,
    decode_payload,
    find_records,
    record_at,
)
from kvnode.server.storage.log.writer import LogWriter
from kvnode.server.storage.logged_rows import LoggedRows
from kvnode.server.storage.name_index import NameIndex
from kvnode.server.storage.name_listing import NameListing
from scripts.harness.power_cuts.disk import SimDisk, SimFile

Patch = AbstractContextManager[Any]


def no_sync() -> Patch:
    """A group is acknowledged as synced while it is only in the page cache."""
    append = LogWriter.append
    return patch.object(LogWriter, "append", lambda log, rows, sync: append(log, rows, sync and not log.used_bytes))


def earlier_records_not_synced() -> Patch:
    """A synced record does not make the unsynced records before it durable."""
    append = LogWriter.append

    def mutant(log: LogWriter, rows: Rows, sync: bool) -> None:
        if sync:
            log._synced = log._sequence - 1
        append(log, rows, sync)

    return patch.object(LogWriter, "append", mutant)


def reuse_before_flush() -> Patch:
    """A checkpoint ends, and so frees its segment, without waiting for the database's flush."""
    write_slice = LoggedRows._write_slice

    def mutant(rows: LoggedRows) -> None:
        with patch.object(rows._flusher, "submit", lambda flush, on_done, on_error: on_done()):
            write_slice(rows)

    return patch.object(LoggedRows, "_write_slice", mutant)


def no_sequence_check() -> Patch:
    """Recovery replays every intact record of the cycle in file order, even one from a segment's earlier use."""
    recover = log_recovery.recover

    def mutant(folder: LogFolder, checkpoint: Checkpoint, *others: Any) -> Any:
        _, tail = recover(folder, checkpoint, *others)
        files = (folder.read(name) or b"" for name in SEGMENTS if checkpoint.sequence)
        segments = [list(find_records(data, checkpoint.cycle, checkpoint.salt)) for data in files]
        rows: Rows = {}
        for records in sorted(filter(None, segments), key=lambda records: records[0].sequence):
            for record in records:
                rows.update(decode_payload(record.payload) if record.payload else {})
        return rows, tail

    return patch.object(log_recovery, "recover", mutant)


def no_cycle_check() -> Patch:
    """Recovery takes a record of an earlier cycle for one of the current cycle."""

    def mutant(data: bytes, cycle: int, salt: int) -> Any:
        return filter(None, (record_at(data, at) for at in range(0, len(data), BLOCK_BYTES)))

    return patch.object(log_recovery, "find_records", mutant)


def no_sync_before_recovery() -> Patch:
    """Recovery stores rows whose records a killed process left only in the page cache."""
    create = LogWriter.__init__

    def mutant(*arguments: Any) -> None:
        with patch.object(SimFile, "sync", lambda file: None):
            create(*arguments)

    return patch.object(LogWriter, "__init__", mutant)


def no_progress_check() -> Patch:
    """Recovery accepts a database that is behind the checkpoint that was recorded outside it."""
    return patch.object(Checkpoint, "precedes", lambda checkpoint, other: False)


def progress_before_flush() -> Patch:
    """A checkpoint is recorded before it is durable in the database."""
    flush = LoggedRows._flush

    def mutant(rows: LoggedRows) -> None:
        rows._save_progress(rows._target or NO_CHECKPOINT, NO_CHECKPOINT)
        flush(rows)

    return patch.object(LoggedRows, "_flush", mutant)


def blank_log_is_empty() -> Patch:
    """Recovery does not require the record at a recorded checkpoint."""
    search = log_recovery._search
    return patch.object(
        log_recovery, "_search", lambda folder, files, at, *_: search(folder, files, at, NO_CHECKPOINT, NO_CHECKPOINT)
    )


def no_opening_record() -> Patch:
    """A cycle is recorded before its log holds a record."""
    append = LogWriter.append
    return patch.object(LogWriter, "append", lambda log, rows, sync: append(log, rows, sync) if rows else None)


def first_record_of_segment_not_synced() -> Patch:
    """A checkpoint is recorded although the record at its position may be lost."""

    def mutant(rows: LoggedRows) -> None:
        if rows._is_switching:
            rows.log.switch_segment()
        rows.log.append(rows._group.rows, rows._group.sync)

    return patch.object(LoggedRows, "_append", mutant)


def index_survives_rollback() -> Patch:
    """The name index is trusted after an earlier release has written to the database."""
    return patch.object(NameIndex, "_is_current", lambda index, cycle, sequence: True)


def index_keeps_removed_rows() -> Patch:
    """The removal of a row leaves its entry in the name index."""
    changes = name_codec.changes
    return patch.object(name_codec, "changes", lambda *arguments: (changes(*arguments)[0], []))


def header_hides_logged_row() -> Patch:
    """A listing by name gives the header from the database, although the log has a newer row."""
    return patch.object(NameListing, "_discard_header", lambda listing, key: None)


def index_omits_logged_rows() -> Patch:
    """A listing by name misses the rows that are only in the log."""
    return patch.object(PendingRows, "first_entries", lambda *_: [])


def resumes_before_torn_records() -> Patch:
    """A log is resumed although intact records follow a torn one."""
    tail = log_recovery._tail

    def mutant(files: dict[str, bytes], contents: Any, position: Checkpoint) -> Any:
        ends = {sequence: end for sequence, end in contents.ends.items() if sequence < position.sequence}
        return tail(files, replace(contents, ends=ends), position)

    return patch.object(log_recovery, "_tail", mutant)


def resumes_without_checkpoint() -> Patch:
    """A resumed log reuses the segment whose checkpoint was interrupted."""
    tail: Any = log_recovery.Tail
    return patch.object(log_recovery, "Tail", lambda *fields, needs_both_segments: tail(*fields, False))


def resumes_after_failed_sync() -> Patch:
    """A resumed log only syncs its last records again."""
    return patch.object(SimDisk, "replace", lambda disk, name, content: None)


def resumes_by_overwriting() -> Patch:
    """A resumed log writes its records again in place, where a power cut can tear them."""

    def mutant(disk: SimDisk, name: str, content: bytes) -> None:
        disk.open(name).write(b"", content, 0, len(content))

    return patch.object(SimDisk, "replace", mutant)


def resumes_unrecorded() -> Patch:
    """Recovery does not require the record of a start that resumed the log."""
    return patch.object(log_recovery, "_require_start", lambda contents, sequence: None)


def resumes_behind_the_database() -> Patch:
    """Recovery accepts an outdated log while the database's checkpoint is not yet recorded."""
    search = log_recovery._search

    def mutant(folder: LogFolder, files: dict[str, bytes], at: Checkpoint, reached: Checkpoint, resumed: Any) -> Any:
        return search(folder, files, at, reached if at == reached else NO_CHECKPOINT, resumed)

    return patch.object(log_recovery, "_search", mutant)


MUTANTS: dict[str, Callable[[], Patch]] = {
    mutant.__name__: mutant
    for mutant in (
        no_sync,
        earlier_records_not_synced,
        reuse_before_flush,
        no_sequence_check,
        no_cycle_check,
        no_sync_before_recovery,
        no_progress_check,
        progress_before_flush,
        blank_log_is_empty,
        no_opening_record,
        first_record_of_segment_not_synced,
        index_survives_rollback,
        index_keeps_removed_rows,
        index_omits_logged_rows,
        header_hides_logged_row,
        resumes_before_torn_records,
        resumes_without_checkpoint,
        resumes_after_failed_sync,
        resumes_by_overwriting,
        resumes_unrecorded,
        resumes_behind_the_database,
    )
}
