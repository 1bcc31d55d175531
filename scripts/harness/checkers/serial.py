"""Check that multi-key transactions are strictly serializable, using Elle's list-append method.

Each key holds a list to which transactions append unique ids, and every list is read once more at the end. The final
list gives the order of a key's appends, and each read shows which appends preceded it. Transaction A precedes B if

- A appended to a list before B did (write-write),
- B read what A appended (write-read),
- A did not read what B appended (read-write, an anti-dependency),
- A did not read an id that B read in the same list (the previous two combined), or
- A ended before B began (real time).

A serial order exists if and only if this graph has no cycle, so the check needs no backtracking and never gives up. In
a shortest cycle, only the transaction that began last has an incoming real-time edge: a transaction that ended before
any member of the cycle began also ended before the last one began. It is therefore enough to follow list dependencies
from each transaction through those that began no later. These must overlap with it, so the cost grows with the degree
of concurrency.

Source: Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations" (VLDB 2020).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, product
from typing import Literal

Lists = Mapping[str, Sequence[Hashable]]
"""The ids in each key's list, in order. A missing key has an empty list."""
_Places = Mapping[tuple[str, Hashable], int]
"""The zero-based position of each (key, id) in the key's final list."""


@dataclass(frozen=True, slots=True)
class Transaction:
    """One transaction as its client observed it. A snapshot is a transaction without appends."""

    start_s: float
    end_s: float
    """When the response arrived, on the same clock as `start_s`. Ignored if the outcome is unknown."""
    outcome: Literal["applied", "not applied", "unknown"]
    reads: Lists = field(default_factory=dict)
    """The lists that the transaction read, before its own appends."""
    appends: Mapping[str, Hashable] = field(default_factory=dict)
    """The id that the transaction appended to each key. No other transaction appends the same id to that key."""


def check(transactions: Sequence[Transaction], final: Lists) -> str | None:
    """Return why the transactions are not strictly serializable, or None if they are.

    `final` holds every key's list at the end of the run. Messages identify transactions by their index. A transaction
    with an unknown outcome counts as applied if its ids are present. Even if a transaction was not applied, each list
    that it read must be a prefix of the final list.
    """
    places = {(key, one): place for key, ids in final.items() for place, one in enumerate(ids)}
    if wrong := next(chain(_wrong_lists(transactions, final, places), _wrong_transactions(transactions, places)), None):
        return wrong
    order = _Order(transactions, final, places)
    if not any(order.cycles(reach=2)):
        return None
    cycle = min(filter(None, order.cycles(reach=None)), key=len)
    steps = zip(cycle, cycle[1:] + cycle[:1], strict=True)
    return "no serial order exists: " + "; ".join(order.describe_edge(*step) for step in steps)


def check_total(snapshots: Iterable[Mapping[str, int]], total: int) -> str | None:
    """Return a message about the first snapshot whose account balances do not add up to `total`, or None."""
    for number, accounts in enumerate(snapshots):
        if (observed := sum(accounts.values())) != total:
            return f"the accounts in snapshot {number} add up to {observed}, not {total}: {dict(accounts)}"
    return None


def _wrong_lists(transactions: Sequence[Transaction], final: Lists, places: _Places) -> Iterator[str]:
    """Yield a message for each id that appears twice in a final list, or that zero or two transactions appended."""
    writers: dict[tuple[str, Hashable], int] = {}
    for number, transaction in enumerate(transactions):
        for key, one in transaction.appends.items():
            if (other := writers.setdefault((key, one), number)) != number:
                yield f"transactions {other} and {number} both appended id {one} to {key}"
    for key, ids in final.items():
        for place, one in enumerate(ids):
            if places[key, one] != place:
                yield f"{key} holds id {one} twice"
            if (key, one) not in writers:
                yield f"{key} holds id {one}, which no transaction appended"


