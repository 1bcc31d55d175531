"""Enumerate the small scenarios, in families. Each family is a product of the forms of calls and a few schedules."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import combinations_with_replacement, permutations, product, zip_longest
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from scripts.harness.search.arguments import parameters
from scripts.harness.search.calls import CALLS, LISTINGS
from scripts.harness.search.cluster import FIRST_VALUES
from scripts.harness.search.forms import (
    LEVELS,
    all_calls,
    all_writes,
    basic_writes,
    is_write,
    later_calls,
    needs_absent_key,
    with_each_argument,
)
from scripts.harness.search.scenario import CLOCK_OFFSET_MS
from scripts.harness.search.script import STORE_TYPES, Script, Start, State, Step, StoreType

_NODES: Final = ("n1", "n2", "n3")
_SIZES: Final = (1, 3, 5)
_FIRST, _SECOND, _THIRD = 100, 300, 900
"""The values of the writes. No sum of some of them equals a sum with one of them twice."""
_OFFSETS_US: Final = (0, 200, 500, 900, 1400, 2000)
"""The delays between overlapping calls. A message takes 100 microseconds, and a sync about 500."""
_REPLIES: Final = ("Applied", "Conflict", "Committed", "ConflictAt")
_SHORT_TIMEOUT_S: Final = 0.1
_STORING: Final = ("Accept", "AcceptBatch", "Entry", "Entries")
_CUT_AND_READ: Final = (
    Step("power_off", "n1", ms=0),
    Step("power_cycle", "n2,n3", ms=400),
    Step("get_many", "a,b", by="zone-n2", level="strong", ms=1500),
)


def _start(store_type: StoreType, first: Step, n: int = 3, **fields: Any) -> Start:
    """Return a start in which `first` takes effect. With N = 1, each key has a node of its own."""
    state: State = "absent" if needs_absent_key(first) else "value"
    return Start(state, nodes=max(2, n), n=n, type=store_type, ttl=1000, apart=n == 1, **fields)


def _first(form: Step, node: str, **fields: Any) -> Step:
    """Return the first call of a scenario. It changes the TTL if it can, so that a stale expiry shows too."""
    ttl = 2000 if "ttl" in CALLS[form.name].fields else None
    value = FIRST_VALUES["a"] if form.name == "remove" else _FIRST
    return replace(form, **{"by": f"only-{node}", "value": value, "ttl": ttl, **fields})


def _second(form: Step, node: str, **fields: Any) -> Step:
    """Return a later call. Its condition expects the start state, and it removes what the first call added."""
    expect = FIRST_VALUES["a"] if len(form.parts) > 1 else form.expect
    by = f"zone-{node}" if form.name in LISTINGS else f"only-{node}"
    value = _FIRST if form.name == "remove" else _SECOND
    return replace(form, **{"by": by, "value": value, "expect": expect, **fields})


def _lags(n: int) -> Iterator[tuple[str, str, tuple[str, ...]]]:
    """Yield a node that writes, one that lags, and the links that keep a whole minority behind.

    The primary, n1, has the cached promise. It lags, writes or does neither; further replicas only repeat these roles.
    """
    nodes = [f"n{number + 1}" for number in range(max(2, n))]
    for at, node in enumerate(nodes[:3]):
        writer = nodes[at - 1]
        yield writer, node, tuple(f"{writer}>{each}" for each in (nodes * 2)[at : at + n // 2])


def _in_both_roles(start: Start, *steps: Step) -> Iterator[Script]:
    """Yield the script and, if it has a transaction, also the one in which "a" is not the primary key."""
    yield Script(start, steps)
    if any(len(step.parts) > 1 for step in steps):
        yield Script(replace(start, other="B"), tuple(replace(step, on=step.on.replace("b", "B")) for step in steps))


def pairs(store_type: StoreType) -> Iterator[Script]:
    """A replica misses a write, and then coordinates another client's call."""
    calls = later_calls(store_type)
    calls += [replace(form, expect=_FIRST) for form in calls if form.expect]
    for n, write, call in product(_SIZES, basic_writes(store_type), calls):
        for writer, node, links in _lags(n):
            steps = _first(write, writer, hold=links), _second(call, node)
            yield from _in_both_roles(_start(store_type, write, n), *steps)


