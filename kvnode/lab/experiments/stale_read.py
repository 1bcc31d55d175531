"""A read returns an old value during a network partition."""

from kvclient import KvError
from kvnode.lab.harness import Lab


async def run(lab: Lab) -> None:
    """Isolate one node, change a price on the other two, and read it at three consistency levels."""
    lab.say("""
        Three nodes, n1, n2 and n3, each keep a copy of a price: 10. Ada's program talks to n1, and Bob's to n3.
        We cut n3 off from the other two nodes, which is called a partition. Then Ada raises the price to 12, and
        waits until two of the three copies have it. Only after that, Bob reads.
    """)
    ada, bob = await lab.client("Ada", "n1"), await lab.client("Bob", "n3")
    await ada.put("price", 10, w=3)
    await lab.guess(
        "What does Bob get?", "12, the new price", "10, the old price", "an error", answer="10, the old price"
    )

    async with lab.diagram("A default read"):
        await lab.partition("n3")
        await ada.put("price", 12, w=2)
        price = await lab.value(bob, "price")
    lab.claim(price == 10, f"Bob read {price} after Ada's write of 12 had succeeded.")
    lab.say("""
        This is a stale read. By default a node answers from its own copy and asks nobody. That is fast, and works as
        long as one copy can be reached. But n3 cannot know what it has missed. It will catch up once the network is
        whole, which is called eventual consistency.
    """)

    lab.heading("A strong read")
    lab.say("""
        With `consistency="strong"` a node must hear from a majority: two of the three copies. Any two majorities have
        a node in common, so the read meets every write that a majority has. (A default write waits for only one copy,
        so even a strong read may miss it. That is why Ada waited for two.)
    """)
    await lab.guess("The network is still cut. What does Bob get now?", "12", "10", "an error", answer="an error")
    async with lab.diagram("Strong reads, on both sides of the cut"):
        price = await lab.value(ada, "price", consistency="strong")
        refused = await lab.attempt(bob.get("price", consistency="strong", timeout=1))
    lab.claim(price == 12 and isinstance(refused, KvError), f"Ada read {price}. Bob got {type(refused).__name__}.")
    lab.say("""
        Ada's node compared fingerprints (digests) with n2. Then it had a majority agree on the new price for good, in
        two steps, prepare and accept, so that no later strong read can go back to 10. Bob's node heard from nobody.
        (After five seconds of a cut, nodes stop sending across it and refuse at once. A client then asks once more.)

        A node that is cut off can give an answer that may be old, or no answer. No store has a third choice: this is
        the CAP theorem. (Bob is tied to n3 here. A client that can reach the other nodes goes to them.)
    """)

    lab.heading("A session")
    lab.say("""
        A session lies between the two. It remembers which versions it has seen, and takes any copy that is at least
        as new. Ada sends Bob the token of her session, a short text, so that he never sees less than she has seen.
    """)
    hers = ada.session()
    await hers.get("price")
    his = bob.session(hers.token)
    refused = await lab.attempt(his.get("price", timeout=1))
    lab.claim(isinstance(refused, KvError), "With the token, n3 does not give Bob the old price. He gets an error.")
    await lab.heal()
    await lab.agreed("price")
    async with lab.diagram("The same read, once the network is whole and n3 has caught up") as arrows:
        price = await lab.value(his, "price")
    lab.claim(price == 12 and not any(arrow.label == "read" for arrow in arrows), f"Bob read {price} from n3 alone.")

    lab.heading("When to use which")
    lab.table(
        ("read", "asks", "on a node that is cut off", "use it for"),
        [
            ("default", "one copy", "answers, perhaps an old value", "catalogues, feeds, metrics"),
            ("session", "one; more if it lags", "fails rather than go back", "a user's own cart or profile"),
            ("strong", "a majority", "fails", "payments, stock, permissions"),
        ],
    )
    lab.copy(
        'await kv.get("price")  # fast, but it may be old',
        'await kv.session(token).get("price")  # never older than what this session has seen',
        'await kv.get("price", consistency="strong")  # the latest that a majority has, or an error',
    )
