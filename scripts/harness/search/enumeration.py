"""Enumerate the small scenarios: the product in `interruptions`, and a few families that have another form."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import permutations, product, zip_longest
from random import Random
from typing import Final

from msgspec.structs import replace

from scripts.harness.search.calls import CALLS, LISTINGS
from scripts.harness.search.cluster import FAR_CLIENT, PLAIN_CLIENT
from scripts.harness.search.forms import (
    THIRD,
    all_calls,
    all_writes,
    basic_writes,
    first_call,
    needs_absent_key,
    second_call,
    with_each_argument,
)
from scripts.harness.search.interruptions import interruptions
from scripts.harness.search.script import STORE_TYPES, Script, Start, State, Step, StoreType

_NODES: Final = ("n1", "n2", "n3")
_STORING: Final = ("Accept", "AcceptBatch", "Entry", "Entries")
_PRODUCT_TURNS: Final = 20
"""How many scripts of the product are played for one of each other family."""


def _start(store_type: StoreType, first: Step, n: int = 3) -> Start:
    """Return a start in which `first` takes effect."""
    state: State = "absent" if needs_absent_key(first) else "value"
    return Start(state, nodes=n, n=n, type=store_type, ttl=1000)


def arguments(store_type: StoreType) -> Iterator[Script]:
    """A replica misses a quorum put or delete, and then coordinates a call with one more argument."""
    for name, form in product(("put", "delete"), all_calls(store_type)):
        write = first_call(Step(name, "a", level="quorum"), "n1", delay=("n1>n2",))
        for call in with_each_argument(form, store_type):
            yield Script(_start(store_type, write), (write, second_call(call, "n2", delay=write.delay)))


def sessions(store_type: StoreType) -> Iterator[Script]:
    """A session writes both keys, and its token moves to a client of the replica that has missed one of the writes."""
    writes = [form for form in all_writes(store_type) if form.level is None]
    reads = [form for form in all_calls(store_type) if form.level == "session" and form.name not in LISTINGS]
    for write, read in product(writes, reads):
        first = first_call(write, "n1", level="session", token=True, hold=("n1>n2",))
        other = Step("put", "b", THIRD, "only-n3", "session", token=True)
        yield Script(
            _start(store_type, write), (first, other, Step("wait", ms=30), second_call(read, "n2", token=True))
        )


def _unreached(node: str) -> tuple[str, ...]:
    """Return the points at which n1 asks `node` to store a write. Earlier phases pass."""
    return tuple(f"n1>{node}:{kind}" for kind in _STORING)


def bursts(store_type: StoreType) -> Iterator[Script]:
    """A client's writes of one key or of two share their frames. Some replicas miss them, and are read."""
    writes = [form for form in basic_writes(store_type) if len(form.keys) == 1 and form.expect is None]
    for one, other, key in product(writes, writes, "ab"):
        calls = first_call(one, "n1", us=0), second_call(other, "n1", on=key, hold=_unreached("n3"), ms=30)
        yield Script(_start(store_type, one), (*calls, Step("get_many", "a,b", by="reader-n3", level="quorum")))
    nodes = "n1", "n2", "n3", "n4", "n5"
    for first_w, w in product(range(1, 6), range(2, 6)):
        # The second put reaches one replica too few, so it must not return before the others are read.
        reached, unreached = nodes[: w - 1], nodes[w - 1 :]
        put, held = Step("put", "a"), tuple(point for node in unreached for point in _unreached(node))
        calls = first_call(put, "n1", w=first_w, us=0), second_call(put, "n1", on="b", w=w, hold=held, ms=30)
        read = Step("get", "b", by="reader-n5", r=len(unreached), delay=tuple(f"n5>{node}" for node in reached))
        yield Script(_start(store_type, put, 5), (*calls, read))


def contention(store_type: StoreType) -> Iterator[Script]:
    """A put or delete meets a busy counter on a healthy cluster. The clients have zones, or are far apart."""
    writes = [form for form in basic_writes(store_type) if form.level != "strong" and form.expect is None]
    clients = (PLAIN_CLIENT, FAR_CLIENT, 30), ("zone-n2", "zone-n1", 0), (PLAIN_CLIENT, "zone-n1", 0)
    for write, (busy, by, pause), times, timeout in product(writes, clients, range(2, 14), (None, 0.3)):
        if store_type == "value" and write.name in ("put", "delete"):
            count = Step("incr", "a", 1, busy, times=times, pause=pause, us=1000 * (times % 4))
            yield Script(Start("value", wide=True), (count, second_call(write, "n1", by=by, timeout=timeout, ms=1500)))


