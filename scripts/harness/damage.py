"""Damage one file of a data directory, and check what a start and a salvage make of it (R46, R47, R91, R118).

A node must return no wrong or missing row. It may refuse to start, which must change nothing, or raise when it meets
the damage. Either error must name the file and the remedy, and neither is allowed for a file that the node does not
need. A salvage must change nothing, lose no row of any other file, and report what it has lost.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

from kvnode.core.model.record import KeyState
from kvnode.server.stopped import read_stopped
from kvnode.server.storage import backends, sectors
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.log.files import WITNESS
from kvnode.server.storage.log.records import record_at
from scripts.harness import stored_rows
from scripts.harness.fuse_drive import SECTOR_BYTES, Drive
from scripts.harness.stored_rows import NODE

STATES = ("stopped", "killed")
READ_ERROR = "read error"
FAULTS = ("flipped bit", "zeroed sector", "truncation", "removal", READ_ERROR)
_SEGMENTS = ("rows/segment-0.wal", "rows/segment-1.wal")
_SQLITE = ("rows/rows.sqlite", "rows/rows.sqlite-wal")
_HOLD_ROWS = {"rocksdb": ("rows/*.sst", "rows/*.blob", *_SEGMENTS), "sqlite": (*_SQLITE, *_SEGMENTS)}
NEEDED = {
    "rocksdb": (*_HOLD_ROWS["rocksdb"], "rows/MANIFEST-*", "rows/CURRENT", "identity.json"),
    "sqlite": (*_HOLD_ROWS["sqlite"], "identity.json"),
}
"""The patterns of the files that a node cannot do without, by engine."""
_SPARE = ("lock", "ring.json", "progress.json", "rows/synced.wal")
NOT_NEEDED = {
    "rocksdb": (
        *(*_SPARE, "rows/*.log", "rows/IDENTITY", "rows/LOCK"),
        *("rows/LOG*", "rows/OPTIONS-*", "rows/rocksdict-config.json"),
    ),
    "sqlite": (*_SPARE, "rows/rows.sqlite-shm"),
}
_BATCHES = 5


class Violation(Exception):
    """A start or a salvage handled damage wrongly."""


@dataclass(slots=True)
class Sample:
    """Intact data directories in each of `STATES`, with the same rows."""

    root: Path
    engine: str
    rows: dict[bytes, KeyState] = field(default_factory=dict)
    history: dict[bytes, list[KeyState]] = field(default_factory=dict)
    """Every state that each key has had."""
    batches: dict[bytes, int] = field(default_factory=dict)
    """The batch that last wrote each key. No file of RocksDB holds the latest writes of two batches."""

    def needs(self, file: Path) -> bool:
        """Return whether a node cannot do without `file`."""
        return any(map(file.match, NEEDED[self.engine]))

    def files(self, state: str, pattern: str = "**/*") -> list[Path]:
        """Return the paths of some files within a directory, largest first."""
        directory = self.root / state / NODE
        found = sorted((file for file in directory.glob(pattern) if file.is_file()), key=lambda f: -f.stat().st_size)
        return [file.relative_to(directory) for file in found]


async def make_sample(root: Path, keys: int, name: str) -> Sample:
    """Write about `keys` small and large rows with the engine `name`, and overwrite and remove some of them.

    They end up in two levels of RocksDB or in SQLite's file and journal, and in the log.
    """
    sample = Sample(root, backends.choose(name))
    await stored_rows.stop(*stored_rows.start(root / "stopped", engine=name))
    directory, engine = stored_rows.start(root / "stopped", 1 << 30)
    directory.save_ring({"epoch": 1, "partitions": 1})
    backups = []
    for batch in range(_BATCHES):
        await _write_batch(sample, engine, batch, range(batch, keys, 1 if batch < 2 else 5 + batch))
        done = asyncio.Event()
        if batch < _BATCHES - 1:
            engine.checkpoint(done.set)
            await done.wait()
        if batch == 1:
            done.clear()
            engine.compact(b"", b"\xff" * 4, done.set)
            await done.wait()
            sample.batches = dict.fromkeys(sample.batches, batch)
            if sample.engine == "sqlite":
                backups.append(engine.snapshot())  # The later checkpoints stay in the journal.
    await _settle(engine)
    shutil.copytree(root / "stopped", root / "killed")
    if sample.engine == "rocksdb":
        _rocksdb(engine).set_options({"disable_auto_compactions": "true"})
    else:
        (root / "killed" / NODE / "rows" / "rows.sqlite-shm").write_bytes(b"left by release 0.9" * 1000)
    await stored_rows.stop(directory, engine)
    return sample


async def _write_batch(sample: Sample, engine: DiskEngine, batch: int, numbers: range) -> None:
    for count, number in enumerate(numbers, 1):
        key, done = stored_rows.key_of(number), asyncio.Event()
        is_last = count % (len(numbers) // 4) == 0 or count == len(numbers)
        callback = done.set if is_last else None
        sample.batches[key] = batch
        if batch and count % 10 == 3:
            sample.rows.pop(key, None)
            engine.remove(key, sync=True, callback=callback)
        else:
            size = stored_rows.BLOB_BYTES if count % 200 in (5, 15) else 100
            sample.rows[key] = stored_rows.state_of(number * _BATCHES + batch, size)
            sample.history.setdefault(key, []).append(sample.rows[key])
            engine.put(key, sample.rows[key], sync=True, callback=callback)
        if is_last:
            await done.wait()


async def _settle(engine: DiskEngine) -> None:
    """Wait until the witness covers the last record, and RocksDB has deleted its obsolete tables."""
    async with asyncio.timeout(60):
        while True:
            witness = record_at((engine.path / WITNESS).read_bytes(), 0)
            is_covered = witness is not None and witness.synced == engine._rows.log.position.sequence - 1
            tables = _rocksdb(engine).live_files() if engine.name == "rocksdb" else []
            if is_covered and len(list(engine.path.glob("*.sst"))) == len(tables):
                return
            await asyncio.sleep(0.01)


def _rocksdb(engine: DiskEngine) -> Any:
    return cast(Any, engine._database).rdict


@contextmanager
def damaged(sample: Sample, state: str, file: Path, fault: str, share: float) -> Iterator[Path]:
    """Yield a copy of a directory in which `file` has `fault`, at the fraction `share` of its content."""
    with TemporaryDirectory(dir=sample.root) as root, ExitStack() as stack:
        directory = shutil.copytree(sample.root / state / NODE, Path(root, NODE))
        path = directory / file
        content = bytearray(path.read_bytes())
        at = int(max(0, len(content.rstrip(b"\0")) - 1) * share)
        sector = slice(at - at % SECTOR_BYTES, min(len(content), at - at % SECTOR_BYTES + SECTOR_BYTES))
        path.unlink()
        if fault == READ_ERROR and any(map(file.match, _SQLITE)):  # SQLite looks for its files beside a link's target.
            stack.enter_context(Drive(content, at).mounted(path))
        elif fault == READ_ERROR:  # Unlike a mount point, a link can be replaced.
            stack.enter_context(Drive(content, at).mounted(Path(root, "drive")))
            path.symlink_to(Path(root, "drive"))
        elif fault == "truncation":
            path.write_bytes(content[:at])
        elif fault == "zeroed sector":
            content[sector] = bytes(len(content[sector]))
            path.write_bytes(content)
        elif fault == "flipped bit":
            content[at : at + 1] = bytes(byte ^ 1 << at % 8 for byte in content[at : at + 1])
            path.write_bytes(content)
        yield directory


def check_salvage(sample: Sample, directory: Path, file: Path) -> int:
    """Salvage a damaged directory, and return the number of keys whose latest write is lost. Raises Violation."""
    before = _contents(directory)
    with read_stopped(directory) as stopped:
        rows, damage = dict(stopped.scan()), stopped.damage
    if _contents(directory) != before:
        raise Violation("the salvage changed the directory")
    if any(state not in sample.history.get(key, ()) for key, state in rows.items()):
        raise Violation("the salvage returned a row that was never written")
    lost = [key for key in sample.batches if rows.get(key) != sample.rows.get(key)]
    batches_held = _BATCHES if any(map(file.match, _SQLITE)) else any(map(file.match, _HOLD_ROWS[sample.engine]))
    if len({sample.batches[key] for key in lost}) > batches_held:
        raise Violation(f"the salvage lost {len(lost)} rows, some of them in intact files")
    if lost and not (damage and file.name in damage.files):
        raise Violation(f"the salvage lost {len(lost)} rows, and reported {damage}")
    if damage and not sample.needs(file):
        raise Violation(f"the salvage reported {damage} for a file without rows")
    return len(lost)


async def check_start(sample: Sample, directory: Path, file: Path) -> str:
    """Start on a damaged directory and read all rows. Return "refuses", "stops" or "serves". Raises Violation."""
    before = _contents(directory)
    try:
        opened, engine = stored_rows.start(directory.parent)
    except StorageError as error:
        _check_error(sample, error, file)
        if _contents(directory) == before:
            return "refuses"
        # The check reads hardly any blocks. The start's flush does in SQLite, and may begin a compaction in RocksDB.
        has_blocks = file.suffix in (".sst", ".blob") or any(map(file.match, _SQLITE))
        tables = [path for path in before if path.suffix in (".sst", ".blob", ".sqlite")]
        if has_blocks and "cannot be flushed" in str(error) and all(map(Path.exists, tables)):
            return "stops"
        raise Violation(f"the refused start changed the directory: {error}") from error
    outcome = "serves"
    try:
        opened.save_ring({"epoch": 1, "partitions": 1})
        for key in (*sample.batches, None):
            try:
                if key is None and dict(engine.scan(b"", b"\xff")) != sample.rows:
                    raise Violation("a scan returned wrong rows")
                if key is not None and engine.load(key) != sample.rows.get(key):
                    raise Violation(f"the row {key!r} is wrong or missing")
            except StorageError as error:
                _check_error(sample, error, file)
                outcome = "stops"
    finally:
        engine._fatal = lambda error: None  # A compaction may have met the damage too.
        await engine.close()
        opened.close()
    return outcome


def _check_error(sample: Sample, error: StorageError, file: Path) -> None:
    if not sample.needs(file):
        raise Violation(f"the node does not need this file: {error}") from error
    if file.name not in str(error) or "`kvnode replace`" not in str(error):
        raise Violation(f"the error does not name the file and the remedy: {error}") from error


def _contents(directory: Path) -> dict[Path, bytes | str]:
    """Return all files but `lock`, which a start creates. A link to a faulty drive stands for its content."""
    paths = (path for path in directory.rglob("*") if path.name != "lock" and not path.is_dir())
    return {path: os.readlink(path) if path.is_symlink() else sectors.read(path)[0] for path in paths}
