"""Checks that transactions and snapshots are strictly serializable with all other strong calls (R55, R58, R218).

Each takes effect at one moment between its beginning and its end. The versions of a key order the calls on it, and a
cycle of such orders and of real time shows that no such moments exist. This is Adya's serialization graph ("Weak
Consistency", 1999). For example, a snapshot that finds a transfer's debit follows the transfer. If it also finds the
version that the credit has replaced, it precedes the transfer too.

An edge is drawn only if it is certain, so a missing version can hide a violation, but cannot invent one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from itertools import count, groupby, pairwise
from typing import Any, Final, NamedTuple

from kvclient.wire.values import parse_etag
from kvnode.testing.checker.keyed import ABSENT, NEVER_NS, returned_ns, value_after
from kvnode.testing.checker.rules import Setup
from kvnode.testing.history.checking.origins import has_exact_version
from kvnode.testing.history.checking.running import Running
from kvnode.testing.history.recording.merge import Call
from kvnode.testing.history.recording.records import Hold

NAME: Final = "transactions"
PROMISE: Final = "Transactions and snapshots are atomic, and have one order with all strong calls."

_STARTS_MAX: Final = 5
"""The number of a cycle's calls through which a shorter cycle is sought."""
_WRITES, _READS, _REPLACES = range(3)
"""What a call does with a version, in the order in which that can happen."""
Position = tuple[Any, int]
"""A key's version or a lock's token, and what a call does with it."""
Calls = Mapping[str, Sequence[Call]]


def _transaction(call: Call) -> int:
    """Return the number of a call's transaction or snapshot, or 0 if it has none."""
    return call.entry.transaction if call.entry else 0


def _is_certain(call: Call) -> bool:
    """Return whether a call is strong, and is known to have taken effect."""
    operation = call.operation
    return call.is_recorded and operation.is_ok and operation.result and operation.is_strong


def _is_versioned_write(call: Call) -> bool:
    """Return whether a write's version gives its place. A computed value is ordered by when its function began."""
    return has_exact_version(call) and call.operation.f != "compute"


def keys_of(calls: Calls) -> list[str]:
    """Return the keys that a transaction or snapshot has used."""
    return [name for name, each in calls.items() if any(map(_transaction, each))]


def with_seen_commits(calls: Calls) -> dict[str, Sequence[Call]]:
    """Count a transaction without a reply as acknowledged once a strong read has returned one of its values.

    The check of each of its other keys then requires its write there too.
    """
    seen_ns: dict[int, int] = {}
    for each in calls.values():
        for transaction, at_ns in _sightings(each):
            seen_ns[transaction] = min(at_ns, seen_ns.get(transaction, NEVER_NS))

    def settled(call: Call) -> Call:
        operation = call.operation
        if operation.status != "info" or (at_ns := seen_ns.get(_transaction(call))) is None:
            return call
        saw = int(operation.etag is not None) if operation.is_read else None
        return replace(call, operation=replace(operation, status="ok", return_ns=at_ns, saw=saw, client="", session=""))

    return {name: list(map(settled, each)) for name, each in calls.items()} if seen_ns else dict(calls)


def _sightings(calls: Sequence[Call]) -> Iterator[tuple[int, int]]:
    """Yield a transaction with an unknown outcome and a time, whenever a read has a value that only it can have put."""
    writes = [call for call in calls if call.operation.may_change]
    unknown = {call.operation.value: call for call in writes if _transaction(call) and not call.operation.is_ok}
    if not unknown or any(call.operation.f == "incr" and not call.operation.is_ok for call in writes):
        return
    counts = Counter(value_after(call.operation) for call in writes)
    replaced_ns = min((returned_ns(call.operation) for call in writes if _is_certain(call)), default=NEVER_NS)
    for call in filter(_is_certain, calls):
        read = call.operation
        write = unknown.get(read.saw) if read.f == "read" and read.saw is not ABSENT else None
        if write is None or counts[read.saw] > 1 or returned_ns(read) <= write.operation.call_ns:
            continue
        # The key may have had the same value before the recording, unless the read has found a later version.
        condition = parse_etag(write.operation.etag or "")
        if replaced_ns < read.call_ns or (condition and condition < call.found):
            yield _transaction(write), returned_ns(read)


