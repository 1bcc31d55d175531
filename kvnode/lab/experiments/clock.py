"""A fast clock lets an old write override newer ones."""

import time

from kvclient import Item, Kv
from kvclient.wire.values import version_stamp_ms
from kvnode.lab.harness import Lab, Setup
from kvnode.lab.lww_store import Replica

HOUR_S, SLIGHTLY_S = 3600, 25
SETUP = Setup(limits={"max_offset_ms": 60_000, "timeout_s": 90.0})
"""A node trusts its own clock within half of `max_offset_ms`. The request timeout must be longer than that error."""


async def run(lab: Lab) -> None:
    """Write through a node with a fast clock and then through another node, first in a toy store, then
    in the cluster.
    """
    lab.say("""
        Many stores stamp each write with the time, and keep the one with the greatest timestamp. We begin with a toy
        of forty lines that does just that (`kvnode/lab/toy.py`). It has three copies, and the clock of n3 is an hour
        ahead. Bob, at n3, sets a door to "open". After that Ada, at n1, sets it to "shut". No message is lost.
    """)
    await lab.guess("What do the toy's copies say?", "open", "shut", "they differ", answer="open")
    n1, n2, n3 = Replica(), Replica(), Replica(ahead_s=HOUR_S)
    writes = n3.put("door", "open", [n1, n2]), n1.put("door", "shut", [n2, n3])
    _show(lab, *writes)
    lab.claim(all(copy.get("door") == "open" for copy in (n1, n2, n3)), 'All say "open". Ada\'s later write is lost.')
    lab.say("For an hour, every write to this key at n1 or n2 will seem to succeed, and change nothing.")

    lab.heading("The same on the real cluster")
    ada, bob = await lab.client("Ada", "n1"), await lab.client("Bob", "n3")
    async with lab.diagram("The clock of n3 is an hour ahead"):
        await _set_ahead(lab, bob, HOUR_S)
        first, second = await bob.put("door", "open", w=3), await ada.put("door", "shut", w=3)
    _show(lab, _stamped(first), _stamped(second))
    is_outvoted = _stamped(first)[0] < time.time() + HOUR_S / 2
    door = await lab.value(bob, "door")
    lab.claim(is_outvoted and door == "shut", f'n3 did not use its wrong clock, and the door is "{door}".')
    lab.say("The nodes compare clocks. One that is far off goes by the majority's time (rule R4 in docs/protocol.md).")

    await _slightly_ahead(lab, ada, bob)

    lab.heading("When to use which")
    lab.table(
        ("order by", "a wrong clock decides", "use it for"),
        [
            ("plain timestamps", "between any two writes", "keys that only one machine stamps"),
            ("hybrid clock (default)", "between close writes that did not meet", "data where either write will do"),
            ("a majority (strong)", "never", "locks, permissions, money"),
        ],
    )
    lab.copy(
        'await kv.put("door", "shut")  # beats every write that its node holds, or this client has just seen',
        'await kv.put("door", "shut", consistency="strong")  # beats every earlier strong write',
        '(await kv.status())["n3"]["clock_offset_ms"]  # how wrong a clock is',
    )


async def _slightly_ahead(lab: Lab, ada: Kv, bob: Kv) -> None:
    lab.heading("An error too small to notice")
    lab.say(f"""
        Clocks never agree exactly, so a node trusts its own within a quarter of a second. For this lesson we have
        widened that to 30 seconds (`max_offset_ms`), and now set n3 {SLIGHTLY_S} seconds ahead. We also cut n3 off, so
        that n1 does not hear of it when Bob opens a gate. Then Ada shuts the gate, and we mend the network.
    """)
    await lab.guess("What do the copies say?", "open", "shut", "they differ", answer="open")
    await _set_ahead(lab, bob, SLIGHTLY_S)
    await lab.partition("n3")
    first, second = await bob.put("gate", "open"), await ada.put("gate", "shut")
    await lab.heal()
    await lab.agreed("gate")
    lab.claim(await lab.value(ada, "gate") == "open", "Neither write knew of the other, so the wrong clock decided.")
    third = await ada.put("gate", "shut", w=3)
    _show(lab, *map(_stamped, (first, second, third)))
    lab.claim(await lab.value(bob, "gate") == "shut", "Ada wrote once more, and this time her write won.")
    lab.say("""
        The toy would have dropped that one too. But n1 had seen Bob's write by then, and a node stamps a write above
        what it has seen, whatever its clock says: a counter behind the time goes up. This is a hybrid logical clock
        (R2, R7). A strong write goes further. It asks a majority first, so it always learns of the strong write before
        it, and takes a higher number (R5). We try that, with n1 cut off while Bob writes and n3 while Ada does.
    """)
    await lab.partition("n1")
    await bob.put("safe", "open", consistency="strong")
    await lab.partition("n3")
    await lab.until(lambda: ada.put("safe", "shut", consistency="strong"), "n1 reaches n2 again")
    await lab.heal()
    safe = await lab.value(bob, "safe", consistency="strong")
    lab.claim(safe == "shut", f'With strong writes the later one won, in spite of the clock and the cuts: "{safe}".')


async def _set_ahead(lab: Lab, bob: Kv, ahead_s: int) -> None:
    async def has_jumped() -> bool:
        return bool(abs((await bob.status())["n3"]["clock_offset_ms"] / 1000 - ahead_s) < 2)

    lab.set_clock("n3", ahead_s * 1000)
    await lab.until(has_jumped, "the clock of n3 has jumped")


def _stamped(item: Item) -> tuple[float, str]:
    return version_stamp_ms(item.version) / 1000, item.value


def _show(lab: Lab, *writes: tuple[float, str]) -> None:
    turns = zip(("first Bob, at n3", "then Ada, at n1", "Ada again"), writes, strict=False)
    rows = [(who, value, time.strftime("%H:%M:%S", time.localtime(at_s))) for who, (at_s, value) in turns]
    lab.table(("who", "writes", "timestamp"), rows)
