"""Transactions over several keys are strictly serializable: one order of them explains all that they saw, and whoever
began after another had ended comes after it.

Each key holds a list to which transactions append ids; at rest each list is read once more.  That tells the order of
the appends of a key, and a read tells which of them came before it.  A transaction comes before another if

- it appended to a list before the other did (write-write),
- the other saw what it appended (write-read),
- it did not see what the other appended (read-write, an anti-dependency),
- it did not see in a list what the other saw there (which is the last two together), or
- it had ended when the other began (real time).

An order exists if and only if no transactions come before each other in a circle, so nothing is tried and nothing given
up.  In a shortest circle only the last to begin comes after another by time: whoever had ended before anybody else of
the circle began had ended before the last one did, too.  So it is enough to follow the lists from each transaction
through those that began no later, and these have to overlap with it: time grows with what is under way at once.

Leaves to others: which transactions there are, when all is at rest, and what makes an outcome unknown.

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
"""The ids in the list of each key, from the first to the last; a key that is not there has an empty list."""
_Places = Mapping[tuple[str, Hashable], int]
"""Where each id stands in the final list of a key, from 0."""


@dataclass(frozen=True, slots=True)
class Transaction:
    """One transaction as its client saw it; a snapshot appends nothing."""

    start_s: float
    end_s: float
    """When its answer came, on the same clock; means nothing if the outcome is unknown."""
    outcome: Literal["applied", "not applied", "unknown"]
    reads: Lists = field(default_factory=dict)
    """What it saw, before it appended anything."""
    appends: Mapping[str, Hashable] = field(default_factory=dict)
    """The id that it appended to each key, which no other transaction appends there."""


def check(transactions: Sequence[Transaction], final: Lists) -> str | None:
    """Return why these transactions are not strictly serializable, or None if they are.

    `final` is what all keys hold at rest.  Transactions are called by their places in the sequence.  One whose outcome
    is unknown has happened if its ids are there; of one that has not happened each list that it saw must still have
    stood there at some time.
    """
    places = {(key, one): place for key, ids in final.items() for place, one in enumerate(ids)}
    if wrong := next(chain(_wrong_lists(transactions, final, places), _wrong_transactions(transactions, places)), None):
        return wrong
    order = _Order(transactions, final, places)
    if not any(order.circles(reach=2)):
        return None
    circle = min(filter(None, order.circles(reach=None)), key=len)
    steps = zip(circle, circle[1:] + circle[:1], strict=True)
    return "no order explains all this: " + "; ".join(order.why(*step) for step in steps)


def check_total(snapshots: Iterable[Mapping[str, int]], total: int) -> str | None:
    """Return which snapshot of all accounts does not show the total that moves between them must keep, or None."""
    for number, accounts in enumerate(snapshots):
        if (shown := sum(accounts.values())) != total:
            return f"snapshot {number} shows {shown} in all accounts together, not {total}: {dict(accounts)}"
    return None


def _wrong_lists(transactions: Sequence[Transaction], final: Lists, places: _Places) -> Iterator[str]:
    """Say which id is in a final list twice, or appended by nobody, or by two."""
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
                yield f"{key} holds id {one}, which nobody appended"


def _wrong_transactions(transactions: Sequence[Transaction], places: _Places) -> Iterator[str]:
    """Say which transaction is there in part, or wrongly, or is missing, or saw what never stood there."""
    for number, transaction in enumerate(transactions):
        there = [key for key, one in transaction.appends.items() if (key, one) in places]
        for key, one in transaction.appends.items():
            if key in there and transaction.outcome == "not applied":
                yield f"{key} holds id {one} of transaction {number}, which was not applied"
            if key not in there and (there or transaction.outcome == "applied"):
                why = f"{there[0]} holds id {transaction.appends[there[0]]} of it" if there else "it was applied"
                yield f"{key} lacks id {one} of transaction {number}, but {why}"
            if one in transaction.reads.get(key, ()):
                yield f"transaction {number} saw its own id {one} in {key} before it appended that"
        for key, seen in transaction.reads.items():
            for place, one in enumerate(seen):
                if places.get((key, one)) != place:
                    yield f"transaction {number} saw id {one} at place {place} of {key}, where it is not at rest"


class _Order:
    """Who comes before whom.  Each key has a line: who saw n ids stands at 2n, who appended the next one at 2n + 1."""

    def __init__(self, transactions: Sequence[Transaction], final: Lists, places: _Places) -> None:
        self._transactions, self._final = transactions, final
        self._stands: dict[int, list[tuple[str, int]]] = {}
        self._line: dict[tuple[str, int], list[int]] = defaultdict(list)
        for number, transaction in enumerate(transactions):
            wrote = [
                (key, 2 * places[key, one] + 1) for key, one in transaction.appends.items() if (key, one) in places
            ]
            if wrote or transaction.outcome == "applied":
                self._stands[number] = [*((key, 2 * len(seen)) for key, seen in transaction.reads.items()), *wrote]
                for stand in self._stands[number]:
                    self._line[stand].append(number)

    def circles(self, reach: int | None) -> Iterator[list[int]]:
        """Yield for each transaction the shortest circle in which it is the last to begin, or nothing.

        `reach` is how far to look ahead in a line: 2 finds whether there are circles, None finds the shortest.
        """
        return (self._circle(last, reach) for last in self._stands)

    def _circle(self, last: int, reach: int | None) -> list[int]:
        start_s = self._transactions[last].start_s
        came_from, queue = {last: last}, [last]
        for number in queue:
            later = set(self._later(number, reach))
            if number != last and (last in later or _end_s(self._transactions[number]) < start_s):
                circle = [number]
                while circle[-1] != last:
                    circle.append(came_from[circle[-1]])
                return circle[::-1]
            for other in later - came_from.keys():
                if self._transactions[other].start_s <= start_s:
                    came_from[other] = number
                    queue.append(other)
        return []

    def _later(self, number: int, reach: int | None) -> Iterator[int]:
        for key, at in self._stands[number]:
            for place in range(at + 1, 2 * len(self._final.get(key, ())) + 1)[:reach]:
                yield from self._line.get((key, place), ())

    def why(self, first: int, second: int) -> str:
        """Say what shows that one transaction comes before another."""
        one, other = f"transaction {first}", f"transaction {second}"
        for (key, at), (another, later) in product(self._stands[first], self._stands[second]):
            if key == another and at < later:
                old, new = self._final[key][at // 2], self._final[key][(later - 1) // 2]
                if at % 2 == 0:
                    return f"{one} did not see id {new} in {key}, which {other} {'appended' if later % 2 else 'saw'}"
                return f"{one} appended id {old} to {key}, " + (
                    f"and {other} id {new} after it" if later % 2 else f"which {other} saw"
                )
        end_s, start_s = self._transactions[first].end_s, self._transactions[second].start_s
        return f"{one} ended at {end_s:g} s, before {other} began at {start_s:g} s"


def _end_s(transaction: Transaction) -> float:
    return math.inf if transaction.outcome == "unknown" else transaction.end_s
