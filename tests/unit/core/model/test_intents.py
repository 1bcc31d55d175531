"""The encoding of transaction state, which nodes of release 0.2 read and write with `msgpack` and `zlib`."""

from __future__ import annotations

import zlib

import msgpack
import pytest

from kvnode.core.model.dedup import ENTRY_BYTES, check_txn_state, decode_txn_state
from kvnode.core.model.intents import CommitRecord, Intent, encode_txn_state, make_commit_record, split_txn_state

SERIES = b"12345678"
INTENT = Intent(SERIES, 7, 1 << 32, 3, 1_700_000_000_000, 1_700_000_005_000, 5, b"digest", b"primary", b"v" * 300)


def with_length(packed: bytes) -> bytes:
    return packed + len(packed).to_bytes(4, "big")


@pytest.mark.parametrize("keys", [[], [b"k"], [b"k" * 253], [b"k" * 254], [b"account-%d" % n for n in range(500)]])
def test_a_key_list_is_an_ordinary_zlib_stream_in_both_directions(keys: list[bytes]) -> None:
    record = make_commit_record(SERIES, 1, keys)
    assert msgpack.unpackb(zlib.decompress(record.packed)) == record.keys == keys
    assert CommitRecord(SERIES, 1, zlib.compress(msgpack.packb(keys), 1)).keys == keys


def test_a_long_key_list_is_compressed() -> None:
    keys = [b"account-%04d" % number for number in range(500)]
    assert len(make_commit_record(SERIES, 1, keys).packed) < sum(map(len, keys)) / 3


def test_a_changed_byte_in_a_short_key_list_is_detected() -> None:
    packed = make_commit_record(SERIES, 1, [b"secondary"]).packed
    for at in range(len(packed)):
        damaged = packed[:at] + bytes([packed[at] ^ 1]) + packed[at + 1 :]
        if at != 2:  # this marks the block as not the last one, and zlib then waits for more
            with pytest.raises(ValueError, match="malformed key list"):
                _ = CommitRecord(SERIES, 1, damaged).keys


def test_state_of_every_length_is_decoded_with_or_without_padding() -> None:
    for size in range(77):
        intent = Intent(b"series00", 1, 2, 3, 4, 5, 6, b"digest", b"primary", bytes(size))
        encoded = bytes(77) + encode_txn_state(intent, {}, 77)
        assert split_txn_state(encoded) == (bytes(77), intent, {})


def test_the_state_has_the_bytes_that_msgpack_produces() -> None:
    record = make_commit_record(SERIES, 1, [b"secondary"])
    encoded = encode_txn_state(INTENT, {(SERIES, 1): record}, ENTRY_BYTES)
    assert encoded == with_length(msgpack.packb([list(INTENT), [list(record)]]))
    assert decode_txn_state(encoded) == (INTENT, {(SERIES, 1): record})


@pytest.mark.parametrize(
    "fields",
    [
        {0: None, 1: []},
        [None],
        [[1] * 10, []],
        [None, [[SERIES, 1, "text"]]],
        [None, [[SERIES, 1, 5]]],
        [None, [[SERIES, 1, zlib.compress(msgpack.packb(["text"]))]]],
        [None, [[SERIES, 1, zlib.compress(b"\xc1")]]],
    ],
)
def test_malformed_state_is_rejected(fields: object) -> None:
    with pytest.raises(ValueError, match="malformed"):
        check_txn_state(with_length(msgpack.packb(fields)))


@pytest.mark.parametrize("encoded", [bytes(1), bytes(3), b"\xff" * 4])
def test_state_that_is_cut_off_is_rejected(encoded: bytes) -> None:
    with pytest.raises(ValueError, match="cut off"):
        check_txn_state(encoded)
