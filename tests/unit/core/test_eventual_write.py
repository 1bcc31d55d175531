"""The version of an eventual write, and the cases in which it could be hidden or revive a key (R7, R37, R38, R224)."""

from __future__ import annotations

import pytest
from unit.core.builders import (
    MS,
    ballot,
    body,
    entry,
    eventual,
    holding,
    key_state,
    locked,
    record,
    register,
    set_with,
    version,
)

from kvclient.wire.values import NO_VERSION, Version
from kvclient.wire.write_flags import CONVERTED_SEQUENCE
from kvnode.core.eventual_write import (
    is_contested,
    is_overtaken,
    is_past,
    is_stale,
    may_be_hidden,
    new_version,
    round_trip_s_max,
)
from kvnode.core.model import dedup
from kvnode.core.model.hlc import HybridClock
from kvnode.core.model.record import NO_RECORD, KeyState, Record
from kvnode.core.model.version import PURGE_PLACEHOLDER, version_base_ballot, version_initial

PLACEHOLDER = Record(PURGE_PLACEHOLDER, b"")
TOMBSTONE = key_state(committed=3, value=b"")
SETTLED = key_state(committed=3, value=b"", settled=True)
FOLDED = Record(body(b"v", eventual(base=3, at=9)), b"")
"""An eventual write from a clock that is ahead, which a round has merged into the record."""


def next_version(state: KeyState, token: Version = NO_VERSION) -> tuple[Version, bool]:
    return new_version(state, token, HybridClock(max_offset_ms=500), now_ms=MS)


@pytest.mark.parametrize("state", [holding(FOLDED, at=4), holding(record(3), proposed=FOLDED)])
def test_a_write_exceeds_a_folded_write_whatever_the_clock_says(state):
    assert next_version(state)[0] > FOLDED.version


@pytest.mark.parametrize("is_absent", [False, True])
def test_a_write_builds_on_an_entry_whose_strong_write_this_replica_has_missed(is_absent):
    made, was_absent = next_version(key_state(committed=3, overlay=entry(base=5, at=1, absent=is_absent)))
    assert made > eventual(base=5, at=1)
    assert was_absent is is_absent


@pytest.mark.parametrize(
    "state",
    [SETTLED, SETTLED._replace(overlay=entry(3, at=1, absent=False)), key_state(overlay=entry(0, at=1, absent=False))],
    ids=["settled", "settled with an entry", "no record"],
)
def test_a_write_without_a_record_or_on_a_settled_tombstone_creates_the_key(state):
    """Otherwise a replica that has purged the tombstone would never merge the write into its record."""
    assert next_version(state)[1]


def test_a_write_on_a_placeholder_exceeds_its_tombstone_and_stays_below_a_pending_transaction():
    assert version_base_ballot(next_version(holding(PLACEHOLDER, at=5))[0]) == ballot(5)
    pending = record(4)
    assert version(3) < next_version(holding(locked(PLACEHOLDER, pending.body), at=5))[0] < pending.version


def test_a_token_may_be_used_once_no_later_strong_write_can_fall_below_it():
    token = eventual(base=4, at=1)
    assert is_past(token, register(key_state(committed=4)))
    assert is_past(token, register(floor=4))
    # The proposal at ballot 4 may yet be abandoned, and the record of ballot 3 would then be current.
    assert not is_past(token, register(key_state(committed=3), promised=5))


def test_only_a_later_strong_write_that_is_not_settled_overtakes_a_version():
    states = [key_state(), key_state(committed=2), TOMBSTONE, SETTLED]
    assert [is_overtaken(eventual(base=2, at=1), state) for state in states] == [False, False, True, False]


def converted(written: Record, outcome: Version) -> Record:
    """Return `written` with the outcome of a converted write that got the version `outcome`."""
    table = dedup.DedupTable()
    sequence = CONVERTED_SEQUENCE + 1
    table.record(b"c" * 8, sequence, sequence, dedup.completed(dedup.APPLIED, MS, MS + 5000, outcome))
    return Record(written.body, table.encode())


TEA = Record(set_with("tea", at=1), b"")
TEA_AND_MILK = Record(set_with("milk", at=2, base=TEA.body), b"")
CONTESTS = {
    "the write's own base": (holding(record(3)), False),
    "a later commit": (holding(record(4), at=4), True),
    "a proposed write": (holding(record(3), proposed=record(4)), True),
    "a proposed fold": (holding(record(3), proposed=FOLDED), False),
    "a proposed placeholder": (holding(NO_RECORD, proposed=PLACEHOLDER), False),
    "an intent whose resolution is only proposed": (holding(locked(record(3), b"w" * 70), proposed=record(3)), True),
    "a converted write": (holding(record(3), proposed=converted(record(4), version(4))), False),
    "a write after a converted one": (holding(record(3), proposed=converted(record(4), version(3))), True),
    "a CRDT's operation after a converted one": (holding(TEA, proposed=converted(TEA_AND_MILK, TEA.version)), True),
}


@pytest.mark.parametrize("case", CONTESTS)
def test_a_write_is_contested_exactly_if_a_strong_write_could_hide_it(case):
    state, is_expected = CONTESTS[case]
    assert is_contested(state, eventual(base=3, at=1), now_ms=MS) is is_expected


@pytest.mark.parametrize(("timeout_s", "longest_s"), [(0.6, 0.2), (3.0, 0.45), (16.0, 1.0)])
def test_a_write_is_converted_whenever_its_timeout_leaves_room_for_a_round(timeout_s, longest_s):
    assert round_trip_s_max(timeout_s) == pytest.approx(longest_s)


PURGES = {
    "a settled tombstone": (SETTLED, 0, True),
    "a placeholder": (holding(PLACEHOLDER), 0, True),
    "a placeholder that all replicas have": (holding(PLACEHOLDER)._replace(settled=True), 0, False),
    "a tombstone in its grace period": (TOMBSTONE, 0, False),
    "an entry beside the tombstone": (SETTLED._replace(overlay=entry(base=0, at=2)), 0, False),
    "a write with a strong base": (SETTLED, 2, False),
    "a tombstone below the write": (holding(Record(body(b"", eventual(0, 0)), b""))._replace(settled=True), 0, False),
}


@pytest.mark.parametrize("case", PURGES)
def test_a_write_may_be_hidden_only_while_another_replica_may_hold_a_greater_tombstone(case):
    state, base, is_expected = PURGES[case]
    assert may_be_hidden(state, eventual(base, at=1)) is is_expected


OLD_WRITES = {
    "an absent key": (key_state(), 0, True),
    "a settled tombstone": (SETTLED, 2, True),
    "a placeholder": (holding(PLACEHOLDER), 0, True),
    "a computed value": (holding(Record(body(b"v", version_initial(MS)), b"")), 0, True),
    "a record below the write's base": (key_state(committed=3), 4, True),
    "the write's own base": (key_state(committed=3), 3, False),
    "a later record": (key_state(committed=3), 2, False),
}


@pytest.mark.parametrize("case", OLD_WRITES)
def test_a_write_older_than_the_grace_period_is_rejected_wherever_it_could_revive_a_purged_key(case):
    state, base, is_expected = OLD_WRITES[case]
    assert is_stale(state, eventual(base, at=1), age_ms=101, grace_ms=100) is is_expected
    assert not is_stale(state, eventual(base, at=1), age_ms=100, grace_ms=100)
