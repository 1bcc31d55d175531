"""A continuous backup stays near the size of what it keeps, and works on a disk that is really full or read-only."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from click.testing import CliRunner
from support.continuous_files import add_point, history

from kvnode.tools.admin import output
from kvnode.tools.bulk.continuous import extraction, layout, reader, slots, space, upkeep, writer
from kvnode.tools.bulk.continuous.layout import CannotWrite
from kvnode.tools.bulk.continuous.upkeep import Upkeep
from kvnode.tools.bulk.continuous.verification import verify
from kvnode.tools.bulk.restore.restore import progress_path
from kvnode.tools.cli.versions import versions
from scripts.harness.chaos.disks import SmallDisk

pytestmark = pytest.mark.slow
WEEK_S = 7 * 86_400


@pytest.fixture
def disk(tmp_path):
    mounted = SmallDisk.mount(tmp_path / "disk", 8 << 20) if os.uname().sysname == "Linux" else None
    if mounted is None:
        pytest.skip("only Linux can mount a small file system, and only for root")
    yield mounted
    mounted.unmount()


@pytest.fixture
def log(monkeypatch):
    lines = []
    monkeypatch.setattr(logging.getLogger("kvnode.follower"), "warning", lambda text, *args: lines.append(text % args))
    return lines


def tidy(file, keep_s):
    asyncio.run(Upkeep(file, keep_s).run(until_s=float("inf")))


def documents(turn, size, count=20, word="public"):
    return {f"{word}/{at}": f"{word}{turn:03}".ljust(size, "x") for at in range(count)}


def as_release_13_creates_it(path):
    with closing(sqlite3.connect(path)) as db:
        db.executescript(f"{layout.SCHEMA} PRAGMA journal_mode = WAL;")


def test_growing_values_leave_a_file_near_the_size_of_what_it_keeps(tmp_path):
    with writer.opened(tmp_path / "shop.db") as file:
        for turn in range(20):
            add_point(file, documents(turn, size := int(4000 * 1.13**turn)))
            tidy(file, keep_s=1)
            assert file.path.stat().st_size < 2.5 * 2 * 20 * size + (400 << 10)
        assert verify(file.reader).damage == ""


@pytest.mark.parametrize("is_old", [False, True])
def test_a_shorter_keep_shrinks_the_file_and_no_move_leaves_a_copy_of_a_value(tmp_path, monkeypatch, is_old):
    # The secrets are live while the file is packed, in steps between which points are added and erased.
    monkeypatch.setattr(writer, "_MOVED_BYTES_MAX", 60_000)
    path = tmp_path / "shop.db"
    if is_old:
        as_release_13_creates_it(path)
    choices = random.Random(1)
    state = {}
    with writer.opened(path) as file:
        file.reader.db.execute("PRAGMA synchronous = OFF")
        for turn in range(12):
            state |= {f"secret/{turn}/{at}": "secret" * choices.choice([1, 9, 40, 200]) for at in range(30)}
            add_point(file, state | documents(turn, 900, 200))
        file.empty_log()
        before = path.stat().st_size
        steps = 0
        while file.prune(1) or file.shrink():
            if steps := steps + slots.is_packing(file.reader.db):
                state.pop(choices.choice(list(state)))
                add_point(file, state | {"step": steps})
                assert (history(path)[-1], verify(file.reader).damage) == (state | {"step": steps}, "")
        file.empty_log()
        assert (steps > 10, path.stat().st_size < before / 4) == (True, True)
        monkeypatch.setattr(writer, "_WASTE_BYTES_MIN", before)  # another move would hide what this one has left
        for _ in range(2):
            add_point(file, {})
        tidy(file, keep_s=1)
        assert layout.pragma(file.reader.db, "user_version") == 1  # release 0.13 can read it again
    assert b"secret" not in path.read_bytes()


def test_packing_continues_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "_MOVED_BYTES_MAX", 60_000)
    with writer.opened(path := tmp_path / "shop.db") as file:
        for turn in range(10):
            add_point(file, documents(turn, 5000))
        assert (file.prune(1), file.shrink(), slots.is_packing(file.reader.db)) == (False, True, True)
    with writer.opened(path) as file:
        file.check()
        tidy(file, WEEK_S)
        assert not slots.is_packing(file.reader.db)
    assert history(path) == [documents(8, 5000), documents(9, 5000)]


@pytest.mark.parametrize(("size", "count"), [(100, 1500), (8000, 30), (700_000, 1)])
@pytest.mark.parametrize("is_old", [False, True])
def test_a_shorter_keep_frees_a_disk_without_a_free_byte(disk, log, size, count, is_old):
    path = disk.path / "shop.db"
    if is_old:
        as_release_13_creates_it(path)
    with writer.opened(path) as file, suppress(CannotWrite):
        for turn in range(1000):
            add_point(file, documents(turn, size, count))
            tidy(file, WEEK_S)
            warnings = list(log)
    assert "make room, or start the follower with a --keep below" in warnings[0]
    disk.fill(leave_bytes=0)  # another program takes the rest
    with writer.opened(path) as file:
        file.check()
        tidy(file, keep_s=1)
        for turn in range(10):
            add_point(file, last := documents(turn, size // 2, count))
            tidy(file, keep_s=1)
        assert verify(file.reader).damage == ""
    assert history(path)[-1] == last


def test_points_reuse_the_space_of_a_file_that_cannot_shrink_on_a_full_disk(disk):
    # The kept values are larger than the reserve, so there is no room to rewrite this file of release 0.13.
    as_release_13_creates_it(path := disk.path / "shop.db")
    steady = documents(0, 20_000, 80, word="steady")
    with writer.opened(path) as file, suppress(CannotWrite):
        for turn in range(1000):
            add_point(file, steady | documents(turn, 8000))
            tidy(file, WEEK_S)
    disk.fill(leave_bytes=64 << 10)  # the reserve can be refilled, and then leaves no room for the log
    with writer.opened(path) as file:
        file.check()
        for turn in range(10):
            tidy(file, keep_s=1)
            add_point(file, last := steady | documents(turn, 8000))
    assert history(path)[-1] == last
    assert path.with_name("shop.db-reserve").stat().st_size > space.RESERVE_BYTES_MIN


def test_a_point_is_refused_if_its_log_would_fit_but_the_file_could_not_grow(disk):
    with writer.opened(disk.path / "shop.db") as file:
        add_point(file, {"a": 1})
        with pytest.raises(CannotWrite, match="its disk is full"):
            add_point(file, documents(0, 20_000, 200))
        assert file.empty_log()
        add_point(file, {"a": 2})


@pytest.mark.parametrize("names", [[""], ["", "-wal"], ["", "-wal", "-shm"]])
@pytest.mark.parametrize("fault", ["read-only", "full"])
def test_a_file_is_read_with_its_log_and_left_unchanged(disk, tmp_path, fault, names):
    with writer.opened(tmp_path / "shop.db") as file:
        add_point(file, {"order": "open"})
        file.empty_log()
        add_point(file, {"order": "paid"})
        subprocess.run(["cp", *(f"{file.path}{name}" for name in names), disk.path], check=True)
    if fault == "full":
        disk.fill(leave_bytes=0)
    else:
        subprocess.run(["mount", "-o", "remount,ro", disk.path], check=True)
    before = {each.name: each.read_bytes() for each in disk.path.glob("shop*")}
    assert history(disk.path / "shop.db") == [{"order": "open"}, {"order": "paid"}][: len(names)]
    assert {each.name: each.read_bytes() for each in disk.path.glob("shop*")} == before
    assert progress_path(str(disk.path / "shop.db"), "").parent != disk.path


def test_a_reader_that_holds_the_file_causes_a_warning(tmp_path, log, monkeypatch):
    monkeypatch.setattr(upkeep, "HELD_S", 0)
    with writer.opened(tmp_path / "shop.db") as file:
        add_point(file, {"a": 1})
        tidy(file, WEEK_S)
        assert log == []
        with reader.opened(file.path):
            add_point(file, {"a": 2})
            tidy(file, WEEK_S)
    assert "another program has been reading" in log[0]


def test_a_point_that_waits_for_a_pipe_does_not_hold_the_file(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    with writer.opened(tmp_path / "shop.db") as file, ThreadPoolExecutor() as pool:
        add_point(file, {"a": random.Random(1).randbytes(500_000)})
        extracted = pool.submit(extraction.extract, file.path, None, pipe, None)
        with pipe.open("rb", buffering=0) as other_end:
            other_end.read(1)
            add_point(file, {})
            is_free = file.empty_log()
            other_end.readall()
        assert (is_free, extracted.result().keys) == (True, 1)


def test_versions_that_wait_for_their_output_do_not_hold_the_file(tmp_path, monkeypatch):
    is_free = []
    with writer.opened(tmp_path / "shop.db") as file:
        add_point(file, {"a": 1})
        monkeypatch.setattr(output, "echo", lambda text: is_free.append(file.empty_log()))
        CliRunner().invoke(versions, ["a", "--from", str(file.path)], catch_exceptions=False)
    assert is_free == [True]
