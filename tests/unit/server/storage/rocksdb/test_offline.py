"""Reading a stopped node's database: damage costs only the rows that it touches, and is counted."""

from __future__ import annotations

import random
import sys
from pathlib import Path

import pytest
from rocksdict import Rdict
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key, key_state
from unit.server.storage.directories import overwrite, read

from kvnode.server.storage import row_codec
from kvnode.server.storage.database import Damage
from kvnode.server.storage.rocksdb.options import database_options

ROWS = 1000
LARGE = 500
"""The number of a row that spans several log blocks, and that a flush puts in a blob file."""


def crashed(root: Path, *, flushed: bool) -> Path:
    """Return the data directory of a killed node, with its rows in a table or only in the write-ahead log."""
    options, rng = database_options(LIMITS), random.Random(0)
    database = Rdict(str(root / "live"), options, {"default": options})
    for number in range(ROWS):
        state = key_state(number + 1, 100_000 if number == LARGE else rng.randrange(61, 300))
        database[key(number)] = row_codec.encode(key(number), state)
    if flushed:
        database.flush()
    database.flush_wal(True)
    copy_live(root / "live", root / "node" / "rows")
    database.close()
    return root / "node"


def only(directory: Path, pattern: str) -> Path:
    return max((directory / "rows").glob(pattern), key=lambda file: file.stat().st_size)


@pytest.mark.parametrize("flushed", [False, True])
def test_an_intact_database_is_read_completely(tmp_path: Path, flushed: bool) -> None:
    assert read(crashed(tmp_path, flushed=flushed)) == (ROWS, Damage())


@pytest.mark.sampled(3)
@pytest.mark.parametrize("at", [0, 4, 6, 5000, 32768 + 5, 150_000, -1])
def test_a_flipped_byte_in_the_log_costs_one_row(tmp_path: Path, at: int) -> None:
    directory = crashed(tmp_path, flushed=False)
    log = only(directory, "*.log")
    overwrite(log, at % log.stat().st_size)
    assert read(directory) == (ROWS - 1, Damage(rows=1))


def test_the_rows_of_a_zeroed_log_page_are_counted(tmp_path: Path) -> None:
    directory = crashed(tmp_path, flushed=False)
    overwrite(only(directory, "*.log"), 8192, 4096)
    count, damage = read(directory)
    assert count + damage.rows == ROWS
    assert ROWS - 50 < count < ROWS


def test_a_torn_tail_is_not_damage(tmp_path: Path) -> None:
    directory = crashed(tmp_path, flushed=False)
    log = only(directory, "*.log")
    log.write_bytes(log.read_bytes()[:-10])
    assert read(directory) == (ROWS - 1, Damage())


@pytest.mark.slow
@pytest.mark.parametrize(("at", "count"), [(10, 1), (9000, 200)])
def test_reading_continues_after_a_damaged_block(tmp_path: Path, at: int, count: int) -> None:
    directory = crashed(tmp_path, flushed=True)
    overwrite(only(directory, "*.sst"), at, count)
    found, damage = read(directory)
    assert ROWS - 50 < found < ROWS
    assert damage.regions == 1


@pytest.mark.slow
def test_a_damaged_sparse_table_does_not_hide_the_rows_of_other_tables(tmp_path: Path) -> None:
    directory, options = crashed(tmp_path, flushed=True), database_options(LIMITS)
    database = Rdict(str(directory / "rows"), options, {"default": options})
    for number in (0, ROWS - 1):
        database[key(number)] = row_codec.encode(key(number), key_state(number + 1))
    database.flush()
    database.close()
    table = max((directory / "rows").glob("*.sst"))
    overwrite(table, table.read_bytes().index(row_codec.encode(key(0), key_state(1))[-4:]))
    assert read(directory) == (ROWS - 1, Damage(rows=1, regions=1))


def test_a_crash_of_the_unverified_read_costs_only_its_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory, crashing = crashed(tmp_path, flushed=True), tmp_path / "crashing"
    crashing.write_text("#!/bin/sh\nprintf abc\nkill -KILL $$\n")
    crashing.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(crashing))
    overwrite(only(directory, "*.sst"), 9000)
    found, damage = read(directory)
    assert ROWS - 50 < found < ROWS
    assert damage == Damage(regions=1)


