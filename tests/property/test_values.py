"""R5-R8, R20, R23: encoded values sort in protocol order, round-trip, and are rejected when malformed."""

from __future__ import annotations

import struct
from contextlib import nullcontext
from itertools import product

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from kvclient.wire.integers import INTEGER_MAX, INTEGER_MIN, integer_content, parse_integer, split_sum, with_sum
from kvclient.wire.values import (
    BALLOT_BYTES,
    NO_BALLOT,
    VERSION_BYTES,
    Ballot,
    Version,
    body_content,
    body_pack,
    body_times,
    body_version,
    format_etag,
    parse_etag,
)
from kvnode.core.model.dedup import ADDED, DedupTable, completed
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, NO_RECORD, Entry, KeyState, Record, entry_make
from kvnode.core.model.version import (
    ballot_make,
    ballot_timestamp,
    entry_counts,
    entry_is_above,
    entry_visible,
    version_base_ballot,
    version_eventual,
    version_fold,
    version_strong,
    version_timestamp,
)
from kvnode.core.paxos.quorum_read import Evidence, FastRead
from kvnode.core.paxos.register import Digest, digests_agree, make_digest
from kvnode.core.quorum import Quorums

U64 = st.integers(0, 2**64 - 1)
SMALL = st.integers(0, 3)
PARTS = st.tuples(U64, U64, st.integers(0, 2**32 - 1), U64)
CLOSE_PARTS = st.tuples(SMALL, SMALL, SMALL, SMALL)
BALLOTS = st.one_of(PARTS, CLOSE_PARTS).map(lambda parts: ballot_make(*parts))
CLOSE_BALLOTS = st.integers(1, 4).map(lambda number: ballot_make(number, 1, 1, number))
STAMPS = st.integers(1, 4)


def versions(
    ballots: st.SearchStrategy[Ballot] = BALLOTS, stamps: st.SearchStrategy[int] = U64
) -> st.SearchStrategy[Version]:
    strong = st.builds(version_strong, ballots, st.integers(0, 3))
    return st.one_of(strong, st.builds(version_eventual, st.one_of(ballots, st.just(NO_BALLOT)), stamps, stamps))


CLOSE_VERSIONS = versions(CLOSE_BALLOTS, STAMPS)
ENTRIES = st.builds(
    lambda ballot, timestamp, absent: entry_make(
        body_pack(version_eventual(ballot, timestamp, 1), 0, 0, b"\x00e"), absent=absent
    ),
    st.one_of(CLOSE_BALLOTS, st.just(NO_BALLOT)),
    STAMPS,
    st.booleans(),
)


@st.composite
def key_states(draw: st.DrawFn) -> KeyState:
    """Generate a valid key state: the accepted ballot is above the committed one, and each ballot has its record."""
    key_state = EMPTY_KEY_STATE
    committed = draw(st.one_of(st.just(NO_BALLOT), CLOSE_BALLOTS))
    accepted = draw(st.one_of(st.just(NO_BALLOT), CLOSE_BALLOTS))

    def record(ballot: Ballot) -> Record:
        return Record(body_pack(version_strong(ballot, 0), 0, 0, b"\x00v"), b"") if ballot else NO_RECORD

    if accepted <= committed:
        accepted = NO_BALLOT
    return key_state._replace(
        accepted_ballot=accepted,
        accepted=record(accepted),
        committed_ballot=committed,
        committed=record(committed),
        overlay=draw(st.one_of(st.just(NO_ENTRY), ENTRIES)),
        settled=bool(committed) and draw(st.booleans()),
    )


# -- Ballots and versions


@given(st.one_of(PARTS, CLOSE_PARTS), st.one_of(PARTS, CLOSE_PARTS))
def test_ballots_sort_bytewise_in_the_order_of_their_fields(one: tuple[int, ...], two: tuple[int, ...]) -> None:
    """R5."""
    assert (ballot_make(*one) < ballot_make(*two)) == (one < two)  # type: ignore[arg-type]
    assert (ballot_make(*one) == ballot_make(*two)) == (one == two)  # type: ignore[arg-type]
    assert ballot_timestamp(ballot_make(*one)) == one[0]  # type: ignore[arg-type]


