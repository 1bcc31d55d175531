"""A program is killed while it transfers money between two accounts."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import permutations

from kvclient import Kv
from kvclient.wire.messages import Mutate, Prewrite, ResolveIntent
from kvnode.lab import bank
from kvnode.lab.harness import PATIENCE_S, Lab
from kvnode.lab.message_flow import OF_CLIENTS
from kvnode.lab.narrator import ClaimError


async def run(lab: Lab) -> None:
    """Kill a process between two writes and compensate for the lost write, then kill it twice during a transaction."""
    lab.say("""
        Ada and Bob have 100 each. An account is one key that lists its bookings. A program (`kvnode/lab/bank.py`)
        makes the transfer "t1" with two writes: it takes 30 from Ada, then it gives 30 to Bob. Both writes are strong,
        the safest kind. The program is a real process, and we kill it between the two.
    """)
    kv = await lab.client("auditor")
    for who in ("ada", "bob"):
        await kv.put(who, {"old": 100}, consistency="strong")
    await lab.guess("How much do the two have together afterwards?", "200", "170", "230", answer="170")
    async with lab.diagram("Half a transfer, without the messages between nodes", OF_CLIENTS):
        await _kill_halfway(lab, "two-writes", "t1")
    lab.claim(await _audit(lab, kv) == [70, 100], "30 have left Ada and never reached Bob.")
    lab.say("No node failed, and no write was lost. Only the dead program knew that a second write was to follow.")

    lab.heading("Repair it afterwards: compensation")
    lab.say("""
        An auditor finds "t1" in Ada's account and not in Bob's. It books "t1" as 0 for Bob, so that the money cannot
        arrive late, and then pays Ada back. Steps that each have such an undo are called a saga. The auditor may crash
        and start again too, so an account takes each booking only once. To test that, we run the repair twice.
    """)
    for _ in range(2):
        await bank.compensate(kv, "t1")
    lab.claim(await _audit(lab, kv) == [100, 100], "Ada got her 30 back, once. Until then, anybody could see 170.")

    lab.heading("Prevent it: a transaction")
    lab.say("Now the program makes both writes inside `kv.atomically`. We kill it at the same place.")
    await lab.guess("How much does Ada have afterwards?", "100", "70", answer="100")
    await _kill_halfway(lab, "transaction", "t2")
    lab.claim(await _audit(lab, kv) == [100, 100], "Nothing has changed: the writes are only sent together.")
    lab.say("So we try a worse moment. We slow the network, and kill the program once a node has stored a first part.")

    async def has_begun() -> bool:
        told = await asyncio.gather(kv.explain("ada"), kv.explain("bob"))
        return any("held_by" in stats for stats in told) or "t3" in await lab.value(kv, "ada")

    async with lab.diagram("The transaction, without the copying of each step", (Mutate, Prewrite, ResolveIntent)):
        async with _doomed(lab, "transaction", "t3") as go_on:
            await lab.cluster.slow(permutations(lab.cluster.names, 2), 200)
            go_on()
            await lab.until(has_begun, "a node has stored a part of the transaction")
        await lab.cluster.heal()
        await kv.get_many(["ada", "bob"], consistency="strong")  # waits until the transaction is decided
    lab.claim(await _audit(lab, kv) in ([70, 130], [100, 100]), "The total is 200: both writes count, or neither.")
    lab.say("""
        One key is first reserved (intend; it is repeated because we slowed the network). Then the node that was asked
        writes the other key, which decides for both and is not drawn. That decision is stored on a majority, so any
        node that finds a reserved key can look it up and finish without the program.
    """)

    lab.heading("When to use which")
    lab.table(
        ("way", "after a crash", "use it for"),
        [
            ("separate writes", "half done, for ever", "keys that do not depend on each other"),
            ("compensation", "half done, until your code repairs it", "steps in different systems"),
            ("transaction", "all or nothing", "keys in one cluster"),
        ],
    )
    lab.copy(
        'ada, bob = (await kv.snapshot(["ada", "bob"])).values()  # two numbers, read at one moment',
        "less, more = kvclient.Put(ada.value - 30, ada.etag), kvclient.Put(bob.value + 30, bob.etag)",
        'await kv.transact({"ada": less, "bob": more})  # both; or neither, if one has changed since',
    )


@asynccontextmanager
async def _doomed(lab: Lab, way: str, name: str) -> AsyncIterator[Callable[[], None]]:
    """Run a transfer process up to the point between its two writes, and kill the process when the block exits.

    Yields a function that lets the process continue.
    """
    command = sys.executable, "-m", bank.__name__, ",".join(lab.cluster.addresses), way, name
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        said = b""
        with suppress(TimeoutError):
            said = await asyncio.wait_for(process.stdout.readline(), PATIENCE_S)
        if not said:
            raise ClaimError(f"the transfer {name} ended, or took {PATIENCE_S:g} s, before it was halfway")
        yield process.stdin.close
    finally:
        with suppress(ProcessLookupError):
            process.kill()
            lab.note(f"the program is killed: kill -9 {process.pid}")
        await process.wait()


async def _kill_halfway(lab: Lab, way: str, name: str) -> None:
    async with _doomed(lab, way, name):
        pass


async def _audit(lab: Lab, kv: Kv) -> list[int]:
    """Print a consistent snapshot of both accounts and return their balances."""
    accounts = {who: item.value for who, item in (await kv.snapshot(["ada", "bob"])).items() if item}
    rows = [(who, str(account), sum(account.values())) for who, account in accounts.items()]
    lab.table(("account", "bookings", "balance"), rows)
    return [balance for _, _, balance in rows]
