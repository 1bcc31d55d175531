"""A start accepts the intact part of the manifest exactly if nothing is missing from it (R46, R47, R118)."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from crc32c import crc32c
from live_files import copy_live
from rocksdict import Rdict
from unit.server.storage.builders import LIMITS, key, key_state, written

from kvnode.server.storage import row_codec
from kvnode.server.storage.data_dir import PROGRESS_FILE, LastRun
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.files import NAMES, SEGMENTS, WITNESS
from kvnode.server.storage.log.records import BLOCK_BYTES, HEADER_BYTES
from kvnode.server.storage.offline import Damage, read_stopped
from kvnode.server.storage.rocksdb import views
from kvnode.server.storage.rocksdb.options import database_options
from kvnode.server.storage.rocksdb.start_check import check_rows
from kvnode.server.storage.rocksdb.wal_check import HEADER
from kvnode.server.storage.rocksdb.wal_salvage import append_batch
from scripts.harness.stored_rows import NODE, start, stop

ROWS = 20


@pytest.fixture(scope="module")
def samples(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A killed and a stopped directory. Half of the rows were written before a checkpoint."""
    root = tmp_path_factory.mktemp("samples")

    async def write() -> None:
        directory, engine = start(root / "stopped")
        for number in range(ROWS):
            engine.put(key(number), key_state(number + 1), sync=True, callback=None)
            await written(engine)
            if number == ROWS // 2:
                engine.checkpoint((done := asyncio.Event()).set)
                await done.wait()
        engine._rows.log.write_witness()
        copy_live(root / "stopped", root / "killed")
        await stop(directory, engine)

    asyncio.run(write())
    return root


@pytest.fixture
def killed(samples: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(samples / "killed", tmp_path / "killed")) / NODE


@pytest.fixture
def stopped(samples: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(samples / "stopped", tmp_path / "stopped")) / NODE


async def rows_after_start(directory: Path) -> int:
    opened, engine = start(directory.parent)
    count = len(list(engine.scan(b"", b"\xff")))
    await stop(opened, engine)
    return count


def contents(directory: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


def assert_refused(directory: Path, match: str) -> None:
    before = contents(directory)
    with pytest.raises(StorageError, match=match):
        start(directory.parent)
    assert contents(directory) == before


def salvaged(directory: Path) -> tuple[int, Damage]:
    with read_stopped(directory) as rows:
        return len(list(rows.scan())), rows.damage


def manifest_of(directory: Path) -> Path:
    (manifest,) = directory.glob("rows/MANIFEST-*")
    return manifest


def table_entries(manifest: Path) -> list[int]:
    """Return the offsets of the manifest's entries that add a table file, which are the only long ones."""
    content, at, offsets = manifest.read_bytes(), 0, []
    while at < len(content):
        length = HEADER.unpack_from(content, at)[1]
        offsets += [at] if length > 60 else []
        at += HEADER.size + length
    return offsets


@pytest.mark.parametrize("entries", [1, 2])
async def test_a_half_written_manifest_entry_is_dropped(killed: Path, entries: int) -> None:
    """RocksDB alone rejects it. One sync may cover two entries, so an intact one may follow."""
    manifest = manifest_of(killed)
    size = manifest.stat().st_size
    with manifest.open("ab") as file:
        for _ in range(entries):
            append_batch(file, b"\x03\x7f" * 400)
    with manifest.open("r+b") as file:
        file.seek(size + 100)
        file.write(bytes(512))
    assert salvaged(killed) == (ROWS, Damage())
    assert await rows_after_start(killed) == ROWS


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "release 0.3"])
@pytest.mark.parametrize("fault", ["length", "truncation"])
@pytest.mark.parametrize("entry", [0, -1])
async def test_a_manifest_that_hides_tables_is_refused_and_salvaged(
    stopped: Path, entry: int, fault: str, is_recorded: bool
) -> None:
    """RocksDB alone opens an earlier state, and deletes the newer tables."""
    manifest = manifest_of(stopped)
    at, content = table_entries(manifest)[entry], bytearray(manifest.read_bytes())
    content[at + 5] ^= 0x10
    manifest.write_bytes(content if fault == "length" else content[:at])
    if not is_recorded:
        (stopped / PROGRESS_FILE).unlink()
    assert_refused(stopped, f"{manifest} is (damaged|truncated).*`kvnode replace`.*`kvnode salvage`")
    count, damage = salvaged(stopped)
    assert (count, damage, damage.files) == (ROWS, Damage(regions=1), [manifest.name])


