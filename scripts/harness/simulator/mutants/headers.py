"""Mutants of the headers in the name index, and of the scans that they confirm (R252, R253)."""

from __future__ import annotations

from kvclient.ops.listings import agreement, scan_reader
from kvclient.ops.listings.own_writes import Row
from kvnode.server.replica.row_scans import RowScans
from kvnode.server.storage import name_codec
from kvnode.server.storage.memory import MemoryDisk
from scripts.harness.simulator.patching import Patcher


def header_survives_a_write(patch: Patcher) -> None:
    """Leave an entry that has a header as it is when its row changes."""
    index = MemoryDisk._index

    def mutated(disk: MemoryDisk, key: bytes, row: bytes | None) -> None:
        if row is None or not any(map(disk.headers.get, name_codec.entries([key]))):
            index(disk, key, row)

    patch.setattr(MemoryDisk, "_index", mutated)


def _disregard_in_register(patch: Patcher, field: str) -> None:
    is_as_stored = RowScans.is_as_stored
    patch.setattr(
        RowScans,
        "is_as_stored",
        lambda scans, key: bool(getattr(scans._cache.get(key), field, False)) or is_as_stored(scans, key),
    )


def header_shows_an_unsynced_write(patch: Patcher) -> None:
    """Use the header of a row that is being written."""
    _disregard_in_register(patch, "pins")


def header_skips_recovery(patch: Patcher) -> None:
    """Use the header of a key whose writes the node may have missed."""
    _disregard_in_register(patch, "needs_recovery")


def header_shows_an_unsynced_repair(patch: Patcher) -> None:
    """Use the header of a row that repair or streaming is inserting."""
    is_as_stored = RowScans.is_as_stored
    patch.setattr(RowScans, "is_as_stored", lambda scans, key: key in scans._arriving or is_as_stored(scans, key))


def header_hides_a_delta(patch: Patcher) -> None:
    """Use the header of a row whose latest change is stored beside it."""
    is_as_stored = RowScans.is_as_stored
    patch.setattr(RowScans, "is_as_stored", lambda scans, key: key in scans._deltas.held or is_as_stored(scans, key))


def any_header_confirms(patch: Patcher) -> None:
    """Return a value if the confirming node lists its key, whatever the version."""
    patch.setattr(agreement, "_is_confirmed", lambda body, header: bool(header))


def key_with_only_a_header_is_omitted(patch: Patcher) -> None:
    """List only the keys for which a node has sent a value."""

    def mutated(rows: list[Row], headers: list[Row], reverse: bool) -> list[Row]:
        return [row for row in agreement.confirm(rows, headers, reverse) if row[0] in dict(rows)]

    patch.setattr(scan_reader, "confirm", mutated)


def header_is_returned_as_a_value(patch: Patcher) -> None:
    """Take the header of a key for which no node has sent a value."""

    def mutated(rows: list[Row], headers: list[Row], reverse: bool) -> list[Row]:
        return agreement.confirm(sorted(dict(headers + rows).items(), reverse=reverse), headers, reverse)

    patch.setattr(scan_reader, "confirm", mutated)
