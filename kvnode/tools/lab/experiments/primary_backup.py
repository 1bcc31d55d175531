"""Writes that need every replica stop when one replica fails.

This module is the interactive experiment `kvnode lab primary-backup`. The command prints the line above as its summary.
"""

from kvclient import Kv, QuorumUnreachable
from kvnode.config import StoreConfig
from kvnode.tools.lab.harness import Lab, Setup

SETUP = Setup(
    stores=[
        StoreConfig("every-copy", q1=1, q2=3, consistency="strong", mix="strong-only"),
        StoreConfig("majority", q1=2, q2=2, consistency="strong", mix="strong-only"),
    ]
)


async def run(lab: Lab) -> None:
    """Kill two backup nodes in turn, and compare writing to all replicas with writing to a majority."""
    lab.narrate("""
        In primary-backup replication, one node, the primary, receives each write and acknowledges it only when all its
        backups have it. Here Ada connects to n1, so n1 acts as the primary, and n2 and n3 are the backups. Her store is
        configured to write all three replicas (`q2 = 3`). In return, one replica is enough to read the latest value
        (`q1 = 1`). For strong calls, `q2` and `q1` correspond to the usual W and R.
    """)
    ada = await lab.client("Ada", "n1")
    every_copy = ada.store("every-copy")
    majority = ada.store("majority")
    for store in (every_copy, majority):
        await store.put("stock", 10)
    async with lab.diagram("A write waits for both backups") as arrows:
        await every_copy.put("stock", 9)
    before_ok = arrows[: [arrow.label for arrow in arrows].index("ok")]
    backups = {arrow.source for arrow in before_ok if arrow.label == "accepted"}
    lab.claim(backups == {"n2", "n3"}, "n1 acknowledged the write only after n2 and n3 had accepted it.")

    lab.heading("A backup fails")
    await lab.guess("We kill n3. What can Ada still do?", "read and write", "only read", "nothing", answer="only read")
    async with lab.diagram("Writing all replicas with one node down"):
        await _kill(lab, ada, "n3")
        refused = await lab.attempt(every_copy.put("stock", 8))
        stock = await lab.value(every_copy, "stock")
    lab.claim(
        isinstance(refused, QuorumUnreachable) and stock == 9, f"Every write attempt was rejected. Ada read {stock}."
    )
    lab.narrate("""
        n1 cannot tell whether n3 has crashed or is only partitioned. If n1 wrote without n3, then n3 could keep serving
        the old value. Each backup therefore makes the data safer, but is also one more machine that can block all
        writes. To continue, an operator or a majority-based service must remove the failed node from the group.
    """)

    lab.heading("A majority instead")
    lab.narrate("""
        A second store on the same nodes writes two of the three replicas and reads two (`q1 = 2`, `q2 = 2`, the
        default). Any two pairs have a node in common, so a read still sees the latest write. n3 stays down.
    """)
    async with lab.diagram("Writing a majority with one node down"):
        await majority.put("stock", 8)
        stock = await lab.value(majority, "stock")
    lab.claim(stock == 8, f"The write succeeded without n3, and Ada read {stock}.")

    lab.heading("The other backup fails too")
    await lab.guess("Only n1 is left. Which store can be read?", "the first", "the second", "none", answer="the first")
    await _kill(lab, ada, "n2")
    stock = await lab.value(every_copy, "stock")
    refused_read = await lab.attempt(majority.get("stock"))
    lab.claim(
        stock == 9 and isinstance(refused_read, QuorumUnreachable),
        f"The store that writes all replicas returned {stock}. The majority store rejected the read.",
    )
    lab.narrate("""
        In the first store, no write can succeed without n1, so n1 knows that it has missed none. In the second, n2 and
        n3 could have written without n1. The more replicas a write waits for, the fewer a read needs.

        We killed the nodes between writes. If a node fails during a write to all replicas, that write stays undecided,
        and reads of its key can also fail until the node returns. If the primary fails, any replica here can take its
        role. In a system with a fixed primary, all clients must wait until a backup is promoted; see `failover`.
    """)

    lab.heading("When to use which")
    lab.table(
        ("a write needs", "one node down", "two nodes down", "use it for"),
        [
            ("all replicas", "only reads", "only reads", "settings: read often, and changes can wait"),
            ("a majority", "reads and writes", "nothing", "orders, accounts: data that must stay writable"),
        ],
    )
    lab.example(
        "[stores.settings]  # in cluster.toml, before the first start; the default is a majority",
        'q1 = 1  # with consistency="strong", a read needs one replica',
        "q2 = 3  # and a strong write needs all three",
    )


async def _kill(lab: Lab, ada: Kv, node: str) -> None:
    """Kill a node and wait until n1 detects it.

    A write sent before then would end with an unknown outcome, instead of the clear rejection that the lesson shows.
    """

    async def is_missed() -> bool:
        return bool((await ada.status())["n1"]["peers"][node] == "down")

    await lab.kill(node)
    await lab.until(is_missed, f"n1 has lost its connection to {node}")
