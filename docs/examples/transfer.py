#!/usr/bin/env python3
"""An atomic, idempotent money transfer between two accounts.

The transaction also writes the transfer's name as an idempotency key, which is kept for a day. A caller that lost the
reply or crashed can repeat the transfer within that time, and it is applied only once.

External side effects, such as sending an email, cannot be part of the transaction. Use the outbox pattern: write a job
in the same transaction, as in job_queue.py, and retry that job until it succeeds.

Start a cluster with `kvnode up`, then run this.
"""

import asyncio
import uuid
from contextlib import suppress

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

    while True:
        with suppress(kvclient.OutcomeUnknown):  # safe to retry because of the idempotency key
            return await kv.atomically(move)


async def main() -> None:
    async with kvclient.connect() as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        accounts = kv.store("accounts")
        await accounts.transact({"ada": kvclient.Put(100), "bob": kvclient.Put(100)})
        name = str(uuid.uuid4())
        for _ in range(2):
            await transfer(kv, name, "ada", "bob", 30)
        for account, item in (await accounts.snapshot(["ada", "bob"])).items():  # a consistent snapshot
            print(account, "has", item.value)


if __name__ == "__main__":
    asyncio.run(main())
