"""A fast clock lets an old write override newer ones.

This module is the interactive experiment `kvnode lab clock`. The command prints the line above as its summary.
"""

import time

from kvclient import Item, Kv, Store
from kvclient.wire.values import version_timestamp_ms
from kvnode.config import StoreConfig
from kvnode.tools.lab.harness import Lab, Setup
from kvnode.tools.lab.lww_store import Replica

HOUR_S = 3600
SLIGHTLY_S = 25
SETUP = Setup(stores=[StoreConfig("one-copy", w=1)], limits={"max_offset_ms": 60_000, "timeout_s": 90.0})
"""Cluster settings for this experiment, which tolerate a large clock error.

`max_offset_ms` is large because a node trusts its own clock only if its error is within half of that value. The request
timeout is large because it must exceed the clock error.
"""


async def run(lab: Lab) -> None:
    """Write through a node with a fast clock and then through another node, to see which write wins.

    The experiment does this first in a toy store, and then in the real cluster.
    """
    lab.narrate("""
        Many stores attach a timestamp to each write and keep the write with the highest one. We start with a small toy
        store that does exactly that (`kvnode/tools/lab/lww_store.py`). It has three replicas, and n3's clock is an hour
        ahead. Bob sets a valve to "open" through n3. Then Ada sets it to "shut" through n1. No message is lost.
    """)
    await lab.guess("Which value do the toy's replicas hold?", "open", "shut", "they differ", answer="open")
    n1 = Replica()
    n2 = Replica()
    n3 = Replica(ahead_s=HOUR_S)
    writes = n3.put("valve", "open", [n1, n2]), n1.put("valve", "shut", [n2, n3])
    _show(lab, *writes)
    lab.claim(
        all(replica.get("valve") == "open" for replica in (n1, n2, n3)), 'All hold "open". Ada\'s later write is lost.'
    )
    lab.narrate("For an hour, every write to this key at n1 or n2 will appear to succeed but have no effect.")

    lab.heading("The same writes on a real cluster")
    lab.narrate("Only a store with a number for `w` orders its writes by timestamps, so we use one with `w = 1`.")
    ada_client = await lab.client("Ada", "n1")
    bob_client = await lab.client("Bob", "n3")
    ada = ada_client.store("one-copy")
    bob = bob_client.store("one-copy")
    async with lab.diagram("The clock of n3 is an hour ahead"):
        await _set_ahead(lab, bob_client, HOUR_S)
        first = await bob.put("valve", "open", w=3)
        second = await ada.put("valve", "shut", w=3)
    _show(lab, _stamped(first), _stamped(second))
    is_outvoted = _stamped(first)[0] < time.time() + HOUR_S / 2
    valve = await lab.value(bob, "valve")
    lab.claim(is_outvoted and valve == "shut", f'n3 ignored its incorrect clock, and the valve is "{valve}".')
    lab.narrate("The nodes compare their clocks. A node whose clock is far off uses the majority's time instead.")

    await _set_ahead(lab, bob_client, SLIGHTLY_S)
    await _slightly_ahead(lab, ada, bob)
    await _by_default(lab, ada_client, bob_client)

    lab.heading("When to use which")
    lab.table(
        ("order by", "a wrong clock picks the winner", "use it for"),
        [
            ("plain timestamps", "between any two writes", "keys written by only one machine"),
            ("hybrid clock (w = 1)", "between nearly simultaneous writes", "data where either write may win"),
            ("a majority (default)", "never", "locks, permissions, money"),
        ],
    )
    lab.example(
        'await kv.put("valve", "shut")  # overrides every earlier default write',
        'await kv.store("one-copy").put("valve", "shut")  # w = 1: overrides what the node or this client has seen',
        '(await kv.status())["n3"]["clock_offset_ms"]  # clock offset of that node',
    )


async def _slightly_ahead(lab: Lab, ada: Store, bob: Store) -> None:
    lab.heading("A clock error too small to detect")
    lab.narrate(f"""
        Clocks never agree exactly, so a node trusts its own clock within a quarter of a second. For this experiment we
        raised that limit to 30 seconds (`max_offset_ms`), and we now set n3's clock {SLIGHTLY_S} seconds ahead. We also
        isolate n3, so n1 does not receive the write when Bob opens a gate. Then Ada shuts the gate, and we heal the
        partition.
    """)
    await lab.guess("Which value do the replicas hold?", "open", "shut", "they differ", answer="open")
    await lab.partition("n3")
    first = await bob.put("gate", "open")
    second = await ada.put("gate", "shut")
    await lab.heal()
    await lab.converged("gate", "one-copy")
    lab.claim(await lab.value(ada, "gate") == "open", "Neither write saw the other, so the fast clock won.")
    third = await ada.put("gate", "shut", w=3)
    _show(lab, *map(_stamped, (first, second, third)))
    lab.claim(await lab.value(bob, "gate") == "shut", "Ada wrote again, and this time her write won.")
    lab.narrate("""
        The toy store would have dropped that write too. But n1 had received Bob's write by then, and a node always
        assigns a timestamp above those it has seen, by incrementing a counter that follows the physical time. This is a
        hybrid logical clock.
    """)


async def _by_default(lab: Lab, ada: Kv, bob: Kv) -> None:
    lab.heading("The default needs no clock")
    lab.narrate("""
        In a store with the default, `w = "majority"`, a put is a strong write. It first contacts a majority, so it
        always learns of the previous write and takes a higher version. n3's clock is still ahead. Bob opens the gate
        while n1 is isolated, and Ada shuts it while n3 is isolated, so her node has again not received his write.
    """)
    await lab.guess("Which value wins this time?", "open", "shut", answer="shut")
    await lab.partition("n1")
    await bob.put("gate", "open")
    await lab.partition("n3")
    await lab.until(lambda: ada.put("gate", "shut"), "n1 reaches n2 again")
    await lab.heal()
    gate = await lab.value(bob, "gate", consistency="strong")
    lab.claim(gate == "shut", f'The later write won despite the clock and the partitions: "{gate}".')


async def _set_ahead(lab: Lab, bob: Kv, ahead_s: int) -> None:
    async def has_jumped() -> bool:
        return bool(abs((await bob.status())["n3"]["clock_offset_ms"] / 1000 - ahead_s) < 2)

    lab.set_clock("n3", ahead_s * 1000)
    await lab.until(has_jumped, "the clock of n3 has jumped")


def _stamped(item: Item) -> tuple[float, str]:
    return version_timestamp_ms(item.version) / 1000, item.value


def _show(lab: Lab, *writes: tuple[float, str]) -> None:
    labelled = zip(("first Bob, at n3", "then Ada, at n1", "Ada again"), writes, strict=False)
    rows = [(who, value, time.strftime("%H:%M:%S", time.localtime(at_s))) for who, (at_s, value) in labelled]
    lab.table(("client", "value", "timestamp"), rows)
