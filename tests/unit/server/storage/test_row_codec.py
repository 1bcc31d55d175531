"""A row either decodes to exactly the state that was encoded, or is rejected (R46)."""

from __future__ import annotations

import struct

import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from kvclient.wire.values import BALLOT_BYTES, NO_BALLOT, Ballot
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_RECORD, Entry, KeyState, Record
from kvnode.server.storage import row_codec
from kvnode.server.storage.errors import DamagedRow

KEY = b"\x00\x07users\x00ada"

ballots = st.binary(min_size=BALLOT_BYTES, max_size=BALLOT_BYTES).map(Ballot)
records = st.builds(Record, st.binary(min_size=60, max_size=300), st.binary(max_size=100))
proposals = st.one_of(st.just((NO_BALLOT, NO_RECORD)), st.tuples(ballots, records))
key_states = st.builds(
    lambda promised, accepted, committed, overlay, settled: KeyState(
        promised, *accepted, *committed, Entry(overlay), settled
    ),
    st.one_of(st.just(NO_BALLOT), ballots),
    proposals,
    proposals,
    st.binary(max_size=200),
    st.booleans(),
)
keys = st.binary(min_size=3, max_size=100)

FULL = KeyState(
    Ballot(b"p" * BALLOT_BYTES),
    Ballot(b"a" * BALLOT_BYTES),
    Record(b"A" * 70, b"aw"),
    Ballot(b"c" * BALLOT_BYTES),
    Record(b"C" * 61, b""),
    Entry(b"\x01" + b"E" * 61),
    True,
)
SOME = [
    EMPTY_KEY_STATE,
    FULL,
    FULL._replace(accepted_ballot=NO_BALLOT, accepted=NO_RECORD),
    FULL._replace(settled=False),
]


@given(keys, key_states)
def test_a_key_state_round_trips(key: bytes, key_state: KeyState) -> None:
    assert row_codec.decode(key, row_codec.encode(key, key_state)) == key_state


@pytest.mark.parametrize("key_state", SOME)
def test_a_truncated_row_is_refused(key_state: KeyState) -> None:
    row = row_codec.encode(KEY, key_state)
    for size in range(len(row)):
        with pytest.raises(DamagedRow):
            row_codec.decode(KEY, row[:size])


@pytest.mark.parametrize("key_state", SOME)
@pytest.mark.parametrize("more", [b"\0", b"x", b"\0" * 22, b"\xff" * 500])
def test_trailing_bytes_are_refused(key_state: KeyState, more: bytes) -> None:
    with pytest.raises(DamagedRow):
        row_codec.decode(KEY, row_codec.encode(KEY, key_state) + more)


