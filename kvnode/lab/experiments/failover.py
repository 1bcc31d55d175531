"""A node is isolated, and the others continue without a leader election."""

import asyncio
import time

from kvclient import Kv, KvError
from kvnode.lab.availability import PUBLISHED, SOURCE, longest_gap_s
from kvnode.lab.harness import Lab

WRITES, WATCH_S, PAUSE_S = 20, 1.5, 0.005


async def run(lab: Lab) -> None:
    """Keep writing while the primary is isolated and then reconnected, and measure the longest outage."""
    lab.say("""
        In many stores every write goes through one node, the leader. If it is cut off, the others must notice that
        and elect a new one. This is a failover, and until it is over nobody can write.

        Here n1 is the primary of a key: the node that clients ask first. Ada has just written the key there. We cut
        n1 off from n2 and n3, and at once Bob writes the same key at n2. All calls are strong: they need two of the
        three copies.
    """)
    ada = await lab.client("Ada", "n1", consistency="strong")
    bob = await lab.client("Bob", "n2", consistency="strong")
    key, *keys = lab.keys_at(["n1"], 4, "seat")
    await ada.put(key, "Ada")
    await lab.agreed(key)
    await lab.guess("What does Bob wait for?", "n1's return", "an election", "n3's answers", answer="n3's answers")
    async with lab.diagram("A strong write without the primary") as arrows:
        await lab.partition("n1")
        await bob.put(key, "Bob")
    answered = {arrow.source for arrow in arrows if arrow.is_answer and arrow.has_arrived and arrow.target == "n2"}
    lab.claim(answered == {"n3"}, "Bob's write succeeded, and n2 heard only from n3.")
    lab.say("""
        There is no leader to replace. Any copy may ask a majority to ignore older attempts on a key (prepare), and
        then to store a value (accept). Nobody has to decide first whether n1 is dead.
    """)
    refused = await lab.attempt(ada.get(key, timeout=0.5))
    lab.claim(
        isinstance(refused, KvError), f"n1 has no majority: Ada's strong read there got {type(refused).__name__}."
    )
    old = await lab.value(ada, key, consistency="eventual")
    lab.claim(old == "Ada", 'With `consistency="eventual"` n1 still answers, but with the old value.')
    await lab.heal()

    lab.heading("The longest silence")
    lab.say("""
        Now three clients each read a number, add one and write it back, over and over. n1 is the primary of all
        three keys. Bob talks to n2, and Cy to n3. Di is an ordinary client: she asks n1 first, and must find out that
        it cannot help. We cut n1 off and bring it back, and measure each client's longest time without a success.
    """)
    clients = {"Bob, at n2": bob, "Cy, at n3": await lab.client("Cy", "n3"), "Di, any node": await lab.client("Di")}
    successes: dict[str, list[float]] = {name: [] for name in clients}
    spans, is_over = [], asyncio.Event()

    async def count(name: str, kv: Kv, key: str) -> bool:
        while not is_over.is_set():
            await kv.update(key, lambda number: number + 1, default=0)
            successes[name].append(time.monotonic())
            await asyncio.sleep(PAUSE_S)
        return bool(await lab.value(kv, key, consistency="strong") == len(successes[name]))

    async def all_go_on() -> bool:
        return all(sum(at_s > changed_s for at_s in moments) >= WRITES for moments in successes.values())

    async with asyncio.TaskGroup() as group:
        counts = [group.create_task(count(name, clients[name], key)) for name, key in zip(clients, keys, strict=True)]
        for change in (lab.ready, lambda: lab.partition("n1"), lab.heal):
            began_s = time.monotonic()
            await change()
            changed_s = time.monotonic()
            await asyncio.sleep(WATCH_S)
            await lab.until(all_go_on, f"every client has written {WRITES} more times")
            spans.append((began_s, time.monotonic()))
        is_over.set()
    every = [at_s for moments in successes.values() for at_s in moments]
    measured = {**successes, "all silent at once": every}
    rows = [(name, *(f"{longest_gap_s(moments, *span):.2f} s" for span in spans)) for name, moments in measured.items()]
    lab.table(("client", "no fault", "n1 cut off", "n1 back"), rows)
    lab.claim(all(each.result() for each in counts), f"None of {len(every):,} updates failed, and each counted once.")
    lab.say(f"""
        Di's pause is the time that n1 needs to give up on the others and send her away. Nobody else waits for that.

        Compare the last row with what the Perseus tests published ({SOURCE}). They ran the same loop and cut off one
        of three nodes, the leader where there is one. Their figures are whole seconds, from old versions on other
        machines, and depend on the timeouts that were set: they do not rank today's products. Gryadka has no leader.
    """)
    lab.table(("all silent at once", "node cut off", "node back"), PUBLISHED)

    lab.heading("When to use which")
    lab.say("""
        Take a store with a leader if you need one ordered log of all changes, and can bear a pause at each election.
        Take one without if keys are mostly independent and pauses hurt. Its price: two nodes that write the same key
        at once get in each other's way and must retry. That is why clients ask the primary first.
    """)
    lab.copy(
        'kv = await kvclient.connect("n1:7401,n2:7402,n3:7403")  # any one of them is enough',
        'await kv.update("visits", lambda n: n + 1, default=0)  # moves to another node, counts once',
        'await kv.get("visits", consistency="eventual")  # answers even without a majority',
    )
