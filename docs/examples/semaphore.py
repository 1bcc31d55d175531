#!/usr/bin/env python3
"""A semaphore: at most N workers of all processes run a block at a time, because each must hold one of N locks.

A counter such as `incr(max=3)` would not do. A worker that dies, or cannot reach the cluster when it is done, never
gives its slot back, whereas its lock expires. Unlike the waiters of one lock, these workers are served in no order.

Start a cluster with `kvnode up`, then run this.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import kvclient

PAUSE_S = 0.2


@asynccontextmanager
async def semaphore(kv: kvclient.Store, name: str, slots: int, ttl: float = 10) -> AsyncIterator[kvclient.Lease]:
    """Wait for a free slot, also during an outage, and hold it during the block. All workers need the same `slots`."""
    async with AsyncExitStack() as held:
        while (lease := await take_free_slot(held, kv, name, slots, ttl)) is None:  # noqa: ASYNC110
            await asyncio.sleep(random.uniform(0, 2 * PAUSE_S))
        yield lease


async def take_free_slot(
    held: AsyncExitStack, kv: kvclient.Store, name: str, slots: int, ttl: float
) -> kvclient.Lease | None:
    """Try each lock once, in a random order, and hold the first free one until `held` ends."""
    for slot in random.sample(range(slots), slots):
        try:
            return await held.enter_async_context(kv.lock(f"{name}/{slot}", ttl=ttl, wait=0))
        except kvclient.KvError as error:
            if not error.retryable:  # a slot that is taken is retryable, and so is an outage
                raise
    return None


async def main() -> None:
    running, most = 0, 0

    async def export(kv: kvclient.Kv) -> None:
        nonlocal running, most
        with suppress(kvclient.LockLost):  # an outage has outlasted the TTL, so another worker may have had the slot
            async with semaphore(kv, "exports", slots=3):
                running += 1
                most = max(most, running)
                await asyncio.sleep(1)
                running -= 1

    async with kvclient.connect(lazy=True) as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        await asyncio.gather(*(export(kv) for _ in range(6)))
    print("6 exports ran, and", "more than" if most > 3 else "at most", "3 at a time")


if __name__ == "__main__":
    asyncio.run(main())