def test_rows_of_every_size_have_the_same_checksum_and_detect_damage() -> None:
    """Long rows are checked without a copy."""
    for size in range(600):
        row = row_codec.with_checksum(KEY, unchecked := b"v" * size)
        assert row[size:] == crc32c(KEY + unchecked).to_bytes(4, "big")
        assert row_codec.has_checksum(KEY, row)
        assert not row_codec.has_checksum(KEY + b"x", row)
        for at in (0, size // 2, size, size + 3):
            assert not row_codec.has_checksum(KEY, row[:at] + bytes([row[at] ^ 1]) + row[at + 1 :])


@pytest.mark.parametrize("key_state", SOME)
def test_any_flipped_bit_is_caught_by_the_checksum(key_state: KeyState) -> None:
    """R46."""
    row = bytearray(row_codec.encode(KEY, key_state))
    for bit in range(8 * len(row)):
        row[bit // 8] ^= 1 << bit % 8
        with pytest.raises(DamagedRow, match="key 'ada' of store 'users'"):
            row_codec.decode(KEY, bytes(row))
        row[bit // 8] ^= 1 << bit % 8


@given(keys, keys, key_states)
def test_a_row_under_another_key_is_refused(key: bytes, other: bytes, key_state: KeyState) -> None:
    """R46: the checksum covers the key, so a misdirected write is caught."""
    if key != other:
        with pytest.raises(DamagedRow):
            row_codec.decode(other, row_codec.encode(key, key_state))


def test_the_error_names_the_key_store_partition_and_remedy() -> None:
    with pytest.raises(DamagedRow) as caught:
        row_codec.decode(KEY, bytes(40))
    assert str(caught.value) == (
        "the row of key 'ada' of store 'users' (partition 7) fails its CRC32C check; this node cannot serve from"
        " damaged data: move the data directory aside, start the node with an empty one, and run `kvnode replace` to"
        " rebuild it from the other replicas"
        "; if most nodes have lost data, keep the directory instead and use `kvnode salvage`"
    )


@pytest.mark.parametrize("head", [b"\x07\x00" + bytes(20), b"\x01\x20" + bytes(20)])
def test_an_unknown_format_or_flag_is_refused_despite_a_valid_checksum(head: bytes) -> None:
    row = head + crc32c(head, crc32c(KEY)).to_bytes(4, "big")
    with pytest.raises(DamagedRow, match="which this version does not support"):
        row_codec.decode(KEY, row)


def test_inconsistent_lengths_are_refused_despite_a_valid_checksum() -> None:
    head = struct.pack(">BBIIIII", 1, 0, 5, 0, 0, 0, 0)
    with pytest.raises(DamagedRow, match="does not match its header"):
        row_codec.decode(KEY, head + crc32c(head, crc32c(KEY)).to_bytes(4, "big"))


@pytest.mark.parametrize("size", [0, 4096, 4097])
def test_small_and_large_rows_have_the_same_kind_of_checksum(size: int) -> None:
    content = b"x" * size
    assert row_codec.with_checksum(KEY, content) == content + crc32c(KEY + content).to_bytes(4, "big")


@given(st.text(max_size=20), st.binary(max_size=100))
def test_a_meta_value_round_trips(name: str, value: bytes) -> None:
    key = row_codec.meta_key(name)
    assert row_codec.decode_meta(key, row_codec.encode_meta(key, value)) == value


def test_a_damaged_meta_value_is_refused_by_name() -> None:
    key = row_codec.meta_key("ceiling")
    row = row_codec.encode_meta(key, b"12345")
    bad = [
        row[:-1],
        row + b"\0",
        b"",
        row[:4],
        row[:2] + b"x" + row[3:],
        row_codec.encode_meta(row_codec.meta_key("other"), b"1"),
    ]
    for damaged in bad:
        with pytest.raises(DamagedRow, match="meta value 'ceiling'"):
            row_codec.decode_meta(key, damaged)


def test_a_meta_key_sorts_after_every_row_key() -> None:
    assert row_codec.meta_key("") > b"\xff\xfe" + b"\xff" * 1000


def test_rows_and_meta_values_are_not_mistaken_for_each_other() -> None:
    key = row_codec.meta_key("x")
    with pytest.raises(DamagedRow):
        row_codec.decode_meta(key, row_codec.encode(key, EMPTY_KEY_STATE))
    with pytest.raises(DamagedRow):
        row_codec.decode(key, row_codec.encode_meta(key, bytes(30)))


@pytest.mark.parametrize("size", [60, 300, 5000])
def test_a_committed_body_is_encoded_like_its_state(size: int) -> None:
    ballot, body = Ballot(b"\1" * BALLOT_BYTES), b"b" * size
    state = EMPTY_KEY_STATE._replace(committed_ballot=ballot, committed=Record(body, b""))
    assert row_codec.encode_committed(b"key", ballot, body) == row_codec.encode(b"key", state)


def test_the_anchored_time_in_a_row_of_an_earlier_release_is_skipped() -> None:
    row, ballots_end = bytearray(row_codec.content(FULL)), 22 + 3 * BALLOT_BYTES
    row[1] |= 16
    row[ballots_end:ballots_end] = (1_800_000_000_000).to_bytes(8)
    assert row_codec.decode(KEY, row_codec.with_checksum(KEY, bytes(row))) == FULL
