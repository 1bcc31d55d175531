"""Damage to SQLite's files is reported with the file's name, and never looks like a missing key (R46, R250).

`test_damage.py` has the faults that both databases share.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from itertools import product

import pytest
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key, key_state
from unit.server.storage.directories import contents, overwrite

from kvnode.server.stopped import read_stopped
from kvnode.server.storage import row_codec
from kvnode.server.storage.database import Damage, LastRun
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.records import CHECKPOINT_KEY, Checkpoint
from kvnode.server.storage.sqlite import files
from kvnode.server.storage.sqlite.blocks import PAGE_BYTES, SCHEMA
from kvnode.server.storage.sqlite.database import SqliteDatabase
from kvnode.server.storage.sqlite.files import DATABASE, JOURNAL, JOURNAL_INDEX
from kvnode.server.storage.sqlite.reader import Reader
from kvnode.server.storage.sqlite.start_check import check_rows

KEYS = [key(number) + b"x" * 300 for number in range(100)]
"""The keys are long, so that a small database has inner pages."""
INDEX_LEAF, TABLE_LEAF = 10, 13
"""The first byte of such a page."""
ROOT_OF_RANGES = 3
"""The index of that page in the file, after the schema, the map for `auto_vacuum` and the head."""


def rows_of(cycle):
    """Return the rows that the node's run number `cycle` writes."""
    states = {name: key_state(cycle, 5000 if number == 50 else 300) for number, name in enumerate(KEYS)}
    rows = {name: row_codec.encode(name, state) for name, state in states.items()}
    return rows | {CHECKPOINT_KEY: row_codec.with_checksum(CHECKPOINT_KEY, Checkpoint(cycle, 0, 0).encode())}


def store(database, cycle):
    database.write(list(rows_of(cycle).items()), has_index=False)
    database.flush()


@pytest.fixture
def folder(tmp_path):
    with closing(SqliteDatabase(tmp_path / "rows", LIMITS)) as database:
        store(database, 1)
    return tmp_path / "rows"


def is_served(folder, cycle):
    """Start, and read all rows of `cycle`. Return False if that reports damage, and fail if any result is wrong."""
    try:
        check_rows(folder, LIMITS, LastRun(has_rows=True, reached=Checkpoint(cycle, 0, 0)))
    except DamagedRow as error:
        assert str(folder / DATABASE) in str(error)  # noqa: PT017
        return False
    with files.opened_read_only(folder) as connection:
        return reads_all(Reader(connection, folder), rows_of(cycle))


def reads_all(reader, rows):
    """Return whether no read reports damage. Each is tried, because the first to fail must not excuse the others."""
    reads = [(lambda name=name: reader.get(name), row) for name, row in rows.items()]
    reads += [(lambda: [name for name, _ in reader.items(b"", b"\xff" * 4, False)], list(rows))]
    reads += [(lambda: [name for name, _ in reader.items(b"", b"\xff" * 4, True)], list(rows)[::-1])]
    errors = []
    for read, expected in reads:
        try:
            assert read() == expected
        except DamagedRow as error:
            errors.append(str(error))
    assert all(DATABASE in error for error in errors)
    return not errors


def flip(file, at, bit):
    with file.open("r+b") as opened:
        opened.seek(at)
        (byte,) = opened.read(1)
        opened.seek(at)
        opened.write(bytes([byte ^ 1 << bit]))


