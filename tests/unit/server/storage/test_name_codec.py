"""The entries of the name index (R198, R252)."""

from __future__ import annotations

from unit.core.builders import key_state

from kvnode.server.storage import name_codec, row_codec

ROW_KEYS = [partition.to_bytes(2) + b"s\0key" for partition in (0, 255, 256, 4095)]
RING_KEY = b"\xff\xfes\0ring"


def test_the_rows_of_all_partitions_have_entries_and_no_other_rows_do():
    assert name_codec.row_keys(name_codec.entries([*ROW_KEYS, RING_KEY])) == ROW_KEYS


def test_a_database_without_headers_gets_entries_with_empty_values():
    key = ROW_KEYS[0]
    written, _ = name_codec.changes([(key, row_codec.encode(key, key_state(committed=3)))], headers_from_bytes=None)
    assert written == [(name_codec.entries([key])[0], b"")]
