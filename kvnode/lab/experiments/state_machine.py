"""Increments apply in one order, exactly once each, while a node is killed."""

import asyncio

from kvclient.wire.messages import Accept, Mutate
from kvnode.lab.harness import Lab

TICKETS = 30
"""Number of tickets that each client takes before the node is killed, and again afterwards."""


async def run(lab: Lab) -> None:
    """Kill a node during a stream of increments, then kill one at the moment when a naive retry would count twice."""
    lab.say("""
        Copies that start equal, and go through the same commands in the same order, stay equal. That is a replicated
        state machine. Ours hands out tickets: its state is a number, kept on three nodes, and its command is "add 1
        and tell me the sum". Ada, Bob and Cy draw tickets all at once. Meanwhile we kill the node that serves them.
    """)
    await lab.guess("What happens to the numbers?", "some are skipped", "some come twice", "neither", answer="neither")
    await _draw_tickets(lab)
    lab.say("""
        A step counts once a majority has accepted it, and a node that takes over asks a majority first. So it goes on
        from the last step that counted. Raft agrees on a log of commands, which each copy replays. These nodes agree
        on each next state of a key (CASPaxos), so a copy that was away needs only the latest one.
    """)

    await _lose_answers(lab)

    lab.heading("When to use which")
    lab.table(
        ("after a lost answer", "a command counts", "use it for"),
        [
            ("give up", "at most once", "views, metrics: a gap does no harm"),
            ("send it as a new command", "at least once", "commands that are harmless to repeat"),
            ("send it with the same id", "exactly once", "tickets, stock, payments"),
        ],
    )
    lab.say("One order needs a majority for each step. If only the total matters, see the counter in `split-brain`.")
    lab.copy(
        'ticket = (await kv.add("tickets", 1)).value  # the client retries with one id by itself',
        "saved = str(kv.new_operation_id())  # store this first if your own process may die",
        'await kv.add("tickets", 1, operation_id=saved)  # counts once; repeat it within a minute',
    )


async def _draw_tickets(lab: Lab) -> None:
    clients = {name: await lab.client(name) for name in ("Ada", "Bob", "Cy")}
    drawn: dict[str, list[int]] = {name: [] for name in clients}
    serving = (await clients["Ada"].explain("tickets"))["preference"][0]

    async def draw(name: str) -> None:
        drawn[name].append((await clients[name].add("tickets", 1)).value)

    async def draw_all(times: int) -> None:
        for _ in range(times):
            await asyncio.gather(*map(draw, lab.random.sample(list(clients), len(clients))))

    await draw_all(TICKETS)
    killing = asyncio.ensure_future(lab.kill(serving))
    while not killing.done():
        await draw_all(1)
    await killing
    await draw_all(TICKETS)
    rows = [(name, len(own), ", ".join(map(str, [*own[:4], "...", *own[-2:]]))) for name, own in drawn.items()]
    lab.table(("who", "tickets", "numbers"), rows)
    numbers = sorted(number for own in drawn.values() for number in own)
    lab.claim(
        numbers == list(range(1, len(numbers) + 1)) and all(own == sorted(own) for own in drawn.values()),
        f"{serving} was killed halfway. No call failed, and each number from 1 to {len(numbers)} was drawn once.",
    )
    await lab.restart(serving)
    readers = [await lab.client(f"reader at {node}", node) for node in lab.cluster.names]

    async def have_caught_up() -> bool:
        return all([await lab.value(reader, "tickets") == len(numbers) for reader in readers])

    await lab.until(have_caught_up, "every copy has the last number")
    lab.claim(await have_caught_up(), f"{serving} was started again, and all three copies say {len(numbers)}.")


async def _lose_answers(lab: Lab) -> None:
    lab.heading("One order is not enough")
    lab.say("""
        Now the worst moment, in slow motion. Two numbers, a and b, are 0. Ada asks n1 to add 1 to each. The other nodes
        accept that, but we hold their answers back and kill n1. Ada cannot know whether her commands counted, so Bob
        repeats them at n3: for a as a new command, and for b with the operation id that Ada had given hers.
    """)
    await lab.guess("What are a and b in the end?", "1 and 1", "2 and 1", "2 and 2", answer="2 and 1")
    ada, bob = await lab.client("Ada", "n1"), await lab.client("Bob", "n3")
    for key in "ab":  # n1 caches a promise for each key, so its next write skips the prepare phase (R19)
        await ada.put(key, 0, consistency="strong", w=3)
    operation_id = ada.new_operation_id()

    async def are_accepted() -> bool:
        told = await asyncio.gather(*map(bob.explain, "ab"))
        copies = [copy for stats in told for copy in stats["replicas"] if copy["node"] != "n1"]
        return all((copy.get("accepted") or copy.get("committed") or {}).get("begins") == "1" for copy in copies)

    async with lab.diagram("Both commands count, but Ada is never told", (Mutate, Accept)):
        await lab.cluster.cut([("n2", "n1"), ("n3", "n1")])
        calls = asyncio.gather(ada.add("a", 1), ada.add("b", 1, operation_id=operation_id), return_exceptions=True)
        await lab.until(are_accepted, "n2 and n3 have accepted both commands")
        await lab.kill("n1")
    await ada.close()
    await calls
    async with lab.diagram("Bob repeats them"):
        lab.note("as a new command")
        a = (await bob.add("a", 1)).value
        lab.note("with Ada's operation id")
        b = (await bob.add("b", 1, operation_id=str(operation_id))).value
    lab.claim((a, b) == (2, 1), f"a is {a}: its increment counted twice. b is {b}.")
    lab.say("""
        The ids and results of recent commands are part of the replicated state. So n3 knew the id, and gave the stored
        result. That is what "exactly once" means: sent as often as needed, applied once. The client does this by
        itself, as with the tickets. An id is remembered until about a minute after the deadline of its call, unless
        a thousand other clients change the key before that.
    """)
