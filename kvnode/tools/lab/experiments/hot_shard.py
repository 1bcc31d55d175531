"""All clients use one key, so one node receives all the requests.

This module is the interactive experiment `kvnode lab hot-shard`. The command prints the line above as its summary.
"""

import asyncio
from collections.abc import Awaitable, Iterable

from kvclient import Kv
from kvnode.tools.lab.harness import Lab

CALLS = 300
PARTS = 30
BAR = 40


async def run(lab: Lab) -> None:
    """Show a hot key and its remedies, by counting each node's requests under several access patterns."""
    lab.narrate(f"""
        Sharding spreads keys over nodes: the hash of a key determines its primary, the node that clients try first.
        Here there are three nodes, and each is a replica of every key. An app reads {CALLS} different profiles.
    """)
    app = await lab.client("App")
    requests, _ = await load(lab, app, (app.get(f"user-{number}") for number in range(CALLS)))
    lab.claim(min(requests) > CALLS / 6, "Every node served a share of the reads.")
    await app.put("star", "on tour", w=3)
    await lab.converged("star")
    await lab.guess(
        f"Now {CALLS} fans read one profile. Which nodes serve them?", "all three nodes", "one node", answer="one node"
    )
    requests, _ = await load(lab, app, (app.get("star") for _ in range(CALLS)))
    lab.claim(max(requests) >= CALLS * 0.9, f"One node served {max(requests)} of {CALLS} reads.")
    lab.narrate("""
        This is a hot shard. A key has only one hash, so adding nodes would not help. On your own cluster, `kvnode hot`
        lists such keys.
    """)

    lab.heading("Hot reads: use every replica, or a cache")
    lab.narrate("A session read goes to the replica with the least load from this client, so all act as read replicas.")
    requests, _ = await load(lab, app, (app.session().get("star") for _ in range(CALLS)))
    lab.claim(min(requests) > CALLS / 6, "All three replicas shared the reads of one key.")
    lab.narrate("With `max_age=60` the client may reuse a reply for 60 seconds, or share a request that is in flight.")
    requests, _ = await load(lab, app, (app.get("star", max_age=60) for _ in range(CALLS)))
    lab.claim(1 <= sum(requests) <= 3, f"Of {CALLS} reads, {sum(requests)} reached the cluster.")
    lab.narrate("The cache is write-through: it includes the app's own writes. Other programs' writes appear late.")
    await app.put("star", "on leave")
    await (await lab.client("Agent")).put("star", "retired")
    cached = await lab.value(app, "star", max_age=60)
    lab.claim(
        cached == "on leave", f'The app wrote "on leave" and another program wrote "retired". The app read "{cached}".'
    )

    lab.heading("Hot writes: batching")
    lab.narrate("""
        A cache does not help writers. Each fan now adds a like. An `incr` is exact: the primary has a majority of the
        replicas accept the new sum. This is called a round, and each key runs one round at a time.
    """)
    await lab.guess(f"How many rounds do {CALLS} concurrent likes take?", "one each", "far fewer", answer="far fewer")
    _, rounds = await load(lab, app, (app.incr("likes", 1) for _ in range(CALLS)))
    likes = await lab.value(app, "likes", consistency="strong")
    lab.claim(likes == CALLS and 0 < rounds < CALLS / 2, f"All {likes} likes were counted. Rounds: {rounds}.")
    async with lab.diagram("Four more likes. Requests that are queued together share a round"):
        await asyncio.gather(*(app.incr("likes", 1) for _ in range(4)))

    lab.heading("Hot writes: counters and sharded counters")
    lab.narrate("""
        In a store of type `counter`, a node adds to its own count, and the replicas merge their counts. The call waits
        until a majority has stored the new count, but the nodes need not agree on an order.
    """)
    counters = app.store("counters")
    requests, rounds = await load(lab, app, (counters.add("likes", 1) for _ in range(CALLS)))
    lab.claim(
        not rounds and max(requests) >= CALLS * 0.9, "No round was needed, but one node still served the requests."
    )
    lab.narrate(f"To spread the load, each like goes to one of {PARTS} keys at random, and readers sum those keys.")
    parts = [f"likes/{number}" for number in range(PARTS)]
    requests, _ = await load(lab, app, (counters.add(lab.random.choice(parts), 1) for _ in range(CALLS)))
    likes = sum([await lab.value(counters, part, r=3) or 0 for part in parts])
    lab.claim(likes == CALLS and all(requests), f"Every node served likes, and the shards add up to {likes}.")
    lab.narrate("""
        Every replica still stores every like, so sharding a counter helps most when there are more nodes than replicas.
        A common suggestion is to choose the shard by the current minute. All writers then choose the same shard, so the
        hot spot only moves.
    """)

    lab.heading("When to use which")
    lab.table(
        ("technique", "use it for", "drawback"),
        [
            ("max_age", "a popular page", "the value may be that much older"),
            ("a session", "readers who must see their own writes", "limited by the number of replicas"),
            ("incr", "exact numbers: tickets, stock", "one primary, one round at a time"),
            ("a counter", "likes, views", "the sum may lag, and has no lower bound"),
            ("a sharded counter", "more writes than one node can serve", "a read needs every shard"),
        ],
    )
    lab.example(
        'await kv.get("star", max_age=1)  # about one request a second from each client',
        'await kv.incr("tickets", -1, min=0)  # exact; concurrent calls share a round',
        f'await kv.store("counters").add(f"likes/{{random.randrange({PARTS})}}", 1)  # spread over the nodes',
    )


async def load(lab: Lab, kv: Kv, calls: Iterable[Awaitable[object]]) -> tuple[list[int], int]:
    """Run all calls concurrently and print the load per node.

    Returns the number of requests that each node served, and the total number of Paxos rounds.
    """
    before = await kv.status()
    await asyncio.gather(*calls)
    after = await kv.status()
    requests = {node: sum(after[node]["ops"].values()) - sum(before[node]["ops"].values()) for node in after}
    bars = [(node, count, "#" * round(BAR * count / CALLS)) for node, count in requests.items()]
    lab.table(("node", "requests", "share"), bars)
    rounds = sum(after[node]["rounds"]["begun"] - before[node]["rounds"]["begun"] for node in after)
    return list(requests.values()), rounds
