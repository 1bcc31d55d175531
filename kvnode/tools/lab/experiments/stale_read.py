"""A read returns an old value during a network partition.

This module is the interactive experiment `kvnode lab stale-read`. The command prints the line above as its summary.
"""

from kvclient import KvError
from kvnode.tools.lab.harness import Lab


async def run(lab: Lab) -> None:
    """Isolate one node, change a price on the other two, and read it at three consistency levels."""
    lab.narrate("""
        Three nodes, n1, n2 and n3, each hold a replica of a price, which is 10. Ada's program connects to n1, and Bob's
        to n3. We isolate n3 from the other two nodes, which is called a network partition. Ada then raises the price to
        12. A default write returns once a majority, two of the three replicas, has it. Only then does Bob read,
        with `consistency="eventual"`.
    """)
    ada = await lab.client("Ada", "n1")
    bob = await lab.client("Bob", "n3")
    await ada.put("price", 10, w=3)
    await lab.guess(
        "What does Bob get?", "12, the new price", "10, the old price", "an error", answer="10, the old price"
    )

    async with lab.diagram("An eventual read"):
        await lab.partition("n3")
        await ada.put("price", 12)
        price = await lab.value(bob, "price", consistency="eventual")
    lab.claim(price == 10, f"Bob read {price} after Ada's write of 12 had succeeded.")
    lab.narrate("""
        This is a stale read. Ada's write is safe on two disks, but a node answers an eventual read from its own replica
        without contacting the others. That is fast, and it works as long as one replica is reachable, but n3 cannot
        know which writes it has missed. It will catch up after the partition heals, which is called eventual
        consistency.
    """)

    lab.heading("A strong read, the default")
    lab.narrate("""
        A read without options is strong: it needs replies from a majority, two of the three replicas. Any two
        majorities have a node in common, so the read sees every default write.
    """)
    await lab.guess(
        "The network is still partitioned. What does Bob get now?", "12", "10", "an error", answer="an error"
    )
    async with lab.diagram("Strong reads on both sides of the partition"):
        price = await lab.value(ada, "price")
        refused = await lab.attempt(bob.get("price", timeout=1))
    lab.claim(price == 12 and isinstance(refused, KvError), f"Ada read {price}. Bob got {type(refused).__name__}.")
    lab.narrate("""
        Ada's node compared digests (short summaries of the key's state) with n2. They were equal, so a majority has the
        new price, and no later strong read can return 10. Bob's node received no replies. (Five seconds into a
        partition, nodes stop sending across it and reject requests immediately. The client then retries once.)

        An isolated node can either return a value that may be stale or return an error. No store has a third option;
        this is the CAP theorem. (Bob is pinned to n3 here. A normal client would fail over to the other nodes.)
    """)

    lab.heading("A session")
    lab.narrate("""
        A session is between these two levels. It tracks the versions that it has seen, and accepts any replica that is
        at least as recent. Ada sends Bob her session token, a short string, so that Bob never reads anything older than
        she did.
    """)
    ada_session = ada.session()
    await ada_session.get("price")
    bob_session = bob.session(ada_session.token)
    refused = await lab.attempt(bob_session.get("price", timeout=1))
    lab.claim(isinstance(refused, KvError), "With the token, Bob gets an error from n3 instead of the old price.")
    await lab.heal()
    await lab.converged("price")
    await lab.caught_up("n3")
    async with lab.diagram("The same read, after the partition has healed and n3 has caught up") as arrows:
        price = await lab.value(bob_session, "price")
    lab.claim(price == 12 and not any(arrow.label == "read" for arrow in arrows), f"Bob read {price} from n3 alone.")

    lab.heading("When to use which")
    lab.table(
        ("read", "queries", "on an isolated node", "use it for"),
        [
            ("eventual", "one replica", "succeeds, but may be stale", "catalogues, feeds, metrics"),
            ("session", "one; more if it lags", "fails if it is behind", "a user's own cart or profile"),
            ("strong (default)", "a majority", "fails", "payments, stock, permissions"),
        ],
    )
    lab.example(
        'await kv.get("price", consistency="eventual")  # fast, but may be stale',
        'await kv.session(token).get("price")  # never older than what this session has seen',
        'await kv.get("price")  # the latest value on a majority, or an error',
    )
