"""Disk faults: a bit flip is reversible, and recovery accepts an injected torn WAL tail."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.skips import needs_rocksdb

from kvclient.wire.values import Ballot
from kvnode.config import Limits
from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.server.process.fault_injection import Faults, FaultyEngine
from kvnode.server.storage import backends
from kvnode.server.storage.database import LastRun
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import DamagedRow
from scripts.harness.chaos import cluster, disks

ROWS = 20
IMAGE = EMPTY_KEY_STATE._replace(promised=Ballot(bytes(27) + b"\1"))


async def written(rows: Path) -> None:
    """Create a database directory whose rows are only in the WAL, as after a crash."""
    loop = asyncio.get_running_loop()
    aside = rows.with_name("aside")
    aside.mkdir()
    engine = DiskEngine.open(aside, Limits(), pytest.fail, loop)
    for number in range(ROWS):
        done = loop.create_future()
        engine.put(b"\0\1default\0%d" % number, IMAGE, sync=True, callback=lambda done=done: done.set_result(None))
        await done
    rows.mkdir()
    for path in aside.iterdir():
        (rows / path.name).write_bytes(path.read_bytes())
    await engine.close()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(8))
async def test_torn_tail_loses_no_earlier_write(tmp_path: Path, seed: int) -> None:
    """R46: recovery truncates a record that was never acknowledged."""
    rows = tmp_path / "rows"
    await written(rows)
    disks.tear_tail(rows, random.Random(seed))
    engine = DiskEngine.open(rows, Limits(), pytest.fail, asyncio.get_running_loop())
    assert len(list(engine.scan(b"\0", b"\xff"))) == ROWS
    await engine.close()


@pytest.mark.slow
@needs_rocksdb
async def test_flipping_a_bit_twice_restores_the_file(tmp_path: Path) -> None:
    rows = tmp_path / "rows"
    await written(rows)
    for seed in range(20):
        flip = disks.Flip.draw(rows, random.Random(seed))
        before = flip.path.read_bytes()
        flip.apply()
        assert sum((one ^ other).bit_count() for one, other in zip(before, flip.path.read_bytes(), strict=True)) == 1
        flip.apply()
        assert flip.path.read_bytes() == before


def test_flipping_a_bit_of_a_block_twice_restores_it(tmp_path: Path) -> None:
    sqlite = backends.load("sqlite")
    sqlite.open(tmp_path, Limits()).close()
    flip = disks.Flip.draw(tmp_path, random.Random(0))
    flip.apply()
    with pytest.raises(DamagedRow):
        sqlite.check(tmp_path, Limits(), LastRun())
    flip.apply()
    assert sqlite.check(tmp_path, Limits(), LastRun()).rows == {}


def test_flipping_a_bit_of_a_deleted_file_does_nothing(tmp_path: Path) -> None:
    disks.Flip(tmp_path / "gone.sst", 0, 0).apply()
    assert not (tmp_path / "gone.sst").exists()


def test_a_disk_is_filled_although_its_node_takes_space_at_the_same_time(tmp_path, monkeypatch) -> None:
    free_blocks, allocated = [8, 5], []

    def allocate(descriptor, offset, size):
        if size > 5 * 4096:
            raise OSError(errno.ENOSPC, "No space left on device")
        allocated.append(size)

    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_bavail=free_blocks.pop(0), f_frsize=4096))
    monkeypatch.setattr(os, "posix_fallocate", allocate, raising=False)
    disks.SmallDisk(tmp_path).fill(0)
    assert allocated == [5 * 4096]


async def test_a_filled_disk_rejects_puts_but_not_deletes(tmp_path, monkeypatch) -> None:
    """R68: the probes rely on this, however little the node stores."""
    usage = SimpleNamespace(f_blocks=disks.SMALL_DISK_BYTES, f_bavail=disks.FULL_FREE_BYTES, f_frsize=1)
    monkeypatch.setattr(os, "statvfs", lambda path: usage)
    engine = DiskEngine.open(
        tmp_path, cluster.plan_cluster(tmp_path, 3).limits, pytest.fail, asyncio.get_running_loop()
    )
    accepted = engine.writable, engine.has_reserve
    await engine.close()
    assert accepted == (False, True)


async def test_an_injected_full_disk_rejects_the_first_write(tmp_path) -> None:
    engine = FaultyEngine.open(tmp_path, Limits(), pytest.fail, asyncio.get_running_loop())
    engine.apply(Faults(is_full=True))
    is_writable = engine.writable
    await engine.close()
    assert not is_writable