@given(BALLOTS, U64, U64, BALLOTS, U64, U64)
def test_versions_sort_by_base_ballot_then_timestamp_then_node(
    ballot: Ballot, timestamp: int, node: int, other: Ballot, other_stamp: int, other_node: int
) -> None:
    """R7."""
    one, two = version_eventual(ballot, timestamp, node), version_eventual(other, other_stamp, other_node)
    assert (one < two) == ((ballot, timestamp, node) < (other, other_stamp, other_node))
    assert (version_base_ballot(one), version_timestamp(one)) == (ballot, timestamp)


@given(versions(), versions())
def test_a_fold_has_the_greater_base_ballot_and_the_entrys_timestamp(base: Version, entry: Version) -> None:
    """R7: an entry's base ballot is greater only if it refers to a purged tombstone, and the fold then keeps it."""
    folded = version_fold(base, entry)
    assert version_base_ballot(folded) == max(version_base_ballot(base), version_base_ballot(entry))
    assert folded[BALLOT_BYTES:] == entry[BALLOT_BYTES:]
    if version_base_ballot(entry) <= version_base_ballot(base):
        assert (folded > base) == (entry[BALLOT_BYTES:] > base[BALLOT_BYTES:])
    assert folded >= entry


@given(ENTRIES, CLOSE_VERSIONS)
def test_an_entry_is_exactly_one_of_applicable_superseded_or_ahead_of_the_base(entry: Entry, base: Version) -> None:
    """R15."""
    counts, is_above = entry_counts(entry, base, False), entry_is_above(entry, base)
    assert not (counts and is_above)
    assert entry_visible(entry, base, False) == (counts or is_above), "visibility (R8) must match folding (R15)"


@given(ENTRIES, CLOSE_VERSIONS)
def test_an_entry_never_applies_to_its_own_fold(entry: Entry, base: Version) -> None:
    """R7, R15: an eventual write takes effect at most once."""
    assert not entry_counts(entry, version_fold(base, Version(entry[1:45])), False)


# -- ETags


@given(versions())
def test_an_etag_round_trips_and_needs_no_quoting(version: Version) -> None:
    """R7."""
    etag = format_etag(version)
    assert parse_etag(etag) == version
    assert etag.replace("-", "").replace("_", "").isalnum()


@pytest.mark.slow
@given(st.one_of(st.text(), st.binary(max_size=90).map(lambda raw: raw.decode("latin-1"))))
def test_parsing_arbitrary_text_as_an_etag_never_raises(text: str) -> None:
    """An ETag that cannot be parsed is a mismatch, not an error."""
    version = parse_etag(text)
    assert version is None or format_etag(version) == text


@given(versions(), st.data())
def test_a_damaged_etag_never_parses_to_the_same_version(version: Version, data: st.DataObject) -> None:
    etag = format_etag(version)
    at = data.draw(st.integers(0, len(etag) - 1))
    damaged = etag[:at] + data.draw(st.characters(codec="ascii")) + etag[at + 1 :]
    assume(damaged != etag)
    assert parse_etag(damaged) != version


@given(versions(), st.sampled_from(["=", "==", "\n", " ", "A"]))
def test_an_etag_with_extra_characters_does_not_parse(version: Version, more: str) -> None:
    assert parse_etag(format_etag(version) + more) is None
    assert parse_etag(more + format_etag(version)) is None


@given(versions(), U64, U64, st.binary(max_size=50))
def test_a_body_round_trips(version: Version, expires_ms: int, created_ms: int, content: bytes) -> None:
    """R6, R63."""
    body = body_pack(version, expires_ms, created_ms, content)
    assert (body_version(body), body_times(body), body_content(body)) == (version, (expires_ms, created_ms), content)


