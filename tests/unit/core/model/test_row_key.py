"""The parts of a row key, whose layout is on disk and on the wire."""

from __future__ import annotations

import pytest

from kvnode.core.model.row_key import name_of, partition_end, partition_of, partition_prefix, prefix_of, store_of


def test_a_row_key_is_a_big_endian_partition_and_a_name() -> None:
    key = b"\x01\x05default\x00cart\x00tea"
    assert partition_of(key) == 261
    assert prefix_of(key) == partition_prefix(261) == b"\x01\x05"
    assert name_of(key) == b"default\x00cart\x00tea"
    assert store_of(key) == b"default"


def test_the_end_of_a_partition_lies_between_its_rows_and_the_next_partition() -> None:
    last = partition_prefix(255) + "\U0010ffff\0key".encode()
    assert last < partition_end(last) < partition_prefix(256)


@pytest.mark.parametrize(("key", "partition"), [(b"", 0), (b"\x07", 7)])
def test_a_key_that_is_too_short_is_left_to_the_validation(key: bytes, partition: int) -> None:
    assert (partition_of(key), name_of(key)) == (partition, b"")