def rivals(store_type: StoreType) -> Iterator[Script]:
    """A round stops before its accepts, and another node's round overtakes it. The third replica may restart between.

    The first round then continues, or its coordinator restarts with the abandoned proposal.
    """
    write = Step("update" if store_type == "siblings" else "add", "a", level="strong")
    for (one, other, third), event in product(permutations(_NODES), ("wait", "restart", "power_cycle")):
        steps = (
            first_call(write, other, value=1),  # the node then has a cached promise
            first_call(write, one, hold=(f"{one}>{other}", f"{one}>{third}:Accept"), ms=20),
            Step(event, third, ms=100),
            second_call(write, other, hold=(f"{other}>{one}",)),
        )
        last = second_call(write, one, by=f"zone-{one}", value=THIRD)
        for end in (Step("release", f"{one}>{other}", ms=30), Step("restart", one, ms=30)):
            yield Script(_start(store_type, write), (*steps, end, last))


def overlaps(store_type: StoreType) -> Iterator[Script]:
    """With `w = "majority"`, a write waits for all replicas, and one whose commit is late is read alone (R243)."""
    writes = [form for form in all_writes(store_type) if form.level in (None, "quorum") and form.expect is None]
    reads = [form for form in all_calls(store_type) if form.level is None and "r" in CALLS[form.name].fields]
    for write, read, (n, w) in product(writes, reads, ((3, 3), (2, None))):
        if "w" in CALLS[write.name].fields:
            first = first_call(write, "n1", by="zone-n1", w=w, hold=("n1>n2:Commits",), ms=30)
            start = replace(_start(store_type, write, n), w="majority")
            yield Script(start, (first, second_call(read, "n2", by="reader-n2")))


_CHANGES: Final = (
    (Start("value", n=1, apart=True), Step("leave", "n2", by="reader-n3"), "n2", ("n1", "n3")),
    (Start("value", nodes=4, apart=True), Step("leave", "n4", by="reader-n2"), "n4", _NODES),
    (Start("value", spares=1), Step("join", "n4", by="reader-n1"), "n3", ("n4", "n1", "n2")),
)
"""Changes that take the key "a" away from a node, each with that node and the others."""


def changes(store_type: StoreType) -> Iterator[Script]:
    """A write, a pause and another call, across each step of a membership change on a healthy cluster (R41).

    The leaving replica's messages are late, or it learns late of the next ring. No delay is long enough for an excuse.
    """
    writes = [form for form in basic_writes(store_type) if form.level is None and "w" in CALLS[form.name].fields]
    writes = [form for form in writes if len(form.keys) == 1 and form.expect is None]
    for (start, change, leaving, others), write, ms in product(_CHANGES, writes, range(-30, 300, 30)):
        start = replace(start, type=store_type, ttl=1000)
        before = replace(change, us=1000 * max(ms, 0))
        late = tuple(f"{leaving}>{node}" + (":Entry" if ms >= 0 else "") for node in others)
        first = first_call(write, leaving, by=f"zone-{leaving}", hold=late, us=150_000 if ms >= 0 else 1000)
        steps = (before, first) if ms >= 0 else (first, replace(change, us=150_000))
        strong = Step("update" if store_type == "siblings" else "add", "a", level="strong")
        for by in (first.by, f"only-{others[-1]}"):
            yield Script(start, (*steps, second_call(strong, leaving, by=by, ms=30)))
        yield Script(start, (*steps, Step("get", "a", by=f"reader-{others[-1]}", r=start.n, ms=30)))
        unaware = Step("wait", hold=tuple(f"{node}>{leaving}:Ring" for node in others), us=150_000)
        calls = (Step("get", "a", r=1), None), (Step("scan", "a", r=1), None), (write, "strong")
        for call, level in calls if ms > 0 else ():
            to_all = first_call(write, others[-1], w=start.n, level=level, ms=10)
            yield Script(start, (before, unaware, to_all, second_call(call, leaving, ms=20)))


FAMILIES: Final[dict[str, Callable[[StoreType], Iterator[Script]]]] = {
    family.__name__: family for family in (arguments, sessions, bursts, contention, rivals, overlaps, changes)
}
NAMES: Final = (interruptions.__name__, *FAMILIES)


def enumerate_scripts(seed: int, names: Iterable[str] = NAMES) -> Iterator[Script]:
    """Yield the scripts of the named families, which take turns. The seed decides their order."""
    turns: list[Iterator[Script]] = []
    for name in names:
        if name in FAMILIES:
            scripts = [script for store_type in STORE_TYPES for script in FAMILIES[name](store_type)]
            Random(f"{name} {seed}").shuffle(scripts)
            turns.append(iter(scripts))
        else:
            turns += [interruptions(seed)] * _PRODUCT_TURNS
    return (script for turn in zip_longest(*turns) for script in turn if script is not None)
