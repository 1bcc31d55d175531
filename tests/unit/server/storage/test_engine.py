"""The guarantees of `kvnode.server.storage.engine`, tested against all engines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from unit.server.storage.builders import key, key_state, written

from kvnode.server.storage import group_commit
from kvnode.server.storage.engine import Engine


async def put_all(engine: Engine, count: int, partition: int = 0) -> None:
    for number in range(count):
        engine.put(key(number, partition), key_state(number), sync=False, callback=None)
    await written(engine)


async def test_a_missing_key_loads_as_none(engine: Engine) -> None:
    assert engine.load(key(1)) is None
    assert engine.load_meta("x") is None


async def test_no_callback_runs_before_the_next_loop_iteration(engine: Engine) -> None:
    """R6, R45: a write is not acknowledged before it is durable."""
    ran: list[int] = []
    engine.put(key(1), key_state(1), sync=True, callback=lambda: ran.append(engine.syncs))
    assert ran == []
    await written(engine)
    assert ran == [1]


async def test_callbacks_run_once_in_the_order_of_the_puts(engine: Engine) -> None:
    ran: list[int] = []
    done = asyncio.Event()

    def make_callback(number: int) -> Callable[[], None]:
        def run() -> None:
            ran.append(number)
            if number < 300:  # Each callback puts another row, which joins a later group.
                engine.put(
                    key(number % 7), key_state(number), sync=number % 3 == 0, callback=make_callback(number + 50)
                )
            elif number == 349:
                done.set()

        return run

    for number in range(50):
        engine.put(key(number % 7), key_state(number), sync=number % 2 == 0, callback=make_callback(number))
    await done.wait()
    assert ran == sorted(ran)
    assert len(ran) == len(set(ran)) == 350


async def test_rows_of_one_loop_iteration_share_one_sync(engine: Engine) -> None:
    """R45: group commit."""
    for number in range(100):
        engine.put(key(number), key_state(number), sync=True, callback=None)
    await written(engine)
    assert engine.syncs == 1


async def test_a_group_is_not_synced_unless_a_write_requests_it(engine: Engine) -> None:
    engine.put(key(1), key_state(1), sync=False, callback=None)
    await written(engine, sync=False)
    assert engine.syncs == 0
    assert engine.load(key(1)) == key_state(1)


async def test_the_last_write_of_a_key_in_a_group_wins_and_every_callback_runs(engine: Engine) -> None:
    ran: list[int] = []
    for number in range(5):
        engine.put(key(1), key_state(number), sync=True, callback=lambda number=number: ran.append(number))  # type: ignore[misc]
    await written(engine)
    assert ran == [0, 1, 2, 3, 4]
    assert engine.load(key(1)) == key_state(4)


async def test_meta_values_are_kept_apart_from_rows(engine: Engine) -> None:
    engine.put_meta("ceiling", b"\x00\x01", sync=True, callback=None)
    await put_all(engine, 1)
    assert engine.load_meta("ceiling") == b"\x00\x01"
    assert engine.load_meta("ceilin") is None
    assert [found for found, _ in engine.scan(b"", b"\xff\xff\xff")] == [key(0)]


async def test_a_scan_yields_the_rows_of_its_range_in_order(engine: Engine) -> None:
    await put_all(engine, 20, 1)
    await put_all(engine, 20, 2)
    assert list(engine.scan(key(5, 1), key(3, 2))) == [
        *((key(i, 1), key_state(i)) for i in range(5, 20)),
        *((key(i, 2), key_state(i)) for i in range(3)),
    ]
    assert list(engine.scan(key(5, 1), key(5, 1))) == []
    assert list(engine.scan(b"\x00\x09", b"\x00\x0a")) == []


@pytest.mark.parametrize("is_stored", [False, True])
async def test_interleaved_scans_keep_their_own_bounds_and_order(engine: Engine, is_stored: bool) -> None:
    await put_all(engine, 20, 1)
    if is_stored:
        done = asyncio.Event()
        engine.checkpoint(done.set)
        await done.wait()
    engine.remove(key(7, 1), sync=True, callback=None)
    engine.put(key(8, 1), key_state(99), sync=True, callback=None)
    await written(engine)
    rows = [(key(i, 1), key_state(99 if i == 8 else i)) for i in range(20) if i != 7]
    asked = [(5, 12, False), (0, 3, False), (5, 12, True), (15, 30, True), (12, 5, True), (25, 30, False)]
    scans = [engine.scan(key(start, 1), key(end, 1), reverse) for start, end, reverse in asked]
    firsts = [[row] if (row := next(scan, None)) else [] for scan in scans]
    for (start, end, reverse), first, scan in zip(asked, firsts, scans, strict=True):
        expected = sorted((row for row in rows if key(start, 1) <= row[0] < key(end, 1)), reverse=reverse)
        assert engine.may_have_rows(key(start, 1), key(end, 1)) == bool(expected)
        assert first + list(scan) == expected


async def test_a_scan_does_not_see_writes_made_after_its_first_row(engine: Engine) -> None:
    await put_all(engine, 10)
    scan = engine.scan(b"", b"\xff\xff")
    assert next(scan) == (key(0), key_state(0))
    engine.put(key(5), key_state(999), sync=True, callback=None)
    engine.put(key(11), key_state(11), sync=True, callback=None)
    await written(engine)
    assert list(scan) == [(key(i), key_state(i)) for i in range(1, 10)]


async def test_a_scan_can_be_closed_before_its_end(engine: Engine) -> None:
    await put_all(engine, 10)
    scan = engine.scan(b"", b"\xff\xff")
    next(scan)
    scan.close()
    assert list(scan) == []


async def test_an_engine_can_be_closed_during_a_scan(engine: Engine) -> None:
    await put_all(engine, 10)
    scan = engine.scan(b"", b"\xff\xff")
    next(scan)
    await engine.close()


@pytest.mark.parametrize("sync", [False, True])
async def test_close_completes_pending_writes(engine: Engine, sync: bool) -> None:
    ran: list[int] = []
    for number in range(20):
        engine.put(key(number), key_state(number), sync=sync, callback=lambda number=number: ran.append(number))  # type: ignore[misc]
    await engine.close()
    assert ran == list(range(20))
    await engine.close()


async def test_writes_after_close_are_silently_dropped(engine: Engine) -> None:
    """A node's periodic tasks can still write after the last sync, or after the database is closed."""
    await put_all(engine, 1)
    acknowledged: list[bool] = []
    closing = asyncio.ensure_future(engine.close())
    for sync in (False, True):
        while not closing.done():
            await asyncio.sleep(0)
            engine.put(key(1), key_state(1), sync=sync, callback=lambda: acknowledged.append(True))
        engine.put(key(2), key_state(2), sync=sync, callback=lambda: acknowledged.append(True))
        await asyncio.sleep(0)
    assert not acknowledged
    assert engine.groups.failure is None