# -- Digests


@given(key_states(), st.one_of(st.just(NO_BALLOT), CLOSE_BALLOTS))
def test_a_digest_round_trips(key_state: KeyState, floor: Ballot) -> None:
    """R20."""
    digest = Digest(make_digest(key_state, floor))
    assert digest.accepted_ballot == key_state.accepted_ballot
    assert digest.accepted_version == key_state.accepted.version
    assert digest.committed_ballot == key_state.committed_ballot
    assert digest.committed_version == key_state.committed.version
    assert digest.overlay_version == key_state.overlay[1:45]
    assert digest.overlay_flags == (key_state.overlay[0] if key_state.overlay else 0)
    assert digest.is_settled == key_state.settled
    assert digest.greatest == max(key_state.accepted_ballot, key_state.committed_ballot)
    assert digest.floor == (NO_BALLOT if digest.greatest else floor), "only absent keys have a floor (R36)"


@given(st.binary(max_size=260))
def test_a_malformed_digest_raises_only_value_error(encoded: bytes) -> None:
    try:
        digest = Digest(encoded)
    except ValueError:
        return
    sizes = {len(digest.accepted_ballot), len(digest.committed_ballot), len(digest.floor)}
    assert sizes <= {0, BALLOT_BYTES}


@given(key_states(), st.data())
def test_a_truncated_or_extended_digest_is_rejected(key_state: KeyState, data: st.DataObject) -> None:
    encoded = make_digest(key_state, NO_BALLOT)
    cut = data.draw(st.integers(0, len(encoded) - 1))
    for malformed in (encoded[:cut], encoded + b"\x00"):
        with pytest.raises(ValueError, match="digest"):
            Digest(malformed)


@given(CLOSE_BALLOTS, key_states(), key_states())
def test_digests_agree_implies_that_a_fast_read_proves_the_same_ballot(
    ballot: Ballot, one: KeyState, other: KeyState
) -> None:
    """R20: the optimized check is equivalent to the general one. Random states rarely agree, so two are built to."""
    record = Record(body_pack(version_strong(ballot, 0), 0, 0, b"\x00v"), b"")
    committed = EMPTY_KEY_STATE._replace(committed_ballot=ballot, committed=record)
    accepted = EMPTY_KEY_STATE._replace(accepted_ballot=ballot, accepted=record)
    digests = [make_digest(state, NO_BALLOT) for state in (committed, accepted, one, other)]
    agreeing = [pair for pair in product(digests, repeat=2) if digests_agree(*pair)]
    assert (digests[0], digests[1]) in agreeing
    for first, second in agreeing:
        read = FastRead(Quorums(3, 2, 2))
        read.on_digest(0, first)
        assert read.on_digest(1, second) is Evidence.PROVED
        assert read.ballot == first[1 : 1 + BALLOT_BYTES]
        assert read.laggards == []


@given(
    st.lists(key_states(), min_size=3, max_size=3),
    st.permutations(range(3)),
    st.one_of(st.just(NO_BALLOT), CLOSE_BALLOTS),
)
def test_the_result_of_a_fast_read_does_not_depend_on_reply_order(
    states: list[KeyState], order: list[int], floor: Ballot
) -> None:
    """R20: the digests are evaluated after all replicas have replied."""
    for key_state in states:  # Replica states may differ, but a ballot always has the same record.
        assume(
            not key_state.committed_ballot
            or key_state.committed.version == version_strong(key_state.committed_ballot, 0)
        )
    readings = []
    for sequence in (range(3), order):
        read = FastRead(Quorums(3, 1, 3), needed=3)
        for replica in sequence:
            reading = read.on_digest(replica, make_digest(states[replica], floor))
        readings.append((reading, read.ballot, sorted(read.laggards)))
    assert readings[0] == readings[1]