def minorities(store_type: StoreType) -> Iterator[Script]:
    """A put reaches only the replicas that it needs, and the next call gets no reply from its coordinator."""
    states: tuple[State, ...] = "absent", "value"
    for state, level, call in product(states, LEVELS[:3], later_calls(store_type)):
        needs_one = level is None and store_type != "counter"
        put = _first(Step("put", "a", level=level), "n3", hold=("n3>n2", "n3>n1") if needs_one else ("n3>n2",))
        start = replace(_start(store_type, put), state=state)
        # The pause lets the call's commit notifications arrive before the put, whereas in `pairs` they follow it.
        yield from _in_both_roles(start, put, _second(call, "n2", delay=("n2>n3",)), Step("wait", ms=30))
        if level == "quorum" and call.level == "quorum":  # the one replica in both majorities must not guess
            broken = Step("break_disk", "n1", ms=60)
            yield Script(replace(start, cached=False), (put, broken, _second(call, "n2", delay=("n2>n3",))))


def outcomes(store_type: StoreType) -> Iterator[Script]:
    """A strong write returns, and its coordinator dies before the other nodes learn the outcome."""
    writes = [form for form in basic_writes(store_type) if form.level == "strong" or form.parts == ("put", "put")]
    for n, write, call in product((1, 3), writes, later_calls(store_type)):
        if n == 1 and not write.parts:
            continue  # no other node takes part
        for writer, node, _ in list(_lags(n))[: 2 if n == 1 else 1]:
            held = tuple(f"{writer}>{peer}:ResolveIntent" for _, peer, _ in _lags(n) if peer != writer)
            steps = _first(write, writer, hold=held), Step("kill", writer, ms=5), _second(call, node, ms=1500)
            yield from _in_both_roles(_start(store_type, write, n), *steps)


def overlaps(store_type: StoreType) -> Iterator[Script]:
    """Two writes overlap at one coordinator of a healthy cluster, in either order and at each offset."""
    # CRDTs promise no order of overlapping calls, so it is enough that the two share a sync or do not.
    sizes, offsets = (_SIZES, _OFFSETS_US) if store_type == "value" else ((3,), _OFFSETS_US[1:2])
    plain = _plain_writes(store_type)
    others = [form for form in later_calls(store_type) if is_write(form) and not form.name.startswith("delete_")]
    for n, one, other, us in product(sizes, plain, others, offsets):
        start = replace(_start(store_type, other, n), apart=False)
        for first, second in ((one, other), (other, one))[: 1 if other in plain else 2]:
            yield from _in_both_roles(start, _first(first, "n1", us=us), _second(second, "n1", by="zone-n1"))


def _losses(write: Step) -> Iterator[tuple[str, ...]]:
    """Yield no points, those of a write's request, and those of its reply."""
    yield ()
    yield tuple(f"only-n1>n1:{kind}" for kind in ("Mutate", "Write", "Merge"))
    # An eventual CRDT operation returns an item, and so does the read with which an update begins.
    item = "ItemReply:2" if write.name == "update" else "ItemReply"
    yield tuple(f"n1~only-n1:{kind}" for kind in (*_REPLIES, item))


def retries(store_type: StoreType) -> Iterator[Script]:
    """A write loses its request or reply, or neither, and other clients retry it once or twice under its id.

    Another write precedes each retry, so that a second effect shows. One before the first attempt fails its condition.
    """
    between = Step("put" if store_type == "siblings" else "add", "a", by="plain", level="strong")
    writes = [form for form in all_writes(store_type) if "operation_id" in parameters(form.name)]
    losses = [(write, held) for write in writes for held in _losses(write)]
    for (write, held), origin in product(losses, (None, "new", "old")):
        if write.level == "quorum" or (origin and write.level) or not (origin or held):
            continue  # an id makes every level strong; without one, only an error supplies an id
        first = _first(write, "n1", id=origin, hold=held, timeout=_SHORT_TIMEOUT_S)
        lost = [Step("reset", held[0].partition(":")[0], ms=5)] if held else []
        preludes: list[list[Step]] = [[]]
        if write.expect or {"take", "check"} & {*write.parts}:
            first = replace(first, expect=FIRST_VALUES["a"])
            preludes.append([replace(between, value=1)])
        for prelude, keys in product(preludes, dict.fromkeys((write.on, write.on[::-1]))):
            once = (*prelude, first, *lost, Step("retry", keys, by="only-n2", ms=3000))
            again = (
                Step("get", "a", by="plain", level="strong"),
                replace(between, name="put", value=_THIRD),
                Step("retry", by="only-n3", ms=3000),
            )
            for steps in (once, (*once[:-1], replace(between, value=_SECOND), once[-1]), (*once, *again)):
                yield Script(_start(store_type, write), steps)


def arguments(store_type: StoreType) -> Iterator[Script]:
    """A replica misses a quorum put or delete, and then coordinates a call with one more argument."""
    for name, form in product(("put", "delete"), all_calls(store_type)):
        write = _first(Step(name, "a", level="quorum"), "n1", delay=("n1>n2",))
        for call in with_each_argument(form, store_type):
            yield Script(_start(store_type, write), (write, _second(call, "n2", delay=write.delay)))


