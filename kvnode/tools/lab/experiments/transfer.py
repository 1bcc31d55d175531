"""A program is killed while it transfers money between two accounts.

This module is the interactive experiment `kvnode lab transfer`. The command prints the line above as its summary.
"""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import permutations

from kvclient import Kv
from kvnode.server.messages import Mutate, Prewrite, ResolveIntent
from kvnode.tools.lab import bank
from kvnode.tools.lab.harness import WAIT_TIMEOUT_S, Lab
from kvnode.tools.lab.message_flow import CLIENT_REQUESTS
from kvnode.tools.lab.narrator import ClaimError


async def run(lab: Lab) -> None:
    """Kill a process between two writes and compensate for the lost write, then kill it twice during a transaction."""
    lab.narrate("""
        Ada and Bob each have 100. An account is one key that lists its entries. A program (`kvnode/tools/lab/bank.py`)
        makes the transfer "t1" with two writes: it debits 30 from Ada and then credits 30 to Bob. Both writes are
        strong. The program is a real process, and we kill it between the two writes.
    """)
    kv = await lab.client("auditor")
    for who in ("ada", "bob"):
        await kv.put(who, {"old": 100}, consistency="strong")
    await lab.guess("What is their combined balance afterwards?", "200", "170", "230", answer="170")
    async with lab.diagram("Half a transfer (messages between nodes are omitted)", CLIENT_REQUESTS):
        await _kill_halfway(lab, "two-writes", "t1")
    lab.claim(await _audit(lab, kv) == [70, 100], "Ada was debited 30, but Bob was never credited.")
    lab.narrate("No node failed, and no write was lost. Only the killed program knew that a second write was due.")

    lab.heading("Repair it afterwards: compensation")
    lab.narrate("""
        An auditor finds "t1" in Ada's account but not in Bob's. It records "t1" as 0 for Bob, so that the money cannot
        arrive late, and then refunds Ada. A sequence of steps that each have such a compensating action is called a
        saga. The auditor may also crash and restart, so an account accepts each entry only once. To test that, we run
        the repair twice.
    """)
    for _ in range(2):
        await bank.compensate(kv, "t1")
    lab.claim(await _audit(lab, kv) == [100, 100], "Ada was refunded once. Until then, readers saw a total of 170.")

    lab.heading("Prevent it: a transaction")
    lab.narrate("Now the program makes both writes inside `kv.atomically`. We kill it at the same place.")
    await lab.guess("How much does Ada have afterwards?", "100", "70", answer="100")
    await _kill_halfway(lab, "transaction", "t2")
    lab.claim(await _audit(lab, kv) == [100, 100], "Nothing changed, because the writes are sent only at commit.")
    lab.narrate("Next we slow down the network, and kill the program after a node has stored part of the transaction.")

    async def has_begun() -> bool:
        explanations = await asyncio.gather(kv.explain("ada"), kv.explain("bob"))
        return any("held_by" in explanation for explanation in explanations) or "t3" in await lab.value(kv, "ada")

    async with lab.diagram("The transaction (replication messages are omitted)", (Mutate, Prewrite, ResolveIntent)):
        async with _paused_transfer(lab, "transaction", "t3") as resume:
            await lab.cluster.slow(permutations(lab.cluster.names, 2), 200)
            resume()
            await lab.until(has_begun, "a node has stored a part of the transaction")
        await lab.cluster.heal()
        await kv.get_many(["ada", "bob"], consistency="strong")  # waits until the transaction is decided
    lab.claim(
        await _audit(lab, kv) in ([70, 130], [100, 100]), "The total is 200: either both writes applied or neither did."
    )
    lab.narrate("""
        This is two-phase commit. One key is first locked (prewrite; the message is repeated because we slowed the
        network). The coordinator then writes the other key, which commits the transaction and is not drawn. That
        decision is stored on a majority, so any node that finds a locked key can look it up and finish the transaction
        without the program.
    """)

    lab.heading("When to use which")
    lab.table(
        ("technique", "after a crash", "use it for"),
        [
            ("separate writes", "permanently half done", "keys that do not depend on each other"),
            ("compensation", "half done, until your code repairs it", "steps in different systems"),
            ("transaction", "all or nothing", "keys in one cluster"),
        ],
    )
    lab.example(
        'ada, bob = (await kv.snapshot(["ada", "bob"])).values()  # two numbers, from one snapshot',
        "less, more = kvclient.Put(ada.value - 30, ada.etag), kvclient.Put(bob.value + 30, bob.etag)",
        'await kv.transact({"ada": less, "bob": more})  # applies both, or neither if one has changed',
    )


@asynccontextmanager
async def _paused_transfer(lab: Lab, method: str, name: str) -> AsyncIterator[Callable[[], None]]:
    """Run a transfer process up to the point between its two writes, and kill the process when the block exits.

    Yields a function that lets the process continue.
    """
    command = sys.executable, "-m", bank.__name__, ",".join(lab.cluster.addresses), method, name
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        line = b""
        with suppress(TimeoutError):
            line = await asyncio.wait_for(process.stdout.readline(), WAIT_TIMEOUT_S)
        if not line:
            raise ClaimError(
                f"the transfer {name} exited or timed out after {WAIT_TIMEOUT_S:g} s before its halfway point"
            )
        yield process.stdin.close
    finally:
        with suppress(ProcessLookupError):
            process.kill()
            lab.note(f"the program is killed: kill -9 {process.pid}")
        await process.wait()


async def _kill_halfway(lab: Lab, method: str, name: str) -> None:
    async with _paused_transfer(lab, method, name):
        pass


async def _audit(lab: Lab, kv: Kv) -> list[int]:
    """Print a consistent snapshot of both accounts and return their balances."""
    accounts = {who: item.value for who, item in (await kv.snapshot(["ada", "bob"])).items() if item}
    rows = [(who, str(account), sum(account.values())) for who, account in accounts.items()]
    lab.table(("account", "entries", "balance"), rows)
    return [balance for _, _, balance in rows]
