"""The key filter saves the reads of absent keys, and never hides a row (R250)."""

from __future__ import annotations

from contextlib import closing

import pytest
from unit.server.storage.builders import LIMITS, key

from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.sqlite import key_filter
from kvnode.server.storage.sqlite.database import SqliteDatabase
from kvnode.server.storage.sqlite.reader import Reader
from kvnode.server.storage.sqlite.writer import RUN_BLOCKS

OLD = [key(number, 1) for number in range(RUN_BLOCKS + 50)]
ROW = bytes(2500)
"""Each old row takes a block, so the filter needs two steps to cover them."""


@pytest.fixture
def database(tmp_path):
    """A database that was reopened, so that its filter knows none of the old rows."""
    with closing(SqliteDatabase(tmp_path, LIMITS)) as first:
        store(first, OLD, ROW)
    with closing(SqliteDatabase(tmp_path, LIMITS)) as second:
        yield second


@pytest.fixture
def reads(monkeypatch):
    keys, get = [], Reader.get
    monkeypatch.setattr(Reader, "get", lambda reader, name: keys.append(name) or get(reader, name))
    return keys


def store(database, keys, row=b"new"):
    assert database.write([(name, row) for name in keys])
    database.flush()


def batch(partition):
    return [key(number, partition) for number in range(RUN_BLOCKS)]


def test_absent_keys_need_no_read_as_far_as_new_keys_have_extended_the_filter(database, reads):
    low, high = min(OLD) + b"x", max(OLD) + b"x"
    for partition, expected in ((2, [high]), (3, [])):
        store(database, batch(partition))
        reads.clear()
        assert database.get(low) is None
        assert database.get(high) is None
        assert reads == expected


def test_old_and_new_rows_are_found_at_each_extent_of_the_filter(database):
    rows = dict.fromkeys(OLD, ROW)
    for keys in ([key(0, 5)], batch(2), [key(0, 6)], batch(0), [key(0, 7), b"\xff\xff\xffmeta"]):
        store(database, keys)
        rows |= dict.fromkeys(keys, b"new")
        assert {name: database.get(name) for name in rows} == rows


def test_removed_keys_are_forgotten_after_many_removals(database, reads, monkeypatch):
    monkeypatch.setattr(key_filter, "REMOVALS_MAX", RUN_BLOCKS - 1)
    store(database, batch(2) + batch(3))
    store(database, batch(2), None)
    assert [name for name in OLD + batch(3) if database.get(name) is None] == []
    store(database, batch(4) + batch(5))
    reads.clear()
    assert list(filter(database.get, batch(2))) == []
    assert reads == []


def test_the_filter_does_not_pass_over_a_lost_block(database):
    lost = sorted(OLD)[10]
    assert database._writer._execute("DELETE FROM ranges WHERE low = ?", (lost,)).rowcount == 1
    store(database, batch(2))
    with pytest.raises(DamagedRow):
        database.get(lost)


def test_rows_are_found_after_a_compaction_has_joined_blocks_across_the_end_of_the_filter(database):
    store(database, batch(2))
    store(database, OLD, b"small")
    database.compact(b"", b"\xff", False, lambda: False)
    store(database, batch(3))
    assert {database.get(name) for name in OLD} == {b"small"}