def find_cycle(
    calls: Calls, setups: Mapping[str, Setup], leases: Mapping[str, Sequence[tuple[Hold, Call]]]
) -> list[Call]:
    """Return calls that have no order, or none. `leases` has the holds of each lock, each with its acquisition."""
    graph = _Graph()
    fenced: dict[str, dict[int, tuple[Position, Call]]] = defaultdict(dict)
    for name in calls:
        certain = list(filter(_is_certain, calls[name]))
        graph.order(_positions(calls[name], certain, setups[name]))
        for earlier, later in _around_absent_reads(calls[name], certain, setups[name]):
            graph.connect(earlier, later)
        for call in certain:
            if call.entry and call.entry.lease:
                lock, token = call.entry.lease
                fenced[lock][_transaction(call)] = (token, _READS), call
    for lock, transactions in fenced.items():
        acquisitions = [((hold.token, _WRITES), call) for hold, call in leases.get(lock, ())]
        graph.order([*acquisitions, *transactions.values()])
    graph.add_real_time()
    return graph.cycle()


def _positions(calls: Sequence[Call], certain: Sequence[Call], setup: Setup) -> Iterator[tuple[Position, Call]]:
    """Yield the calls on a key whose place among its versions is known."""
    operations = [call.operation for call in calls if call.operation.status != "fail"]
    may_vanish = setup.may_evict or any(each.f in ("delete", "pop") or each.ttl_ms > 0 for each in operations)
    has_weak_writes = any(each.f == "compute" or (each.may_change and not each.is_strong) for each in operations)
    # After a purge, only a strong write is sure to get a greater version than the earlier ones (R8, R36).
    are_all_ordered = not (may_vanish and has_weak_writes)
    written = {call.wrote for call in certain if _is_versioned_write(call)}

    for call in certain:
        operation = call.operation
        found = call.found or parse_etag(operation.etag or "")
        if found and (are_all_ordered or found in written):
            yield (found, _REPLACES if operation.may_change else _READS), call
        elif has_exact_version(call) and call.wrote in written:
            yield (call.wrote, _WRITES), call


class _Removal(NamedTuple):
    """A possible cause of a key's absence, with the times between which it took effect."""

    earliest_ns: float
    latest_ns: int
    delete: Call | None = None
    """None stands for an expiry, or for the absence before the first write."""


def _around_absent_reads(calls: Sequence[Call], certain: Sequence[Call], setup: Setup) -> Iterator[tuple[Call, Call]]:
    """Order the transactions that found the key absent, and so have no version. Yield the earlier call of a pair first.

    Suppose that the key is put at 1 s, deleted at 2 s and put at 4 s. A snapshot that runs from 1.5 s to 5 s and finds
    nothing must follow the delete, and precede the second put. With another delete at 4.5 s, its place is unknown.
    """
    finders = [call for call in certain if _transaction(call) and _found_nothing(call)]
    if not finders or setup.may_evict:
        return
    absences = _Absences(list(filter(_is_versioned_write, certain)), _removals(calls, setup))
    for finder in finders:
        cause = absences.only_cause(finder)
        if cause is None or cause.latest_ns == NEVER_NS:
            continue
        if cause.delete is not None:
            yield cause.delete, finder
        if write := absences.first_write_after(cause):
            yield finder, write


class _Absences:
    """Finds what began and what ended an absence of one key."""

    def __init__(self, writes: Sequence[Call], removals: Iterable[_Removal]) -> None:
        self._present_ns = Running(((returned_ns(each.operation), each.operation.call_ns) for each in writes), max)
        # Two removals are enough to tell one cause from several.
        self._last_removals = Running(((each.earliest_ns, [each]) for each in removals), _last_two)
        # With negated times, `before` finds the writes that began after a time.
        self._first_write = Running(((-each.operation.call_ns, each) for each in writes), _lower_version)

    def only_cause(self, finder: Call) -> _Removal | None:
        """Return the removal that `finder` has seen, if exactly one is possible."""
        begun = self._last_removals.before(returned_ns(finder.operation) + 1) or []
        # A removal is no cause if a whole write lies between it and the finder.
        present_ns = self._present_ns.before(finder.operation.call_ns)
        causes = [each for each in begun if present_ns is None or each.latest_ns >= present_ns]
        return causes[0] if len(causes) == 1 else None

    def first_write_after(self, removal: _Removal) -> Call | None:
        """Return the write with the lowest version among those that began after `removal`."""
        return self._first_write.before(-removal.latest_ns)


