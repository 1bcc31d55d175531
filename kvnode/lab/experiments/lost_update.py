"""Two writes both succeed, but one update is lost."""

import asyncio

from kvclient import EtagMismatch, Store
from kvnode.lab.harness import Lab
from kvnode.lab.message_flow import OF_CLIENTS

PAYMENTS = 20


async def run(lab: Lab) -> None:
    """Have two clients deposit into one account concurrently, in four different ways."""
    lab.say("""
        An account holds 100, with a copy on each of three nodes. Ada pays in 10 and Bob pays in 20. Each reads the
        balance, adds to it, and writes the sum back. Both happen to read before either writes. Nothing is broken, and
        every call is strong: a read always gives the latest value.
    """)
    ada, bob = await lab.client("Ada", "n1", consistency="strong"), await lab.client("Bob", "n3", consistency="strong")
    await ada.put("balance", 100)
    await lab.guess("What is the balance in the end?", "130", "120", "110, and Bob gets an error", answer="120")

    async with lab.diagram("Read, add, write (messages between nodes are left out)", OF_CLIENTS):
        hers, his = await lab.value(ada, "balance"), await lab.value(bob, "balance")
        await ada.put("balance", hers + 10)
        await bob.put("balance", his + 20)
        balance = await lab.value(ada, "balance")
    lab.claim(balance == 120, f"Both writes succeeded, and the balance is {balance}. Ada's 10 are gone.")
    lab.say("""
        This is a lost update. The last write wins, and the store cannot know that Bob worked out his 120 from a
        balance that has changed since. Strong consistency makes each call right. It does not make two calls one.
    """)

    lab.heading("Say what you have read: the ETag")
    lab.say("""
        Every item comes with an ETag, a text that names its version. A write with `etag=` happens only if that version
        is still there. This is also called compare-and-set. We begin again at 100, and both hold that item.
    """)
    item = await ada.put("balance", 100)
    async with lab.diagram("The same race, with ETags", OF_CLIENTS):
        await ada.put("balance", item.value + 10, etag=item.etag)
        refused = await lab.attempt(bob.put("balance", item.value + 20, etag=item.etag), (EtagMismatch,))
        lab.note("Bob begins again")
        item = await bob.update("balance", lambda balance: balance + 20)
    lab.claim(
        isinstance(refused, EtagMismatch) and item.value == 130,
        f"Bob's first write was refused with {type(refused).__name__}. His second made it {item.value}.",
    )
    await _many_payments(lab, ada, bob)

    lab.heading("When to use which")
    lab.table(
        ("call", "if somebody was faster", "use it when"),
        [
            ("put", "overwrites their change", "the new value does not depend on the old one"),
            ("put with etag", "fails, and you decide", "a person edits a form or a document"),
            ("update", "runs your function again", "a program can compute the change"),
            ("add", "both count", "the value is an integer that many change"),
        ],
    )
    lab.copy(
        'await kv.put("balance", item.value + 10, etag=item.etag)  # or EtagMismatch',
        'await kv.update("balance", lambda balance: balance + 10, default=0)',
        'await kv.add("balance", 10)',
    )


async def _many_payments(lab: Lab, *clients: Store) -> None:
    lab.heading("Let the store do it: update and add")
    lab.say(f"""
        `update` is that loop: read, apply your function, write with the ETag, and begin again if refused. `add` sends
        the amount instead of the sum, so there is nothing to read first. Ada and Bob now pay 1 into an empty account
        at the same moment, {PAYMENTS} times, in each of three ways.
    """)
    for _ in range(PAYMENTS):
        read = [await lab.value(kv, "get, then put") or 0 for kv in clients]
        await asyncio.gather(*(kv.put("get, then put", old + 1) for kv, old in zip(clients, read, strict=True)))
        await asyncio.gather(*(kv.update("update", lambda old: old + 1, default=0) for kv in clients))
        await asyncio.gather(*(kv.add("add", 1) for kv in clients))
    paid = PAYMENTS * len(clients)
    sums = {way: await lab.value(clients[0], way) for way in ("get, then put", "update", "add")}
    lab.table(("way", "paid in", "balance", "lost"), [(way, paid, total, paid - total) for way, total in sums.items()])
    lab.claim(sums["get, then put"] < sums["update"] == sums["add"] == paid, "Only `update` and `add` lost nothing.")
