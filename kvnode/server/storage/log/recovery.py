"""Read the write-ahead log after a crash, and tell an interrupted last write from damage (R46, R93).

A power failure can leave any mixture of old and new sectors in the records that were not yet synced. Recovery therefore
replays records in sequence order from the checkpoint, and stops at the first one that is not intact. Each record's
header says how far the log was synced when the record was written. If any header shows that the bad record had been
synced, the log is damaged. Otherwise that record was never durable, and is dropped.

A completely wiped log has no header left to show the damage, so there is a second check. The node saves each checkpoint
in a separate file, after it has synced the first record that follows the checkpoint. A start that resumes the log
saves the position of its own first record, there and in the database. A log that lacks either record is damaged or
outdated (R118).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.files import NAMES, SEGMENTS, WITNESS, LogFolder
from kvnode.server.storage.log.records import (
    BLOCK_BYTES,
    NO_CHECKPOINT,
    Checkpoint,
    Record,
    Rows,
    decode_payload,
    find_records,
    record_at,
    unknown_format,
)


@dataclass(frozen=True, slots=True)
class Tail:
    """The place at which a log can be resumed (R93)."""

    position: Checkpoint
    """The position of the next record."""
    segment: str
    used_bytes: int
    unproven_content: bytes | None
    """The used part of the segment as recovery read it, or None if its last record is known to have been synced."""
    needs_both_segments: bool
    """Whether the other segment also has rows that the database lacks, because a checkpoint was interrupted."""


@dataclass(slots=True)
class _FoundRecords:
    """The records that recovery found in the write-ahead log's files.

    It covers only the log's last cycle, from a checkpoint on.
    """

    payloads: dict[int, memoryview] = field(default_factory=dict)
    """The intact records by sequence number."""
    ends: dict[int, tuple[str, int]] = field(default_factory=dict)
    """The file and the offset at which each record with an intact header ends, by sequence number."""
    places: dict[int, str] = field(default_factory=dict)
    """Maps the sequence number of each record with a damaged payload to its file and offset, for error messages."""
    is_recognized: bool = False
    """True if at least one record header from the log's last cycle is intact."""
    synced: int = 0
    """The highest sequence number up to which the log is known to have been synced."""


def recover(
    folder: LogFolder, checkpoint: Checkpoint, reached: Checkpoint, suspect: str, resumed: Checkpoint = NO_CHECKPOINT
) -> tuple[Rows, Tail | None]:
    """Replay the log from the position `checkpoint`, and return each key's latest row and the log's tail.

    The tail is None if the log cannot be resumed.

    `checkpoint` is the position that the database records now. `reached` is a position that the database is known to
    have recorded earlier, and `suspect` is the database's file that error messages blame if that position is lost.
    `resumed` is the position at which a start last resumed the log.

    Raises DamagedRow if `checkpoint` is behind `reached`, or if a synced record is missing.
    """
    files = _read(folder)
    if checkpoint.precedes(reached):
        raise DamagedRow(
            f"the database had reached {reached}, but is back at {checkpoint}: the file {suspect} is truncated or"
            " outdated, so acknowledged rows are missing"
        )
    newest = max(_first_records(files), key=lambda record: record.cycle, default=None)
    if newest is not None and newest.cycle > checkpoint.cycle:
        raise DamagedRow(
            f"the write-ahead log in {folder.path} has cycle {newest.cycle}, but the database has only"
            f" reached cycle {checkpoint.cycle}: the file {suspect} is truncated or outdated, so"
            " acknowledged rows are missing"
        )
    if not checkpoint.sequence:
        return {}, None
    for name in SEGMENTS:
        if name not in files:
            raise DamagedRow(f"the write-ahead log {folder.path / name} is missing")
        if name in folder.unreadable and record_at(files.get(WITNESS, b""), 0) is None:
            raise DamagedRow(f"the write-ahead log {folder.path / name} has unreadable sectors, which may hold rows")
    found = _search(folder, files, checkpoint, reached, resumed)
    rows: Rows = {}
    sequence = checkpoint.sequence
    while sequence in found.payloads:
        rows.update(decode_payload(found.payloads[sequence]))
        sequence += 1
    if sequence <= found.synced:
        place = found.places.get(sequence) or " or ".join(str(folder.path / name) for name in SEGMENTS)
        cause = "" if checkpoint == reached else f"; the cause may also be a truncated {suspect}"
        raise DamagedRow(
            f"the write-ahead log is damaged in {place}: record {sequence} is unreadable although all records up to"
            f" {found.synced} were synced, so acknowledged rows are missing{cause}"
        )
    return rows, None if folder.unreadable else _tail(files, found, checkpoint._replace(sequence=sequence))


