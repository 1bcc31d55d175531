"""The row scanner passes every row to its listeners in small batches, preferring the state in memory."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

import pytest

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.config import Limits
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record
from kvnode.server.repair import row_scanner
from kvnode.server.repair.row_scanner import REST_S, ROWS, RowScanner
from kvnode.server.replica.register_cache import Registers
from kvnode.server.storage.memory import MemoryEngine


@dataclass
class Listener:
    has_room: bool = True
    seen: list[tuple[bytes, KeyState]] = field(default_factory=list)

    def on_row(self, key: bytes, key_state: KeyState) -> None:
        self.seen.append((key, key_state))


class Bench:
    def __init__(self, rows: int) -> None:
        self.soon: list[Callable[[], None]] = []
        self.engine = MemoryEngine(self.soon.append, pytest.fail)
        self.keys = [(number % 3).to_bytes(2, "big") + b"default\0k%06d" % number for number in range(rows)]
        for key in self.keys:
            self.engine.put(key, row(1), sync=True, callback=None)
        self.settle()
        self.registers = Registers(self.engine, lambda key: True, lambda key: True, Limits(), NO_BALLOT)
        self.listener, self.other = Listener(), Listener()
        self.scan = RowScanner(self.registers, Random(1), 60.0, [self.listener, self.other], 0.0)

    def settle(self) -> None:
        while self.soon:
            self.soon.pop(0)()


def row(number: int) -> KeyState:
    return EMPTY_KEY_STATE._replace(promised=Ballot(bytes([number]) * 28))


@pytest.mark.parametrize("rows", [0, 1, ROWS - 1, ROWS, ROWS + 1, 5 * ROWS])
def test_every_row_is_delivered_once_per_scan(rows: int) -> None:
    bench = Bench(rows)
    ticks = 0
    while not bench.scan.scans:
        bench.scan.tick(10.0 + ticks)
        ticks += 1
    assert [key for key, _ in bench.listener.seen] == sorted(bench.keys)
    assert ticks == rows // ROWS + 1


def test_scan_starts_after_a_delay_and_repeats_after_a_pause() -> None:
    bench = Bench(3)
    bench.scan.tick(0.5)
    assert bench.listener.seen == []
    bench.scan.tick(5.0)
    bench.scan.tick(6.0)
    assert len(bench.listener.seen) == 3
    bench.scan.tick(80.0)
    assert len(bench.listener.seen) == 6


def test_scan_pauses_while_no_listener_has_capacity() -> None:
    bench = Bench(2 * ROWS)
    bench.scan.tick(10.0)
    bench.listener.has_room = bench.other.has_room = False
    bench.scan.tick(11.0)
    assert len(bench.listener.seen) == len(bench.other.seen) == ROWS
    bench.listener.has_room = bench.other.has_room = True
    bench.scan.tick(12.0)
    assert len(bench.listener.seen) == len(bench.other.seen) == 2 * ROWS


@pytest.mark.parametrize("stops_after", [0, 1, 3, 6])
def test_full_listener_blocks_no_other_and_misses_no_row(stops_after: int) -> None:
    bench = Bench(5 * ROWS)
    for tick in range(12):
        if tick == stops_after:
            bench.listener.has_room = False
        bench.scan.tick(10.0 + tick)
    assert [key for key, _ in bench.other.seen] == sorted(bench.keys)
    assert len(bench.listener.seen) == min(stops_after, 5) * ROWS
    bench.listener.has_room = True
    for tick in range(12):
        bench.scan.tick(30.0 + tick)
    assert [key for key, _ in bench.listener.seen] == sorted(bench.keys)


def test_lagging_listener_alternates_with_the_others_and_rejoins_them() -> None:
    bench = Bench(5 * ROWS)
    bench.listener.has_room = False
    bench.scan.tick(10.0)
    bench.scan.tick(11.0)
    bench.listener.has_room = True
    for tick in range(4):
        bench.scan.tick(12.0 + tick)
    assert (len(bench.listener.seen), len(bench.other.seen)) == (2 * ROWS, 4 * ROWS)
    for tick in range(8):
        bench.scan.tick(20.0 + tick)
    assert len(bench.listener.seen) == len(bench.other.seen) == 5 * ROWS
    bench.scan.tick(100.0)
    assert len(bench.listener.seen) == len(bench.other.seen) == 6 * ROWS


def test_scan_prefers_cached_state_and_does_not_fill_the_cache() -> None:
    bench = Bench(3)
    bench.registers.get(bench.keys[1]).latest = row(9)
    bench.scan.tick(10.0)
    assert dict(bench.listener.seen) == {bench.keys[0]: row(1), bench.keys[1]: row(9), bench.keys[2]: row(1)}
    assert bench.registers.peek(bench.keys[0]) is None


def test_batch_is_limited_by_bytes_and_followed_by_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_scanner, "BATCH_BYTES", 1000)
    bench = Bench(10)
    large = EMPTY_KEY_STATE._replace(committed=Record(b"v" * 200, b"w" * 200))
    for key in bench.keys:
        bench.engine.put(key, large, sync=True, callback=None)
    bench.settle()
    bench.scan.tick(10.0)
    assert len(bench.listener.seen) == 3
    bench.scan.tick(10.0 + REST_S / 2)
    assert len(bench.listener.seen) == 3
    bench.scan.tick(10.0 + REST_S)
    assert len(bench.listener.seen) == 6
