"""Increments apply in one order, exactly once each, while a node is killed.

This module is the interactive experiment `kvnode lab state-machine`. The command prints the line above as its summary.
"""

import asyncio

from kvnode.server.messages import Accept, Mutate
from kvnode.tools.lab.harness import Lab

TICKETS = 30
"""Number of tickets (counter increments) that each client takes before a node is killed, and again afterwards."""


async def run(lab: Lab) -> None:
    """Kill a node while clients increment a counter, to show that each increment is applied exactly once.

    A second kill is timed so that a naive retry would apply an increment twice.
    """
    lab.narrate("""
        Replicas that start in the same state and apply the same commands in the same order stay identical. This is a
        replicated state machine. Ours issues tickets: its state is a number stored on three nodes, and its command is
        "add 1 and return the sum". Ada, Bob and Cy take tickets concurrently while we kill the node that serves them.
    """)
    await lab.guess(
        "What happens to the numbers?", "some are skipped", "some are duplicated", "neither", answer="neither"
    )
    await _draw_tickets(lab)
    lab.narrate("""
        A step is committed once a majority has accepted it, and a node that takes over first queries a majority. It
        therefore continues from the last committed step. Raft agrees on a log of commands, which each replica replays.
        These nodes agree on each successive state of a key (CASPaxos), so a replica that was down needs only the latest
        state.
    """)

    await _lose_replies(lab)

    lab.heading("When to use which")
    lab.table(
        ("after a lost reply", "the command applies", "use it for"),
        [
            ("give up", "at most once", "views, metrics: a gap does no harm"),
            ("send it as a new command", "at least once", "commands that are harmless to repeat"),
            ("send it with the same id", "exactly once", "tickets, stock, payments"),
        ],
    )
    lab.narrate(
        "A total order needs a majority for each step. If only the sum matters, see the counter in `split-brain`."
    )
    lab.example(
        'ticket = (await kv.incr("tickets", 1)).value  # the client retries with the same id automatically',
        "saved = str(kv.new_operation_id())  # store this first if your own process may crash",
        'await kv.incr("tickets", 1, operation_id=saved)  # applies once; retry within a minute',
    )


async def _draw_tickets(lab: Lab) -> None:
    clients = {name: await lab.client(name) for name in ("Ada", "Bob", "Cy")}
    drawn: dict[str, list[int]] = {name: [] for name in clients}
    serving = (await clients["Ada"].explain("tickets"))["preference"][0]

    async def draw(name: str) -> None:
        drawn[name].append((await clients[name].incr("tickets", 1)).value)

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
    lab.table(("client", "tickets", "numbers"), rows)
    numbers = sorted(number for own in drawn.values() for number in own)
    lab.claim(
        numbers == list(range(1, len(numbers) + 1)) and all(own == sorted(own) for own in drawn.values()),
        f"{serving} was killed halfway. No call failed, and each number from 1 to {len(numbers)} was issued once.",
    )
    await lab.restart(serving)
    readers = [await lab.client(f"reader at {node}", node) for node in lab.cluster.names]

    async def have_caught_up() -> bool:
        return all([await lab.value(reader, "tickets", r=1) == len(numbers) for reader in readers])

    await lab.until(have_caught_up, "every replica has the last number")
    lab.claim(await have_caught_up(), f"{serving} was restarted, and all three replicas hold {len(numbers)}.")


async def _lose_replies(lab: Lab) -> None:
    lab.heading("A total order is not enough")
    lab.narrate("""
        Now consider a crash at the worst moment. Two numbers, a and b, are both 0. Ada asks n1 to add 1 to each. The
        other nodes accept both commands, but we hold back their replies and kill n1. Ada cannot know whether her
        commands were applied, so Bob retries them through n3: a as a new command, and b with Ada's original operation
        id.
    """)
    await lab.guess("What are the final values of a and b?", "1 and 1", "2 and 1", "2 and 2", answer="2 and 1")
    ada = await lab.client("Ada", "n1")
    bob = await lab.client("Bob", "n3")
    for key in "ab":  # n1 caches a promise for each key, so its next write skips the prepare phase (R19)
        await ada.put(key, 0, consistency="strong", w=3)
    operation_id = ada.new_operation_id()

    async def are_accepted() -> bool:
        explanations = await asyncio.gather(*map(bob.explain, "ab"))
        copies = [copy for explanation in explanations for copy in explanation["replicas"] if copy["node"] != "n1"]
        return all((copy.get("accepted") or copy.get("committed") or {}).get("begins") == "1" for copy in copies)

    async with lab.diagram("Both commands are applied, but Ada gets no reply", (Mutate, Accept)):
        await lab.cluster.cut([("n2", "n1"), ("n3", "n1")])
        calls = asyncio.gather(ada.incr("a", 1), ada.incr("b", 1, operation_id=operation_id), return_exceptions=True)
        await lab.until(are_accepted, "n2 and n3 have accepted both commands")
        await lab.kill("n1")
    await ada.close()
    await calls
    async with lab.diagram("Bob retries them"):
        lab.note("as a new command")
        a = (await bob.incr("a", 1)).value
        lab.note("with Ada's operation id")
        b = (await bob.incr("b", 1, operation_id=str(operation_id))).value
    lab.claim((a, b) == (2, 1), f"a is {a}: its increment was applied twice. b is {b}.")
    lab.narrate("""
        The ids and results of recent commands are part of the replicated state, so n3 recognized the id and returned
        the stored result. That is what "exactly once" means: sent as often as needed, but applied once. The client does
        this automatically, as it did for the tickets. An id is kept until about a minute after its call's deadline,
        unless a thousand other clients change the key first.
    """)
