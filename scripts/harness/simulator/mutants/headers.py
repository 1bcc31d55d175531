"""Mutants of the headers in the name index, and of the scans that they confirm (R252, R253)."""

from __future__ import annotations

from kvclient.ops.listings import agreement, scan_reader
from kvclient.ops.listings.own_writes import Row
from kvclient.wire.values import BODY_HEADER_BYTES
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


def any_version_confirms(patch: Patcher) -> None:
    """Return a value if the other replicas list its key, whatever their versions."""
    patch.setattr(agreement, "_agreed", lambda one, other: max(one, other, key=len))


def key_without_a_value_is_omitted(patch: Patcher) -> None:
    """List only the keys for which a node has sent a value."""

    def mutated(parts: list[list[Row]], copies: int, reverse: bool) -> list[Row]:
        sent = {key for part in parts for key, body in part if len(body) != BODY_HEADER_BYTES}
        return [row for row in agreement.merge_confirmed(parts, copies, reverse) if row[0] in sent]

    patch.setattr(scan_reader, "merge_confirmed", mutated)


def confirmation_is_returned_as_a_value(patch: Patcher) -> None:
    """Return the shorter of two bodies that agree."""
    agreed = agreement._agreed
    patch.setattr(agreement, "_agreed", lambda one, other: agreed(one, other) and min(one, other) + b"\0")
