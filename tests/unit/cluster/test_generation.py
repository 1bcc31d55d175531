"""The generation of a data directory: when it grows, and that it is reported only once it is durable (R1, R44)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from unit.fakes import ManualClock

from kvnode.cluster.generation import PERIOD_S, DirectoryGeneration
from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.storage.memory import MemoryDisk, MemoryEngine


class House:
    """A directory generation on an in-memory disk whose writes complete when the test runs them."""

    def __init__(self) -> None:
        self.soon: deque[Callable[[], object]] = deque()
        self.disk = MemoryDisk()
        self.clock = ManualClock()
        self.start()

    def start(self) -> None:
        self.soon.clear()
        self.engine = MemoryEngine(self.soon.append, print, self.disk)
        self.age = DirectoryGeneration(self.engine, self.clock)
        self.told: list[int] = []
        self.age.on_raised = self.told.append

    def turn(self) -> None:
        while self.soon:
            self.soon.popleft()()

    def put(self, key: bytes = b"\0\0s\0k") -> None:
        if not self.age.is_noted:
            self.age.note()
        self.engine.put(key, EMPTY_KEY_STATE, sync=True, callback=None)

    def pass_s(self, elapsed_s: float) -> None:
        self.clock.now_s += elapsed_s
        self.age.tick(self.clock.now_s)
        self.turn()


def test_the_first_row_after_an_idle_period_shares_a_sync_with_the_next_generation() -> None:
    house = House()
    house.put()
    house.turn()
    assert house.engine.syncs == 1
    assert house.told == [1]
    house.pass_s(10 * PERIOD_S)
    house.put()
    house.turn()
    assert house.engine.syncs == 2
    assert house.told == [1, 2]


def test_a_generation_is_not_reported_before_it_is_durable() -> None:
    house = House()
    house.put()
    assert (house.told, house.age.durable) == ([], 0)
    house.engine.crash()
    house.start()
    assert house.age.found == 0


def test_a_reported_generation_survives_a_crash() -> None:
    house = House()
    for _ in range(5):
        house.put()
        house.turn()
        house.pass_s(PERIOD_S)
        house.engine.crash()
        told = house.told
        house.start()
        assert house.age.found == house.age.durable
        assert house.age.found >= max(told)


def test_under_continuous_writes_the_generation_grows_once_per_period() -> None:
    house = House()
    for _ in range(100):
        house.put()
        house.pass_s(PERIOD_S / 10)
    assert 10 <= len(house.told) <= 11


def test_every_row_is_followed_by_a_new_generation_within_a_period() -> None:
    house = House()
    house.put()
    house.turn()
    house.put(b"\0\0s\0other")  # in the same period
    house.turn()
    assert house.told == [1]
    house.pass_s(PERIOD_S)
    assert house.told == [1, 2]


def test_an_idle_node_writes_no_generations() -> None:
    house = House()
    house.put()
    house.turn()
    for _ in range(100):
        house.pass_s(PERIOD_S)
    assert house.told == [1]
    assert house.engine.syncs == 1


def test_the_generation_keeps_growing_when_the_clock_goes_back() -> None:
    """R1: the generation counts changes, not time."""
    house = House()
    house.clock.offset_ms = 3_600_000
    house.put()
    house.pass_s(PERIOD_S)
    house.clock.offset_ms = 0
    house.put()
    house.turn()
    assert house.told == [1, 2]
