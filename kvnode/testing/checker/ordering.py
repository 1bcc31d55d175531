"""Decide whether the events of one key have an order that obeys the rules.

The search gives each read a *source*, the write whose value it found. A read has the same position as its source, so an
order exists unless two writes precede each other. If every value is written once, most reads have one possible source,
and the search is nearly linear (Gibbons and Korach, "Testing shared memories", 1997). It backtracks over the others,
such as reads of an absent key, and takes the reads that have failed most often first (Boussemart and others, "Boosting
systematic search by weighting constraints", 2004). The problem is NP-complete, so the search has a budget.

An expiry or an eviction is no write: the source of a read that finds nothing may be the value that was removed. It
therefore cannot replace a later write. For the same reason, a `touch` is a read (R109).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from itertools import chain, pairwise
from typing import Any, Final

from kvnode.testing.checker.events import ANYTHING, PRESENT, Events, amount, before_incr, members
from kvnode.testing.checker.keyed import ABSENT, NEVER_NS, value_after
from kvnode.testing.checker.operation import KEEP_TTL, Operation, Value
from kvnode.testing.checker.rules import CHOSEN, COMPUTED, COUNTERS, UNIQUE, ExtraRule, Rule

_REMAINDERS_MAX: Final = 4096
_CHANGES_PER_STEP: Final = 50
_TRAIL_BITS_MAX: Final = 8 << 30
"""The memory for undoing choices. An entry takes up to one bit for each event."""
# The sets of events that change during the search:
_OPEN: Final = 0  # reads that need a source
_URGENT: Final = 1  # reads that a choice has added or narrowed
_APPLIED: Final = 2  # writes that took effect
_DECIDED: Final = 3  # applied writes that are strong, or the source of a strong read
_REPLACED: Final = 4  # sources of dependent writes
_UNSUMMED: Final = 5  # increments whose result is still free


class Verdict(Enum):
    """The result of a search."""

    EXPLAINED = "explained"
    CONTRADICTED = "contradicted"
    TOO_HARD = "too many unknown outcomes"


class Ordering:
    """One search. It treats the acknowledged events in `ignored` as if their outcome were unknown."""

    def __init__(self, events: Events, rules: Sequence[Rule | ExtraRule], ignored: int = 0) -> None:
        self._tries = self._changes = 0
        self._events = events
        self._rules = rules
        self._ignored = ignored
        required = events.acknowledged & ~ignored
        size = len(events)
        applied = required & events.writes
        self._sets = [required & ~applied, 0, applied, applied & events.strong, 0, events.sums]
        self._upto = [1 | 1 << number for number in range(size)]
        """For each event, those at or before its position. Its writes are the transitive closure of `_next`."""
        self._next: list[list[int]] = [[] for _ in events]
        self._source: list[int | None] = [None] * size
        self._found = [event.found for event in events]
        self._value = [value_after(event.operation) for event in events]
        self._lifetime = [(-NEVER_NS, NEVER_NS)] * size
        """For each write, when strong reads last found its value, and when they first found it removed."""
        self._trail: list[tuple[list[Any], int | slice, Any]] = []
        self._failures: Counter[int] = Counter()
        self._atomic = events.dependent & ~(0 if COUNTERS in rules else events.increments) if UNIQUE in rules else 0
        self._may_vanish = bool(events.setup.may_evict or events.where(lambda event: event.operation.ttl_ms > 0))
        rising = events.increments & events.where(
            lambda event: event.operation.f == "incr" and amount(event.operation) > 0
        )
        self._only_rises = events.writes == rising | 1 and COUNTERS in rules and not self._may_vanish
        exact = events.where(lambda event: not event.found.is_negated and ABSENT not in event.found.values)
        self._plain = sum(
            1 << at for at in members(exact) if events.writers[self._found[at].values[0]].bit_count() == 1
        )
        self._plain |= sum(1 << at for at in events.likely_sources)
        self._phases = (exact, events.where(lambda event: event.found != ANYTHING), -1)

    @property
    def steps(self) -> int:
        """The work so far. Trying a source is one step, or more if it reorders many events."""
        return self._tries + self._changes // _CHANGES_PER_STEP

    def search(self, steps_max: int, assumed: Iterable[int] = ()) -> Verdict:
        """Search for an order, in about `steps_max` steps at most. It must have the writes `assumed` in that order."""
        if not (self._apply_rules() and all(self._order([edge]) for edge in pairwise(assumed))):
            return Verdict.CONTRADICTED
        choices: list[Iterator[bool]] = []
        while self._sets[_OPEN]:
            choices.append(self._try_sources(self._next_read()))
            while not next(choices[-1], False):
                choices.pop()
                if not choices:
                    return Verdict.CONTRADICTED
            if self.steps > steps_max or len(self._trail) * len(self._events) > _TRAIL_BITS_MAX:
                return Verdict.TOO_HARD
        return Verdict.EXPLAINED

    def _next_read(self) -> int:
        waiting = self._sets[_OPEN]
        if urgent := waiting & self._sets[_URGENT]:
            return next(members(urgent))
        if failed := [read for read in self._failures if waiting >> read & 1]:
            return max(failed, key=self._failures.__getitem__)
        if plain := waiting & self._plain:
            return plain.bit_length() - 1  # from the end, so that each new edge changes the closure of few events
        return next(read for phase in self._phases for read in members(waiting & phase))

    def _try_sources(self, read: int) -> Iterator[bool]:
        """Yield once for each source that `read` can have, with that choice in effect."""
        mark = len(self._trail)
        is_dead_end = True
        for write, value in self._sources(read):
            self._tries += 1
            if self._bind(read, write, value):
                is_dead_end = False
                yield True
            while len(self._trail) > mark:
                values, at, old = self._trail.pop()
                values[at] = old
        if is_dead_end:
            self._failures[read] += 1

    def _set(self, values: list[Any], at: int, value: object) -> None:
        self._trail.append((values, at, values[at]))
        values[at] = value

    def _include(self, which: int, event: int, *, is_member: bool = True) -> None:
        if self._sets[which] >> event & 1 != is_member:
            self._set(self._sets, which, self._sets[which] ^ 1 << event)

    # -- the order

    def _apply_rules(self) -> bool:
        upto = self._upto
        backward = []
        for event, direct in enumerate(self._events.predecessors(self._rules)):
            before = direct & ~self._ignored | (self._events.dependent & 1 << event) >> 1
            backward += [(earlier, event) for earlier in members(before >> event << event)]
            for earlier in self._latest(before & (1 << event) - 1):
                upto[event] |= upto[earlier]
                self._next[earlier].append(event)
        return self._order(backward)

    def _latest(self, events: int) -> Iterator[int]:
        """Yield some of `events`, such that each of the others precedes one of them."""
        while events:
            yield (last := events.bit_length() - 1)
            events &= ~self._upto[last]

    def _order(self, edges: list[tuple[int, int]]) -> bool:
        """Put the first event of each pair at or before the second. Return False if that is a contradiction."""
        upto = self._upto
        writes = self._events.writes
        while edges:
            first, second = edges.pop()
            if upto[second] >> first & 1:
                continue
            self._trail.append((self._next[first], slice(-1, None), ()))
            self._next[first].append(second)
            before, later = upto[first] & writes, [second]  # adding a read would change every later event
            while later:
                event = later.pop()
                if new := before & ~upto[event]:
                    if before >> event & 1 and any(upto[at] >> event & 1 for at in self._latest(new)):
                        return False
                    self._set(upto, event, upto[event] | new)
                    self._changes += 1
                    later += self._next[event]
                    edges += self._keep_atomic(event)
        return True

    def _keep_atomic(self, write: int) -> list[tuple[int, int]]:
        """Return the edges that keep other writes from coming between a dependent write and its source."""
        if not self._atomic >> write & 1 or (source := self._source[write - 1]) is None:
            return []
        is_computed = self._events[write].access.is_computed and COMPUTED in self._rules
        between = self._upto[write] & ~self._upto[source] & self._sets[_APPLIED if is_computed else _DECIDED]
        return [(other, source) for other in self._latest(between & ~(1 << write))]

    # -- sources

    def _candidates(self, read: int) -> int:
        """Return the writes that may be the source of `read`, as far as they are not known to be overwritten."""
        if (source := self._source[read]) is not None:
            return 1 << source
        writes = self._events.writes & ~(self._events.dependent & 2 << read)
        for write in self._latest(self._upto[read] & writes):
            writes &= ~self._upto[write] | 1 << write
        return writes

    def _begun(self, writes: int, read: int) -> Iterator[int]:
        """Yield those of `writes` that began before `read` ended, first the ones that are known to precede it."""
        events = self._events
        for part in (writes & self._upto[read], writes & ~self._upto[read]):
            yield from (write for write in members(part) if events[write].operation.call_ns <= events.ended_ns[read])

    def _sources(self, read: int) -> Iterator[tuple[int, object]]:
        """Yield each possible source of `read`, with the value found there or `PRESENT`."""
        events = self._events
        found = self._found[read]
        writes = self._candidates(read)
        free = writes & self._sets[_UNSUMMED]
        named = writes if found.is_negated else sum(events.writers[value] for value in found.values) | events.sums
        may_be_removed = self._may_vanish and found.allows(ABSENT)
        possible = writes if may_be_removed else writes & named
        likely = possible & 1 << events.likely_sources[read] if read in events.likely_sources else 0
        for write in chain(self._begun(likely, read), self._begun(possible & ~likely, read)):
            is_free = free >> write & 1
            if found.is_negated if is_free else found.allows(self._value[write]) and self._has_expiry(write, read):
                yield write, PRESENT if is_free else self._value[write]
            if may_be_removed and not events.writers[ABSENT] >> write & 1 and self._may_be_removed(write, read):
                yield write, ABSENT
        if free and not found.is_negated and isinstance(total := found.values[0], int):
            yield from ((write, total) for write in self._increments(read, total, writes))

    def _increments(self, read: int, total: int, writes: int) -> Iterator[int]:
        """Yield the increments without a known result that may have resulted in `total`."""
        events = self._events
        free = self._sets[_UNSUMMED]
        if self._only_rises:  # no sum occurs twice, and none exceeds that of all increments
            is_taken = events.writers[total] or any(self._value[at] == total for at in members(events.sums & ~free))
            if is_taken or total > sum(amount(events[at].operation) for at in self._begun(events.increments, read)):
                return
        amounts = {write: amount(events[write].operation) for write in self._begun(free, read)}
        starts = writes & ~self._sets[_REPLACED]
        for write in amounts:
            if self._source[write - 1] is not None:
                starts |= self._candidates(write - 1)
            elif self._upto[read] >> write & 1:  # it has overwritten the value that it was added to
                starts |= events.writes & ~self._sets[_REPLACED]
        bases = [self._value[write] or 0 for write in self._begun(starts & ~free, read)] + [0] * self._may_vanish
        for write, last in amounts.items():
            gaps = {total - last - base for base in bases if isinstance(base, int)}
            if writes >> write & 1 and _may_sum_to(gaps, [each for at, each in amounts.items() if at != write]):
                yield write

    def _may_be_removed(self, write: int, read: int) -> bool:
        """Return whether the value of `write` may have expired or been evicted by the end of `read`."""
        setup = self._events.setup
        reader = self._events[read].operation
        if setup.may_evict and setup.may_evict(self._events[write].operation, reader):
            return True
        setters = (each for each in self._expiry_setters(write, read) if each.ttl_ms > 0)
        return any(each.call_s + each.ttl_ms / 1000 - setup.clock_error_s <= reader.return_s for each in setters)

    def _has_expiry(self, write: int, read: int) -> bool:
        """Return whether the value of `write` may have the expiry that `read` returned."""
        setup = self._events.setup
        reader = self._events[read].operation
        if reader.expires_ns is None:
            return True
        setters = list(self._expiry_setters(write, read))
        error_s = setup.clock_error_s
        if reader.expires_ns:
            starts = ((each, reader.expires_ns / 1e9 - each.ttl_ms / 1000) for each in setters if each.ttl_ms > 0)
            return any(each.call_s - error_s <= at_s <= each.return_s + error_s for each, at_s in starts)
        if any(map(_keeps_expiry, setters)) and (setup.may_evict or self._may_be_removed(write, read)):
            return True  # the write may have found no value, and so no expiry to keep
        return any(not each.ttl_ms and not _keeps_expiry(each) for each in setters)

    def _expiry_setters(self, write: int, read: int) -> Iterator[Operation]:
        """Yield the operations whose TTL the value of `write` may have at `read`."""
        events = self._events
        todo = [(write, read)]
        done = set()
        begun = sum(1 << touch for touch in self._begun(events.touches, read))
        while todo:
            write, read = todo.pop()
            touches = []
            since_ns = -NEVER_NS
            for touch in self._begun(begun, read):
                sources = self._candidates(touch)
                if any(self._begun(sources & 1 << write, touch)):
                    touches.append(touch)
                    is_past = events[read].access.is_strong and events.ended_ns[touch] < events[read].operation.call_ns
                    if is_past and not self._ignored >> touch & 1 and list(self._begun(sources, touch)) == [write]:
                        since_ns = max(since_ns, events[touch].operation.call_ns)
            yield from (events[touch].operation for touch in touches if events.ended_ns[touch] >= since_ns)
            if since_ns == -NEVER_NS and write not in done:
                done.add(write)
                yield events[write].operation
                if _keeps_expiry(events[write].operation):
                    todo += [(source, write - 1) for source in self._begun(self._candidates(write - 1), write - 1)]

    def _bind(self, read: int, write: int, value: object) -> bool:
        """Make `write` the source of `read`, which found `value`. Return False if that is a contradiction."""
        events = self._events
        sets = self._sets
        self._set(self._source, read, write)
        self._include(_OPEN, read, is_member=False)
        edges = [(write, read), (read, write)]
        if self._atomic >> read + 1 & 1:
            if sets[_REPLACED] >> write & 1:
                return False
            self._include(_REPLACED, write)
        if isinstance(value, int) and sets[_UNSUMMED] >> write & 1 and not self._fix_sum(write, value):
            return False
        if events[read].access.is_strong:
            present_ns, absent_ns = self._lifetime[write]
            if value is ABSENT:
                absent_ns = min(absent_ns, events.ended_ns[read])
            else:
                present_ns = max(present_ns, events[read].operation.call_ns)
            if absent_ns < present_ns:
                return False
            self._set(self._lifetime, write, (present_ns, absent_ns))
        elif events[write].access.is_strong and (write > read or self._ignored >> write & 1) and CHOSEN in self._rules:
            later = members(events.strong >> read << read)
            edges += [(write, at) for at in later if events[at].operation.call_ns > events.ended_ns[read]][::-1]
        old = sets[_APPLIED], sets[_DECIDED]
        if (events.dependent & ~sets[_APPLIED]) >> write & 1:
            self._include(_OPEN, write - 1)
        self._include(_APPLIED, write)
        if events[read].access.is_strong or events[write].access.is_strong:
            self._include(_DECIDED, write)
        affected = self._atomic & (2 << read if old == (sets[_APPLIED], sets[_DECIDED]) else -1)
        return self._order(edges) and self._order([edge for at in members(affected) for edge in self._keep_atomic(at)])

    def _fix_sum(self, write: int, total: Value) -> bool:
        """Give an increment the result `total`. Return False if its source rules that out."""
        assert isinstance(total, int)
        found = before_incr(self._events[write].operation, total)
        self._include(_UNSUMMED, write, is_member=False)
        self._include(_URGENT, write - 1)
        self._set(self._value, write, total)
        self._set(self._found, write - 1, found)
        source = self._source[write - 1]
        if source is None or (found.allows(ABSENT) and self._may_be_removed(source, write - 1)):
            return True
        if self._sets[_UNSUMMED] >> source & 1:
            return self._fix_sum(source, found.values[0])
        return found.allows(self._value[source])


def _keeps_expiry(write: Operation) -> bool:
    return write.f == "incr" or write.ttl_ms == KEEP_TTL


def _may_sum_to(totals: set[int], amounts: list[int]) -> bool:
    """Return False if no subset of `amounts` adds up to one of `totals`. Return True also if that is hard to decide."""
    least = sum(each for each in amounts if each < 0)
    most = sum(each for each in amounts if each > 0)
    for each in sorted(amounts, key=abs, reverse=True):
        if 0 in totals or len(totals) > _REMAINDERS_MAX:
            return True
        least = least - min(each, 0)
        most = most - max(each, 0)
        totals = {rest for total in totals for rest in (total, total - each) if least <= rest <= most}
    return 0 in totals