@pytest.mark.slow
def test_no_flipped_bit_in_the_structure_of_a_page_gives_a_wrong_result(folder):
    """The header and the cell pointers of a page are at its start, and its first cell is at its end."""
    file, rng, detected = folder / DATABASE, random.Random(0), 0
    pages = range(file.stat().st_size // PAGE_BYTES)
    places = [page * PAGE_BYTES + at for page, at in product(pages, (0, 4, 9, 11, 13, PAGE_BYTES - 2))]
    for at in [*range(100), *places, *rng.sample(range(len(pages) * PAGE_BYTES), 100)]:
        flip(file, at, bit := rng.randrange(8))
        detected += not is_served(folder, 1)
        flip(file, at, bit)
    assert detected > len(places) / 2


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM ranges WHERE id = 5",
        "DELETE FROM blocks WHERE id = 5",
        "DELETE FROM large_rows",
        "DELETE FROM head",
        "UPDATE ranges SET low = CAST(low || 'x' AS BLOB) WHERE id = 5",
        "UPDATE ranges SET id = 6 WHERE id = 5",
        "UPDATE blocks SET data = 7 WHERE id = 5",
    ],
)
def test_a_row_that_sqlite_has_lost_or_misplaced_is_detected(folder, statement):
    with closing(sqlite3.connect(folder / DATABASE)) as connection, connection:
        assert connection.execute(statement).rowcount == 1
    assert not is_served(folder, 1)


@pytest.mark.parametrize(
    "statement", ["DELETE FROM ranges WHERE id = 5", "UPDATE blocks SET data = x'00' WHERE id = 5"]
)
def test_a_write_never_gives_damage_a_new_checksum(folder, statement):
    with closing(sqlite3.connect(folder / DATABASE)) as connection, connection:
        connection.execute(statement)
    with closing(SqliteDatabase(folder, LIMITS)) as database, pytest.raises(DamagedRow, match=DATABASE):
        store(database, 2)


@pytest.mark.slow
def test_a_file_with_pages_of_two_states_is_detected(folder):
    """A crash during the copy from the journal leaves such a file, and damage can then void the whole journal."""
    old = (folder / DATABASE).read_bytes()
    with closing(SqliteDatabase(folder, LIMITS)) as database:
        store(database, 2)
    new, rng = (folder / DATABASE).read_bytes(), random.Random(0)
    changed = [at for at in range(0, len(old), PAGE_BYTES) if old[at : at + PAGE_BYTES] != new[at : at + PAGE_BYTES]]
    head = (ROOT_OF_RANGES - 1) * PAGE_BYTES
    with_rows = [at for at in changed if at == head or new[at] in (INDEX_LEAF, TABLE_LEAF)]
    subsets = [[at] for at in with_rows] + [rng.sample(changed, len(changed) // 2) + with_rows[-1:] for _ in range(20)]
    for stale in [*subsets, [at for at in changed if at != head]]:
        mixed = bytearray(new)
        for at in stale:
            mixed[at : at + PAGE_BYTES] = old[at : at + PAGE_BYTES]
        (folder / DATABASE).write_bytes(mixed)
        assert not is_served(folder, 2), stale


def test_an_outdated_block_with_its_outdated_checksum_is_detected(folder):
    with closing(sqlite3.connect(folder / DATABASE)) as connection:
        crc, data = connection.execute("SELECT crc, data FROM ranges JOIN blocks USING (id) WHERE id = 5").fetchone()
    with closing(SqliteDatabase(folder, LIMITS)) as database:
        store(database, 2)
    with closing(sqlite3.connect(folder / DATABASE)) as connection, connection:
        connection.execute("UPDATE ranges SET crc = ? WHERE id = 5", (crc,))
        connection.execute("UPDATE blocks SET data = ? WHERE id = 5", (data,))
    assert not is_served(folder, 2)


@pytest.fixture
def crashed(folder, tmp_path):
    """A copy of the database whose second cycle is only in the journal."""
    with closing(SqliteDatabase(folder, LIMITS)) as database:
        snapshot = database.freeze(b"\xff")
        store(database, 2)
        copy = copy_live(folder, tmp_path / "crashed" / "rows")
        del snapshot
    return copy


@pytest.mark.slow
@pytest.mark.parametrize("has_index", [True, False])
def test_a_check_reads_the_journal_and_changes_no_file(crashed, has_index):
    """R47."""
    if has_index:
        (crashed / JOURNAL_INDEX).write_bytes(b"left by release 0.9")
    before = contents(crashed)
    assert is_served(crashed, 2)
    assert contents(crashed) == before


@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 20, 40, 5000, -1])
def test_a_commit_that_sqlite_drops_from_a_damaged_journal_is_noticed(crashed, at):
    """R118."""
    flip(crashed / JOURNAL, at % (crashed / JOURNAL).stat().st_size, 0)
    before = contents(crashed)
    with pytest.raises(DamagedRow, match=f"{JOURNAL} is truncated or outdated"):
        check_rows(crashed, LIMITS, LastRun(has_rows=True, reached=Checkpoint(2, 0, 0)))
    assert contents(crashed) == before


