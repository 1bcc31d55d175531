"""The YCSB driver accepts a correct store, and rejects each kind of wrong result."""

from __future__ import annotations

import random
from argparse import Namespace
from collections import Counter
from unittest.mock import AsyncMock

import pytest

from scripts import bench
from scripts.benchmarks import comparison, ycsb
from scripts.benchmarks.command import UsageError


class Correct:
    may_be_stale = False

    def __init__(self):
        self.records = {}

    async def insert(self, records):
        self.records |= records

    async def put(self, key, value):
        self.records[key] = value

    async def get(self, key):
        return self.records.get(key)

    async def scan(self, start, count, end):
        return [value for key, value in sorted(self.records.items()) if key >= start][:count]

    async def exchange(self, key, value):
        replaced = self.records[key]
        await self.put(key, value)
        return replaced


class DropsWrites(Correct):
    async def put(self, key, value):
        pass


class Truncates(Correct):
    async def put(self, key, value):
        self.records[key] = value[:-1]


class SkipsAKey(Correct):
    async def scan(self, start, count, end):
        values = await super().scan(start, count + 1, end)
        return values[:1] + values[2:]


async def drive(table, operations):
    driver = ycsb.Driver(table, 150)
    await driver.load()
    for name in operations.split() * 100:
        await getattr(driver, name)()


async def test_a_correct_store_passes():
    await drive(table := Correct(), "update read insert read_recent scan modify")
    assert len(table.records) == 250


@pytest.mark.parametrize(
    ("table", "operations", "message"),
    [
        (DropsWrites, "update read", "stale"),
        (DropsWrites, "modify", "lost"),
        (Truncates, "update read", "damaged"),
        (Truncates, "update scan", "damaged"),
        (SkipsAKey, "scan", "wrong keys"),
    ],
)
async def test_a_wrong_result_stops_the_benchmark(table, operations, message):
    with pytest.raises(ycsb.WrongResult, match=message):
        await drive(table(), operations)


def test_ranks_follow_the_zipf_distribution():
    rng, weights = random.Random(1), [rank**-0.99 for rank in range(1, 101)]
    drawn = Counter(ycsb.zipf_rank(rng, 100) for _ in range(50_000))
    assert sorted(drawn) == list(range(100))
    for rank in (0, 1, 9):
        assert drawn[rank] / 50_000 == pytest.approx(weights[rank] / sum(weights), rel=0.1)


@pytest.mark.parametrize("words", ["--ycsb --keys 5", "--records 5", "--ycsb --many-keys", "--ycsb --only floor"])
def test_an_option_of_another_suite_is_refused(words):
    with pytest.raises(UsageError, match="--ycsb"):
        comparison.run(bench.parse(["compare", *words.split()]))


@pytest.mark.parametrize(("write_seconds", "expected_s"), [(30, 30), (None, 2)])
async def test_only_the_workloads_with_many_writes_run_for_the_write_seconds(write_seconds, expected_s, monkeypatch):
    class ReportsSeconds:
        async def measure(self, names, workers, seconds):
            return dict.fromkeys(names, seconds)

    monkeypatch.setattr(ycsb, "until_idle", AsyncMock())
    arguments = Namespace(ycsb=[], concurrency=1, seconds=2, write_seconds=write_seconds)
    measured = await comparison.ycsb_rates(ReportsSeconds(), arguments)
    assert measured == dict.fromkeys("BCDE", 2) | dict.fromkeys("AF", expected_s)