def sessions(store_type: StoreType) -> Iterator[Script]:
    """A session writes both keys, and its token moves to a client of the replica that has missed one of the writes."""
    writes = [form for form in all_writes(store_type) if form.level is None]
    reads = [form for form in all_calls(store_type) if form.level == "session" and form.name not in LISTINGS]
    for write, read in product(writes, reads):
        first = _first(write, "n1", level="session", token=True, hold=("n1>n2",))
        other = Step("put", "b", _THIRD, "only-n3", "session", token=True)
        yield Script(_start(store_type, write), (first, other, Step("wait", ms=30), _second(read, "n2", token=True)))


def _unreached(node: str) -> tuple[str, ...]:
    """Return the points at which n1 asks `node` to store a write. Earlier phases pass."""
    return tuple(f"n1>{node}:{kind}" for kind in _STORING)


def faults(store_type: StoreType) -> Iterator[Script]:
    """A write meets a fault of its coordinator or of both other replicas. After a power cut, those two are read."""
    kinds = "stalled", "fill_disk", "kill", "unreached"
    plans = [{}, {"n1": "stalled"}, {"n1": "fill_disk"}]
    plans += [{"n2": one, "n3": other} for one, other in combinations_with_replacement(kinds, 2)]
    for write, plan in product(filter(is_write, later_calls(store_type)), plans):
        before, held = list[Step](), list[str]()
        for node, kind in plan.items():
            if kind in ("stalled", "unreached"):
                held += [f"disk-{node}"] if kind == "stalled" else _unreached(node)
            else:
                before.append(Step(kind, node, ms=5))
        calls = [_first(write, "n1", hold=tuple(held))]
        if "n1" in plan:
            calls.append(_second(write, "n1"))  # it must follow a write that the coordinator's own disk lacks
        start, steps = _start(store_type, write), (*before, *calls, *_CUT_AND_READ)
        yield Script(start, steps)
        if store_type == "value":
            yield Script(replace(start, large=True, cached=False), tuple(replace(each, jitter=1) for each in steps))


def stragglers(store_type: StoreType) -> Iterator[Script]:
    """A reply to a write's first phase arrives during its second, which reaches no other replica."""
    for write, node in product(filter(is_write, later_calls(store_type)), _NODES[1:]):
        first = _first(write, "n1", hold=(f"{node}~n1", *_unreached("n2"), *_unreached("n3")), ms=2)
        steps = first, Step("release", f"{node}~n1", ms=30), *_CUT_AND_READ
        yield Script(_start(store_type, write, cached=False), steps)
        # Soon after another round, the replicas promise without a sync (R11), and so with other replies.
        recent = Step("put", "b", _THIRD, "plain", "strong"), Step("wait", ms=30)
        yield Script(_start(store_type, write, cached=False), (*recent, *steps))


def bursts(store_type: StoreType) -> Iterator[Script]:
    """A client's writes of two keys share their frames. Some replicas miss them, and are read."""
    writes = [form for form in basic_writes(store_type) if len(form.keys) == 1 and form.expect is None]
    for one, other in product(writes, repeat=2):
        calls = _first(one, "n1", us=0), _second(other, "n1", on="b", hold=_unreached("n3"), ms=30)
        yield Script(_start(store_type, one), (*calls, Step("get_many", "a,b", by="reader-n3", level="quorum")))
    nodes = "n1", "n2", "n3", "n4", "n5"
    for first_w, w in product(range(1, 6), range(2, 6)):
        # The second put reaches one replica too few, so it must not return before the others are read.
        reached, unreached = nodes[: w - 1], nodes[w - 1 :]
        put, held = Step("put", "a"), tuple(point for node in unreached for point in _unreached(node))
        calls = _first(put, "n1", w=first_w, us=0), _second(put, "n1", on="b", w=w, hold=held, ms=30)
        read = Step("get", "b", by="reader-n5", r=len(unreached), delay=tuple(f"n5>{node}" for node in reached))
        yield Script(_start(store_type, put, 5), (*calls, read))


def _plain_writes(store_type: StoreType) -> list[Step]:
    """Return the writes of one key that have no condition."""
    names = "put", "delete", "add", "remove"
    return [form for form in basic_writes(store_type) if form.name in names and form.expect is None]


def clocks(store_type: StoreType) -> Iterator[Script]:
    """A node whose clock is ahead coordinates a write, and one whose clock is behind coordinates the next."""
    skew = Step("set_clock", "n3", CLOCK_OFFSET_MS, ms=0), Step("set_clock", "n2", -CLOCK_OFFSET_MS, ms=0)
    for (one, other), held in product(product(_plain_writes(store_type), repeat=2), ((), ("n3>n2",))):
        yield Script(_start(store_type, one), (*skew, _first(one, "n3", hold=held), _second(other, "n2")))


