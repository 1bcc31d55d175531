"""The name index matches the rows, whichever release wrote them (R198, R199)."""

from __future__ import annotations

import asyncio
import random
import shutil
from contextlib import asynccontextmanager, closing
from itertools import product

import pytest
from unit.server.storage.builders import LIMITS, key, key_state, written

from kvnode.server.storage import disk, name_codec, name_index, row_codec
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.log.pending_rows import PendingRows
from kvnode.server.storage.name_index import NameIndex

NAMES = [b"s\0" + bytes(letters) for size in range(4) for letters in product(b"\0\1\xf4", repeat=size)]


@asynccontextmanager
async def opened(path, backend=None):
    engine = DiskEngine.open(path, LIMITS, pytest.fail, asyncio.get_running_loop(), backend=backend)
    try:
        yield engine
    finally:
        await engine.close()


def by_name(engine):
    return engine.keys_by_name(b"", b"\xff", False, 10_000)


def scanned(engine):
    return sorted((row_key for row_key, _ in engine.scan(b"", b"\xff")), key=lambda row_key: (row_key[2:], row_key))


async def built(engine):
    async with asyncio.timeout(60):
        while (keys := by_name(engine)) is None:
            await asyncio.sleep(0.005)
    return keys


async def fill(path, count=600, backend=None):
    async with opened(path, backend) as engine:
        for number in range(count):
            engine.put(key(number, number % 7), key_state(number), sync=False, callback=None)


def write_without_index(path, backend):
    """Change the rows as release 0.2 does."""
    with closing(backend.open(path, LIMITS)) as database:
        database.write([(key(9000), row_codec.encode(key(9000), key_state(1))), (key(0), None)], has_index=False)
        database.flush()


async def test_any_range_of_names_equals_the_sorted_scan(engine):
    rng = random.Random(1)
    for step in range(60):
        for _ in range(8):
            row_key = rng.choice((0, 1, 255, 4095, 0xFFFE)).to_bytes(2) + rng.choice(NAMES)
            if rng.random() < 0.6:
                engine.put(row_key, key_state(step), sync=False, callback=None)
            else:
                engine.remove(row_key, sync=False, callback=None)
        if step % 9 == 0:
            engine.checkpoint(lambda: None)
        await written(engine, sync=False)
        start, end = sorted(rng.sample(NAMES, 2))
        expected = [row_key for row_key in scanned(engine) if start <= row_key[2:] < end]
        for reverse in (False, True):
            found = engine.keys_by_name(start, end, reverse, 1000)
            assert list(filter(engine.load, found)) == (expected[::-1] if reverse else expected)
            assert engine.keys_by_name(start, end, reverse, 3) == found[:3]


async def test_a_restart_needs_no_build_after_a_stop_or_a_crash(backend, tmp_path):
    await fill(tmp_path / "rows", backend=backend)
    async with opened(tmp_path / "rows") as engine:
        assert by_name(engine) == scanned(engine)
        engine.put(key(9000), key_state(1), sync=True, callback=None)
        await written(engine)
        shutil.copytree(tmp_path / "rows", tmp_path / "crashed")
    async with opened(tmp_path / "crashed") as engine:
        assert by_name(engine) == scanned(engine)
        assert key(9000) in by_name(engine)


async def test_a_build_waits_for_disk_space(backend, tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "_BUILD_RETRY_S", 0.001)
    await fill(tmp_path, backend=backend)
    write_without_index(tmp_path, backend)
    async with opened(tmp_path) as engine:
        engine.space.appears_full, before = True, engine._database.sequence
        await asyncio.sleep(0.02)
        assert (by_name(engine), engine._database.sequence) == (None, before)
        engine.space.appears_full = False
        assert await built(engine) == scanned(engine)


def test_a_build_resumes_where_it_stopped_and_follows_the_writes_meanwhile(backend, tmp_path):
    with closing(backend.open(tmp_path, LIMITS)) as database:
        rows = [(key(number, 1), b"row") for number in range(600)]
        database.write([*rows, (name_index.STATE_KEY, b"damaged")], has_index=False)
        for step in range(8):
            if not (index := NameIndex(database, 1)).is_complete:
                index.build_step()
            database.write([(key(step, 0), b"row"), (key(step, 1), None), (key(599 - step, 1), None)])
        assert index.is_complete
        expected = sorted(name_codec.entries(row_key for row_key, _ in database.scan(b"", b"\xff")))
        assert database.first_keys(name_codec.PREFIX, name_codec.END, False, 1000) == expected


@pytest.mark.parametrize("reverse", [False, True])
def test_a_seek_gives_up_among_many_removed_keys(backend, tmp_path, reverse):
    with closing(backend.open(tmp_path, LIMITS)) as database:
        database.write([(key(number), None if number % 5000 else b"row") for number in range(5001)])
        assert database.first_keys(name_codec.PREFIX, name_codec.END, reverse, 5) is None


def test_many_logged_keys_are_sorted_in_several_calls():
    pending = PendingRows()
    pending.update({key(number, number % 7): b"row" for number in range(20_000)})
    results = [pending.first_entries(name_codec.PREFIX, name_codec.END, False, 30_000) for _ in range(2)]
    assert results == [None, name_codec.entries(pending.rows)]


async def test_the_index_gives_up_at_a_run_of_removals_in_the_log(engine):
    """R96: the scan then records the range as a gap."""
    for number in range(20):
        engine.remove(key(number), sync=False, callback=None)
    await written(engine, sync=False)
    assert by_name(engine) == (None if isinstance(engine, DiskEngine) else [])
