"""R5, R7, R8, R15: building ballots and versions, and comparing an overlay entry with a record."""

from __future__ import annotations

import pytest
from unit.core.builders import ballot, entry, eventual, timestamp, version

from kvclient.wire.values import BALLOT_BYTES, NO_BALLOT, NO_VERSION, Version, body_expires_ms, version_timestamp_ms
from kvnode.core.model.record import ENTRY_BODY_AT, Entry, expiry_ms
from kvnode.core.model.version import (
    BallotIssuer,
    ballot_greatest_at,
    ballot_make,
    ballot_text,
    ballot_timestamp,
    entry_counts,
    entry_is_above,
    entry_timestamp,
    entry_visible,
    version_eventual,
    version_fold,
    version_text,
    version_timestamp,
)


def test_the_greatest_ballot_of_a_time_covers_that_time_and_no_later_one() -> None:
    """R11."""
    covering = ballot_greatest_at(timestamp(3))
    assert len(covering) == BALLOT_BYTES
    assert covering >= ballot_make(timestamp(3), 2**64 - 1, 2**32 - 1, 2**64 - 1)
    assert covering < ballot_make(timestamp(4), 0, 0, 0)


def test_an_issuer_makes_the_same_ballots_as_ballot_make() -> None:
    node_id, incarnation, time = 2**64 - 2, 2**32 - 3, 2**63 - 4
    issuer = BallotIssuer(node_id, incarnation)
    first = issuer.issue(time, NO_BALLOT)
    assert [first, issuer.follow(first)] == [ballot_make(time, node_id, incarnation, number) for number in (1, 2)]


@pytest.mark.parametrize("expires_at_ms", [0, 1, 2**63 + 5])
def test_the_fast_readers_of_times_agree_with_the_general_ones(expires_at_ms: int) -> None:
    held = entry(1, 2, expires_at_ms=expires_at_ms)
    assert expiry_ms(held, ENTRY_BODY_AT) == body_expires_ms(held, ENTRY_BODY_AT) == expires_at_ms
    assert entry_timestamp(held) == version_timestamp(eventual(1, 2)) == timestamp(2)
    assert version_timestamp_ms(version_eventual(NO_BALLOT, 0x0102_0304_0506_0708, 9)) == 0x0102_0304_0506


def test_ballots_are_unique_even_if_the_clock_stops() -> None:
    """R5: the issue number counts every ballot, `next` included."""
    issuer = BallotIssuer(5, 3)
    made = []
    for _ in range(50):
        made.append(issuer.issue(100, NO_BALLOT))
        made.append(issuer.follow(made[-1]))
    assert len(set(made)) == 100


@pytest.mark.parametrize(("time", "issued"), [(10, 1001), (2000, 2000)])
def test_an_issued_ballot_exceeds_the_one_seen_without_waiting_for_the_clock(time: int, issued: int) -> None:
    """R5: it is one counter step greater, unless the clock is further ahead."""
    seen = ballot_make(1000, 2**64 - 1, 2**32 - 1, 2**64 - 1)
    made = BallotIssuer(1, 1).issue(time, seen)
    assert made > seen
    assert ballot_timestamp(made) == issued


def test_the_following_ballot_is_greater_and_has_the_same_time() -> None:
    """R16."""
    issuer = BallotIssuer(1, 1)
    made = issuer.issue(7, NO_BALLOT)
    next_ballot = issuer.follow(made)
    assert next_ballot > made
    assert ballot_timestamp(next_ballot) == 7
    assert next_ballot < BallotIssuer(2, 1).issue(7, NO_BALLOT), "no other node's ballot of the same time lies between"


def test_versions_increase_within_a_batch_and_an_eventual_write_follows_them() -> None:
    """R7."""
    batch = [version(3, index) for index in range(3)]
    assert batch == sorted(set(batch))
    assert version_eventual(ballot(3), 1, 0) > batch[-1]
    assert version_eventual(ballot(3), timestamp(10**5), 2**64 - 1) < version(4)


# -- entry_counts (R15)

FOLDED = version_fold(version(3), eventual(3, 5))
"""A folded record has the entry's timestamp, so the entry takes effect at most once."""


@pytest.mark.parametrize(
    ("made", "base", "base_is_absent", "counts"),
    [
        (entry(3, 1), version(3), False, True),
        (entry(3, 1), version(3, 2), False, True),
        (entry(2, 99), version(3), False, False),  # superseded
        (entry(4, 99), version(3), False, False),  # the round is stale
        (entry(3, 4), FOLDED, False, False),
        (entry(3, 5), FOLDED, False, False),
        (entry(3, 6), FOLDED, False, True),
        (entry(0, 1), NO_VERSION, True, True),
        (entry(2, 1), NO_VERSION, True, False),
        (entry(0, 1, absent=False), NO_VERSION, False, False),
        (entry(0, 1), version(3), True, True),  # a settled tombstone (R38)
        (entry(0, 1), version(3), False, False),
    ],
)
def test_an_entry_applies_only_to_the_base_that_it_had_seen(
    made: Entry, base: Version, base_is_absent: bool, counts: bool
) -> None:
    """R15."""
    assert entry_counts(made, base, base_is_absent) is counts


# -- entry_is_above (R15)


def test_an_entry_with_a_greater_base_ballot_is_above_the_base() -> None:
    """R15."""
    assert entry_is_above(entry(4, 1), version(3))
    assert entry_is_above(entry(4, 1), NO_VERSION)
    assert not entry_is_above(entry(3, 1), version(3))
    assert not entry_is_above(entry(2, 99), version(3))
    assert not entry_is_above(entry(0, 99), NO_VERSION)


# -- entry_visible (R8)


@pytest.mark.parametrize(
    ("made", "committed", "is_settled", "is_shown"),
    [
        (entry(4, 1), version(3), False, True),
        (entry(3, 1), version(3), False, True),
        (entry(0, 1), NO_VERSION, False, True),
        (entry(2, 10**4), version(3), False, False),
        (entry(0, 10**4), version(3), False, False),
        (entry(3, 5), FOLDED, False, False),
        (entry(0, 1), version(3), True, True),
        (entry(2, 1), version(3), True, True),
    ],
)
def test_an_entry_is_visible_if_it_had_seen_the_record_or_follows_a_settled_tombstone(
    made: Entry, committed: Version, is_settled: bool, is_shown: bool
) -> None:
    """R8, R38, C4: no timestamp, however late, lets an entry beat a strong write that it had not seen."""
    assert entry_visible(made, committed, is_settled) is is_shown


# -- Formatting


def test_ballots_and_versions_are_formatted_with_a_dash_for_none() -> None:
    assert ballot_text(NO_BALLOT) == version_text(NO_VERSION) == "-"
    assert ballot_text(ballot_make((5 << 16) + 2, 10, 3, 4)) == "5.2@000000000000000a/3#4"
    assert ballot_text(ballot_greatest_at((5 << 16) + 2)) == "up to 5.2"
    assert version_text(version(1, 4)).endswith(" + 4")
    assert version_text(eventual(0, 1)).startswith("no strong change + ")
