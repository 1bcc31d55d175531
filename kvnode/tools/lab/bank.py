"""The money transfer program that the `transfer` experiment kills.

Usage: `python -m kvnode.tools.lab.bank ADDRESSES METHOD NAME`.

An account is one key that maps entry names to amounts, such as {"old": 100, "t1": -30}. The balance is their sum.
"""

import asyncio
import sys

import kvclient

AMOUNT = 30
Account = dict[str, int]


def with_entry(account: Account, name: str, amount: int) -> Account:
    """Return `account` with the entry `name: amount` added, unless it already has `name`, so that retries are safe."""
    return account if name in account else {**account, name: amount}


async def two_writes(kv: kvclient.Kv, name: str) -> None:
    """Debit Ada and then credit Bob, in two separate writes."""
    await kv.update("ada", lambda account: with_entry(account, name, -AMOUNT))
    await _pause_halfway()
    await kv.update("bob", lambda account: with_entry(account, name, AMOUNT))


async def compensate(kv: kvclient.Kv, name: str) -> None:
    """Refund Ada for the transfer `name`, unless the money has already reached Bob."""
    # An entry of 0 reserves the name, so a program that was only slow cannot credit Bob after the refund.
    bob = await kv.update("bob", lambda account: with_entry(account, name, 0))
    if not bob.value[name]:
        await kv.update("ada", lambda account: with_entry(account, f"undo {name}", -account[name]))


async def transaction(kv: kvclient.Kv, name: str) -> None:
    """Debit Ada and credit Bob in one transaction."""

    async def move(tx: kvclient.Transaction) -> None:
        items = await tx.get_many(["ada", "bob"])
        accounts: dict[str, Account] = {who: item.value if item else {} for who, item in items.items()}
        tx.put("ada", with_entry(accounts["ada"], name, -AMOUNT))
        await _pause_halfway()
        tx.put("bob", with_entry(accounts["bob"], name, AMOUNT))

    await kv.atomically(move)


async def _pause_halfway() -> None:
    """Print "halfway" so that the lab can kill this process between the two writes, then wait until stdin is closed."""
    sys.stdout.write("halfway\n")
    sys.stdout.flush()
    await asyncio.to_thread(sys.stdin.read)


async def _main(addresses: str, method: str, name: str) -> None:
    async with kvclient.connect(addresses, connect_timeout=60) as kv:
        await {"two-writes": two_writes, "transaction": transaction}[method](kv, name)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
