"""A scan skips runs of tombstones, and never a key that has a value or may have one (R96)."""

from __future__ import annotations

import random

import pytest
from support.fixed_schedules import applied, catch, isolated, settle
from support.world import World

from kvnode.core.range_set import RangeSet
from kvnode.server import messages as m
from kvnode.server.replica import gaps
from kvnode.server.replica.live_rows import LiveRows

JOBS = [f"job/{number:04}" for number in range(400)]


def scanned(world: World, at: int = 0, options: int = 0) -> list[str]:
    call = world.request(at, m.Scan, "default", "job/", list(range(16)), "", 1000, options)
    world.run()
    assert (call.kind, call.reply.more) == (m.Page, m.NO_MORE)
    return [key for key, _ in call.reply.rows]


def count_rows(world: World, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return a list that receives the key of each row that node 0 reads in a scan without the name index."""
    engine, read = world.hosts[0].engine, []
    scan, engine.has_index = engine.scan, False
    monkeypatch.setattr(engine, "scan", lambda *bounds: (read.append(row[0]) or row for row in scan(*bounds)))
    return read


def queue(*, is_strong: bool = False) -> World:
    """Return a world in which all jobs but "job/next" have been deleted."""
    world = World(3)
    for key in [*JOBS, "job/next"]:
        world.put(key, b"v")
    settle(world)
    for key in JOBS:
        _ = world.delete(key) if is_strong else world.write(key, None)
    settle(world)
    return world


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("is_strong", [False, True])
def test_the_first_scan_after_deletes_reads_about_one_row_for_each_partition(
    is_strong: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = queue(is_strong=is_strong)
    world.run(70.0 if is_strong else 4.0)  # by then, the purge has run a round on each key
    read = count_rows(world, monkeypatch)
    assert scanned(world, options=m.SCAN_UNDECIDED) == ["job/next"]
    assert len(read) <= 17


@pytest.mark.slow
@pytest.mark.patches
def test_a_scan_records_the_tombstones_that_it_had_to_read(monkeypatch: pytest.MonkeyPatch) -> None:
    world = queue()
    read = count_rows(world, monkeypatch)
    assert (scanned(world), len(read)) == (["job/next"], 401)
    read.clear()
    assert (scanned(world), len(read)) == (["job/next"], 1)


@pytest.mark.slow
@pytest.mark.patches
def test_a_reverse_scan_records_and_skips_gaps(monkeypatch: pytest.MonkeyPatch) -> None:
    world = queue()
    read = count_rows(world, monkeypatch)
    assert (scanned(world, options=m.SCAN_REVERSE), len(read)) == (["job/next"], 401)
    read.clear()
    assert (scanned(world, options=m.SCAN_REVERSE), len(read)) == (["job/next"], 1)
    for key in JOBS[::50]:
        world.put(key, b"v")
    settle(world)
    assert scanned(world, options=m.SCAN_REVERSE) == scanned(world)[::-1] == ["job/next", *JOBS[::50][::-1]]
    assert len(read) < 100


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.reaches("scan-without-index")
@pytest.mark.parametrize("options", [0, m.SCAN_REVERSE])
def test_the_name_index_skips_the_gaps_that_all_partitions_share(options: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """R198"""
    world, live = queue(), "job/" if options else "job/next"
    applied(world, world.delete("job/next"))
    applied(world, world.put(live, b"v"))
    settle(world)
    read = count_rows(world, monkeypatch)
    world.hosts[0].engine.has_index = True
    assert scanned(world, options=options) == [live]
    assert len(read) > 400, "the merge takes over, and records the gaps"
    read.clear()
    assert (scanned(world, options=options), read) == ([live], [])


@pytest.mark.slow
def test_a_scan_extends_each_gap_to_the_next_key() -> None:
    """R198: the name index can skip only as far as the shortest gap, which would end at its last tombstone."""
    world = queue()
    world.run(4.0)
    world.hosts[0].engine.has_index = False
    scanned(world)
    start, _ = world.hosts[0].node.registers.gaps.narrow(list(range(16)), b"default\0job/", b"default\0k", False)
    assert start == b"default\0job/next"


@pytest.mark.slow
def test_keys_written_into_a_gap_are_found_even_if_they_were_on_their_way_to_the_disk() -> None:
    world = queue()
    world.hold_disk(0)
    world.write("other", b"v", 0)  # this group occupies the disk, so the next one is not readable
    world.run()
    world.write("job/0100a", b"v", 0)
    assert scanned(world) == ["job/next"]
    world.release_disk(0)
    world.put(JOBS[7], b"v")
    world.write(JOBS[8], b"v")
    settle(world)
    assert scanned(world) == [JOBS[7], JOBS[8], "job/0100a", "job/next"]


@pytest.mark.slow
def test_a_proposal_in_a_gap_is_listed_for_a_complete_scan() -> None:
    """R71"""
    world = queue(is_strong=True)
    scanned(world)
    catch(world, m.Records, m.Commits, m.Hints, optional=True)
    applied(world, world.put(JOBS[7], b"v", 1))
    assert scanned(world, options=m.SCAN_UNDECIDED) == [JOBS[7], "job/next"]


@pytest.mark.slow
def test_replicas_disagree_about_a_key_whose_delete_one_of_them_missed() -> None:
    """R71: the client then reads the key strongly, so a skipped tombstone still defeats the older value."""
    world = queue()
    applied(world, world.put(JOBS[7], b"old", 0))
    settle(world)
    catch(world, m.Records, m.Commits, m.Hints, m.Accept, m.AcceptBatch, target=2, optional=True)
    with isolated(world, 2):
        applied(world, world.delete(JOBS[7], 0))
        settle(world)
    for _ in range(2):
        assert [JOBS[7] in scanned(world, at) for at in range(3)] == [False, False, True]
    assert world.read(JOBS[7], 2) is None


def test_a_range_set_equals_a_set_of_its_keys() -> None:
    rng, ranges, members = random.Random(1), RangeSet(), set()
    keys = sorted(bytes([number]) + tail for number in range(1, 20) for tail in (b"", b"\0", b"a"))
    for _ in range(500):
        start, end = sorted(rng.sample(keys, 2))
        if rng.random() < 0.1:
            ranges.add(start, end)
            members |= {key for key in keys if start <= key < end}
        else:
            ranges.discard(start)
            members.discard(start)
        assert {key for key in keys if ranges.end_of(key)} == members


def test_the_number_of_gaps_is_bounded() -> None:
    held = gaps.Gaps()
    held.add(b"\0\1a", b"\0\1b")
    for number in range(gaps.GAPS_MAX):
        start = b"\0\0" + number.to_bytes(4)
        held.add(start, start + b"a")
    assert (held.count, list(held.partitions)) == (1, [b"\0\1"])


@pytest.mark.patches
@pytest.mark.parametrize("options", [0, m.SCAN_REVERSE])
@pytest.mark.parametrize("live", [[], ["job/0", "job/9"]])
def test_a_range_of_purged_keys_is_passed_only_once(
    live: list[str], options: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The name index gives up, as it does amid removals."""
    world = World(3)
    for key in live:
        applied(world, world.put(key, b"v", 0))
    settle(world)
    engine, seeks = world.hosts[0].engine, []
    scan, engine.has_index = engine.scan, False
    assert sorted(scanned(world, options=options)) == live
    monkeypatch.setattr(engine, "scan", lambda *bounds: seeks.append(bounds[bool(options)]) or scan(*bounds))
    monkeypatch.setattr(engine, "may_have_rows", lambda start, end: seeks.append(start) or True)
    assert sorted(scanned(world, options=options)) == live
    assert sorted(seek.rstrip(b"\0") for seek in seeks) == sorted(map(world.row_key, live))
    applied(world, world.put("job/5", b"v", 0))
    assert "job/5" in scanned(world, options=options)


def test_a_new_gap_is_checked_only_against_the_pending_writes_within_it() -> None:
    """A pending removal has no cached state, so examining it splits its gap."""
    host = World(1).hosts[0]
    registers = host.node.registers
    registers.gaps.add(b"\0\0s\0c", b"\0\0s\0d")
    for key in (b"\0\0s\0a1", b"\0\0s\0c1"):
        host.engine.remove(key, sync=False, callback=None)
    reading = LiveRows(registers)
    reading.note_gap(b"\0\0s\0a", b"\0\0s\0b")
    reading.note_gap(b"\0\0s\0e", b"\0\0s\0f")
    reading.finish()
    ranges = registers.gaps.partitions[b"\0\0"]
    assert (ranges.end_of(b"\0\0s\0a"), ranges.end_of(b"\0\0s\0c")) == (b"\0\0s\0a1", b"\0\0s\0d")