def _wrong_transactions(transactions: Sequence[Transaction], places: _Places) -> Iterator[str]:
    """Yield a message for each transaction that is partly applied, wrongly applied or lost, or that read an invalid
    list.
    """
    for number, transaction in enumerate(transactions):
        present = [key for key, one in transaction.appends.items() if (key, one) in places]
        for key, one in transaction.appends.items():
            if key in present and transaction.outcome == "not applied":
                yield f"{key} holds id {one} of transaction {number}, which was not applied"
            if key not in present and (present or transaction.outcome == "applied"):
                why = f"{present[0]} holds its id {transaction.appends[present[0]]}" if present else "it was applied"
                yield f"{key} lacks id {one} of transaction {number}, but {why}"
            if one in transaction.reads.get(key, ()):
                yield f"transaction {number} saw its own id {one} in {key} before appending it"
        for key, seen in transaction.reads.items():
            for place, one in enumerate(seen):
                if places.get((key, one)) != place:
                    yield f"transaction {number} saw id {one} at index {place} of {key}, unlike the final list"


class _Order:
    """The dependency graph of the transactions.

    Each key orders its transactions on an axis: a reader of n ids is at position 2n, and the writer of the next id at
    2n + 1.
    """

    def __init__(self, transactions: Sequence[Transaction], final: Lists, places: _Places) -> None:
        self._transactions, self._final = transactions, final
        self._positions: dict[int, list[tuple[str, int]]] = {}
        self._line: dict[tuple[str, int], list[int]] = defaultdict(list)
        for number, transaction in enumerate(transactions):
            wrote = [
                (key, 2 * places[key, one] + 1) for key, one in transaction.appends.items() if (key, one) in places
            ]
            if wrote or transaction.outcome == "applied":
                self._positions[number] = [*((key, 2 * len(seen)) for key, seen in transaction.reads.items()), *wrote]
                for position in self._positions[number]:
                    self._line[position].append(number)

    def cycles(self, reach: int | None) -> Iterator[list[int]]:
        """Yield, for each transaction, the shortest cycle in which it began last, or an empty list.

        `reach` is how many positions to follow along a key's axis: 2 is enough to detect cycles, and None finds the
        shortest.
        """
        return (self._cycle(last, reach) for last in self._positions)

    def _cycle(self, last: int, reach: int | None) -> list[int]:
        start_s = self._transactions[last].start_s
        came_from, queue = {last: last}, [last]
        for number in queue:
            later = set(self._later(number, reach))
            if number != last and (last in later or _end_s(self._transactions[number]) < start_s):
                cycle = [number]
                while cycle[-1] != last:
                    cycle.append(came_from[cycle[-1]])
                return cycle[::-1]
            for other in later - came_from.keys():
                if self._transactions[other].start_s <= start_s:
                    came_from[other] = number
                    queue.append(other)
        return []

    def _later(self, number: int, reach: int | None) -> Iterator[int]:
        for key, at in self._positions[number]:
            for place in range(at + 1, 2 * len(self._final.get(key, ())) + 1)[:reach]:
                yield from self._line.get((key, place), ())

    def describe_edge(self, first: int, second: int) -> str:
        """Describe the dependency that orders transaction `first` before transaction `second`."""
        one, other = f"transaction {first}", f"transaction {second}"
        for (key, at), (another, later) in product(self._positions[first], self._positions[second]):
            if key == another and at < later:
                old, new = self._final[key][at // 2], self._final[key][(later - 1) // 2]
                if at % 2 == 0:
                    return f"{one} did not see id {new} in {key}, which {other} {'appended' if later % 2 else 'saw'}"
                return f"{one} appended id {old} to {key}, " + (
                    f"before {other} appended id {new}" if later % 2 else f"which {other} saw"
                )
        end_s, start_s = self._transactions[first].end_s, self._transactions[second].start_s
        return f"{one} ended at {end_s:g} s, before {other} began at {start_s:g} s"


def _end_s(transaction: Transaction) -> float:
    return math.inf if transaction.outcome == "unknown" else transaction.end_s
