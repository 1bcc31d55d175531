"""Writes that need every replica stop when one replica fails."""

from kvclient import Kv, QuorumUnreachable
from kvnode.config import StoreConfig
from kvnode.lab.harness import Lab, Setup

SETUP = Setup(
    stores=[
        StoreConfig("every-copy", q1=1, q2=3, consistency="strong", mix="strong-only"),
        StoreConfig("majority", q1=2, q2=2, consistency="strong", mix="strong-only"),
    ]
)


async def run(lab: Lab) -> None:
    """Kill both backups one after the other, and compare a store that writes all replicas with one that writes a
    majority.
    """
    lab.say("""
        In primary-backup replication one node, the primary, takes each write, and says ok only when all its backups
        have it. Here Ada talks to n1, so n1 acts as the primary, and n2 and n3 are the backups. Her store is set to
        write all three copies (`q2 = 3`). In return, a single copy is enough to learn the latest value (`q1 = 1`).
        For strong calls `q2` is what is elsewhere called W, and `q1` is R.
    """)
    ada = await lab.client("Ada", "n1")
    every_copy, majority = ada.store("every-copy"), ada.store("majority")
    for store in (every_copy, majority):
        await store.put("stock", 10)
    async with lab.diagram("A write waits for both backups") as arrows:
        await every_copy.put("stock", 9)
    before_ok = arrows[: [arrow.label for arrow in arrows].index("ok")]
    backups = {arrow.source for arrow in before_ok if arrow.label == "accepted"}
    lab.claim(backups == {"n2", "n3"}, "n1 said ok only after n2 and n3 had accepted the write.")

    lab.heading("A backup dies")
    await lab.guess("We kill n3. What can Ada still do?", "read and write", "only read", "nothing", answer="only read")
    async with lab.diagram("Every copy, with one node dead"):
        await _kill(lab, ada, "n3")
        refused = await lab.attempt(every_copy.put("stock", 8))
        stock = await lab.value(every_copy, "stock")
    lab.claim(
        isinstance(refused, QuorumUnreachable) and stock == 9, f"Each try to write was refused. Ada read {stock}."
    )
    lab.say("""
        n1 cannot tell whether n3 is dead or only cut off. If it wrote without n3, then n3 might go on giving readers
        the old value. So each backup makes the data safer, and is one more machine that can stop all writes. To go on,
        somebody must remove the dead node from the group: an operator, or a service that itself uses a majority.
    """)

    lab.heading("A majority instead")
    lab.say("""
        A second store on the same nodes writes two copies of the three, and reads two (`q1 = 2`, `q2 = 2`, the
        default). Any two pairs have a node in common, so a read still meets the latest write. n3 stays dead.
    """)
    async with lab.diagram("A majority, with one node dead"):
        await majority.put("stock", 8)
        stock = await lab.value(majority, "stock")
    lab.claim(stock == 8, f"The write succeeded without n3, and Ada read {stock}.")

    lab.heading("The other backup dies too")
    await lab.guess("Only n1 is left. Which store can be read?", "the first", "the second", "none", answer="the first")
    await _kill(lab, ada, "n2")
    stock, refused_read = await lab.value(every_copy, "stock"), await lab.attempt(majority.get("stock"))
    lab.claim(
        stock == 9 and isinstance(refused_read, QuorumUnreachable),
        f"The store that writes every copy answered {stock}. The majority store refused the read.",
    )
    lab.say("""
        In the first store no write can succeed without n1, so n1 knows that it has missed none. In the second, n2 and
        n3 could have written without it. The more copies a write waits for, the fewer a read needs.

        We killed the nodes between writes. If one dies in the middle of a write to every copy, that write stays
        undecided, and reads of its key can fail too until the node is back. And if the primary dies? Here any copy can
        play that part. Where the primary is fixed, all must wait until a backup is promoted: see `failover`.
    """)

    lab.heading("When to use which")
    lab.table(
        ("a write needs", "one node dead", "two dead", "use it for"),
        [
            ("every copy", "only reads", "only reads", "settings: read all the time, and a change can wait"),
            ("a majority", "reads and writes", "nothing", "orders, accounts: whatever must stay writable"),
        ],
    )
    lab.copy(
        "[stores.settings]  # in cluster.toml, before the first start; the default is a majority",
        'q1 = 1  # with consistency="strong", a read needs one copy',
        "q2 = 3  # and a strong write needs all three",
    )


async def _kill(lab: Lab, ada: Kv, node: str) -> None:
    """Kill a node and wait until n1 detects it. A write sent earlier would be left undecided instead of rejected."""

    async def is_missed() -> bool:
        return bool((await ada.status())["n1"]["peers"][node] == "down")

    await lab.kill(node)
    await lab.until(is_missed, f"n1 has lost its connection to {node}")
