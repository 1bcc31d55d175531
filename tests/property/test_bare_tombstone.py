"""R149: the record that a purge proposes without the change function is the one that the function returns."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvclient.wire.values import TOMBSTONE, body_pack
from kvnode.core.model import dedup
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.operation import ANCHOR, identity_read
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Record
from kvnode.core.model.version import ballot_make
from kvnode.core.paxos import change

NOW_MS = 1_800_000_000_000
VERSION = ballot_make(timestamp_from_ms(1000), 1, 1, 1) + bytes(16)


def entry(series: int, result: int, deadline_ms: int) -> bytes:
    """Encode an outcome of a deduplication table."""
    return series.to_bytes(8) + bytes(8) + (1).to_bytes(8) + bytes([result]) + deadline_ms.to_bytes(8) + VERSION


@given(
    content=st.sampled_from([TOMBSTONE, TOMBSTONE, TOMBSTONE, b"\0value"]),
    outcomes=st.lists(st.tuples(st.sampled_from([dedup.REFUSED, dedup.FORGOTTEN]), st.integers(-2, 1)), max_size=3),
)
def test_the_shortcut_equals_an_anchor_round(content, outcomes) -> None:
    due_ms = NOW_MS - dedup.KEEP_AFTER_DEADLINE_MS
    table = b"".join(entry(at + 1, result, due_ms + late_ms) for at, (result, late_ms) in enumerate(outcomes))
    base, ballot = Record(body_pack(VERSION, 0, 1000, content), table), ballot_make(timestamp_from_ms(NOW_MS), 1, 1, 1)
    operation = identity_read(ANCHOR, 3, NOW_MS, 1.0, lambda result: None)
    record = change.apply(ballot, base, NO_ENTRY, [operation], NOW_MS).record
    is_bare = record.is_tombstone and not record.dedup_table
    assert change.bare_tombstone(ballot, base) == (record if is_bare else NO_RECORD)
