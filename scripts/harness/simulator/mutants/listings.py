"""Mutants of listings through the name index (R198, R200)."""

from __future__ import annotations

from kvclient.net.routing.routing_table import Table
from kvclient.ops.listings.scan_reader import ScanReader, _Stream
from kvclient.wire.values import body_is_absent
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import visible_body
from kvnode.server import messages as m
from kvnode.server.coordinator.page import PageReader
from kvnode.server.coordinator.partition_sets import PartitionSets
from kvnode.server.replica.gaps import Gaps, is_deleted
from kvnode.server.replica.row_scans import RowScans
from kvnode.server.storage.memory import MemoryEngine
from scripts.harness.simulator.patching import Patcher


def index_omits_tombstones(patch: Patcher) -> None:
    """Index only the rows that have a value on disk."""
    keys_by_name = MemoryEngine.keys_by_name

    def mutated(engine: MemoryEngine, start: bytes, end: bytes, reverse: bool, count: int, _: object) -> object:
        keys = keys_by_name(engine, start, end, reverse, len(engine.disk.keys))
        return keys and [key for key in keys if (row := engine.load(key)) and not is_deleted(row)][:count]

    patch.setattr(MemoryEngine, "keys_by_name", mutated)


def index_omits_unwritten_keys(patch: Patcher) -> None:
    """Leave out the committed keys whose first row has not reached the disk."""
    patch.setattr(RowScans, "_rowless_between", lambda scans, start, end: [])


def any_overwrite_counts_as_a_repeat(patch: Patcher) -> None:
    """List a key as decided if both its visible value and its proposal exist, although they differ."""
    may_hide = RowScans.may_hide

    def mutated(scans: RowScans, key: bytes, stored: KeyState) -> bool:
        register = scans._cache.get(key)
        state = stored if register is None else register.durable
        is_overwrite = not (body_is_absent(state.accepted.body) or body_is_absent(visible_body(state)))
        return may_hide(scans, key, stored) and not is_overwrite

    patch.setattr(RowScans, "may_hide", mutated)


def one_gap_stands_for_all(patch: Patcher) -> None:
    """Skip the names that lie in a gap of the first partition."""
    narrow = Gaps.narrow
    patch.setattr(Gaps, "narrow", lambda gaps, partitions, *bounds: narrow(gaps, partitions[:1], *bounds))


def checked_bitmap_outlives_its_ring(patch: Patcher) -> None:
    """Keep serving a set of partitions that was local in an earlier ring."""
    are_local = PartitionSets.are_local

    def mutated(sets: PartitionSets, scan: m.Scan) -> bool:
        sets._membership = sets._view.membership
        return are_local(sets, scan)

    patch.setattr(PartitionSets, "are_local", mutated)


def a_shared_limit_ends_the_listing(patch: Patcher) -> None:
    """Report that no keys follow a page that has reached a shared limit."""
    read = PageReader.read

    def mutated(reader: PageReader) -> int:
        more = read(reader)
        return m.NO_MORE if reader._shared_limit and more == m.MORE_AFTER_CURSOR else more

    patch.setattr(PageReader, "read", mutated)


def any_quorum_after_eventual_writes(patch: Patcher) -> None:
    """Leave out a node although it may have the only copy of the client's write."""
    planned = ScanReader._planned_streams

    def mutated(reader: ScanReader) -> list[_Stream]:
        reader.fits_any_quorum = True
        return planned(reader)

    patch.setattr(ScanReader, "_planned_streams", mutated)


def fallback_replaces_a_dead_replica(patch: Patcher) -> None:
    """Take the first N nodes that are not declared dead for the replicas of a partition."""
    patch.setattr(Table, "remaining", lambda table, partition, copies: copies)


def dead_replica_lowers_r_everywhere(patch: Patcher) -> None:
    """Read as few replicas of each partition as remain of any."""
    copies_of = ScanReader._copies_of

    def mutated(reader: ScanReader, _: int) -> int:
        reader._copies = min(copies_of(reader, group) for group in reader._groups)
        return reader._copies

    patch.setattr(ScanReader, "_copies_of", mutated)
