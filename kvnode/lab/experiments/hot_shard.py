"""All clients use one key, so one node receives all the requests."""

import asyncio
from collections.abc import Awaitable, Iterable

from kvclient import Kv
from kvnode.lab.harness import Lab

CALLS, PARTS, BAR = 300, 30, 40


async def run(lab: Lab) -> None:
    """Send the same number of calls in several ways, and count the requests that each node receives."""
    lab.say(f"""
        Sharding spreads keys over nodes: a hash of its name gives each key a primary, the node that clients ask
        first. Here there are three nodes, and each has a copy of every key. An app reads {CALLS} different profiles.
    """)
    app = await lab.client("App")
    requests, _ = await load(lab, app, (app.get(f"user-{number}") for number in range(CALLS)))
    lab.claim(min(requests) > CALLS / 6, "Every node got a share.")
    await app.put("star", "on tour", consistency="strong", w=3)
    await lab.agreed("star")
    await lab.guess(
        f"Now {CALLS} fans read one profile. Who answers?", "all three nodes", "one node", answer="one node"
    )
    requests, _ = await load(lab, app, (app.get("star") for _ in range(CALLS)))
    lab.claim(max(requests) >= CALLS * 0.9, f"One node answered {max(requests)} of {CALLS} reads.")
    lab.say("""
        This is a hot shard. One name has one hash, so more nodes would not help. On your own cluster, `kvnode hot`
        names such keys.
    """)

    lab.heading("Hot reads: use every copy, or a cache")
    lab.say("A read in a session goes to whichever copy this client keeps least busy: all serve as read replicas.")
    requests, _ = await load(lab, app, (app.session().get("star") for _ in range(CALLS)))
    lab.claim(min(requests) > CALLS / 6, "All three copies shared the reads of one key.")
    lab.say("With `max_age=60` the client may reuse an answer for 60 seconds, even one that is still on its way.")
    requests, _ = await load(lab, app, (app.get("star", max_age=60) for _ in range(CALLS)))
    lab.claim(1 <= sum(requests) <= 3, f"Of {CALLS} reads, {sum(requests)} reached the cluster.")
    lab.say("It is a write-through cache: the app's own writes go into it. Those of other programs show up late.")
    await app.put("star", "at home", consistency="strong")
    await (await lab.client("Agent")).put("star", "retired", consistency="strong")
    cached = await lab.value(app, "star", max_age=60)
    lab.claim(cached == "at home", f'The app wrote "at home", another program then "retired". The app read "{cached}".')

    lab.heading("Hot writes: share the work")
    lab.say("""
        A cache does not help writers. Each fan now adds a like. An `add` is exact: the primary lets a majority of the
        copies accept the new sum. That is called a round, and a key has one round at a time.
    """)
    await lab.guess(f"How many rounds do {CALLS} likes at once take?", "one each", "far fewer", answer="far fewer")
    _, rounds = await load(lab, app, (app.add("likes", 1) for _ in range(CALLS)))
    likes = await lab.value(app, "likes", consistency="strong")
    lab.claim(likes == CALLS and 0 < rounds < CALLS / 2, f"All {likes} likes were counted. Rounds: {rounds}.")
    async with lab.diagram("Four more likes. Those that wait together share a round"):
        await asyncio.gather(*(app.add("likes", 1) for _ in range(4)))

    lab.heading("Hot writes: a counter, and a counter in parts")
    lab.say("In a store of type `counter` a node adds without asking the others, and the copies merge later.")
    counters = app.store("counters")
    requests, rounds = await load(lab, app, (counters.add("likes", 1) for _ in range(CALLS)))
    lab.claim(not rounds and max(requests) >= CALLS * 0.9, "No round was needed, but one node still got the requests.")
    lab.say(f"To spread them, each like goes to one of {PARTS} keys at random, and a reader sums these up.")
    parts = [f"likes/{number}" for number in range(PARTS)]
    requests, _ = await load(lab, app, (counters.add(lab.random.choice(parts), 1) for _ in range(CALLS)))
    likes = sum([await lab.value(counters, part, r=3) or 0 for part in parts])
    lab.claim(likes == CALLS and all(requests), f"Every node took likes, and the parts add up to {likes}.")
    lab.say("""
        Every copy still stores every like, so parts pay most where there are more nodes than copies. It is sometimes
        advised to choose the part by the current minute. Then all writers choose the same, and the hot spot only moves.
    """)

    lab.heading("When to use which")
    lab.table(
        ("take", "for", "the price"),
        [
            ("max_age", "a popular page", "a value may be older by that much"),
            ("a session", "readers who must see their own writes", "no more nodes help than there are copies"),
            ("add", "exact numbers: tickets, stock", "one primary, and it needs a majority"),
            ("a counter", "likes, views", "the sum may lag, and takes no lower limit"),
            ("parts", "more writes than one node takes", "a read needs every part"),
        ],
    )
    lab.copy(
        'await kv.get("star", max_age=1)  # about one request a second from each client',
        'await kv.add("tickets", -1, least=0)  # exact; simultaneous calls share a round',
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
