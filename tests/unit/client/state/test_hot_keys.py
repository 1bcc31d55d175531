"""A hot key's places are handed on in order, and none is lost (R209)."""

import asyncio

import pytest

from kvclient import Overloaded
from kvclient.state.hot_keys import IN_FLIGHT_MAX, HotKeys


@pytest.mark.parametrize("end", ["timeout", "cancelled", "cancelled at its turn"])
async def test_a_write_that_stops_waiting_leaves_its_place_to_the_next(end):
    loop = asyncio.get_running_loop()
    hot, later_s = HotKeys(loop), loop.time() + 60
    for _ in range(IN_FLIGHT_MAX):
        await hot.enter(b"k", later_s)
    first = asyncio.create_task(hot.enter(b"k", 0 if end == "timeout" else later_s))
    second = asyncio.create_task(hot.enter(b"k", later_s))
    await asyncio.sleep(0)
    if end == "cancelled at its turn":
        hot.leave(b"k")
    if end != "timeout":
        first.cancel()
    with pytest.raises(Overloaded if end == "timeout" else asyncio.CancelledError):
        await first
    if end != "cancelled at its turn":
        assert not second.done()
        hot.leave(b"k")
    await second
    for _ in range(IN_FLIGHT_MAX):
        hot.leave(b"k")
    assert not hot.running