def test_a_table_with_corrupt_properties_is_named_instead_of_the_manifest(stopped: Path) -> None:
    table = max(stopped.glob("rows/*.sst"))
    content = table.read_bytes()
    at = content.index(b"column.family.id")
    table.write_bytes(content[:at] + b"\0" + content[at + 1 :])
    assert_refused(stopped, f"the file {table} is damaged")


async def test_an_older_copy_of_the_database_is_refused(stopped: Path) -> None:
    """The copy is consistent in itself, so only the recorded checkpoint shows that it is old."""
    older = shutil.copytree(stopped / "rows", stopped.parent / "older")
    await rows_after_start(stopped)
    shutil.rmtree(stopped / "rows")
    shutil.move(older, stopped / "rows")
    assert_refused(stopped, "had reached the end of cycle 2, but is back at the end of cycle 1")
    assert salvaged(stopped) == (ROWS, Damage(regions=1))


async def test_a_release_that_records_no_checkpoint_may_run_in_between(stopped: Path) -> None:
    engine = DiskEngine.open(stopped / "rows", LIMITS, pytest.fail, asyncio.get_running_loop())
    engine.put(key(ROWS), key_state(1), sync=True, callback=None)
    await written(engine)
    crashed = copy_live(stopped, stopped.parent / "crashed" / NODE)
    await engine.close()
    assert [await rows_after_start(directory) for directory in (stopped, crashed)] == [ROWS + 1] * 2


async def test_the_checkpoint_of_another_node_is_ignored(stopped: Path, tmp_path: Path) -> None:
    """An older release leaves it behind if it starts in a directory that was only partly emptied."""
    await rows_after_start(stopped)
    await stop(*start(tmp_path / "new"))
    shutil.copy(stopped / PROGRESS_FILE, tmp_path / "new" / NODE)
    assert await rows_after_start(tmp_path / "new" / NODE) == 0


async def test_table_files_that_a_compaction_left_behind_do_not_keep_a_node_out(stopped: Path) -> None:
    inputs = {file: file.read_bytes() for file in stopped.glob("rows/*.sst")}
    options = database_options(LIMITS)
    database = Rdict(str(stopped / "rows"), options, {"default": options})
    database.compact_range(None, None)
    database.close()
    assert not all(map(Path.exists, inputs))
    for file, content in inputs.items():
        file.write_bytes(content)
    (stopped / "rows" / "000999.sst").write_bytes(b"an unfinished output")
    (stopped / "rows" / "000998.sst").touch()
    assert salvaged(stopped) == (ROWS, Damage())
    assert await rows_after_start(stopped) == ROWS


@pytest.mark.parametrize("damaged", ["log", "table"])
async def test_other_damage_does_not_make_a_salvage_use_outdated_tables(stopped: Path, damaged: str) -> None:
    """A node is killed during a backup. Its snapshot has kept tables with rows that have since been compacted away."""
    directory, engine = start(stopped.parent)

    async def finished(step: Any, *arguments: bytes) -> None:
        step(*arguments, (done := asyncio.Event()).set)
        await done.wait()

    snapshot = engine.snapshot()
    engine.remove(key(0), sync=True, callback=None)
    await finished(engine.checkpoint)
    await finished(engine.compact, b"", b"\xff" * 4)
    engine.put(key(ROWS), key_state(1), sync=True, callback=None)
    await finished(engine.checkpoint)
    crashed = copy_live(stopped, stopped.parent / "crashed" / NODE)
    name = SEGMENTS[0] if damaged == "log" else max(views.table_levels(engine._database.rdict))
    snapshot.close()
    await stop(directory, engine)
    os.truncate(crashed / "rows" / name, 10)
    with read_stopped(crashed) as rows:
        found = dict(rows.scan())
    assert (key(0) in found, key(1) in found) == (False, True)
    assert name in rows.damage.files
    assert manifest_of(crashed).name not in rows.damage.files


