"""The name cache answers as the database does, asks it for no more, and stays within its limit (R198)."""

from __future__ import annotations

import random
from typing import Any

import pytest

from kvnode.server.storage import name_codec
from kvnode.server.storage.name_cache import NameCache

END = name_codec.END


def bound(number: int) -> bytes:
    return name_codec.bound(b"s\0%04d" % number)


class Index:
    """A database that has only a name index, and counts the entries that it returns."""

    def __init__(self, numbers: Any) -> None:
        self.entries = sorted(name_codec.entries(b"\0%cs\0%04d" % (number % 3, number) for number in numbers))
        self.returned = 0

    def first_keys(self, start: bytes, end: bytes, reverse: bool, count: int) -> list[bytes]:
        found = [entry for entry in self.entries if start <= entry < end][:count]
        self.returned += len(found)
        return found


@pytest.mark.parametrize("bytes_max", [0, 5_000, 30_000, 1 << 20])
def test_any_series_of_listings_equals_those_of_the_database(bytes_max: int) -> None:
    rng = random.Random(bytes_max)
    index: Any = Index(rng.sample(range(1000), 400))
    cache = NameCache(index, bytes_max)
    for _ in range(500):
        at, count = rng.randrange(1000), rng.choice((1, 3, 20, 128))
        start, end = bound(at), rng.choice((END, bound(at + rng.randrange(40))))
        expected = index.first_keys(start, end, False, count)
        index.returned = 0
        listed = cache.first(start, end, count)
        assert listed == (expected, name_codec.row_keys(expected))
        assert index.returned <= len(expected)
        assert 0 <= cache.size_bytes <= bytes_max
        for taken in listed:
            taken.clear()  # the caller changes its lists
        if rng.random() < 0.02:
            cache.clear()


def test_a_listing_reads_only_the_entries_that_earlier_ones_have_not() -> None:
    index: Any = Index(range(100))
    cache = NameCache(index, 1 << 20)
    cache.first(bound(17), END, 50)
    cache.first(bound(20), END, 50)
    cache.first(bound(18), END, 52)
    assert index.returned == 53


def test_the_end_of_a_range_counts_towards_the_limit() -> None:
    index: Any = Index(range(100))
    cache = NameCache(index, 30_000)
    for number in range(100):
        cache.first(bound(number), name_codec.bound(b"s\0%04d" % number + b"x" * 10_000), 50)
    assert 0 < sum(len(run.end) for run in cache._runs) <= 30_000


def test_listings_that_seldom_meet_a_run_rarely_add_one_until_some_repeat() -> None:
    rng = random.Random(1)
    index: Any = Index(range(2000))
    cache = NameCache(index, 6_000)
    added = 0
    for _ in range(300):
        starts = list(cache._starts)
        cache.first(bound(rng.randrange(2000)), END, 10)
        added += cache._starts != starts
    assert added < 100
    for _ in range(40):
        index.returned = 0
        cache.first(bound(17), END, 10)
    assert index.returned == 0
