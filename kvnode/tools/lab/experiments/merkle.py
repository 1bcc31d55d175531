"""Two replicas find a thousand differences among a million keys without listing every key.

This module is the interactive experiment `kvnode lab merkle`. The command prints the line above as its summary.
"""

import asyncio
import json
import sys

from kvclient.wire.status import DISK_FULL
from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.process.process import HOLD_REPAIR_VARIABLE
from kvnode.tools.lab import merkle_cost
from kvnode.tools.lab.harness import Lab, Setup

SETUP = Setup(
    nodes=2,
    stores=[StoreConfig(replicas=2, w=1)],
    limits={"hint_bytes_max": 0, "link_silence_s": 600.0},
    variables={HOLD_REPAIR_VARIABLE: "1"},
)
MILLION = 1_000_000
KEYS = 5_000
MISSED = 5


async def run(lab: Lab) -> None:
    """Compare Merkle trees over a million keys in this process, then repair two real nodes that hold fewer keys."""
    lab.narrate(f"""
        Two replicas of a million keys differ in a thousand unknown keys. A list of all keys and their versions would
        take {MILLION * merkle_cost.KEY_BYTES / 1e6:.0f} MB. Instead, each replica keeps one Merkle tree (hash tree) for
        each of {merkle_cost.RANGES} key ranges. A leaf is a hash of a few keys and their versions, an inner node
        combines the hashes below it, and the root covers the whole range. If two hashes are equal, their subtrees need
        no comparison.

        Writing a million keys to real nodes would take too long, so this first part runs without nodes. It builds
        kvnode's own trees in this process, and counts the bytes that nodes would send for the hashes and keys.
    """)
    await lab.guess("How many keys must be listed?", "about 2,000", "about 50,000", "half", answer="about 2,000")
    costs = await asyncio.to_thread(merkle_cost.measure, MILLION, lab.random)
    lab.table(("keys that differ", *costs[0]), [(differing, *cost.values()) for differing, cost in costs.items()])
    found, listed, size = (costs[1000][name] for name in ("found", "keys listed", "bytes"))
    lab.claim(
        found == 1000 and listed < 3000,
        f"All {found:,} differences were among {listed:,} listed keys. Finding them took {size / 1000:.0f} kB.",
    )
    lab.claim(costs[0]["messages"] == 1, "If nothing differs, only the roots are sent.")
    await repair(lab)

    lab.heading("When to use which")
    lab.table(
        ("repair mechanism", "what it finds", "when it runs"),
        [
            ("hints", "writes that a node is known to have missed", "automatically, when that node returns"),
            ("read repair", "a stale replica of a key that is read", "on a read of two or more replicas"),
            ("anti-entropy", "any difference, even in unread keys", "every ten minutes, and when a node returns"),
            ("kvnode repair", "the same as anti-entropy", "on demand, such as before removing a disk"),
        ],
    )
    lab.example(
        "kvnode explain item-7  # show each replica's state for one key",
        "kvnode repair  # compare all replicas now and repair the differences",
        "kvnode status  # show pending hints and repair counts",
    )


async def repair(lab: Lab) -> None:
    """Make a running node miss some writes, and then run `kvnode repair` to bring it up to date."""
    lab.heading(f"The same comparison on two real nodes, with {KEYS:,} keys")
    lab.narrate(f"""
        n1 and n2 hold the same keys, in a store with `w = 1`, so that n1 can write alone. Then n2's disk is briefly
        full, and it misses {MISSED} writes: again one key in a thousand. Normally n1 would store a hint for each missed
        write and deliver it later. We have disabled hints, as if they had expired, and held background repair.
    """)
    n1 = await lab.client("Ada", "n1")
    n2 = await lab.client("Bob", "n2")

    async def reports(*, is_full: bool) -> bool:
        return bool((await n2.status())["n2"]["degraded"] == (DISK_FULL if is_full else ""))

    keys = [f"item-{number}" for number in range(KEYS)]
    for at in range(0, KEYS, 250):
        await asyncio.gather(*(n1.put(key, "old", w=2) for key in keys[at : at + 250]))
    missed = lab.random.sample(keys, MISSED)

    lab.cluster.set_disk("n2", is_full=True)
    await lab.until(lambda: reports(is_full=True), "the disk is full")
    await asyncio.gather(*(n1.put(key, "new") for key in missed))
    # Connections preserve order, so once n2 replies to this read, it has already rejected the writes.
    await n1.get("another", r=2)
    lab.cluster.set_disk("n2")
    await lab.until(lambda: reports(is_full=False), "the disk has free space")
    values = [await lab.value(n2, key) for key in missed]
    lab.claim(values == ["old"] * MISSED, f"n2 has free space again but still holds {MISSED} stale values.")

    async with lab.diagram("`kvnode repair`", (m.TreeRoots, m.TreeNodes, m.TreeKeys, m.Records), rows_max=20):
        words = "-m", "kvnode", "repair", "--json", "--address", lab.cluster.address("n1")
        command = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=asyncio.subprocess.PIPE)
        result = json.loads((await command.communicate())[0])["nodes"][0]
    lab.narrate("""
        n1 first sends its roots, twice, because a write may still be in flight. For each range that differs, it sends
        the hashes below the root (tree nodes) and repeats those that differ. Then it sends the keys under them (tree
        keys), and the records that n2 lacks. Finally it compares the roots again.
    """)
    values = [await lab.value(n2, key) for key in missed]
    lab.claim(
        values == ["new"] * MISSED and result.get("sent") == MISSED,
        f"n1 sent {result.get('sent')} of its {KEYS:,} records, and n2 has every new value.",
    )
