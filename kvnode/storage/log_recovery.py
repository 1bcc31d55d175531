"""Read the write-ahead log after a crash, and tell a torn tail from damage (R46, R93).

A power failure can leave any mixture of old and new sectors in the records that were not yet synced. Recovery therefore
replays records in sequence order from the checkpoint, and stops at the first one that is not intact. That record was
unsynced, unless some header of the same generation says otherwise. In that case the log is damaged.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from kvnode.storage.errors import DamagedRow
from kvnode.storage.log_files import NAMES, SEGMENTS, LogFolder
from kvnode.storage.log_format import Checkpoint, Record, Rows, decode_payload, find_records, record_at


@dataclass(slots=True)
class _Contents:
    """What the log's files hold of one generation, from a checkpoint on."""

    payloads: dict[int, memoryview] = field(default_factory=dict)
    """The intact records by sequence number."""
    places: dict[int, str] = field(default_factory=dict)
    """The file and offset of each record whose header is intact and whose payload is not."""
    synced: int = 0
    """The last sequence number that is known to have been durable."""


def recover(folder: LogFolder, checkpoint: Checkpoint) -> Rows:
    """Return the latest rows of the records from `checkpoint` on. Raises DamagedRow if a synced record is missing."""
    files = _read(folder)
    newest = max(_first_records(files), key=lambda record: record.generation, default=None)
    if newest is not None and newest.generation > checkpoint.generation:
        raise DamagedRow(
            f"the write-ahead log in {folder.path} has generation {newest.generation}, but the database has only"
            f" reached generation {checkpoint.generation}, so acknowledged rows are missing"
        )
    if not checkpoint.sequence:
        return {}
    for name in NAMES:
        if name not in files:
            raise DamagedRow(f"the write-ahead log {folder.path / name} is missing")
    contents = _search(folder, files, checkpoint)
    rows: Rows = {}
    sequence = checkpoint.sequence
    while sequence in contents.payloads:
        rows.update(decode_payload(contents.payloads[sequence]))
        sequence += 1
    if sequence <= contents.synced:
        place = contents.places.get(sequence) or " or ".join(str(folder.path / name) for name in SEGMENTS)
        raise DamagedRow(
            f"the write-ahead log is damaged in {place}: record {sequence} is unreadable although all records up to"
            f" {contents.synced} were synced, so acknowledged rows are missing"
        )
    return rows


def salvage(folder: LogFolder, checkpoint: Checkpoint) -> tuple[Rows, int]:
    """Return the latest rows of all intact records from `checkpoint` on, and the number of lost records and files.

    If the checkpoint is older than the log, because its table file is damaged, start at the log's oldest segment.
    """
    files = _read(folder)
    firsts = _first_records(files)
    newest = max(firsts, key=lambda record: record.generation, default=None)
    if newest is not None and newest.generation > checkpoint.generation:
        starts = [record.sequence for record in firsts if record.generation == newest.generation and record.sequence]
        checkpoint = Checkpoint(newest.generation, newest.salt, min(starts, default=1))
    if not checkpoint.sequence:
        return {}, 0
    contents = _search(folder, files, checkpoint)
    rows: Rows = {}
    for sequence in sorted(contents.payloads):
        rows.update(decode_payload(contents.payloads[sequence]))
    synced = range(checkpoint.sequence, contents.synced + 1)
    lost = len(synced) - sum(sequence in synced for sequence in contents.payloads)
    return rows, lost or sum(name not in files for name in SEGMENTS)


def _read(folder: LogFolder) -> dict[str, bytes]:
    return {name: data for name in NAMES if (data := folder.read(name)) is not None}


def _first_records(files: dict[str, bytes]) -> list[Record]:
    return [record for data in files.values() if (record := record_at(data, 0)) is not None]


def _search(folder: LogFolder, files: dict[str, bytes], checkpoint: Checkpoint) -> _Contents:
    contents = _Contents()
    for name, data in files.items():
        for record in find_records(data, checkpoint.generation, checkpoint.salt):
            contents.synced = max(contents.synced, record.synced)
            if record.sequence < checkpoint.sequence:  # left over from an earlier use of the segment
                continue
            if record.payload is None:
                contents.places[record.sequence] = f"{folder.path / name} at byte {record.at}"
            else:
                contents.payloads[record.sequence] = record.payload
    return contents