def failovers(store_type: StoreType) -> Iterator[Script]:
    """A client writes, loses its node, and writes again. Either of the other replicas has missed the first write."""
    for (one, other), node in product(product(_plain_writes(store_type), repeat=2), _NODES[1:]):
        first, second = _first(one, "n1", by="zone-n1", hold=(f"n1>{node}",)), _second(other, "n1", by="zone-n1")
        yield Script(_start(store_type, one), (first, Step("kill", "n1", ms=5), second))


def repairs(store_type: StoreType) -> Iterator[Script]:
    """Two replicas each miss the other's write. A hint or a read repair then delivers the older one."""
    writes = [form for form in _plain_writes(store_type) if form.level]
    read = Step("get", "a", by="reader-n3", level="quorum", delay=("n3>n1",))
    pause = Step("wait", ms=30)
    for one, other, cached in product(writes, writes, (True, False)):
        calls = _first(one, "n3", hold=("n3>n2",)), _second(other, "n2", hold=("n2>n3",))
        steps = *calls, pause, Step("reset", "n3>n2", ms=600), read
        yield Script(_start(store_type, one, cached=cached), steps)
        repairing = Step("get", "a", by="reader-n1", r=3, hold=("n1>n2:Records", "n1>n2:Entry"))
        late = calls[0], pause, repairing, calls[1], pause, Step("release", "n1>n2", ms=5), read
        yield Script(_start(store_type, one, cached=cached), late)


def rivals(store_type: StoreType) -> Iterator[Script]:
    """A round stops before its accepts, and another node's round overtakes it. The third replica may restart between.

    The first round then continues, or its coordinator restarts with the abandoned proposal.
    """
    write = Step("update" if store_type == "siblings" else "add", "a", level="strong")
    for (one, other, third), event in product(permutations(_NODES), ("wait", "restart", "power_cycle")):
        steps = (
            _first(write, other, value=1),  # the node then has a cached promise
            _first(write, one, hold=(f"{one}>{other}", f"{one}>{third}:Accept"), ms=20),
            Step(event, third, ms=100),
            _second(write, other, hold=(f"{other}>{one}",)),
        )
        last = _second(write, one, by=f"zone-{one}", value=_THIRD)
        for end in (Step("release", f"{one}>{other}", ms=30), Step("restart", one, ms=30)):
            yield Script(_start(store_type, write), (*steps, end, last))


def purges(store_type: StoreType) -> Iterator[Script]:
    """A replica misses a put or a step of the purge, or is down, while the key is purged and written again."""
    # Only these messages follow each state at once, so a hold of any other would match nothing.
    states: dict[State, tuple[str, ...]] = {"anchoring": ("anchor",), "settling": ("settle", "remove")}
    for state, level, (writer, node, links) in product(states, LEVELS[:3], _lags(3)):
        put, wait = _first(Step("put", "a", level=level), writer), Step("wait", ms=100)
        schedules: list[tuple[Step, ...]] = [(replace(put, hold=links), wait), (Step("kill", node, ms=100), put)]
        schedules += [(replace(wait, hold=(f"n1>{node}:{step}",)), put) for step in states[state] if node != "n1"]
        if node != "n1":  # the step arrives in the middle of a put that the lagging replica coordinates
            slow = replace(
                put, by=f"only-{node}", delay=tuple(f"{node}>{each}" for each in _NODES if each != node), ms=5
            )
            arrival = Step("release", f"n1>{node}", delay=slow.delay, ms=5)
            again = _second(Step("put", "a"), node)
            schedules += [(late, slow, arrival, wait, again) for late, _ in schedules[2:]]
        for steps in schedules:
            yield Script(Start(state, type=store_type), (*steps, Step("get", "a", by=f"zone-{node}", level="quorum")))


FAMILIES: Final[dict[str, Callable[[StoreType], Iterator[Script]]]] = {
    family.__name__: family
    for family in (
        pairs,
        minorities,
        outcomes,
        overlaps,
        retries,
        arguments,
        sessions,
        faults,
        stragglers,
        bursts,
        clocks,
        failovers,
        repairs,
        rivals,
        purges,
    )
}


def enumerate_scripts(families: Iterable[str] = FAMILIES) -> list[Script]:
    """Return all scripts in a fixed order. The families take turns, and so do plain values and CRDTs."""
    groups = []
    for name, types in product(families, (STORE_TYPES[:1], STORE_TYPES[1:])):
        groups.append([script for store_type in types for script in FAMILIES[name](store_type)])
        Random(name).shuffle(groups[-1])
    return [script for turn in zip_longest(*groups) for script in turn if script is not None]