@pytest.mark.parametrize("content", [bytes(32), bytes(5000)])
def test_a_journal_whose_header_is_torn_counts_as_empty(folder, content):
    """A power failure at the start of a transaction leaves it."""
    (folder / JOURNAL).write_bytes(content)
    assert is_served(folder, 1)


def test_a_file_from_apples_sqlite_is_accepted(tmp_path):
    """That build reserves 12 bytes of each page. A file without tables can be changed to do so too."""
    with closing(sqlite3.connect(tmp_path / "apple")) as connection:
        connection.executescript("PRAGMA page_size = 4096; PRAGMA auto_vacuum = INCREMENTAL")
    page = bytearray((tmp_path / "apple").read_bytes())
    page[20], page[105:107] = 12, (PAGE_BYTES - 12).to_bytes(2)
    files.create(tmp_path / "usual")
    (tmp_path / DATABASE).write_bytes(page)
    with closing(sqlite3.connect(tmp_path / DATABASE, isolation_level=None)) as connection:
        connection.execute("ATTACH ? AS usual", (str(tmp_path / "usual" / DATABASE),))
        for statement in SCHEMA:
            table = statement.split()[2]
            connection.executescript(f"{statement}; INSERT INTO {table} SELECT * FROM usual.{table}")
        connection.execute("PRAGMA main.journal_mode = WAL").fetchall()
    with closing(SqliteDatabase(tmp_path, LIMITS)) as database:
        store(database, 1)
    assert (tmp_path / DATABASE).read_bytes()[20] == 12
    assert is_served(tmp_path, 1)


async def test_a_compaction_that_meets_damage_stops_the_node(folder):
    overwrite(folder / DATABASE, (folder / DATABASE).read_bytes().index(rows_of(1)[KEYS[30]]) + 100)
    loop = asyncio.get_running_loop()
    outcome = loop.create_future()
    engine = DiskEngine.open(folder, LIMITS, outcome.set_result, loop)
    engine.compact(b"", b"\xff", lambda: outcome.set_result("success"))
    assert f"{folder / DATABASE} is damaged" in str(await outcome)
    await engine.close()


def salvage(folder):
    before = contents(folder)
    with read_stopped(folder.parent) as rows:
        found = [name for name, _ in rows.scan()]
    assert contents(folder) == before
    return found, rows.damage


@pytest.mark.parametrize("page", [0, ROOT_OF_RANGES - 1, ROOT_OF_RANGES])
def test_a_salvage_loses_no_row_with_the_schema_the_head_or_the_list_of_blocks(folder, page):
    """R91."""
    overwrite(folder / DATABASE, page * PAGE_BYTES, PAGE_BYTES)
    found, damage = salvage(folder)
    assert found == KEYS
    assert damage.files == [DATABASE]


def test_a_flipped_bit_in_a_row_costs_a_salvage_only_that_row(folder):
    overwrite(folder / DATABASE, (folder / DATABASE).read_bytes().index(rows_of(1)[KEYS[30]]) + 100)
    assert salvage(folder) == (KEYS[:30] + KEYS[31:], Damage(rows=1, regions=1))


