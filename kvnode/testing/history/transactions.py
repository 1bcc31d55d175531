"""Checks that transactions and snapshots are strictly serializable with all other strong calls (R55, R58, R218).

Each takes effect at one moment between its beginning and its end. The versions of a key order the calls on it, and a
cycle of such orders and of real time shows that no such moments exist. This is Adya's serialization graph ("Weak
Consistency", 1999). For example, a snapshot that finds a transfer's debit follows the transfer. If it also finds the
version that the credit has replaced, it precedes the transfer too.

An edge is drawn only if it is certain, so a missing version can hide a violation, but cannot invent one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, count, groupby, pairwise
from typing import Any, Final

from kvclient.wire.values import parse_etag
from kvnode.testing.checker.keyed import ABSENT, NEVER_NS, returned_ns, value_after
from kvnode.testing.checker.rules import Setup
from kvnode.testing.history.merge import Call
from kvnode.testing.history.origins import has_exact_version
from kvnode.testing.history.records import Hold

NAME: Final = "transactions"
PROMISE: Final = "Transactions and snapshots are atomic, and have one order with all strong calls."

_WRITES, _READS, _REPLACES = range(3)
"""What a call does with a version, in the order in which that can happen."""
Position = tuple[Any, int]
Calls = Mapping[str, Sequence[Call]]


def _transaction(call: Call) -> int:
    return call.entry.transaction if call.entry else 0


def _is_certain(call: Call) -> bool:
    operation = call.operation
    return bool(call.method) and operation.is_ok and operation.result and operation.is_strong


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
        # Otherwise the key may have had the same value before the recording.
        if replaced_ns < read.call_ns or (parse_etag(write.operation.etag or "") or call.found) < call.found:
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
    may_vanish = setup.may_evict or any(each.f in ("delete", "pop") or each.ttl_ms for each in operations)
    has_weak_writes = any(each.f == "compute" or (each.may_change and not each.is_strong) for each in operations)
    # After a purge, only a strong write is sure to get a greater version than the earlier ones (R8, R36).
    are_all_ordered = not (may_vanish and has_weak_writes)
    written = {call.wrote for call in certain if has_exact_version(call) and call.operation.f != "compute"}

    for call in certain:
        operation = call.operation
        found = call.found or parse_etag(operation.etag or "")
        if found and (are_all_ordered or found in written):
            yield (found, _REPLACES if operation.may_change else _READS), call
        elif has_exact_version(call) and call.wrote in written:
            yield (call.wrote, _WRITES), call


def _around_absent_reads(calls: Sequence[Call], certain: Sequence[Call], setup: Setup) -> Iterator[tuple[Call, Call]]:
    """Yield pairs of calls in order, for each transaction that found the key absent when only one cause is possible."""
    finders = [call for call in certain if _transaction(call) and _found_nothing(call)]
    if not finders or setup.may_evict:
        return
    writes = [call for call in certain if has_exact_version(call) and call.operation.f != "compute"]
    starts = [call.operation.call_ns for call in writes]
    lowest_from = list(accumulate(reversed(writes), _lower))[::-1]
    by_end = sorted(writes, key=lambda call: returned_ns(call.operation))
    ends = [returned_ns(call.operation) for call in by_end]
    latest_start = list(accumulate((call.operation.call_ns for call in by_end), max))
    removals = sorted(_removals(calls, setup), key=lambda each: each[0])
    earliest = [began_ns for began_ns, _, _ in removals]
    last_two: list[list[tuple[float, int, Call | None]]] = []
    for removal in removals:
        last_two.append(sorted([*(last_two[-1] if last_two else ()), removal], key=lambda each: each[1])[-2:])

    for finder in finders:
        ended = bisect_left(ends, finder.operation.call_ns)
        present_ns = latest_start[ended - 1] if ended else -NEVER_NS
        begun = last_two[bisect_right(earliest, returned_ns(finder.operation)) - 1]
        causes = [(ended_ns, call) for _, ended_ns, call in begun if ended_ns >= present_ns]
        if len(causes) != 1 or causes[0][0] == NEVER_NS:
            continue
        [(removed_ns, cause)] = causes
        if cause is not None:
            yield cause, finder
        if (first := bisect_right(starts, removed_ns)) < len(writes):
            yield finder, lowest_from[first]


def _lower(one: Call, other: Call) -> Call:
    return one if one.wrote < other.wrote else other


def _found_nothing(call: Call) -> bool:
    operation = call.operation
    return operation.f == "create" or (operation.saw is ABSENT if operation.f == "read" else operation.saw == 0)


def _removals(calls: Sequence[Call], setup: Setup) -> Iterator[tuple[float, int, Call | None]]:
    """Yield the earliest and latest time of each way in which a key can be absent, with the strong delete if any."""
    yield -NEVER_NS, -NEVER_NS, None
    for call in calls:
        operation = call.operation
        if call.method and operation.may_change and operation.f in ("delete", "pop"):
            yield operation.call_ns, returned_ns(operation) if _is_certain(call) else NEVER_NS, call
        elif operation.ttl_ms > 0 and operation.status != "fail":
            yield operation.call_ns + max(0, operation.ttl_ms * 1e6 - setup.clock_error_s * 1e9), NEVER_NS, None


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
        """Put each node before those that began after it had ended."""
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
        waiting = Counter(node for following in self._next.values() for node in following)
        ready = [node for node in self._next if not waiting[node]]
        while ready:
            for node in self._next.get(ready.pop(), ()):
                waiting[node] -= 1
                if not waiting[node]:
                    ready.append(node)
        # Each node that still waits has a predecessor that does, so a walk backwards ends in a cycle.
        previous = {node: one for one, following in self._next.items() if waiting[one] for node in following}
        if not previous:
            return []
        node, visited = next(iter(previous)), set()
        while node not in visited:
            visited.add(node)
            node = previous[node]
        while node not in self._calls:
            node = previous[node]
        shortest = min(map(self._cycle_through, self._cycle_through(node)[:5]), key=len)
        return sorted((call for each in shortest for call in self._calls[each]), key=lambda call: call.operation.index)

    def _cycle_through(self, start: int) -> list[int]:
        """Return the nodes with calls on a cycle through `start` that has the fewest of them."""
        previous: dict[int, int] = {}
        todo = deque([start])
        while start not in previous:
            node = todo.popleft()
            for following in self._next.get(node, ()):
                if following not in previous:
                    previous[following] = node
                    (todo.append if following in self._calls else todo.appendleft)(following)
        path = [previous[start]]
        while path[-1] != start:
            path.append(previous[path[-1]])
        return [node for node in path if node in self._calls]
