"""The program that the experiment `transfer` kills: `python -m kvnode.lab.bank ADDRESSES WAY NAME` pays Bob.

An account is one key that holds its bookings by name, such as {"old": 100, "t1": -30}; its balance is their sum.
"""

import asyncio
import sys

import kvclient

AMOUNT = 30
Account = dict[str, int]


def booked(account: Account, name: str, amount: int) -> Account:
    """Return the account with this booking, unless it has one of that name: so every step may be repeated."""
    return account if name in account else {**account, name: amount}


async def two_writes(kv: kvclient.Kv, name: str) -> None:
    """Take the money from Ada, and then give it to Bob."""
    await kv.update("ada", lambda account: booked(account, name, -AMOUNT))
    await _stand_still()
    await kv.update("bob", lambda account: booked(account, name, AMOUNT))


async def compensate(kv: kvclient.Kv, name: str) -> None:
    """Give Ada back what the transfer `name` has taken from her, unless it has reached Bob."""
    # A booking of 0 takes the name, so a program that was slow rather than dead cannot pay Bob after the refund.
    bob = await kv.update("bob", lambda account: booked(account, name, 0))
    if not bob.value[name]:
        await kv.update("ada", lambda account: booked(account, f"undo {name}", -account[name]))


async def transaction(kv: kvclient.Kv, name: str) -> None:
    """Make the same two writes as one transaction."""

    async def move(tx: kvclient.Transaction) -> None:
        accounts = {who: item.value if item else {} for who, item in (await tx.get_many(["ada", "bob"])).items()}
        tx.put("ada", booked(accounts["ada"], name, -AMOUNT))
        await _stand_still()
        tx.put("bob", booked(accounts["bob"], name, AMOUNT))

    await kv.atomically(move)


async def _stand_still() -> None:
    """Tell the lab that the worst moment for a crash has come, and wait until it closes our input."""
    sys.stdout.write("halfway\n")
    sys.stdout.flush()
    await asyncio.to_thread(sys.stdin.read)


async def _main(addresses: str, way: str, name: str) -> None:
    async with kvclient.connect(addresses, connect_timeout=60) as kv:
        await {"two-writes": two_writes, "transaction": transaction}[way](kv, name)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