@pytest.mark.slow
async def test_a_burst_is_written_in_bounded_groups(engine: Engine) -> None:
    """When a group is full, later rows wait in further groups. None is rejected or lost."""
    count = 2 * group_commit.GROUP_ROWS_MAX
    for number in range(count):
        engine.put(key(number), key_state(number), sync=True, callback=None)
    assert engine.groups.backlog_bytes > count * 61
    await written(engine)
    assert engine.groups.backlog_bytes == 0
    assert engine.syncs == 3
    assert sum(1 for _ in engine.scan(b"", b"\xff\xff")) == count


async def test_an_engine_reports_used_and_free_space(engine: Engine) -> None:
    await put_all(engine, 100)
    assert engine.stored_bytes() >= 0
    assert engine.free_bytes() == -1 or engine.free_bytes() > 0
    assert engine.writable


async def test_a_removed_row_disappears_and_can_be_written_again(engine: Engine) -> None:
    """R35: step 3."""
    await put_all(engine, 3)
    engine.remove(key(1), sync=True, callback=None)
    await written(engine)
    assert engine.load(key(1)) is None
    assert [found for found, _ in engine.scan(b"", b"\xff")] == [key(0), key(2)]
    engine.put(key(1), key_state(9), sync=True, callback=None)
    await written(engine)
    assert engine.load(key(1)) == key_state(9)


async def test_removing_a_missing_row_is_not_an_error(engine: Engine) -> None:
    engine.remove(key(1), sync=False, callback=None)
    engine.remove_meta("nothing", sync=True, callback=None)
    await written(engine)
    assert engine.syncs == 1


async def test_the_later_of_put_and_remove_in_one_group_wins(engine: Engine) -> None:
    engine.put(key(1), key_state(1), sync=True, callback=None)
    engine.remove(key(1), sync=True, callback=None)
    engine.remove(key(2), sync=True, callback=None)
    engine.put(key(2), key_state(2), sync=True, callback=None)
    engine.put_meta("a", b"1", sync=True, callback=None)
    engine.remove_meta("a", sync=True, callback=None)
    await written(engine)
    assert (engine.load(key(1)), engine.load(key(2)), engine.load_meta("a")) == (None, key_state(2), None)


async def test_meta_values_are_scanned_by_prefix_in_order_and_without_rows(engine: Engine) -> None:
    await put_all(engine, 1)
    names = ["floor/00001", "floor/00002", "floor", "floos", "hint/n2/7/default\0ä", "\uffff", "mark"]
    for name in names:
        engine.put_meta(name, name.encode(), sync=False, callback=None)
    engine.remove_meta("floor/00003", sync=True, callback=None)
    await written(engine)
    assert list(engine.scan_meta("floor/")) == [("floor/00001", b"floor/00001"), ("floor/00002", b"floor/00002")]
    assert [name for name, _ in engine.scan_meta("")] == sorted(names, key=str.encode)
    assert list(engine.scan_meta("hint/n1")) == []


async def test_a_scan_of_meta_values_reads_a_snapshot(engine: Engine) -> None:
    for name in ("x/1", "x/2", "x/3"):
        engine.put_meta(name, b"", sync=False, callback=None)
    await written(engine)
    scan = engine.scan_meta("x/")
    assert next(scan)[0] == "x/1"
    engine.remove_meta("x/2", sync=True, callback=None)
    await written(engine)
    assert [name for name, _ in scan] == ["x/2", "x/3"]


async def test_a_scan_of_metadata_continues_after_a_name(engine: Engine) -> None:
    for name in ("a/1", "a/2", "a/22", "b/1"):
        engine.put_meta(name, b"", sync=False, callback=None)
    await written(engine)
    assert [name for name, _ in engine.scan_meta("a/", "a/2")] == ["a/22"]
