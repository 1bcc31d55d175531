"""Prefetching is bounded, and changes neither the entries nor the position of an error."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from kvclient import InvalidRequest
from kvnode.tools.bulk.importing import read_ahead
from kvnode.tools.bulk.importing.streams import Entry
from kvnode.tools.bulk.jsonl import Line


def source(parsed, value=b"v"):
    """Yield six entries, of which the third is invalid, and then fail."""

    def parse(number):
        parsed.append(number)
        if number == 3:
            raise InvalidRequest("invalid line")
        return Line(f"k{number}", value)

    for number in range(1, 7):
        yield Entry(number, number, partial(parse, number))
    raise InvalidRequest("cut off")


async def prefetching():
    for _ in range(3):
        await asyncio.sleep(0)


async def test_errors_are_raised_at_their_positions():
    parsed, keys = [], []
    ahead = read_ahead.ReadAhead(source(parsed), 64)
    for number in range(1, 7):
        entry = next(ahead)
        if number == 3:
            with pytest.raises(InvalidRequest, match="invalid line"):
                entry.parse()
        else:
            keys.append(entry.parse().key)
        await prefetching()
    with pytest.raises(InvalidRequest, match="cut off"):
        next(ahead)
    assert (keys, parsed, list(ahead)) == (["k1", "k2", "k4", "k5", "k6"], [1, 2, 3, 4, 5, 6], [])


@pytest.mark.parametrize(
    ("count", "size", "is_closed", "expected"),
    [(64, 1, False, [5, 6]), (1, 1, False, [5]), (64, read_ahead.BYTES_MAX, False, [5]), (64, 1, True, [])],
)
async def test_prefetching_stops_at_its_limits(count, size, is_closed, expected):
    parsed = []
    ahead = read_ahead.ReadAhead(source(parsed, bytes(size)), count)
    for _ in range(4):
        next(ahead)
    if is_closed:
        ahead.close()
    await prefetching()
    assert parsed == expected


@pytest.mark.parametrize(("count", "size"), [(1, 1), (64, read_ahead.BYTES_MAX)])
async def test_a_thread_stops_prefetching_at_the_limits(count, size):
    parsed = []
    ahead = read_ahead.ThreadedReadAhead(source(parsed, bytes(size)), count)
    while waiting := ahead.pending():
        await waiting
    ahead.close()
    await asyncio.get_running_loop().shutdown_default_executor()
    assert parsed == [1]
