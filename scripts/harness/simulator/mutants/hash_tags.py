"""Mutants of hash tags and of ranges (R161-R164)."""

from __future__ import annotations

from kvclient.net.routing.router import Router
from kvnode.core import store_record
from kvnode.server.cluster import view
from kvnode.server.coordinator.page import PageReader
from kvnode.server.coordinator.scan import Scans
from kvnode.server.replica.live_rows import LiveRows
from scripts.harness.simulator.patching import Patcher


def reverse_scan_reads_partitions_forwards(patch: Patcher) -> None:
    """Merge the partitions in descending order, but read each in ascending order."""
    patch.setattr(LiveRows, "rows_reversed", LiveRows.rows)
    patch.setattr(PageReader, "_read_by_name", lambda reader, start, end: None)


def nodes_hash_whole_keys(patch: Patcher) -> None:
    """Place keys by their whole names, while clients read one partition for a tag."""
    patch.setattr(view, "tag_name", lambda name: b"")


def client_routes_by_whole_keys(patch: Patcher) -> None:
    """Choose the node for a request by the key's whole name, ignoring its tag."""
    patch.setattr(Router, "_placing_hash", lambda router, name, hashed: hashed)


def hash_tags_change_like_a_ttl(patch: Patcher) -> None:
    """Change the setting without a fence, and without looking for data."""
    patch.setattr(store_record, "LAYOUT_KEYS", ("type",))


def fence_admits_reads(patch: Patcher) -> None:
    """Hold only the writes of a store whose keys are about to move."""
    patch.setattr(view.View, "is_fenced", lambda self, store: False)


def stale_row_key_has_replicas(patch: Patcher) -> None:
    """Treat a row key with the former partition number like the current one."""
    patch.setattr(view, "_without_replicas", lambda placement: placement)


def scan_of_one_partition_confirms_no_ring(patch: Patcher) -> None:
    """Serve a complete scan of one partition in any ring."""
    patch.setattr(Scans, "_is_confirmed_by_client", lambda scans, scan: len(scan.partitions) == 1)
