"""A node is isolated, and the others continue without a leader election.

This module is the interactive experiment `kvnode lab failover`. The command prints the line above as its summary.
"""

import asyncio
import time

from kvclient import Kv, KvError
from kvnode.tools.lab.availability import PUBLISHED, SOURCE, longest_gap_s
from kvnode.tools.lab.harness import Lab

WRITES = 20
WATCH_S = 1.5
PAUSE_S = 0.005


async def run(lab: Lab) -> None:
    """Keep writing while the primary is isolated and then reconnected, and measure the longest outage."""
    lab.narrate("""
        In many stores, every write goes through one node, the leader. If the leader is isolated, the other nodes must
        detect that and elect a new one. This is called failover, and no client can write until it completes.

        Here n1 is the primary of a key: the node that clients try first. Ada has just written the key through n1. We
        isolate n1 from n2 and n3, and Bob immediately writes the same key through n2. All calls are strong, so they
        need two of the three replicas.
    """)
    ada = await lab.client("Ada", "n1", consistency="strong")
    bob = await lab.client("Bob", "n2", consistency="strong")
    key, *keys = lab.keys_at(["n1"], 4, "seat")
    await ada.put(key, "Ada")
    await lab.converged(key)
    await lab.guess("What does Bob wait for?", "n1's return", "an election", "n3's replies", answer="n3's replies")
    async with lab.diagram("A strong write without the primary") as arrows:
        await lab.partition("n1")
        await bob.put(key, "Bob")
    responders = {arrow.source for arrow in arrows if arrow.is_reply and arrow.has_arrived and arrow.target == "n2"}
    lab.claim(responders == {"n3"}, "Bob's write succeeded, and only n3 replied to n2.")
    lab.narrate("""
        There is no leader to replace. Any replica can ask a majority to reject older attempts on a key (prepare) and
        then to store a value (accept). No node has to decide first whether n1 has failed.
    """)
    refused = await lab.attempt(ada.get(key, timeout=0.5))
    lab.claim(
        isinstance(refused, KvError), f"n1 has no majority, so Ada's strong read failed with {type(refused).__name__}."
    )
    old = await lab.value(ada, key, consistency="eventual")
    lab.claim(old == "Ada", 'With `consistency="eventual"` n1 still responds, but with the old value.')
    await lab.heal()

    lab.heading("The longest outage")
    lab.narrate("""
        Now three clients each repeatedly read a number, add one and write it back. n1 is the primary of all three keys.
        Bob uses n2 and Cy uses n3. Di is an ordinary client: she tries n1 first and has to discover that it has no
        quorum. We isolate n1, reconnect it, and measure each client's longest gap between successful updates.
    """)
    clients = {"Bob, at n2": bob, "Cy, at n3": await lab.client("Cy", "n3"), "Di, any node": await lab.client("Di")}
    successes: dict[str, list[float]] = {name: [] for name in clients}
    spans = []
    is_done = asyncio.Event()

    async def count(name: str, kv: Kv, key: str) -> bool:
        while not is_done.is_set():
            await kv.update(key, lambda number: number + 1, default=0)
            successes[name].append(time.monotonic())
            await asyncio.sleep(PAUSE_S)
        return bool(await lab.value(kv, key, consistency="strong") == len(successes[name]))

    async def all_progressed() -> bool:
        return all(sum(at_s > changed_s for at_s in moments) >= WRITES for moments in successes.values())

    async with asyncio.TaskGroup() as group:
        counts = [group.create_task(count(name, clients[name], key)) for name, key in zip(clients, keys, strict=True)]
        for change in (lab.ready, lambda: lab.partition("n1"), lab.heal):
            began_s = time.monotonic()
            await change()
            changed_s = time.monotonic()
            await asyncio.sleep(WATCH_S)
            await lab.until(all_progressed, f"every client has written {WRITES} more times")
            spans.append((began_s, time.monotonic()))
        is_done.set()
    every = [at_s for moments in successes.values() for at_s in moments]
    measured = {**successes, "full outage": every}
    rows = [(name, *(f"{longest_gap_s(moments, *span):.2f} s" for span in spans)) for name, moments in measured.items()]
    lab.table(("client", "no fault", "n1 isolated", "n1 reconnected"), rows)
    lab.claim(all(each.result() for each in counts), f"None of {len(every):,} updates failed, and each applied once.")
    lab.narrate(f"""
        Di's gap is the time that n1 needs to detect that its peers are unreachable and reject her request. The other
        clients do not wait for that.

        Compare the last row with the results of the Perseus benchmark ({SOURCE}). It ran the same loop and isolated one
        of three nodes, the leader if there was one. Its figures are whole seconds, come from old versions on other
        machines, and depend on the configured timeouts, so they do not rank current products. Gryadka has no leader.
    """)
    lab.table(("full outage", "node isolated", "node reconnected"), PUBLISHED)

    lab.heading("When to use which")
    lab.narrate("""
        Use a leader-based store if you need one ordered log of all changes and can tolerate a pause at each election.
        Use a leaderless store if keys are mostly independent and pauses are costly. The drawback is that two nodes
        writing the same key at the same time conflict and must retry. That is why clients try the primary first.
    """)
    lab.example(
        'kv = await kvclient.connect("n1:7401,n2:7402,n3:7403")  # any one address is enough',
        'await kv.update("visits", lambda n: n + 1, default=0)  # fails over, and applies once',
        'await kv.get("visits", consistency="eventual")  # works even without a majority',
    )