def test_a_missing_log_and_a_missing_manifest_are_reported_and_cost_no_row_of_a_table(tmp_path: Path) -> None:
    directory = crashed(tmp_path, flushed=True)
    only(directory, "*.log").unlink()
    assert read(directory) == (ROWS, Damage(regions=1))
    (manifest := only(directory, "MANIFEST-*")).unlink()
    count, damage = read(directory)
    assert (count, damage, damage.files) == (ROWS, Damage(regions=2), ["*.log", manifest.name[:8]])


@pytest.mark.parametrize("fault", ["flipped", "header", "truncated", "missing"])
def test_a_damaged_blob_file_costs_only_its_damaged_values(tmp_path: Path, fault: str) -> None:
    directory = crashed(tmp_path, flushed=True)
    blobs = only(directory, "*.blob")
    if fault == "missing":
        blobs.unlink()
    elif fault == "truncated":
        blobs.write_bytes(blobs.read_bytes()[:-100])
    else:
        overwrite(blobs, 20_000 if fault == "flipped" else 0)
    count, damage = read(directory)
    lost = fault != "header"
    assert (count, damage, damage.files) == (ROWS - lost, Damage(rows=lost), [blobs.name])


@pytest.mark.slow
def test_an_unparsable_block_of_a_sparse_table_does_not_hide_the_rows_of_other_tables(tmp_path: Path) -> None:
    directory, options = crashed(tmp_path, flushed=True), database_options(LIMITS)
    database = Rdict(str(directory / "rows"), options, {"default": options})
    for number in range(0, ROWS, 100):
        database[key(number)] = row_codec.encode(key(number), key_state(number + 1)._replace(settled=True))
    database.flush()
    database.close()
    table = max((directory / "rows").glob("*.sst"))
    overwrite(table, 0, 200)
    count, damage = read(directory)
    assert (count, damage.regions, damage.files) == (ROWS, 1, [table.name])


def three_tables(root: Path) -> Path:
    """Return the data directory of a killed node with three tables of 100 rows each, and 10 more rows in its log."""
    options = database_options(LIMITS)
    database = Rdict(str(root / "live"), options, {"default": options})
    for number in range(310):
        database[key(number)] = row_codec.encode(key(number), key_state(number + 1))
        if number % 100 == 99:
            database.flush()
    database.flush_wal(True)
    copy_live(root / "live", root / "node" / "rows")
    database.close()
    return root / "node"


@pytest.mark.parametrize("fault", ["missing", "truncated", "footer"])
def test_tables_that_cannot_be_opened_cost_only_their_own_rows(tmp_path: Path, fault: str) -> None:
    directory = three_tables(tmp_path)
    for table in sorted(directory.glob("rows/*.sst"))[1:]:
        if fault == "missing":
            table.unlink()
        elif fault == "truncated":
            table.write_bytes(table.read_bytes()[:100])
        else:
            overwrite(table, table.stat().st_size - 200, 200)
    before = {file: file.read_bytes() for file in directory.glob("rows/*")}
    assert read(directory) == (110, Damage(regions=2))
    assert {file: file.read_bytes() for file in directory.glob("rows/*")} == before


def test_the_tables_that_a_truncated_manifest_hides_are_read(tmp_path: Path) -> None:
    directory = three_tables(tmp_path)
    manifest = only(directory, "MANIFEST-*")
    manifest.write_bytes(manifest.read_bytes()[:-60])
    assert read(directory) == (310, Damage(regions=1))


@pytest.mark.slow
def test_restarts_and_compactions_leave_no_gap_before_the_log(tmp_path: Path) -> None:
    directory, options = three_tables(tmp_path), database_options(LIMITS)
    options.set_disable_auto_compactions(True)  # the files must not change while they are copied
    for restart in range(4):
        database = Rdict(str(directory / "rows"), options, {"default": options})
        for number in range(310 + restart * 10, 320 + restart * 10):
            database[key(number)] = row_codec.encode(key(number), key_state(number + 1))
            if restart == 1 and number % 10 == 5:
                database.compact_range(None, None)
        database.flush_wal(True)
        killed = copy_live(directory, tmp_path / str(restart))
        database.close()
        assert read(killed) == read(directory) == (320 + restart * 10, Damage())
        directory = killed if restart % 2 else directory
