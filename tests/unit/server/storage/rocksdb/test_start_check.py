"""A start accepts the intact part of the manifest exactly if nothing is missing from it (R46, R47, R118)."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest
from rocksdict import Rdict
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key, key_state
from unit.server.storage.directories import ROWS, assert_refused, rows_after_start, salvaged

from kvnode.server.migration.rocksdb_log import with_logs
from kvnode.server.stopped import read_stopped
from kvnode.server.storage import row_codec
from kvnode.server.storage.data_dir import PROGRESS_FILE
from kvnode.server.storage.database import Damage, LastRun
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.log.files import SEGMENTS
from kvnode.server.storage.rocksdb import views
from kvnode.server.storage.rocksdb.log_format import HEADER, append_batch
from kvnode.server.storage.rocksdb.options import database_options
from kvnode.server.storage.rocksdb.start_check import check_rows
from scripts.harness.stored_rows import NODE, start, stop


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
    assert key(0) not in found
    assert key(1) in found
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
    check_rows(rows, LIMITS, with_logs(rows, LastRun(has_rows=True)))
    manifest = manifest_of(tmp_path)
    os.truncate(manifest, table_entries(manifest)[-1])
    with pytest.raises(DamagedRow, match=f"{manifest} is truncated"):
        check_rows(rows, LIMITS, with_logs(rows, LastRun(has_rows=True)))


async def test_a_node_starts_without_a_temporary_directory(stopped: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create = views.TemporaryDirectory

    def failing(**options: Any) -> Any:
        return create(**{"dir": "/nonexistent", **options})

    monkeypatch.setattr(views, "TemporaryDirectory", failing)
    assert await rows_after_start(stopped) == ROWS
    assert not [path for path in (stopped / "rows").iterdir() if path.is_dir()]
