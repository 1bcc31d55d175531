"""Both sides of a network partition write the same key.

This module is the interactive experiment `kvnode lab split-brain`. The command prints the line above as its summary.
"""

import asyncio

from kvclient import Kv, KvError
from kvnode.config import StoreConfig
from kvnode.tools.lab.harness import Lab, Setup

SETUP = Setup(
    stores=[
        StoreConfig("one-copy", w=1),
        StoreConfig("counters", type="counter", w=1),
        StoreConfig("sets", type="set", w=1),
        StoreConfig("siblings", type="siblings", w=1),
    ]
)


async def run(lab: Lab) -> None:
    """Write on both sides of a partition, in a store with `w = 1`, in a default store, and in CRDTs."""
    lab.narrate("""
        Three nodes, n1, n2 and n3, each hold a replica of a shopping cart. The cart's store has `w = 1`, which is not
        the default: any replica acknowledges a write alone and forwards it to the others. This is called multi-master
        replication. We isolate n3. Ada adds tea to the empty cart through n1. A moment later, Bob adds jam through n3.
        Each side acts as if it were the whole cluster: a split brain.
    """)
    ada = await lab.client("Ada", "n1")
    bob = await lab.client("Bob", "n3")
    ada_carts = ada.store("one-copy")
    bob_carts = bob.store("one-copy")
    await lab.guess("What is in the cart after the partition heals?", "tea", "jam", "both", answer="jam")
    async with lab.diagram("Both writes are acknowledged"):
        await lab.partition("n3")
        await ada_carts.put("cart", ["tea"], w=2)
        await asyncio.sleep(0.05)  # timestamps have millisecond resolution
        await bob_carts.put("cart", ["jam"])
    during = [await lab.value(carts, "cart") for carts in (ada_carts, bob_carts)]
    await lab.heal()
    await lab.converged("cart", "one-copy")
    after = [await lab.value(carts, "cart") for carts in (ada_carts, bob_carts)]
    lab.table(
        ("", "Ada reads", "Bob reads"), [("during the partition", *map(str, during)), ("afterwards", *map(str, after))]
    )
    lab.claim(
        during == [["tea"], ["jam"]] and after == [["jam"]] * 2, "The tea is lost, and neither client got an error."
    )
    lab.narrate("The replicas converge by a simple rule: the last write wins, even though two of the three had tea.")

    await _one_side_writes(lab, ada, bob)
    await _both_sides_count(lab, ada, bob)

    lab.heading("The 2015 DynamoDB outage")
    lab.narrate("""
        You may have read that Amazon DynamoDB had a split brain in 2015, with conflicts that had to be resolved by
        hand. We found no record of that. Amazon's report on the outage of 20 September 2015
        (https://aws.amazon.com/message/5467D2/) describes something else. After a brief network disruption, storage
        servers overloaded the metadata service that assigns their data. Servers that got no response in time stopped
        accepting requests; they did not continue on their own.
    """)

    lab.heading("When to use which")
    lab.table(
        ("write", "during a partition", "afterwards", "use it for"),
        [
            ("the default", "only a majority writes", "nothing to resolve", "orders, user names, money"),
            ("w = 1", "both sides write", "one write is lost", "caches, a sensor's last reading"),
            ("counter, set, w = 1", "both sides write", "merged for you", "likes, views, tags"),
            ("siblings, w = 1", "both sides write", "your function merges", "carts, shared notes"),
        ],
    )
    lab.example(
        'await kv.put("cart", ["tea"])  # stored on a majority, or an error',
        'await kv.store("sets").add("cart", "tea", w=1)  # works on either side of a partition',
        'await kv.store("siblings", merge=" and ".join).get("note")  # you define how values merge',
    )


async def _one_side_writes(lab: Lab, ada: Kv, bob: Kv) -> None:
    lab.heading("Prevent the conflict: the default")
    lab.narrate("""
        We isolate n3 again, and repeat both writes in a store with the default, `w = "majority"`. A put there is a
        strong write: the node reads the state of a majority (prepare) and then has a majority store the new value
        (accept).
    """)
    await lab.guess("What is in the cart after this partition heals?", "tea", "jam", "both", answer="tea")
    async with lab.diagram("Default writes on both sides of the partition"):
        await lab.partition("n3")
        await ada.put("cart", ["tea"])
        refused = await lab.attempt(bob.put("cart", ["jam"], timeout=0.8))
    await lab.heal()
    cart = await lab.value(bob, "cart", consistency="strong")
    lab.claim(
        isinstance(refused, KvError) and cart == ["tea"],
        "Bob got an error, and the tea is in the cart. No acknowledged write is lost.",
    )
    lab.narrate("At most one side of a partition has a majority. The cost is that the other side cannot write.")


async def _both_sides_count(lab: Lab, ada: Kv, bob: Kv) -> None:
    lab.heading("Keep both writes: CRDTs")
    lab.narrate("""
        Some stores record the operations applied at each node, so replicas can be merged without losing any. Such
        values are called CRDTs. A counter sums the increments, and a set keeps the elements added on either side. A
        sibling store detects that neither write had seen the other, as vector clocks do, and keeps both values for your
        program to merge. By default their writes also wait for a majority, so we give these stores `w = 1`, with which
        both sides can write. We isolate n3 once more.
    """)
    await lab.partition("n3")
    for kv, likes, thing in ((ada, 2, "tea"), (bob, 3, "jam")):
        await kv.store("counters").add("likes", likes)
        await kv.store("sets").add("cart", thing)
        await kv.store("siblings").put("note", f"buy {thing}")
    keys = {"counters": "likes", "sets": "cart", "siblings": "note"}

    async def read(kv: Kv) -> list[object]:
        stores = kv.store("counters"), kv.store("sets"), kv.store("siblings", merge=sorted)
        return [await lab.value(store, keys[store.name]) for store in stores]

    ada_values = await read(ada)
    bob_values = await read(bob)
    await lab.heal()
    for store, key in keys.items():
        await lab.converged(key, store)
    merged = await read(ada)
    rows = zip(keys, ada_values, bob_values, merged, strict=True)
    lab.table(("store", "Ada's side", "Bob's side", "after healing"), ([*map(str, row)] for row in rows))
    lab.claim(merged == await read(bob) == [5, ["jam", "tea"], ["buy jam", "buy tea"]], "All six writes are preserved.")

    lab.narrate("During another partition, Bob adds tea again. Ada, who cannot see that, then removes tea and jam.")
    await lab.partition("n3")
    await bob.store("sets").add("cart", "tea")
    await ada.store("sets").remove("cart", ["tea", "jam"])
    await lab.heal()
    await lab.converged("cart", "sets")
    cart = await lab.value(ada.store("sets"), "cart")
    lab.claim(cart == ["tea"], "The tea stays: in an observed-remove set, a remove affects only the adds it has seen.")
    lab.narrate("""
        The cost is that neither side can enforce a limit: with a counter, both would sell the last seat. And until the
        partition heals, Bob's writes are on one disk only, and would be lost with it.
    """)
