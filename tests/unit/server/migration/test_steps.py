"""A directory of an earlier release opens whole, wherever a crash has interrupted its first start."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rocksdict import Rdict
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key
from unit.server.storage.directories import assert_refused, contents, salvaged

from kvnode.config import Config, local
from kvnode.server import stopped
from kvnode.server.migration import rocksdb_log
from kvnode.server.process import bootstrap, ring_snapshot
from kvnode.server.storage import data_dir, disk, row_codec
from kvnode.server.storage.database import Damage
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.rocksdb.options import database_options
from kvnode.util import files
from scripts.harness.stored_rows import NODE, state_of, stop

ROWS = 4
CRASH_POINTS = {
    "before the identity is replaced": (files, "replace"),
    "before the log is cut": (rocksdb_log, "cut_torn_tail"),
    "before RocksDB replays its log": (disk, "fit_to_disk"),
    "before the node's own log exists": (disk, "open_log"),
    "before the node serves": (data_dir.DataDirectory, "mark_rows"),
}


class Crash(BaseException):
    """Ends a start without running its handlers of errors."""


def write_identity(path: Path, **changes: Any) -> None:
    """Write the identity of a node that an earlier release ran three times."""
    fields = {"cluster": "local", "node": NODE, "node_id": 7, "incarnation": 3, "since": 2, "boot_id": ""}
    fields |= {"clean": True, "volatile": False, "has_rows": True, "is_bound": True} | changes
    if fields["format"] == 1:
        del fields["since"]
    (path / "rows").mkdir(parents=True, exist_ok=True)
    (path / "rows" / "LOCK").touch()
    (path / "lock").touch()
    data_dir._write(path, data_dir.IDENTITY_FILE, fields)


def killed_by_0_1(root: Path, hole_at: int, **identity: Any) -> Path:
    """Return a directory whose rows are only in RocksDB's log. A power cut has left a page of that log unwritten."""
    database = Rdict(str(root / "live"), database_options(LIMITS))
    for number in range(ROWS):
        database[key(number)] = row_codec.encode(key(number), state_of(number, 22_000))
    database.flush_wal(True)
    (root / NODE).mkdir()
    (log,) = copy_live(root / "live", root / NODE / "rows").glob("*.log")
    database.close()
    with log.open("r+b") as file:
        file.seek(log.stat().st_size * hole_at // ROWS // 4096 * 4096 + 4096)
        file.write(bytes(4096))
    write_identity(root / NODE, format=1, clean=False, **identity)
    return root / NODE


def config_of(root: Path) -> Config:
    """Return a cluster of four nodes on three hosts, in which host labels would change the placement."""
    config = local(4, root)
    nodes = (replace(node, host=f"127.0.0.{max(index, 1)}", zone="") for index, node in enumerate(config.nodes))
    return replace(config, nodes=tuple(nodes), limits=LIMITS)


def start(root: Path, **options: bool) -> tuple[data_dir.DataDirectory, Any]:
    return bootstrap.open_storage(config_of(root), NODE, DiskEngine.open, pytest.fail, int, **options)


def crash(root: Path, point: str, **options: bool) -> None:
    """Start the node, and leave its directory as it is when the start reaches `point`."""

    def stop_here(*_: object, **__: object) -> None:
        copy_live(root / NODE, root / "crashed" / NODE)
        raise Crash

    (root / "crashed").mkdir()
    with pytest.MonkeyPatch.context() as patch, suppress(Crash):
        patch.setattr(*CRASH_POINTS[point], stop_here)
        start(root, **options)


async def rows_after_start(root: Path, **options: bool) -> int:
    directory, engine = start(root, **options)
    count = len(list(engine.scan(b"", b"\xff")))
    await stop(directory, engine)
    return count


@pytest.mark.parametrize(("number", "base_format"), list(enumerate([4, 4, 4, 4, 4, 7, 7, 7, 9], 1)))
@pytest.mark.parametrize("is_sqlite", [False, True])
def test_each_earlier_format_keeps_its_meaning(tmp_path: Path, number: int, base_format: int, is_sqlite: bool) -> None:
    """R124, R148."""
    formats = {"format": 10, "base_format": number, "engine": "sqlite"} if is_sqlite else {"format": number}
    write_identity(tmp_path, **formats)
    before = contents(tmp_path)
    identity = stopped.read_identity(tmp_path)
    assert (identity.base_format, identity.engine) == (base_format, "sqlite" if is_sqlite else "rocksdb")
    assert bool(stopped.restored_digest(tmp_path)) == (number == 9)
    assert contents(tmp_path) == before


def test_the_storage_alone_refuses_an_earlier_format(tmp_path: Path) -> None:
    write_identity(tmp_path, format=4)
    with pytest.raises(StorageError, match="has format 4"):
        data_dir.read_identity(tmp_path)


def test_format_1_counts_as_a_crash(tmp_path: Path) -> None:
    """R85: release 0.1 did not record its crashes."""
    write_identity(tmp_path, format=1)
    assert stopped.read_identity(tmp_path).since == 4


def test_a_restore_may_claim_a_directory_of_an_earlier_format(tmp_path: Path) -> None:
    write_identity(tmp_path, format=2, is_bound=False)
    directory = stopped.claim(tmp_path, "local", NODE, int)
    directory.close()
    assert directory.identity.node_id == 7


@pytest.mark.slow
async def test_a_refused_directory_still_opens_in_its_own_release(tmp_path: Path) -> None:
    """R46: the hole is in an acknowledged row, so the start must not even replace the identity."""
    directory = killed_by_0_1(tmp_path, hole_at=1)
    assert_refused(directory, "is damaged at byte")
    assert salvaged(directory) == (ROWS - 1, Damage(rows=1))


@pytest.mark.patches
@pytest.mark.slow
@pytest.mark.parametrize("point", CRASH_POINTS)
async def test_a_first_start_can_be_repeated_after_a_crash(tmp_path: Path, point: str) -> None:
    killed_by_0_1(tmp_path, hole_at=ROWS - 1)
    crash(tmp_path, point)
    root = tmp_path / "crashed"
    assert await rows_after_start(root) == ROWS - 1
    fields = json.loads((root / NODE / data_dir.IDENTITY_FILE).read_text())
    assert (fields["format"], fields["node_id"], fields["since"]) == (data_dir.FORMAT, 7, fields["incarnation"])
    assert not ring_snapshot.first_epoch(config_of(root), NODE).ring.has_hosts


@pytest.mark.patches
@pytest.mark.slow
@pytest.mark.parametrize("point", CRASH_POINTS)
async def test_a_first_start_that_accepts_a_loss_can_be_repeated_after_a_crash(tmp_path: Path, point: str) -> None:
    """R48: once the identity has the new boot id, nothing says any more that the log may have a hole."""
    killed_by_0_1(tmp_path, hole_at=1, volatile=True, boot_id="before the reboot")
    crash(tmp_path, point, accept_data_loss=True)
    assert await rows_after_start(tmp_path / "crashed", accept_data_loss=True) == 1
