"""The shortcuts of the snapshot merge give the values of the general merge (R116)."""

from __future__ import annotations

from itertools import product

from kvclient.item import item_from_body
from kvclient.wire.values import NO_BALLOT, NO_BASE_BALLOT, body_pack
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, KeyState, Record, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong
from kvnode.server.coordinator.snapshots import snapshot_row
from kvnode.server.messages import SnapshotPage
from kvnode.tools.bulk.backup.replica_merge import Survivors
from kvnode.tools.bulk.backup.snapshot_merge import Merge

KEY = b"\0\0default\0k"
OLD, NEW = ballot_make(1, 1, 1, 1), ballot_make(2, 1, 1, 2)


def states() -> list[KeyState]:
    """Return every combination of a committed record, a proposal and an overlay entry, and a settled tombstone."""

    def record(ballot: bytes, content: bytes) -> Record:
        return Record(body_pack(version_strong(ballot, 0), 0, 1, content), b"")

    committed = [(NO_BALLOT, NO_RECORD, False), (OLD, record(OLD, b"\0old"), False), (OLD, record(OLD, b""), True)]
    accepted = [(NO_BALLOT, NO_RECORD), (NEW, record(NEW, b"\0new"))]
    entries = [
        entry_make(body_pack(version_eventual(base, 5, 1), 0, 1, content), absent=base == NO_BASE_BALLOT)
        for base, content in ((NO_BASE_BALLOT, b"\0first"), (NO_BASE_BALLOT, b""), (OLD, b"\0later"))
    ]
    return [
        KeyState(NO_BALLOT, *proposal, ballot, chosen, entry, is_settled and not proposal[0])
        for (ballot, chosen, is_settled), proposal, entry in product(committed, accepted, [NO_ENTRY, *entries])
    ]


def test_any_two_replicas_merge_as_in_a_salvage() -> None:
    for pair in product(states(), repeat=2):
        pages = {name: SnapshotPage(0, [snapshot_row(KEY, state)], 0) for name, state in zip("ab", pair, strict=True)}
        items, _ = Merge(0, lambda store: 2).add("ab", pages)
        expected = item_from_body("k", Survivors(pair).body())
        assert [item.raw for item in items["default"]] == ([expected.raw] if expected else [])