def _last_two(some: list[_Removal], others: list[_Removal]) -> list[_Removal]:
    return sorted(some + others, key=lambda each: each.latest_ns)[-2:]


def _lower_version(one: Call, other: Call) -> Call:
    return one if one.wrote < other.wrote else other


def _found_nothing(call: Call) -> bool:
    operation = call.operation
    return operation.f == "create" or (operation.saw is ABSENT if operation.f == "read" else operation.saw == 0)


def _removals(calls: Sequence[Call], setup: Setup) -> Iterator[_Removal]:
    yield _Removal(-NEVER_NS, -NEVER_NS)  # the key may be absent from the start
    for call in calls:
        operation = call.operation
        if call.is_recorded and operation.may_change and operation.f in ("delete", "pop"):
            latest_ns = returned_ns(operation) if _is_certain(call) else NEVER_NS
            yield _Removal(operation.call_ns, latest_ns, call)
        elif operation.ttl_ms > 0 and operation.status != "fail":
            shortest_ttl_ns = max(0, operation.ttl_ms * 1e6 - setup.clock_error_s * 1e9)
            yield _Removal(operation.call_ns + shortest_ttl_ns, NEVER_NS)


class _Graph:
    """The nodes are transactions and single calls. Junctions without calls keep the number of edges linear."""

    def __init__(self) -> None:
        self._numbers = count()
        self._nodes: dict[object, int] = {}
        self._calls: dict[int, dict[Call, None]] = defaultdict(dict)
        self._next: dict[int, list[int]] = defaultdict(list)

    def _node(self, call: Call) -> int:
        identity = _transaction(call) or call
        if identity not in self._nodes:
            self._nodes[identity] = next(self._numbers)
        self._calls[self._nodes[identity]][call] = None
        return self._nodes[identity]

    def connect(self, earlier: Call, later: Call) -> None:
        if (one := self._node(earlier)) != (other := self._node(later)):
            self._next[one].append(other)

    def order(self, placed: Iterable[tuple[Position, Call]]) -> None:
        """Put each call before those with a greater position."""
        junction = next(self._numbers)
        for _, group in groupby(sorted(placed, key=lambda each: each[0]), key=lambda each: each[0]):
            before, junction = junction, next(self._numbers)
            self._next[before].append(junction)  # lets a cycle leave out the versions in between
            for _, call in group:
                self._next[before].append(self._node(call))
                self._next[self._node(call)].append(junction)

    def add_real_time(self) -> None:
        """Put each node before those that began after it had ended.

        Each end gets a junction, and these form a chain in the order of time. A node leads to the junction of its own
        end, and follows the last junction before its beginning.
        """
        spans = {
            node: (min(call.operation.call_ns for call in calls), max(returned_ns(call.operation) for call in calls))
            for node, calls in self._calls.items()
        }
        ends = sorted((ended_ns, node) for node, (_, ended_ns) in spans.items())
        moments = [next(self._numbers) for _ in ends]
        for (_, node), moment in zip(ends, moments, strict=True):
            self._next[node].append(moment)
        for moment, following in pairwise(moments):
            self._next[moment].append(following)
        for node, (began_ns, _) in spans.items():
            if ended := bisect_left(ends, (began_ns, -1)):
                self._next[moments[ended - 1]].append(node)

    def cycle(self) -> list[Call]:
        """Return the calls of a short cycle, or none."""
        try:
            TopologicalSorter(self._next).prepare()  # it reads the edges backwards, which gives the same cycles
        except CycleError as error:
            start = next(node for node in error.args[1] if node in self._calls)
        else:
            return []
        starts = self._cycle_through(start)[:_STARTS_MAX]
        shortest = min(map(self._cycle_through, starts), key=len)
        return sorted((call for each in shortest for call in self._calls[each]), key=lambda call: call.operation.index)

    def _cycle_through(self, start: int) -> list[int]:
        """Return the nodes with calls on a cycle through `start` that has the fewest of them (0-1 BFS)."""
        previous: dict[int, int] = {}
        todo = deque([start])
        while start not in previous:
            node = todo.popleft()
            for following in self._next.get(node, ()):
                if following in previous:
                    continue
                previous[following] = node
                if following in self._calls:
                    todo.append(following)
                else:  # a junction does not make the cycle longer
                    todo.appendleft(following)
        path = [previous[start]]
        while path[-1] != start:
            path.append(previous[path[-1]])
        return [node for node in path if node in self._calls]
