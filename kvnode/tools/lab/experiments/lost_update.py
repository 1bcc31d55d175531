"""Two writes both succeed, but one update is lost.

This module is the interactive experiment `kvnode lab lost-update`. The command prints the line above as its summary.
"""

import asyncio

from kvclient import EtagMismatch, Store
from kvnode.tools.lab.harness import Lab
from kvnode.tools.lab.message_flow import CLIENT_REQUESTS

PAYMENTS = 20


async def run(lab: Lab) -> None:
    """Have two clients deposit into one account concurrently, in four different ways."""
    lab.narrate("""
        An account holds 100 and is replicated on three nodes. Ada deposits 10 and Bob deposits 20. Each reads the
        balance, adds to it, and writes the sum back. Both happen to read before either writes. There are no faults, and
        every call is strong, so a read always returns the latest value.
    """)
    ada = await lab.client("Ada", "n1", consistency="strong")
    bob = await lab.client("Bob", "n3", consistency="strong")
    await ada.put("balance", 100)
    await lab.guess("What is the final balance?", "130", "120", "110, and Bob gets an error", answer="120")

    async with lab.diagram("Read, add, write (messages between nodes are omitted)", CLIENT_REQUESTS):
        ada_balance = await lab.value(ada, "balance")
        bob_balance = await lab.value(bob, "balance")
        await ada.put("balance", ada_balance + 10)
        await bob.put("balance", bob_balance + 20)
        balance = await lab.value(ada, "balance")
    lab.claim(balance == 120, f"Both writes succeeded, and the balance is {balance}. Ada's deposit is lost.")
    lab.narrate("""
        This is a lost update. The last write wins, and the store cannot know that Bob computed 120 from a balance that
        has since changed. Strong consistency makes each call atomic, but not a sequence of two calls.
    """)

    lab.heading("Conditional writes with an ETag")
    lab.narrate("""
        Every item has an ETag, a string that identifies its version. A write with `etag=` succeeds only if that version
        is still current. This is also called compare-and-set. We reset the balance to 100, and both clients start from
        that item.
    """)
    item = await ada.put("balance", 100)
    async with lab.diagram("The same race, with ETags", CLIENT_REQUESTS):
        await ada.put("balance", item.value + 10, etag=item.etag)
        refused = await lab.attempt(bob.put("balance", item.value + 20, etag=item.etag), (EtagMismatch,))
        lab.note("Bob retries")
        item = await bob.update("balance", lambda balance: balance + 20)
    lab.claim(
        isinstance(refused, EtagMismatch) and item.value == 130,
        f"Bob's first write failed with {type(refused).__name__}. The retry made the balance {item.value}.",
    )
    await _many_payments(lab, ada, bob)

    lab.heading("When to use which")
    lab.table(
        ("call", "after a concurrent write", "use it when"),
        [
            ("put", "overwrites it", "the new value does not depend on the old one"),
            ("put with etag", "fails, and you decide", "a person edits a form or a document"),
            ("update", "runs your function again", "a program can compute the change"),
            ("incr", "both apply", "the value is an integer with many writers"),
        ],
    )
    lab.example(
        'await kv.put("balance", item.value + 10, etag=item.etag)  # or EtagMismatch',
        'await kv.update("balance", lambda balance: balance + 10, default=0)',
        'await kv.incr("balance", 10)',
    )


async def _many_payments(lab: Lab, *clients: Store) -> None:
    lab.heading("Built-in alternatives: update and incr")
    lab.narrate(f"""
        `update` runs that loop for you: it reads, applies your function, writes with the ETag, and retries on a
        conflict. `incr` sends the amount instead of the sum, so it needs no read. Ada and Bob now each deposit 1 into
        an empty account at the same moment, {PAYMENTS} times, using each of three methods.
    """)
    for _ in range(PAYMENTS):
        read = [await lab.value(kv, "get, then put") or 0 for kv in clients]
        await asyncio.gather(*(kv.put("get, then put", old + 1) for kv, old in zip(clients, read, strict=True)))
        await asyncio.gather(*(kv.update("update", lambda old: old + 1, default=0) for kv in clients))
        await asyncio.gather(*(kv.incr("incr", 1) for kv in clients))
    deposited = PAYMENTS * len(clients)
    sums = {method: await lab.value(clients[0], method) for method in ("get, then put", "update", "incr")}
    lab.table(
        ("method", "deposited", "balance", "lost"),
        [(method, deposited, total, deposited - total) for method, total in sums.items()],
    )
    lab.claim(
        sums["get, then put"] < sums["update"] == sums["incr"] == deposited, "Only `update` and `incr` lost nothing."
    )
