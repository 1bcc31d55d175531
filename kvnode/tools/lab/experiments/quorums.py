"""The trade-offs of N, R and W, and why R + W > N is not strong consistency.

This module is the interactive experiment `kvnode lab quorums`. The command prints the line above as its summary.
"""

import asyncio
import time
from itertools import batched
from statistics import median
from typing import Any

from kvclient import KvError, Store
from kvnode.config import StoreConfig
from kvnode.tools.lab.harness import WAIT_TIMEOUT_S, Lab, Setup
from kvnode.tools.lab.message_flow import CLIENT_REQUESTS

LIMITS = {"heartbeat_s": 10.0, "link_silence_s": 600.0}  # links must outlast the partitions, also on a slow machine
SETUP = Setup(5, [StoreConfig(f"copies-{n}", replicas=n, w=1) for n in (1, 3, 5)], LIMITS)
N_R_W = [(1, 1, 1), (3, 1, 1), (3, 1, 2), (3, 2, 1), (3, 2, 2), (3, 1, 3), (3, 3, 1), (5, 1, 1), (5, 3, 3)]
SETTINGS: list[tuple[int, int, int, Any]] = [*((*each, "eventual") for each in N_R_W), (3, 2, 2, "strong")]
KEYS = 20
REPEATS = 12


async def run(lab: Lab) -> None:
    """Compare settings of the read and write quorums (R and W) in three steps.

    The experiment measures each setting, makes a quorum read return an older value than the read before it, and kills
    the nodes one by one.
    """
    lab.narrate(f"""
        There are five nodes, and each key has N replicas, here on the first N nodes. A write goes to all replicas and
        waits for W of them. A read waits for R replicas and returns the newest value. R and W are called quorums.
        These stores have a number for `w`, so they write as Amazon's Dynamo does. The last row is for comparison: its
        write is strong, like a put in a store with the default, `w = "majority"`.

        For each setting, Ada writes {KEYS * REPEATS} times through n1, and after each write Bob reads through the last
        replica. A read is stale if it misses that write. Messages from n1 to n3 and n5 are delayed by 40 ms.
    """)
    await lab.guess("With N=3, which setting is never stale?", "R=1, W=2", "R=2, W=1", "R=2, W=2", answer="R=2, W=2")
    ada = await lab.client("Ada", "n1")
    bobs = {n: await lab.client("Bob", f"n{n}") for n in (1, 3, 5)}
    await lab.cluster.slow([("n1", "n3"), ("n1", "n5")], 40)
    rows = []
    used = []
    for n, r, w, how in SETTINGS:
        writer, reader = (kv.store(f"copies-{n}", consistency=how, r=r, w=w) for kv in (ada, bobs[n]))
        keys = lab.keys_at(lab.cluster.names[:n], KEYS, f"{how}-{r}-{w}", writer.name)
        batches = [
            await asyncio.gather(*(write_and_read(writer, reader, key, repeat) for key in keys))
            for repeat in range(REPEATS)
        ]
        write_ms, read_ms, stale = zip(*(each for repeat in batches for each in repeat), strict=True)
        rows.append((n, r, w, how, round(median(write_ms), 1), round(median(read_ms), 1), sum(stale)))
        used.append((n, writer, keys[0]))
    lab.table(("N", "R", "W", "consistency", "median write ms", "median read ms", "stale reads"), rows)
    lab.claim(not any(stale for n, r, w, *_, stale in rows if r + w > n), "With R + W > N no read was stale.")
    lab.narrate("""
        If R + W > N, at least one of the R replicas is among the W. In the other rows, a 0 only means that the write
        won a race. A call takes 40 ms or more whenever it waits for one of the delayed messages.
    """)
    await lab.heal()
    await back_in_time(lab)

    lab.heading("How many replicas can fail?")
    lab.narrate("We kill n5, n4, n3 and n2 one at a time. How many failed replicas does each setting tolerate?")
    survived = [[0, 0] for _ in SETTINGS]  # the most failed replicas with which a read and a write have succeeded
    for alive in (4, 3, 2, 1):
        await lab.kill(f"n{alive + 1}")
        calls = [call for _, store, key in used for call in (store.get(key), store.put(key, 0))]
        results = await asyncio.gather(*map(lab.attempt, calls))
        for (n, _, _), read_and_write, tolerated in zip(used, batched(results, 2, strict=True), survived, strict=True):
            for column, result in enumerate(read_and_write):
                if not isinstance(result, KvError):
                    tolerated[column] = max(0, n - alive)
    found = [(*setting, *dead) for setting, dead in zip(SETTINGS, survived, strict=True)]
    lab.table(("N", "R", "W", "consistency", "reads survive", "writes survive"), found)
    lab.claim(survived == [[n - r, n - w] for n, r, w, _ in SETTINGS], "Reads survive N - R failures, writes N - W.")

    lab.heading("When to use which")
    lab.narrate("""
        Keep the default, `w = "majority"`, when an acknowledged write must not be lost. It needs no more nodes than W=2
        of 3 does, and a concurrent write cannot hide it. Use `w = 1` when any result is better than none, as in a feed.
        Read from a majority when a completed write must be visible, and use `strong` when a decision depends on the
        value, as with stock or money. Use N = 5 if two nodes may be down at once.
    """)
    lab.example(
        'await kv.put("price", 12)  # by default, on a majority of the disks when it returns',
        'await kv.get("price", r=2)  # with N=3, sees that write once it has finished',
        'await kv.get("price", consistency="strong")  # and never goes back in time',
    )