def test_a_gap_between_the_manifest_and_rocksdbs_own_log_is_refused(tmp_path: Path) -> None:
    """Releases 0.1 and 0.2 leave such a log when they are killed."""
    database = Rdict(str(tmp_path / "live"), database_options(LIMITS))
    for number in range(3):
        database.flush()
        database[key(number)] = row_codec.encode(key(number), key_state(1))
    database.flush_wal(True)
    rows = copy_live(tmp_path / "live", tmp_path / "rows")
    database.close()
    check_rows(rows, LIMITS, LastRun(has_rows=True))
    manifest = manifest_of(tmp_path)
    os.truncate(manifest, table_entries(manifest)[-1])
    with pytest.raises(DamagedRow, match=f"{manifest} is truncated"):
        check_rows(rows, LIMITS, LastRun(has_rows=True))


@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "release 0.3"])
async def test_a_log_without_a_recognizable_record_is_not_empty(stopped: Path, is_recorded: bool) -> None:
    directory, engine = start(stopped.parent)
    await written(engine)
    engine._rows.log.write_witness()
    crashed = copy_live(stopped, stopped.parent / "crashed" / NODE)
    await stop(directory, engine)
    for name in NAMES:
        (crashed / "rows" / name).write_bytes((crashed / "rows" / name).read_bytes().replace(b"kvwl", b"????"))
    if is_recorded:
        (crashed / "rows" / WITNESS).write_bytes(b"")
    else:
        (crashed / PROGRESS_FILE).unlink()
    assert_refused(crashed, "segment-0.wal.* record 1 is unreadable")
    assert salvaged(crashed) == (ROWS, Damage(rows=1))


async def test_a_log_of_an_unknown_format_is_refused_as_such(killed: Path) -> None:
    segment = killed / "rows" / SEGMENTS[1]
    content = segment.read_bytes()
    fields = b"kvw2" + content[4 : HEADER_BYTES - 4]
    segment.write_bytes(fields + crc32c(fields).to_bytes(4) + content[HEADER_BYTES:])
    assert_refused(killed, "segment-1.wal has the record format b'kvw2'.*use the version of kvnode that wrote it")
    with pytest.raises(StorageError, match="has the record format"):
        salvaged(killed)


def make_unreadable(monkeypatch: pytest.MonkeyPatch, file: Path, bad_at: int) -> None:
    inode, pread = file.stat().st_ino, os.pread

    def failing(descriptor: int, size: int, at: int) -> bytes:
        if os.fstat(descriptor).st_ino == inode and at <= bad_at < at + size:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, size, at)

    monkeypatch.setattr(os, "pread", failing)


async def test_an_unreadable_sector_in_the_unused_end_of_the_log_costs_nothing(
    killed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_unreadable(monkeypatch, killed / "rows" / SEGMENTS[1], 50 * BLOCK_BYTES)
    assert salvaged(killed) == (ROWS, Damage())
    witness = (killed / "rows" / WITNESS).read_bytes()
    (killed / "rows" / WITNESS).write_bytes(b"")
    assert_refused(killed, "segment-1.wal has unreadable sectors")
    (killed / "rows" / WITNESS).write_bytes(witness)
    assert await rows_after_start(killed) == ROWS


async def test_an_unreadable_record_is_refused_and_costs_only_its_rows(
    killed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_unreadable(monkeypatch, killed / "rows" / SEGMENTS[1], 3 * BLOCK_BYTES)
    assert_refused(killed, "segment-1.wal")
    assert salvaged(killed) == (ROWS - 1, Damage(rows=1))


async def test_a_node_starts_without_a_temporary_directory(stopped: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create = views.TemporaryDirectory

    def failing(**options: Any) -> Any:
        return create(**{"dir": "/nonexistent", **options})

    monkeypatch.setattr(views, "TemporaryDirectory", failing)
    assert await rows_after_start(stopped) == ROWS
    assert not [path for path in (stopped / "rows").iterdir() if path.is_dir()]
