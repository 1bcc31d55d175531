"""Both sides of a network partition write the same key."""

import asyncio

from kvclient import Kv, KvError
from kvnode.lab.harness import Lab


async def run(lab: Lab) -> None:
    """Write on both sides of a partition, using eventual writes, strong writes and CRDTs."""
    lab.say("""
        Three nodes, n1, n2 and n3, each keep a copy of a shopping cart. By default any of them takes a write and
        passes it on, which is called multi-master replication. We cut n3 off. Ada, at n1, puts tea in the empty cart.
        A moment later Bob, at n3, puts jam in it. Each side acts as if it were the whole cluster: a split brain.
    """)
    ada, bob = await lab.client("Ada", "n1"), await lab.client("Bob", "n3")
    await lab.guess("What is in the cart once the network is whole?", "tea", "jam", "both", answer="jam")
    async with lab.diagram("Two writes, and both are told ok"):
        await lab.partition("n3")
        await ada.put("cart", ["tea"], w=2)
        await asyncio.sleep(0.05)  # timestamps have millisecond resolution
        await bob.put("cart", ["jam"])
    during = [await lab.value(kv, "cart") for kv in (ada, bob)]
    await lab.heal()
    await lab.agreed("cart")
    after = [await lab.value(kv, "cart") for kv in (ada, bob)]
    lab.table(("", "Ada reads", "Bob reads"), [("during the cut", *map(str, during)), ("after it", *map(str, after))])
    lab.claim(during == [["tea"], ["jam"]] and after == [["jam"]] * 2, "The tea is gone, and nobody got an error.")
    lab.say("The copies agree again by a simple rule: the last write wins. That two of three had tea does not count.")

    await _one_side_writes(lab, ada, bob)
    await _both_sides_count(lab, ada, bob)

    lab.heading("A story that is not on record")
    lab.say("""
        You may have read that Amazon DynamoDB had a split brain in 2015, with conflicts to resolve by hand. We found
        no record of that. Amazon's report on the outage of 20 September 2015 (https://aws.amazon.com/message/5467D2/)
        tells another story. After a brief network disruption, storage servers overloaded the service that tells them
        which data is theirs. Those that got no answer in time stopped taking requests: they did not carry on alone.
    """)

    lab.heading("When to use which")
    lab.table(
        ("write", "during a cut", "afterwards", "use it for"),
        [
            ("multi-master", "both sides write", "one write is lost", "caches, a sensor's last reading"),
            ("strong", "only a majority writes", "nothing to resolve", "seats, user names, money"),
            ("counter, set", "both sides write", "merged for you", "likes, views, tags"),
            ("siblings", "both sides write", "your function merges", "carts, shared notes"),
        ],
    )
    lab.copy(
        'await kv.put("seat", "Ada", create=True)  # strong: only one can succeed',
        'await kv.store("sets").add("cart", "tea")  # counts on either side of a cut',
        'await kv.store("siblings", merge=" and ".join).get("note")  # you say how values merge',
    )


async def _one_side_writes(lab: Lab, ada: Kv, bob: Kv) -> None:
    lab.heading("Prevent the conflict: a strong write")
    lab.say("""
        We cut n3 off again, and both try to book the last seat. `create=True` means "only if nobody has it". Such a
        write is strong: the node asks a majority for their state (prepare), and then to store the new one (accept).
    """)
    await lab.guess("Bob asks first. Who gets the seat?", "Ada", "Bob", "both", "nobody", answer="Ada")
    async with lab.diagram("Strong writes, on both sides of the cut"):
        await lab.partition("n3")
        refused = await lab.attempt(bob.put("seat", "Bob", create=True, timeout=0.8))
        await ada.put("seat", "Ada", create=True)
    await lab.heal()
    owner = await lab.value(bob, "seat", consistency="strong")
    lab.claim(isinstance(refused, KvError) and owner == "Ada", f"Bob got an error, and {owner} has the seat.")
    lab.say("At most one side of a cut has a majority. The price is that the other side cannot write.")


async def _both_sides_count(lab: Lab, ada: Kv, bob: Kv) -> None:
    lab.heading("Keep both writes: values that merge")
    lab.say("""
        Some stores remember what was done at each node, so two copies can be merged without a loss. Such values are
        called CRDTs. A counter adds up, and a set keeps what either side added. A store of siblings notices that
        neither write had seen the other, which is what vector clocks are for, and keeps both values for your program
        to choose from. We cut n3 off once more.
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

    hers, his = await read(ada), await read(bob)
    await lab.heal()
    for store, key in keys.items():
        await lab.agreed(key, store)
    merged = await read(ada)
    rows = zip(keys, hers, his, merged, strict=True)
    lab.table(("store", "Ada's side", "Bob's side", "after the cut"), ([*map(str, row)] for row in rows))
    lab.claim(merged == await read(bob) == [5, ["jam", "tea"], ["buy jam", "buy tea"]], "All six writes count.")

    lab.say("In one more cut Bob adds tea again. After that Ada, who cannot know, removes tea and jam.")
    await lab.partition("n3")
    await bob.store("sets").add("cart", "tea")
    await ada.store("sets").remove("cart", ["tea", "jam"])
    await lab.heal()
    await lab.agreed("cart", "sets")
    cart = await lab.value(ada.store("sets"), "cart")
    lab.claim(cart == ["tea"], "The tea stays: in such an observed-remove set, a removal takes only what it has seen.")
    lab.say("The price is that neither side can enforce a limit: with a counter, both would sell the last seat.")