async def write_and_read(writer: Store, reader: Store, key: str, value: int) -> tuple[float, float, bool]:
    """Write a key and read it back. Return both latencies in milliseconds, and whether the read was stale."""
    began_s = time.monotonic()
    await writer.put(key, value)
    written_s = time.monotonic()
    is_stale = await Lab.value(reader, key) != value
    return (written_s - began_s) * 1000, (time.monotonic() - written_s) * 1000, is_stale


async def back_in_time(lab: Lab) -> None:
    """Show that the second of two quorum reads can return an older value while a slow quorum write is in progress."""
    lab.heading("R + W > N is not enough")
    lab.narrate("""
        A common claim is that R + W > N gives strong consistency, meaning that the replicas behave like a single copy
        (linearizability). Consider Dynamo's quorums with N=5, R=3, W=3. Ada changes a price from 10 to 12, and her
        write is delayed on its way to three of the replicas.
    """)
    await lab.guess("Meanwhile Bob reads 12. Can Bob's next read return 10?", "yes", "no", answer="yes")
    places = ("Ada", "n1"), ("Bob", "n2"), ("Bob", "n5"), ("lab", "n1"), ("lab", "n2")
    clients = [await lab.client(*place, r=3, w=3, timeout=WAIT_TIMEOUT_S) for place in places]
    ada, bob, bob_again, n1, n2 = (kv.store("copies-5") for kv in clients)
    await ada.put("price", 10, w=5)

    async def has_reached_n2() -> bool:
        return bool(await lab.value(n2, "price", r=1) == 12)

    async with asyncio.TaskGroup() as calls:
        async with lab.diagram("Client requests and replies", CLIENT_REQUESTS):
            await lab.partition("n1,n3/n2/n4,n5")
            calls.create_task(ada.put("price", 12))
            await asyncio.sleep(0)
            await clients[0].status()  # connections preserve order, so n1 now has Ada's request for a version
            await asyncio.sleep(0.2)  # n1 asks all replicas for theirs within a tick
            await n1.get("another key", r=2)  # n1 now has n3's, and n2 will complete the majority
            await lab.partition("n1,n2/n3,n4,n5")
            await lab.until(has_reached_n2, "n1 and n2 have the new price")
            await lab.partition("n1/n2,n3/n4,n5")
            reading = calls.create_task(lab.value(bob, "price"))
            await asyncio.sleep(0)
            await clients[1].status()  # connections preserve order, so n2 now has Bob's read
            for _ in range(2):  # n2 now also has n3's replies to that read: first its digest, then its value
                await n2.get("another key", r=2)
            lab.note("n2 needs a third replica: we connect it to n1 instead of n3")
            await lab.partition("n1,n2/n3,n4,n5")
            first = await reading
            second = await lab.value(bob_again, "price")
            strong = await lab.attempt(bob.get("price", consistency="strong", timeout=0.5))
            lab.note("Bob times out after half a second; Ada is still waiting")
        await lab.heal()
    lab.claim(
        (first, second) == (12, 10), f"Bob read {first} and then {second}, each time from three of five replicas."
    )
    lab.narrate("""
        The first read got replies from n2, n3 and then n1; n1 and n2 had 12. The second got replies from n3, n4 and n5.
        R + W > N guarantees nothing about an unfinished write. A strong read returns a value only once a majority has
        stored it.
    """)
    lab.claim(isinstance(strong, KvError), "A strong read at n2 failed instead of returning a minority's value.")