def _tail(files: dict[str, bytes], found: _FoundRecords, position: Checkpoint) -> Tail | None:
    """Return the place at which the next record, at `position`, can be appended, or None if that is not safe."""
    last = position.sequence - 1
    # Suppose that record 8 is torn and 9 is intact. After a new record 8, the next recovery would replay the old 9.
    if max(found.ends, default=None) != last:
        return None
    segment, _ = found.ends[last]
    ends = [end for name, end in found.ends.values() if name == segment]
    used_bytes = max(ends)
    unproven_content = files[segment][:used_bytes] if found.synced < last else None
    return Tail(position, segment, used_bytes, unproven_content, needs_both_segments=len(ends) < len(found.ends))


def salvage(
    folder: LogFolder, checkpoint: Checkpoint, reached: Checkpoint, resumed: Checkpoint = NO_CHECKPOINT
) -> tuple[Rows, int, list[str]]:
    """Replay all intact records of a damaged write-ahead log from `checkpoint` on, skipping the others.

    Return a tuple of each key's latest row, the number of lost records, and the names of the damaged files. A missing
    log file counts as one lost record. If the database is damaged too, `checkpoint` may be from an earlier cycle than
    the log. The replay then starts at the log's oldest record.
    """
    files = _read(folder)
    firsts = _first_records(files)
    newest = max(firsts, key=lambda record: record.cycle, default=None)
    if newest is not None and newest.cycle > checkpoint.cycle:
        starts = [record.sequence for record in firsts if record.cycle == newest.cycle and record.sequence]
        checkpoint = Checkpoint(newest.cycle, newest.salt, min(starts, default=1))
    if not checkpoint.sequence:
        return {}, 0, []
    found = _search(folder, files, checkpoint, reached, resumed)
    rows: Rows = {}
    for sequence in sorted(found.payloads):
        rows.update(decode_payload(found.payloads[sequence]))
    synced = range(checkpoint.sequence, found.synced + 1)
    lost = len(synced) - sum(sequence in synced for sequence in found.payloads)
    missing = [name for name in SEGMENTS if name not in files]
    if missing:
        return rows, lost or len(missing), missing
    return rows, lost, list(SEGMENTS) if lost else []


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


def _search(
    folder: LogFolder, files: dict[str, bytes], checkpoint: Checkpoint, reached: Checkpoint, resumed: Checkpoint
) -> _FoundRecords:
    """Collect the records from `checkpoint` on, and work out up to which one the log must have been synced."""
    found = _FoundRecords()
    for name, data in files.items():
        for record in find_records(data, checkpoint.cycle, checkpoint.salt):
            found.is_recognized = True
            found.synced = max(found.synced, record.synced)
            if record.sequence < checkpoint.sequence:  # left over from an earlier use of the segment
                continue
            found.ends[record.sequence] = name, record.end
            if record.payload is None:
                found.places[record.sequence] = f"{folder.path / name} at byte {record.at}"
            else:
                found.payloads[record.sequence] = record.payload
    # Release 0.3 saves no checkpoint in a file, but it switches segments and writes the witness only after a sync.
    has_switched_segments = checkpoint.sequence > 1
    is_wiped = not found.is_recognized and (has_switched_segments or _has_only_ruined_witness(files))
    # A release that has saved one checkpoint of this cycle syncs the record at each, before the database names it.
    has_saved_checkpoint = checkpoint.cycle == reached.cycle
    if has_saved_checkpoint or is_wiped:
        found.synced = max(found.synced, checkpoint.sequence)
    if resumed.cycle == checkpoint.cycle:
        _require_start(found, resumed.sequence)
    return found


def _require_start(found: _FoundRecords, sequence: int) -> None:
    """Make the record `sequence` count as lost, unless it is the empty record of a start."""
    found.synced = max(found.synced, sequence)
    # An older copy may have an unsynced record that a power failure then removed, and whose number the start reused.
    if sequence in found.payloads and decode_payload(found.payloads[sequence]):
        del found.payloads[sequence]


def _has_only_ruined_witness(files: dict[str, bytes]) -> bool:
    """Return whether the witness has been written, although no file has an intact header any more."""
    if not files.get(WITNESS):
        return False
    return not any(record_at(data, at) for data in files.values() for at in range(0, len(data), BLOCK_BYTES))
