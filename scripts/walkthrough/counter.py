"""Eight clients that concurrently increment one counter and count their acknowledged increments.

An increment is counted when `update` returns. If its outcome is unknown because a node failed, it is retried with the
same operation id until the outcome is known, which never applies it twice (R23).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import kvclient
from kvclient import Kv, KvError, OutcomeUnknown
from scripts.walkthrough.assertions import StepFailed, expect

CLIENTS = 8
SETTLE_WITHIN_S = 60.0


@dataclass
class Counter:
    """The increments acknowledged to the clients, and the flag that stops the clients."""

    applied: int = 0
    settled: int = 0
    """How many of the applied increments first had an unknown outcome and were resolved by a retry with the same id."""
    is_done: bool = False


@asynccontextmanager
async def racing(addresses: list[str], counter: Counter) -> AsyncIterator[None]:
    """Run eight clients, each with its own connections, that increment the counter for the duration of the block."""
    async with asyncio.TaskGroup() as group:
        for _ in range(CLIENTS):
            group.create_task(race(addresses, counter))
        try:
            yield
        finally:
            counter.is_done = True


async def race(addresses: list[str], counter: Counter) -> None:
    """Increment the counter in a loop, and count the acknowledged increments."""
    async with kvclient.connect(addresses) as kv:
        while not counter.is_done:
            try:
                await kv.update("counter", increment, default=0)
            except OutcomeUnknown as error:
                await settle(kv, error.operation_id)
                counter.settled += 1
            except KvError as error:
                expect(error.outcome == "not applied", f"an increment failed with {error!r}")
                continue
            counter.applied += 1


def increment(value: int) -> int:
    """Return the next value of the counter."""
    return value + 1


async def settle(kv: Kv, operation_id: str) -> None:
    """Retry an increment with the same operation id until it is applied. Raises StepFailed on timeout."""
    give_up = time.monotonic() + SETTLE_WITHIN_S
    while time.monotonic() < give_up:
        try:
            await kv.update("counter", increment, default=0, operation_id=operation_id)
        except OutcomeUnknown as error:  # the same id, or a new attempt's id if the old one was never applied
            operation_id = error.operation_id
        except KvError:
            await asyncio.sleep(0.1)  # this call applied nothing, so the original outcome is still unknown
        else:
            return
    raise StepFailed(f"the outcome of increment {operation_id} is still unknown after {SETTLE_WITHIN_S:g} s")
