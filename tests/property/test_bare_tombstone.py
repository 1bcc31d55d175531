"""R149, R255: the purge's own round proposes the record that an ordinary round proposes after the same promises."""

from __future__ import annotations

import itertools

from kvclient.wire.values import NO_BALLOT, TOMBSTONE, body_pack
from kvnode.core.model import dedup
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.operation import ANCHOR, identity_read
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, KeyState, Record
from kvnode.core.model.version import PURGE_PLACEHOLDER, ballot_make
from kvnode.core.paxos import change
from kvnode.core.paxos.proposer import Next, ReplicaState, Round
from kvnode.core.quorum import Quorums, Voters

NOW_MS = 1_800_000_000_000
OLD, NEWER, BALLOT, NEXT = (ballot_make(timestamp_from_ms(at), 1, 1, 1) for at in (1000, 2000, NOW_MS, NOW_MS + 1))
VERSION = OLD + bytes(16)
CONTENTS = [(TOMBSTONE, 0), (b"\0value", 0), (b"\0value", NOW_MS), (b"\0value", NOW_MS + 1)]


def outcome(result: int, late_ms: int) -> bytes:
    """Encode an outcome of a deduplication table, which may be dropped `late_ms` after the round's ballot."""
    deadline_ms = NOW_MS - dedup.KEEP_AFTER_DEADLINE_MS + late_ms
    return (1).to_bytes(8) + bytes(8) + (1).to_bytes(8) + bytes([result]) + deadline_ms.to_bytes(8) + VERSION


def states() -> list[KeyState]:
    """Return each combination of a committed record and an eventual write."""
    tables = [b"", *(outcome(result, late_ms) for result in (dedup.REFUSED, dedup.FORGOTTEN) for late_ms in (-1, 0, 1))]
    bodies = [PURGE_PLACEHOLDER, *(body_pack(VERSION, expires_ms, 1000, content) for content, expires_ms in CONTENTS)]
    records = [NO_RECORD, *itertools.starmap(Record, itertools.product(bodies, tables))]
    entries = [NO_ENTRY] + [
        bytes([flags]) + body_pack(base + (5).to_bytes(16), expires_ms, 1000, content)
        for flags, base, (content, expires_ms) in itertools.product((0, 1), (bytes(len(OLD)), OLD, NEWER), CONTENTS)
    ]
    return [
        KeyState(NO_BALLOT, NO_BALLOT, NO_RECORD, OLD if record.body else NO_BALLOT, record, entry, False)
        for record, entry in itertools.product(records, entries)
    ]


def proposed(state: KeyState) -> Record:
    operation = identity_read(ANCHOR, 0, NOW_MS, 1.0, lambda result: None)
    round_ = Round(BALLOT, NEXT, [operation], Voters(0b1, Quorums(1, 1, 1)))
    promise = ReplicaState(
        NO_BALLOT, NO_RECORD, state.committed_ballot, state.committed, state.overlay, False, NO_BALLOT
    )
    return round_.record if round_.on_promise(0, promise, NOW_MS) is Next.PROPOSE else NO_RECORD


def test_the_record_is_that_of_an_ordinary_round() -> None:
    bare = [(state, record) for state in states() if (record := change.bare_tombstone(BALLOT, state)).body]
    assert [state for state, record in bare if record != proposed(state)] == []
    assert all(record.is_tombstone and not record.dedup_table for _, record in bare)
    assert {(bool(state.overlay), state.committed.is_tombstone) for state, _ in bare} == set(
        itertools.product((False, True), repeat=2)
    )