def test_a_salvage_reads_the_rest_of_a_truncated_file(folder):
    content = (folder / DATABASE).read_bytes()
    (folder / DATABASE).write_bytes(content[: len(content) // 2])
    found, damage = salvage(folder)
    assert len(KEYS) / 4 < len(found) < len(KEYS)
    assert damage.regions


def test_a_salvage_finds_the_blocks_beyond_a_damaged_page(folder):
    at = (folder / DATABASE).read_bytes().index(rows_of(1)[KEYS[30]])
    overwrite(folder / DATABASE, at - at % PAGE_BYTES, PAGE_BYTES)
    found, damage = salvage(folder)
    assert KEYS[30] not in found
    assert len(found) > len(KEYS) - 10
    assert damage == Damage(regions=1)


def test_a_salvage_reports_a_missing_file(folder):
    shutil.move(folder / DATABASE, folder / f"{DATABASE}.moved")
    found, damage = salvage(folder)
    assert found == []
    assert damage.files == [DATABASE]


# -- Other programs

VIEWER = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], timeout=0)
try:
    print(len(connection.execute("SELECT * FROM head").fetchall()), "row", flush=True)
except sqlite3.Error as error:
    print(error, flush=True)
sys.stdin.read()
"""


@contextmanager
def viewer(folder):
    """Run one query in another process, which then stays idle, and yield its result."""
    line = [sys.executable, "-S", "-c", VIEWER, folder / DATABASE]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process.stdout.readline().strip()


@pytest.mark.slow
def test_an_open_database_locks_out_other_programs(folder):
    with closing(SqliteDatabase(folder, LIMITS)) as database:
        store(database, 2)
        database.measure(True)
        with viewer(folder) as result:
            assert result == "database is locked"


@pytest.mark.slow
@pytest.mark.parametrize("state", ["folder", "crashed"])
def test_an_idle_viewer_prevents_a_start_but_not_a_salvage(request, state):
    folder = request.getfixturevalue(state)
    with viewer(folder) as result:
        assert result == "1 row"
        before = contents(folder)
        for start in (lambda: check_rows(folder, LIMITS, LastRun()), lambda: SqliteDatabase(folder, LIMITS)):
            with pytest.raises(StorageError, match=r"another program.* open; close it there, and start again$"):
                start()
        assert contents(folder) == before
        assert salvage(folder) == (KEYS, Damage())
    assert is_served(folder, 1 if state == "folder" else 2)


@pytest.mark.parametrize("statement", ["ANALYZE", "ANALYZE; VACUUM"])
def test_the_usual_care_of_a_file_is_not_damage(folder, statement):
    with closing(sqlite3.connect(folder / DATABASE)) as connection:
        connection.executescript(statement)
    assert is_served(folder, 1)
    with closing(SqliteDatabase(folder, LIMITS)) as database:
        store(database, 2)
    assert is_served(folder, 2)
    with files.opened_read_only(folder) as connection:
        assert connection.execute("SELECT count(*) FROM sqlite_master").fetchone() == (len(SCHEMA),)


@pytest.mark.parametrize("put_back", [shutil.copyfile, shutil.move])
@pytest.mark.parametrize("is_idle", [True, False])
def test_an_older_file_in_place_of_the_open_one_fails_all_reads(folder, tmp_path, put_back, is_idle):
    older = shutil.copy(folder / DATABASE, tmp_path)
    with closing(SqliteDatabase(folder, LIMITS)) as database:
        database.write([(key(1000), bytes(20_000))])
        database.flush()
        put_back(older, folder / DATABASE)
        if is_idle:
            database.measure(False)
        calls = [lambda: database.get(key(1000)), lambda: list(database.scan(b"", b"\xff"))]
        for call in calls if is_idle else [lambda: store(database, 2), *calls]:
            with pytest.raises(DamagedRow, match=f"{DATABASE} was overwritten or replaced"):
                call()


def test_a_touched_file_is_not_damaged(folder):
    with closing(SqliteDatabase(folder, LIMITS)) as database:
        (folder / DATABASE).touch()
        database.measure(False)
        store(database, 2)
    assert is_served(folder, 2)
