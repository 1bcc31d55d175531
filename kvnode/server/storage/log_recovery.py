"""Read the write-ahead log after a crash, and tell a torn tail from damage (R46, R93).

A power failure can leave any mixture of old and new sectors in the records that were not yet synced. Recovery therefore
replays records in sequence order from the checkpoint, and stops at the first one that is not intact. That record was
unsynced, unless some header of the same cycle says otherwise. In that case the log is damaged.

A log whose records are all unrecognizable has no such header. The record at a checkpoint is therefore synced before
that checkpoint is recorded outside the database, and from then on it must be there (R118).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log_files import NAMES, SEGMENTS, WITNESS, LogFolder
from kvnode.server.storage.log_format import (
    BLOCK_BYTES,
    Checkpoint,
    Record,
    Rows,
    decode_payload,
    find_records,
    record_at,
    unknown_format,
)


@dataclass(slots=True)
class _Contents:
    """What the log's files hold of one cycle, from a checkpoint on."""

    payloads: dict[int, memoryview] = field(default_factory=dict)
    """The intact records by sequence number."""
    places: dict[int, str] = field(default_factory=dict)
    """The file and offset of each record whose header is intact and whose payload is not."""
    is_recognized: bool = False
    """True if any header of the cycle is intact."""
    synced: int = 0
    """The last sequence number that is known to have been durable."""


def recover(folder: LogFolder, checkpoint: Checkpoint, reached: Checkpoint, manifest: str) -> Rows:
    """Return the latest rows of the records from the database's `checkpoint` on.

    `reached` is the checkpoint that was recorded outside the database, and `manifest` names the file to blame if the
    database is behind. Raises DamagedRow if it is, or if a synced record is missing.
    """
    files = _read(folder)
    if checkpoint.precedes(reached):
        raise DamagedRow(
            f"the database had reached {reached}, but is back at {checkpoint}: the file {manifest} is truncated or"
            " outdated, so acknowledged rows are missing"
        )
    newest = max(_first_records(files), key=lambda record: record.cycle, default=None)
    if newest is not None and newest.cycle > checkpoint.cycle:
        raise DamagedRow(
            f"the write-ahead log in {folder.path} has cycle {newest.cycle}, but the database has only"
            f" reached cycle {checkpoint.cycle}: the file {manifest} is truncated or outdated, so"
            " acknowledged rows are missing"
        )
    if not checkpoint.sequence:
        return {}
    for name in SEGMENTS:
        if name not in files:
            raise DamagedRow(f"the write-ahead log {folder.path / name} is missing")
        if name in folder.unreadable and record_at(files.get(WITNESS, b""), 0) is None:
            raise DamagedRow(f"the write-ahead log {folder.path / name} has unreadable sectors, which may hold rows")
    contents = _search(folder, files, checkpoint, reached)
    rows: Rows = {}
    sequence = checkpoint.sequence
    while sequence in contents.payloads:
        rows.update(decode_payload(contents.payloads[sequence]))
        sequence += 1
    if sequence <= contents.synced:
        place = contents.places.get(sequence) or " or ".join(str(folder.path / name) for name in SEGMENTS)
        cause = "" if checkpoint == reached else f"; the cause may also be a truncated {manifest}"
        raise DamagedRow(
            f"the write-ahead log is damaged in {place}: record {sequence} is unreadable although all records up to"
            f" {contents.synced} were synced, so acknowledged rows are missing{cause}"
        )
    return rows


def salvage(folder: LogFolder, checkpoint: Checkpoint, reached: Checkpoint) -> tuple[Rows, int, list[str]]:
    """Return the latest rows of all intact records from `checkpoint` on, the number of lost records, and their files.

    A missing segment counts as one record. If the checkpoint is older than the log, because its table file is damaged,
    start at the log's oldest segment.
    """
    files = _read(folder)
    firsts = _first_records(files)
    newest = max(firsts, key=lambda record: record.cycle, default=None)
    if newest is not None and newest.cycle > checkpoint.cycle:
        starts = [record.sequence for record in firsts if record.cycle == newest.cycle and record.sequence]
        checkpoint = Checkpoint(newest.cycle, newest.salt, min(starts, default=1))
    if not checkpoint.sequence:
        return {}, 0, []
    contents = _search(folder, files, checkpoint, reached)
    rows: Rows = {}
    for sequence in sorted(contents.payloads):
        rows.update(decode_payload(contents.payloads[sequence]))
    synced = range(checkpoint.sequence, contents.synced + 1)
    lost = len(synced) - sum(sequence in synced for sequence in contents.payloads)
    missing = [name for name in SEGMENTS if name not in files]
    return rows, lost or len(missing), missing or list(SEGMENTS if lost else ())


def _read(folder: LogFolder) -> dict[str, bytes]:
    files = {name: data for name in NAMES if (data := folder.read(name)) is not None}
    for name, data in files.items():
        if (form := unknown_format(data)) is not None:
            raise StorageError(
                f"the write-ahead log {folder.path / name} has the record format {form!r}, which this version cannot"
                " read; use the version of kvnode that wrote it"
            )
    return files


def _first_records(files: dict[str, bytes]) -> list[Record]:
    return [record for data in files.values() if (record := record_at(data, 0)) is not None]


def _search(folder: LogFolder, files: dict[str, bytes], checkpoint: Checkpoint, reached: Checkpoint) -> _Contents:
    contents = _Contents()
    for name, data in files.items():
        for record in find_records(data, checkpoint.cycle, checkpoint.salt):
            contents.is_recognized = True
            contents.synced = max(contents.synced, record.synced)
            if record.sequence < checkpoint.sequence:  # left over from an earlier use of the segment
                continue
            if record.payload is None:
                contents.places[record.sequence] = f"{folder.path / name} at byte {record.at}"
            else:
                contents.payloads[record.sequence] = record.payload
    # Release 0.3 records no checkpoint, but it switches segments and writes the witness only after a sync.
    is_lost = not contents.is_recognized and (
        checkpoint.sequence > 1 or (bool(files.get(WITNESS)) and not _has_any_header(files))
    )
    if checkpoint == reached or is_lost:
        contents.synced = max(contents.synced, checkpoint.sequence)
    return contents


def _has_any_header(files: dict[str, bytes]) -> bool:
    return any(record_at(data, at) for data in files.values() for at in range(0, len(data), BLOCK_BYTES))