# -- Deduplication tables

OPERATIONS = st.lists(
    st.tuples(
        st.sampled_from([b"session1", b"session2", b"\x00" * 8]),
        st.integers(0, 5),
        st.integers(0, 8),
        st.sampled_from([1, 2, 3, 4]),
        st.integers(0, 200_000),
        CLOSE_VERSIONS,
    ),
    max_size=30,
    unique_by=lambda drawn: (drawn[0], drawn[2]),  # An operation has a single deadline (R24).
)


def make_table(operations: list[tuple[bytes, int, int, int, int, Version]]) -> DedupTable:
    dedup_table = DedupTable()
    for series, first_incomplete, sequence, result, deadline_ms, version in operations:
        if not dedup_table.is_acknowledged(series, sequence):
            dedup_table.record(
                series, min(first_incomplete, sequence), sequence, completed(result, 1, deadline_ms, version)
            )
        dedup_table.invariants()
    return dedup_table


@given(OPERATIONS)
def test_a_dedup_table_round_trips(operations: list[tuple[bytes, int, int, int, int, Version]]) -> None:
    """R23."""
    dedup_table = make_table(operations)
    again = DedupTable.decode(dedup_table.encode())
    again.invariants()
    assert again.encode() == dedup_table.encode()
    assert again.size == dedup_table.size
    for series, _, sequence, *_ in operations:
        assert again.find(series, sequence) == dedup_table.find(series, sequence)
        assert again.is_acknowledged(series, sequence) == dedup_table.is_acknowledged(series, sequence)


@given(st.integers(INTEGER_MIN, INTEGER_MAX), st.integers(0, 65_535), st.integers(1, (1 << 48) - 1))
def test_a_dedup_entry_preserves_the_sum_and_version_of_an_add(total: int, index: int, issued_ms: int) -> None:
    """R72."""
    version = version_strong(ballot_make(issued_ms << 16, (1 << 64) - 1, (1 << 32) - 1, (1 << 48) - 1), index)
    outcome = completed(ADDED, issued_ms, issued_ms + 1, with_sum(version, total))
    assert (split_sum(outcome.version), outcome.issued_ms) == ((version, total), issued_ms)
    assert parse_integer(integer_content(total)) == total


@given(OPERATIONS, st.integers(0, 300_000))
def test_no_outcome_is_dropped_while_a_retry_may_arrive(
    operations: list[tuple[bytes, int, int, int, int, Version]], ballot_ms: int
) -> None:
    """R23, R24: an operation is found or acknowledged until the ballot time is 60 s past its deadline.

    An operation that is already acknowledged when it arrives is not recorded.
    """
    dedup_table = DedupTable()
    recorded: dict[tuple[bytes, int], int] = {}
    for series, first_incomplete, sequence, result, deadline_ms, version in operations:
        if not dedup_table.is_acknowledged(series, sequence):
            dedup_table.record(
                series, min(first_incomplete, sequence), sequence, completed(result, 1, deadline_ms, version)
            )
            recorded[series, sequence] = deadline_ms
    dedup_table.expire(ballot_ms)
    dedup_table.invariants()
    for one, deadline_ms in recorded.items():
        if ballot_ms < deadline_ms + 60_000:
            assert dedup_table.is_acknowledged(*one) or dedup_table.find(*one)


@given(st.binary(max_size=400))
def test_a_malformed_dedup_table_is_rejected(encoded: bytes) -> None:
    is_whole = len(encoded) % struct.calcsize(">8sQQBQ44s") == 0
    with nullcontext() if is_whole else pytest.raises(ValueError, match="deduplication table"):
        DedupTable.decode(encoded)


@settings(max_examples=20)
@given(st.integers(0, VERSION_BYTES - 1))
def test_the_etag_of_a_truncated_version_does_not_parse(size: int) -> None:
    assert parse_etag(format_etag(Version(bytes(size)))) is None
