"""The generation of a data directory: when it grows, and that it is reported only once it is durable (R1, R44)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from unit.fakes import ManualClock

from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.server.cluster.generation import PERIOD_S, DirectoryGeneration
from kvnode.server.storage.memory import MemoryDisk, MemoryEngine


class Fixture:
    """A directory generation on an in-memory disk whose writes complete when the test runs them."""

    def __init__(self) -> None:
        self.soon: deque[Callable[[], object]] = deque()
        self.disk = MemoryDisk()
        self.clock = ManualClock()
        self.start()

    def start(self) -> None:
        self.soon.clear()
        self.engine = MemoryEngine(self.soon.append, print, self.disk)
        self.reported: list[int] = []
        self.generation = DirectoryGeneration(
            self.engine, self.clock, on_put=lambda: None, on_raised=self.reported.append
        )

    def run_pending(self) -> None:
        while self.soon:
            self.soon.popleft()()

    def put(self, key: bytes = b"\0\0s\0k") -> None:
        if not self.generation.is_noted:
            self.generation.note()
        self.engine.put(key, EMPTY_KEY_STATE, sync=True, callback=None)

    def pass_s(self, elapsed_s: float) -> None:
        self.clock.now_s += elapsed_s
        self.generation.tick(self.clock.now_s)
        self.run_pending()


def test_the_first_row_after_an_idle_period_shares_a_sync_with_the_next_generation() -> None:
    fixture = Fixture()
    fixture.put()
    fixture.run_pending()
    assert fixture.engine.syncs == 1
    assert fixture.reported == [1]
    fixture.pass_s(10 * PERIOD_S)
    fixture.put()
    fixture.run_pending()
    assert fixture.engine.syncs == 2
    assert fixture.reported == [1, 2]


def test_a_generation_is_not_reported_before_it_is_durable() -> None:
    fixture = Fixture()
    fixture.put()
    assert (fixture.reported, fixture.generation.durable) == ([], 0)
    fixture.engine.crash()
    fixture.start()
    assert fixture.generation.found == 0


def test_a_reported_generation_survives_a_crash() -> None:
    fixture = Fixture()
    for _ in range(5):
        fixture.put()
        fixture.run_pending()
        fixture.pass_s(PERIOD_S)
        fixture.engine.crash()
        reported = fixture.reported
        fixture.start()
        assert fixture.generation.found == fixture.generation.durable
        assert fixture.generation.found >= max(reported)


def test_under_continuous_writes_the_generation_grows_once_per_period() -> None:
    fixture = Fixture()
    for _ in range(100):
        fixture.put()
        fixture.pass_s(PERIOD_S / 10)
    assert 10 <= len(fixture.reported) <= 11


def test_every_row_is_followed_by_a_new_generation_within_a_period() -> None:
    fixture = Fixture()
    fixture.put()
    fixture.run_pending()
    fixture.put(b"\0\0s\0other")  # in the same period
    fixture.run_pending()
    assert fixture.reported == [1]
    fixture.pass_s(PERIOD_S)
    assert fixture.reported == [1, 2]


def test_an_idle_node_writes_no_generations() -> None:
    fixture = Fixture()
    fixture.put()
    fixture.run_pending()
    for _ in range(100):
        fixture.pass_s(PERIOD_S)
    assert fixture.reported == [1]
    assert fixture.engine.syncs == 1


def test_the_generation_keeps_growing_when_the_clock_goes_back() -> None:
    """R1: the generation counts changes, not time."""
    fixture = Fixture()
    fixture.clock.offset_ms = 3_600_000
    fixture.put()
    fixture.pass_s(PERIOD_S)
    fixture.clock.offset_ms = 0
    fixture.put()
    fixture.run_pending()
    assert fixture.reported == [1, 2]
