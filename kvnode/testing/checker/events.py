"""Turn the operations on one key into reads and writes, and apply the rules to find what precedes each.

Events are numbered in the order in which they ended, and a set of events is a bitmask. Event 0 writes the key's initial
absence. An ETag is only a name for the value that it was returned with.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from kvclient.wire.values import Version, parse_etag
from kvnode.testing.checker.keyed import ABSENT, KeyHistory, returned_ns, value_after
from kvnode.testing.checker.operation import ANY_ETAG, Operation, Value
from kvnode.testing.checker.rules import (
    CACHED,
    CHOSEN,
    COMPUTED,
    COUNTERS,
    ORIGIN,
    UNIQUE,
    Access,
    ExtraRule,
    Rule,
    Setup,
)


class Match(NamedTuple):
    """The values that a read may have found: `values`, or all others."""

    values: tuple[Value, ...]
    is_negated: bool = False

    def allows(self, value: Value) -> bool:
        """Return whether the read may have found `value`."""
        return (value in self.values) != self.is_negated


ANYTHING: Final = Match((), is_negated=True)
PRESENT: Final = Match((ABSENT,), is_negated=True)
_START: Final = Operation(-1, -1, "delete", "", call_ns=-(1 << 62), return_ns=-(1 << 62), status="ok")


class Event(NamedTuple):
    """A read or a write. If an operation has both, the read's number is one below the write's."""

    operation: Operation
    access: Access
    found: Match = ANYTHING


def members(mask: int) -> Iterator[int]:
    """Yield the events of a set in ascending order."""
    while mask:
        lowest = mask & -mask
        yield lowest.bit_length() - 1
        mask ^= lowest


def amount(incr: Operation) -> int:
    """Return the number that an increment adds."""
    return 1 if incr.value is None else int(incr.value)


def before_incr(incr: Operation, total: int) -> Match:
    """Return what an increment with the result `total` has found."""
    before = total - amount(incr)
    # An absent key counts as zero, but an increment with an ETag requires the key to exist.
    may_be_absent = before == 0 and not incr.is_checked
    return Match((0, ABSENT) if may_be_absent else (before,))


def _reads(operation: Operation, history: KeyHistory) -> Iterator[Match]:
    """Yield what an operation found or, if its outcome is unknown, what it must have found to take effect.

    The branches go from the most exact evidence to the least. A plain put or delete reads nothing.
    """
    f = operation.f
    saw = operation.saw
    if not operation.result:  # its condition has failed, and the reply shows the current value
        yield Match((saw,))
        if f == "create":
            meets_condition = saw is ABSENT
        else:
            meets_condition = operation.etag is not None and operation.etag == operation.saw_etag
        if meets_condition:  # then the condition failed on another value, at another moment of the call
            yield Match((saw,), is_negated=True)
    elif f in ("read", "pop", "update") and operation.is_ok:
        yield Match((saw,))
    elif f in ("create", "compute") or (f == "exists" and not saw):  # `get_or_compute` writes only to an absent key
        yield Match((ABSENT,))
    elif f == "incr" and isinstance(saw, int):
        yield before_incr(operation, saw)
    elif operation.etag in history.etags:  # a conditional write has found the value that its ETag names
        yield Match((history.etags[operation.etag],))
    elif f in ("exists", "touch", "pop") or operation.etag == ANY_ETAG:
        yield PRESENT
    elif operation.is_dependent:  # its effect depends on the key's state, but nothing shows what that was
        yield ANYTHING


class Events(list[Event]):
    """The events of one key. Attributes such as `writes` and `strong` are sets of them."""

    def __init__(self, history: KeyHistory, setup: Setup) -> None:
        self.setup = setup
        for operation in (_START, *sorted(history.operations, key=returned_ns)):
            is_write_in_doubt = operation.status == "info" and not operation.is_read  # "info" is an unknown outcome
            if operation.is_ok or is_write_in_doubt:
                for found in _reads(operation, history):
                    self.append(Event(operation, setup.access(operation, is_write=False), found))
                if operation.may_change:
                    self.append(Event(operation, setup.access(operation, is_write=True)))
        self.ended_ns = [returned_ns(event.operation) for event in self]
        self.acknowledged = self.where(lambda event: event.operation.is_ok)
        self.writes = self.where(lambda event: event.access.is_write)
        self.strong = self.where(lambda event: event.access.is_strong)
        self.dependent = self.writes & self.where(lambda event: event.operation.is_dependent)
        self.touches = self.where(lambda event: event.operation.f == "touch" and event.operation.result)
        self.computed = self.writes & self.where(lambda event: event.access.is_computed)
        self.increments = self.writes & self.where(lambda event: event.operation.f == "incr")
        self.unknown_sums = self.increments & self.where(lambda event: event.operation.saw is None)
        """The increments whose result no client has received."""
        self.writers: dict[Value, int] = defaultdict(int)
        """For each value, the set of the writes that leave it."""
        for write in members(self.writes & ~self.unknown_sums):
            self.writers[value_after(self[write].operation)] |= 1 << write
        self._by_access: dict[Access, int] = defaultdict(int)
        for number, event in enumerate(self[1:], 1):
            self._by_access[event.access] |= 1 << number
        self._by_rule: dict[ExtraRule, list[int]] = {}

    def where(self, holds: Callable[[Event], object]) -> int:
        """Return the set of the events for which `holds` is true."""
        return int("".join("1" if holds(event) else "0" for event in reversed(self)), 2)

    @cached_property
    def by_version(self) -> dict[Version, int]:
        """The writes whose version is known, in that order."""
        written = ((parse_etag(self[at].operation.saw_etag or ""), at) for at in members(self.writes))
        return dict(sorted((version, at) for version, at in written if version))

    @cached_property
    def likely_sources(self) -> dict[int, int]:
        """For some reads, the write that the versions suggest. The search tries it first, but does not trust it."""
        written = self.by_version
        versions = list(written)
        likely = {}
        for read in members(self.acknowledged & ~self.writes):
            operation = self[read].operation
            if version := parse_etag(operation.saw_etag or ""):
                # A call that writes returns its own version, so its source is the one before.
                bisect = bisect_left if operation.may_change else bisect_right
                if older_count := bisect(versions, version):
                    write = written[versions[older_count - 1]]
                    if self[read].found.allows(value_after(self[write].operation)):
                        likely[read] = write
        return likely

    def is_subject_to(self, rule: Rule) -> bool:
        """Return whether `rule` says anything about these events."""
        if rule is ORIGIN:  # it holds for every key
            return True
        # These rules are not about pairs of calls, so each applies if the key has an event of its kind.
        subjects = {
            UNIQUE: self.dependent,
            COUNTERS: self.increments,
            COMPUTED: self.computed,
            CHOSEN: self.acknowledged & ~self.writes & ~self.strong,  # for strong reads, "linear" says the same
        }
        if subjects.get(rule):
            return True
        if rule.name == CACHED and any(access.is_cached for access in self._by_access):
            return True
        return any(rule.orders(a, b) for a in self._by_access for b in self._by_access)

    def predecessors(self, rules: Sequence[Rule | ExtraRule]) -> Iterator[int]:
        """Yield, for each event, the set of events that `rules` put directly before it."""
        by_access = self._by_access
        orders = [rule.orders for rule in rules if isinstance(rule, Rule)]
        # The sets of different accesses are disjoint, so their sum is their union.
        ordered_before = {
            b: sum(by_access[a] for a in by_access if any(each(a, b) for each in orders)) for b in by_access
        }
        extras = [self._predecessors_by(rule) for rule in rules if isinstance(rule, ExtraRule)]
        computed = self.computed if COMPUTED in rules else 0
        for number, (operation, access, _) in enumerate(self):
            before = ordered_before.get(access, 0) & self._ended_before(operation.call_ns)
            if access.is_cached and not access.session and any(rule.name == CACHED for rule in rules):
                before |= self.strong & self._ended_before(operation.call_ns - operation.max_age_ms * 1_000_000)
            # A computed value must not undo a majority delete that began during its computation (R205), so that
            # delete follows it even if the two overlap.
            # A delete without a client may have written no tombstone, as in `delete_prefix`.
            if operation.f == "delete" and access.is_majority and access.client and not operation.is_dependent:
                before |= sum(1 << at for at in members(computed) if self[at].operation.call_ns < operation.call_ns)
            for extra in extras:
                before |= extra[number]
            yield before

    def _ended_before(self, at_ns: int) -> int:
        return (1 << bisect_left(self.ended_ns, at_ns)) - 1

    def _predecessors_by(self, rule: ExtraRule) -> list[int]:
        if rule not in self._by_rule:
            calls = [event.operation for event in self]
            self._by_rule[rule] = [
                sum(1 << at for at, a in enumerate(calls) if at and a.call_ns < b.call_ns and rule.orders(a, b))
                for b in calls
            ]
        return self._by_rule[rule]
