"""The program that `kvnode chaos` runs by default: a small shop that uses each consistency level, until it is stopped.

It has no race of its own, so the report shows only what the faults cost, and what the cluster's W and R let through.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import kvclient

CLIENTS: Final = 3
PAUSE_S: Final = 0.1
PRODUCTS: Final = ("tea", "milk", "sugar", "honey")
ACCOUNTS: Final = ("ada", "bob", "cy")


async def set_price(kv: kvclient.Kv) -> None:
    """Write at the default level."""
    await kv.put(f"price/{random.choice(PRODUCTS)}", random.randrange(100, 1000))


async def look_up_price(kv: kvclient.Kv) -> None:
    """Read at the default level."""
    await kv.get(f"price/{random.choice(PRODUCTS)}")


async def count_order(kv: kvclient.Kv) -> None:
    """Make a strong write."""
    await kv.incr(f"orders/{random.choice(PRODUCTS)}")


async def transfer(kv: kvclient.Kv) -> None:
    """Move money between two accounts in a transaction."""
    sender, receiver = (f"account/{name}" for name in random.sample(ACCOUNTS, 2))
    cents = random.randrange(1, 1000)

    async def move(tx: kvclient.Transaction) -> None:
        for key, change in ((sender, -cents), (receiver, cents)):
            account = await tx.get(key)
            tx.put(key, (account.value if account else 0) + change)

    await kv.atomically(move)


async def repeat(step: Callable[[kvclient.Kv], Awaitable[None]], kv: kvclient.Kv) -> None:
    """Take a step again and again, whatever errors the faults cause."""
    while True:
        with suppress(kvclient.KvError):
            await step(kv)
        await asyncio.sleep(random.uniform(0, 2 * PAUSE_S))


async def main() -> None:
    """Let each client take each kind of step."""
    clients = [await kvclient.connect(timeout=2) for _ in range(CLIENTS)]
    await asyncio.gather(
        *(repeat(step, kv) for kv in clients for step in (set_price, look_up_price, count_order, transfer))
    )


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # the report tells of each fault
    with suppress(KeyboardInterrupt):
        asyncio.run(main())
