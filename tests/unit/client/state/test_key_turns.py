"""The order of a contended key's turns, none of which is lost (R209)."""

from __future__ import annotations

import asyncio

import pytest

from kvclient.state.key_turns import KeyTurns


@pytest.mark.parametrize(("timeout_s", "order"), [(60, [0, 1, 2]), (600, [2, 1, 0])])
async def test_the_oldest_waiter_goes_first_unless_it_has_used_half_of_its_timeout(timeout_s, order) -> None:
    turns, deadline_s, served = KeyTurns(), asyncio.get_running_loop().time() + 60, []

    async def call(number: int) -> None:
        assert await turns.take(deadline_s, timeout_s)
        served.append(number)
        turns.give_back()

    await turns.take(deadline_s, timeout_s)
    calls = asyncio.gather(*map(call, range(3)))
    await asyncio.sleep(0)
    turns.give_back()
    await calls
    assert (served, await turns.take(0.0, 1.0)) == (order, True)


async def test_a_waiter_is_refused_at_its_deadline() -> None:
    turns = KeyTurns(2)
    assert [await turns.take(0.0, 1.0) for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize("is_served_first", [False, True])
async def test_a_cancelled_waiter_keeps_no_turn(is_served_first: bool) -> None:
    turns, deadline_s = KeyTurns(), asyncio.get_running_loop().time() + 60
    await turns.take(deadline_s, 60)
    waiter = asyncio.create_task(turns.take(deadline_s, 60))
    await asyncio.sleep(0)
    for step in (turns.give_back, waiter.cancel) if is_served_first else (waiter.cancel, turns.give_back):
        step()
    await asyncio.wait([waiter])
    assert await turns.take(0.0, 1.0)
