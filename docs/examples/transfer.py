#!/usr/bin/env python3
"""An atomic, idempotent money transfer between two accounts.

The transaction also writes the transfer's name as an idempotency key, which is kept for a day. A caller that lost the
reply or crashed can repeat the transfer within that time, and it is applied only once.

External side effects, such as sending an email, cannot be part of the transaction. Use the outbox pattern: write a job
in the same transaction, as in outbox.py, and retry that job until it succeeds.

Start a cluster with `kvnode up`, then run this.
"""

import asyncio
import sys
import time
import uuid
from collections.abc import Awaitable, Callable

import kvclient


async def transfer(kv: kvclient.Kv, name: str, sender: str, to: str, cents: int) -> None:
    """Move `cents` exactly once per `name`, however often it is called. Raises ValueError for insufficient funds."""

    async def move(tx: kvclient.Transaction) -> None:  # may run several times, so it must have no side effects
        accounts, transfers = tx.store("accounts"), tx.store("transfers")
        if await transfers.get(name) is not None:
            return
        balances = {key: item.value if item else 0 for key, item in (await accounts.get_many([sender, to])).items()}
        if not 0 < cents <= balances[sender]:
            raise ValueError(f"cannot transfer {cents} cents from a balance of {balances[sender]}")
        accounts.put(sender, balances[sender] - cents)
        accounts.put(to, balances[to] + cents)
        transfers.put(name, {"from": sender, "to": to, "cents": cents}, ttl=86_400)

    await retry(lambda: kv.atomically(move))  # safe because of the idempotency key


async def retry[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent call while the cluster is unavailable or the outcome is unknown, for up to a minute."""
    until = time.monotonic() + 60
    while True:
        try:
            return await call()
        except kvclient.KvError as error:
            # A call gets InternalError if two nodes die while it waits for them.
            is_outage = error.retryable or isinstance(error, kvclient.OutcomeUnknown | kvclient.InternalError)
            if not is_outage or time.monotonic() > until:
                raise
            print("retrying:", error, file=sys.stderr)
            await asyncio.sleep(0.1)


async def main() -> None:
    async with kvclient.connect(lazy=True) as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        accounts = kv.store("accounts")
        await retry(lambda: accounts.transact({"ada": kvclient.Put(100), "bob": kvclient.Put(100)}))
        name = str(uuid.uuid4())
        for _ in range(2):
            await transfer(kv, name, "ada", "bob", 30)
        snapshot = await retry(lambda: accounts.snapshot(["ada", "bob"]))  # consistent across both keys
        for account, item in snapshot.items():
            print(account, "has", item.value)


if __name__ == "__main__":
    asyncio.run(main())
