"""The row walker passes all rows and the requested ones to its listeners at a limited pace, and records gaps (R96)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

import pytest

from kvclient.wire.values import NO_BALLOT, VERSION_BYTES, Ballot
from kvnode.config import Limits
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record
from kvnode.server.repair import row_walker
from kvnode.server.repair.row_walker import INTERVAL_S, REST_S, ROWS, RowWalker
from kvnode.server.replica.live_rows import RUN_MIN
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage.memory import MemoryEngine

PAUSE_S = 600.0


def row(number: int, content: bytes = b"\1value") -> KeyState:
    body = bytes([number]) * VERSION_BYTES + bytes(16) + content
    return EMPTY_KEY_STATE._replace(committed_ballot=Ballot(bytes([number]) * 28), committed=Record(body, b""))


TOMBSTONE = row(2, b"")


@dataclass(eq=False)
class Listener:
    has_room: bool = True
    finds_work: bool = False
    seen: list[tuple[bytes, KeyState]] = field(default_factory=list)

    def on_row(self, key: bytes, key_state: KeyState) -> bool:
        self.seen.append((key, key_state))
        return self.finds_work

    @property
    def keys(self) -> list[bytes]:
        return [key for key, _ in self.seen]


class Bench:
    def __init__(self, rows: int, partitions: int = 3) -> None:
        self.soon: list[Callable[[], None]] = []
        self.engine = MemoryEngine(self.soon.append, pytest.fail)
        self.keys = sorted((at % partitions).to_bytes(2, "big") + b"default\0k%06d" % at for at in range(rows))
        self.store(self.keys, row(1))
        self.registers = Registers(self.engine, lambda key: True, lambda key: True, Limits(), NO_BALLOT)
        self.listener, self.other = Listener(), Listener()
        self.walker = RowWalker(self.registers, Random(1), PAUSE_S, 0.0)
        self.walker.listen(self.listener)
        self.walker.listen(self.other)
        self.now_s = 5.0

    def store(self, keys: list[bytes], key_state: KeyState) -> None:
        for key in keys:
            self.engine.put(key, key_state, sync=True, callback=None)
        while self.soon:
            self.soon.pop(0)()

    def delete(self, keys: list[bytes]) -> None:
        self.store(keys, TOMBSTONE)
        for key in keys:
            self.walker.on_change(key, row(1), TOMBSTONE)

    def run(self, seconds: float, *, is_idle: bool = False) -> None:
        for _ in range(round(seconds * 16)):
            self.walker.tick(self.now_s, is_idle=is_idle)
            self.now_s += 1 / 16

    def after_first_walk(self) -> Bench:
        self.run(2.0, is_idle=True)
        self.listener.seen.clear()
        self.other.seen.clear()
        return self

    def request(self, key: bytes, after_s: float) -> None:
        self.walker.request(self.listener, key, key + b"\0", self.now_s + after_s)

    def in_gaps(self) -> list[bytes]:
        gaps = self.registers.gaps.partitions
        return [key for key in self.keys if key[:2] in gaps and gaps[key[:2]].end_of(key)]


@pytest.mark.parametrize("rows", [0, 1, ROWS - 1, ROWS, ROWS + 1, 5 * ROWS])
def test_every_row_is_delivered_once_per_walk(rows: int) -> None:
    bench = Bench(rows)
    bench.run(10.0)
    assert bench.listener.keys == bench.other.keys == bench.keys


def test_a_walk_over_all_rows_waits_for_those_on_their_way_to_the_disk() -> None:
    """The purge drops the older entries of its index after such a walk, so it would forget a row that is missed."""
    bench = Bench(3)
    new = b"\0\0default\0new"
    bench.engine.put(new, TOMBSTONE, sync=False, callback=None)
    bench.run(5.0)
    bench.store([], TOMBSTONE)  # the slow disk completes its write
    bench.run(1.0)
    assert bench.listener.keys == sorted([*bench.keys, new])


def test_the_walk_starts_after_a_delay_and_repeats_after_a_pause() -> None:
    bench = Bench(3)
    bench.walker.tick(0.5, is_idle=True)
    assert bench.listener.seen == []
    bench.run(0.85 * PAUSE_S)
    assert len(bench.listener.seen) == 3
    bench.run(0.3 * PAUSE_S)
    assert len(bench.listener.seen) == 6


@pytest.mark.parametrize(("is_idle", "finds_work", "batches"), [(False, False, 1), (True, False, 8), (False, True, 8)])
def test_only_a_busy_node_that_finds_no_work_pauses(is_idle: bool, finds_work: bool, batches: int) -> None:
    bench = Bench(9 * ROWS)
    bench.listener.finds_work = finds_work
    bench.run(2 / 16, is_idle=is_idle)
    assert len(bench.listener.seen) == batches * ROWS


def test_the_walk_waits_while_no_listener_has_room() -> None:
    bench = Bench(2 * ROWS)
    bench.listener.has_room = bench.other.has_room = False
    bench.run(5.0)
    assert bench.listener.seen == bench.other.seen == []
    bench.listener.has_room = bench.other.has_room = True
    bench.run(1.0)
    assert bench.listener.keys == bench.other.keys == bench.keys


@pytest.mark.parametrize("batches", [0, 1, 3, 5])
def test_a_full_listener_blocks_no_other_and_misses_no_row(batches: int) -> None:
    bench = Bench(5 * ROWS)
    bench.run(batches / 4)
    bench.listener.has_room = False
    bench.run(5.0)
    assert bench.other.keys == bench.keys
    assert len(bench.listener.seen) == batches * ROWS
    bench.listener.has_room = True
    bench.run(5.0)
    assert sorted(bench.listener.keys) == bench.other.keys == bench.keys


def test_the_requests_for_a_partition_are_read_together_when_the_first_is_due() -> None:
    bench = Bench(30).after_first_walk()
    for at, after_s in ((5, 100.0), (2, 20.0), (15, 50.0)):
        bench.request(bench.keys[at], after_s)
    bench.run(19.0)
    assert bench.listener.seen == []
    bench.run(2.0)
    assert (bench.listener.keys, bench.other.keys) == (bench.keys[2:6], [])
    bench.run(100.0)
    assert bench.listener.keys == [*bench.keys[2:6], bench.keys[15]]


@pytest.mark.patches
def test_the_next_range_is_found_without_a_search_of_all_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    accesses = []

    class Counted(row_walker._Range):
        def __getattribute__(self, name):
            accesses.append(name)
            return super().__getattribute__(name)

    bench = Bench(256, partitions=256).after_first_walk()
    monkeypatch.setattr(row_walker, "_Range", Counted)
    for at, key in enumerate(bench.keys):
        bench.request(key, 5.0)
        bench.request(key, 1.0 - at / 256)
    bench.run(10.0, is_idle=True)
    assert bench.listener.keys == bench.keys[::-1]
    assert 0 < len(accesses) < 64 * 256


@pytest.mark.parametrize("scattered", [(False, False), (True,), (True, True), (True, False, True)])
def test_only_deletes_that_stay_scattered_postpone_the_next_search_for_runs(scattered) -> None:
    bench = Bench(400, partitions=1).after_first_walk()
    for at, is_scattered in enumerate(scattered):
        bench.delete(bench.keys[at:200:20] if is_scattered else bench.keys[200 + 20 * at :][:10])
        bench.run(3.0)
    bench.delete(bench.keys[300:])
    bench.run(3.0)
    assert (bench.keys[300] in bench.in_gaps()) == (scattered != (True, True))
    bench.run(60.0)
    assert bench.in_gaps()[-100:] == bench.keys[300:]


def test_a_bulk_delete_is_searched_at_once_although_earlier_deletes_were_scattered() -> None:
    bench = Bench(600, partitions=1).after_first_walk()
    for at in range(2):
        bench.delete(bench.keys[at:200:20])
        bench.run(3.0)
    bench.delete(bench.keys[200:])
    bench.run(3.0)
    assert bench.in_gaps()[-400:] == bench.keys[200:]


@pytest.mark.patches
def test_repeated_bursts_of_scattered_deletes_hasten_one_search_in_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(3000, partitions=1).after_first_walk()
    resumed_s = []
    hasten = row_walker._Walk.hasten
    monkeypatch.setattr(row_walker._Walk, "hasten", lambda walk, now_s: resumed_s.append(now_s) or hasten(walk, now_s))
    for _ in range(7):
        for key in bench.keys[::10]:
            bench.walker.on_change(key, row(1), TOMBSTONE)
        bench.run(8.0, is_idle=True)
    assert len(resumed_s) == 1


@pytest.mark.patches
def test_a_steady_stream_of_scattered_deletes_is_no_bulk_delete(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(3000, partitions=1).after_first_walk()
    searched_s = []
    on_ended = row_walker._GapSearch.on_ended

    def note_end(*given: object, is_complete: bool) -> None:
        searched_s.append(bench.now_s)
        on_ended(*given, is_complete=is_complete)

    monkeypatch.setattr(row_walker._GapSearch, "on_ended", note_end)
    for _ in range(30):
        for key in bench.keys[::10]:
            bench.walker.on_change(key, row(1), TOMBSTONE)
        bench.run(2.0, is_idle=True)
    assert searched_s
    assert [at_s for at_s in searched_s if at_s > bench.now_s - 30.0] == []


def test_a_partition_is_not_read_again_at_once() -> None:
    bench = Bench(3).after_first_walk()
    for _ in range(round(1.5 * INTERVAL_S)):
        bench.request(bench.keys[0], 0.0)
        bench.run(1.0)
    assert len(bench.listener.seen) == 2


def test_a_pause_in_the_walk_over_all_rows_does_not_delay_a_request() -> None:
    bench = Bench(3 * ROWS)
    bench.run(1 / 16)
    bench.request(bench.keys[-1], 0.0)
    bench.run(1 / 16)
    assert bench.listener.keys == [*bench.keys[:ROWS], bench.keys[-1]]


def test_the_walk_prefers_cached_state_and_does_not_fill_the_cache() -> None:
    bench = Bench(3)
    bench.registers.get(bench.keys[1]).latest = row(9)
    bench.run(1.0)
    assert dict(bench.listener.seen) == {bench.keys[0]: row(1), bench.keys[1]: row(9), bench.keys[2]: row(1)}
    assert bench.registers.peek(bench.keys[0]) is None


def test_a_batch_is_limited_by_bytes_and_followed_by_a_whole_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_walker, "BATCH_BYTES", 1000)
    bench = Bench(10)
    bench.store(bench.keys, row(1, b"\1" * 340))
    for now_s, rows in ((10.0, 3), (10.0 + REST_S / 2, 3), (10.0 + REST_S, 6)):
        bench.walker.tick(now_s, is_idle=False)
        assert len(bench.listener.seen) == rows


def test_the_first_walk_finds_the_long_runs_of_tombstones_in_each_partition() -> None:
    bench = Bench(3 * ROWS, partitions=2)
    runs = bench.keys[ROWS - 20 : ROWS + 3] + bench.keys[ROWS + 100 : ROWS + 200]
    bench.store(runs + bench.keys[: RUN_MIN - 1], TOMBSTONE)
    bench.run(5.0)
    assert bench.in_gaps() == runs
    assert bench.registers.gaps.count == 3


def test_a_key_whose_value_is_on_its_way_to_the_disk_is_left_out_of_a_gap() -> None:
    bench = Bench(40, partitions=1).after_first_walk()
    bench.delete(bench.keys)
    new = bench.keys[20] + b"x"
    bench.engine.put(new, row(3), sync=True, callback=None)
    bench.run(3.0)
    assert bench.in_gaps() == bench.keys
    assert not bench.registers.gaps.partitions[new[:2]].end_of(new)


@pytest.mark.patches
def test_deletes_that_stay_scattered_cost_about_one_row_each() -> None:
    bench = Bench(40 * ROWS, partitions=1).after_first_walk()
    bench.run(20.0, is_idle=True)
    read = []
    some_rows = bench.registers.scans.some_rows
    for at in range(3):
        if at == 2:
            bench.registers.scans.some_rows = lambda *range_: read.append(found := some_rows(*range_)) or found
        bench.delete(bench.keys[at::80])
        bench.run(70.0 if at == 2 else 5.0)
    assert 128 <= sum(len(rows) for rows, _ in read) <= 128 + RUN_MIN


def test_deletes_are_read_once_they_are_enough_for_a_gap() -> None:
    bench = Bench(100, partitions=1).after_first_walk()
    for key in bench.keys[10 : 10 + RUN_MIN]:
        assert bench.in_gaps() == []
        bench.delete([key])
        bench.run(3.0)
    assert bench.in_gaps() == bench.keys[10 : 10 + RUN_MIN]
    assert bench.listener.seen == []


@pytest.mark.patches
def test_scattered_deletes_cause_little_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(4 * ROWS, partitions=1).after_first_walk()
    scan, read = bench.engine.scan, []
    monkeypatch.setattr(bench.engine, "scan", lambda *bounds: (read.append(each) or each for each in scan(*bounds)))
    bench.delete(bench.keys[::64])
    bench.run(10.0)
    assert len(read) == 4 * 16
