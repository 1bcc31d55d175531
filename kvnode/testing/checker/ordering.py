"""Decide whether the events of one key have an order that obeys the rules.

The search gives each read a *source*, the write whose value it found. A read has the same position as its source, so an
order exists unless two writes precede each other. If every value is written once, most reads have one possible source,
and the search is nearly linear (Gibbons and Korach, "Testing shared memories", 1997). It backtracks over the others,
such as reads of an absent key, and takes the reads that have failed most often first (Boussemart and others, "Boosting
systematic search by weighting constraints", 2004). The problem is NP-complete, so the search has a budget.

An expiry or an eviction is no write: the source of a read that finds nothing may be the value that was removed. It
therefore cannot replace a later write. For the same reason, a `touch` is a read (R109).

As in `events`, an event is a number and a set of events is a bitmask, so `writes >> event & 1` tests membership. A call
that reads and then writes, such as an increment, is a *dependent* write, and its read is the event `write - 1`.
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
_UNDO_BITS_MAX: Final = 8 << 30
"""The memory for undoing choices. An entry takes up to one bit for each event."""
_INITIAL_WRITE: Final = 1
"""The set of event 0 alone."""
_ALL: Final = -1
# The indexes in `Ordering._sets` of the sets of events that change during the search:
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
        self._sets = [0] * 6
        self._sets[_OPEN] = required & ~applied
        self._sets[_APPLIED] = applied
        self._sets[_DECIDED] = applied & events.strong
        self._sets[_UNSUMMED] = events.unknown_sums
        self._up_to = [_INITIAL_WRITE | 1 << number for number in range(size)]
        """For each event, those at or before its position. Its writes are the transitive closure of `_next`."""
        self._next: list[list[int]] = [[] for _ in events]
        self._source: list[int | None] = [None] * size
        self._found = [event.found for event in events]
        self._value = [value_after(event.operation) for event in events]
        self._lifetime = [(-NEVER_NS, NEVER_NS)] * size
        """For each write, when strong reads last found its value, and when they first found it removed."""
        self._undo_log: list[tuple[list[Any], int | slice, Any]] = []
        """For each change since the search began: the list, the index and the former value."""
        self._failures: Counter[int] = Counter()
        self._atomic = _atomic_writes(events, rules)
        self._may_vanish = bool(events.setup.may_evict or events.where(lambda event: event.operation.ttl_ms > 0))
        rising = events.increments & events.where(
            lambda event: event.operation.f == "incr" and amount(event.operation) > 0
        )
        self._only_rises = events.writes == rising | _INITIAL_WRITE and COUNTERS in rules and not self._may_vanish
        exact = events.where(lambda event: not event.found.is_negated and ABSENT not in event.found.values)
        with_one_writer = (at for at in members(exact) if events.writers[self._found[at].values[0]].bit_count() == 1)
        self._easy_reads = _set_of(with_one_writer) | _set_of(events.likely_sources)
        self._read_priorities = (exact, events.where(lambda event: event.found != ANYTHING), _ALL)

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
            if self.steps > steps_max or len(self._undo_log) * len(self._events) > _UNDO_BITS_MAX:
                return Verdict.TOO_HARD
        return Verdict.EXPLAINED

    def _next_read(self) -> int:
        waiting = self._sets[_OPEN]
        if urgent := waiting & self._sets[_URGENT]:
            return next(members(urgent))
        if failed := [read for read in self._failures if waiting >> read & 1]:
            return max(failed, key=self._failures.__getitem__)
        if easy := waiting & self._easy_reads:
            return easy.bit_length() - 1  # from the end, so that each new edge changes the closure of few events
        return next(read for reads in self._read_priorities for read in members(waiting & reads))

    def _try_sources(self, read: int) -> Iterator[bool]:
        """Yield once for each source that `read` can have, with that choice in effect."""
        mark = len(self._undo_log)
        is_dead_end = True
        for write, value in self._sources(read):
            self._tries += 1
            if self._bind(read, write, value):
                is_dead_end = False
                yield True
            while len(self._undo_log) > mark:
                values, at, old = self._undo_log.pop()
                values[at] = old
        if is_dead_end:
            self._failures[read] += 1

    def _set(self, values: list[Any], at: int, value: object) -> None:
        self._undo_log.append((values, at, values[at]))
        values[at] = value

    def _set_member(self, which: int, event: int, *, is_member: bool = True) -> None:
        if self._sets[which] >> event & 1 != is_member:
            self._set(self._sets, which, self._sets[which] ^ 1 << event)

    # -- the order

    def _apply_rules(self) -> bool:
        """Add the edges that the rules require. Return False if they contradict each other."""
        up_to = self._up_to
        backward = []
        for event, direct in enumerate(self._events.predecessors(self._rules)):
            own_read = (self._events.dependent & 1 << event) >> 1
            before = (direct & ~self._ignored) | own_read
            lower_numbers = (1 << event) - 1
            backward += [(earlier, event) for earlier in members(before & ~lower_numbers)]
            for earlier in self._latest(before & lower_numbers):
                up_to[event] |= up_to[earlier]
                self._next[earlier].append(event)
        return self._order(backward)

    def _latest(self, events: int) -> Iterator[int]:
        """Yield some of `events`, such that each of the others precedes one of them."""
        while events:
            yield (last := events.bit_length() - 1)
            events &= ~self._up_to[last]

    def _order(self, edges: list[tuple[int, int]]) -> bool:
        """Put the first event of each pair at or before the second. Return False if that is a contradiction."""
        up_to = self._up_to
        writes = self._events.writes
        while edges:
            first, second = edges.pop()
            if up_to[second] >> first & 1:
                continue
            self._undo_log.append((self._next[first], slice(-1, None), ()))  # undoes the append
            self._next[first].append(second)
            before = up_to[first] & writes  # adding a read would change every later event
            later = [second]
            while later:
                event = later.pop()
                if new := before & ~up_to[event]:
                    is_cycle = before >> event & 1 and any(up_to[at] >> event & 1 for at in self._latest(new))
                    if is_cycle:
                        return False
                    self._set(up_to, event, up_to[event] | new)
                    self._changes += 1
                    later += self._next[event]
                    edges += self._keep_atomic(event)
        return True

    def _keep_atomic(self, write: int) -> list[tuple[int, int]]:
        """Return the edges that keep other writes from coming between a dependent write and its source."""
        if not self._atomic >> write & 1 or (source := self._source[write - 1]) is None:
            return []
        is_computed = self._events[write].access.is_computed and COMPUTED in self._rules
        between = self._up_to[write] & ~self._up_to[source] & self._sets[_APPLIED if is_computed else _DECIDED]
        return [(other, source) for other in self._latest(between & ~(1 << write))]

    # -- sources

    def _candidates(self, read: int) -> int:
        """Return the writes that may be the source of `read`, as far as they are not known to be overwritten."""
        if (source := self._source[read]) is not None:
            return 1 << source
        own_write = self._events.dependent & 1 << (read + 1)
        writes = self._events.writes & ~own_write
        for write in self._latest(self._up_to[read] & writes):
            writes &= ~self._up_to[write] | 1 << write
        return writes

    def _begun_by(self, writes: int, read: int) -> Iterator[int]:
        """Yield those of `writes` that began before `read` ended, first the ones that are known to precede it."""
        events = self._events
        for part in (writes & self._up_to[read], writes & ~self._up_to[read]):
            yield from (write for write in members(part) if events[write].operation.call_ns <= events.ended_ns[read])

    def _sources(self, read: int) -> Iterator[tuple[int, object]]:
        """Yield each possible source of `read`, with the value found there or `PRESENT`."""
        events = self._events
        found = self._found[read]
        writes = self._candidates(read)
        free = writes & self._sets[_UNSUMMED]
        named = (
            writes if found.is_negated else sum(events.writers[value] for value in found.values) | events.unknown_sums
        )
        may_be_removed = self._may_vanish and found.allows(ABSENT)
        possible = writes if may_be_removed else writes & named
        likely = possible & 1 << events.likely_sources[read] if read in events.likely_sources else 0
        for write in chain(self._begun_by(likely, read), self._begun_by(possible & ~likely, read)):
            if free >> write & 1:  # an increment without a known result
                if found.is_negated:
                    yield write, PRESENT
            elif found.allows(self._value[write]) and self._has_expiry(write, read):
                yield write, self._value[write]
            if may_be_removed and not events.writers[ABSENT] >> write & 1 and self._may_be_removed(write, read):
                yield write, ABSENT
        if free and not found.is_negated and isinstance(total := found.values[0], int):
            yield from ((write, total) for write in self._increments(read, total, writes))

    def _increments(self, read: int, total: int, writes: int) -> Iterator[int]:
        """Yield the increments without a known result that may have resulted in `total`."""
        events = self._events
        free = self._sets[_UNSUMMED]
        if self._only_rises:  # no sum occurs twice, and none exceeds that of all increments
            is_taken = events.writers[total] or any(
                self._value[at] == total for at in members(events.unknown_sums & ~free)
            )
            if is_taken or total > sum(amount(events[at].operation) for at in self._begun_by(events.increments, read)):
                return
        amounts = {write: amount(events[write].operation) for write in self._begun_by(free, read)}
        starts = writes & ~self._sets[_REPLACED]
        for write in amounts:
            if self._source[write - 1] is not None:
                starts |= self._candidates(write - 1)
            elif self._up_to[read] >> write & 1:  # it has overwritten the value that it was added to
                starts |= events.writes & ~self._sets[_REPLACED]
        bases = [self._value[write] or 0 for write in self._begun_by(starts & ~free, read)] + [0] * self._may_vanish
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
        begun = _set_of(self._begun_by(events.touches, read))
        while todo:
            write, read = todo.pop()
            touches = []
            since_ns = -NEVER_NS
            for touch in self._begun_by(begun, read):
                sources = self._candidates(touch)
                if any(self._begun_by(sources & 1 << write, touch)):
                    touches.append(touch)
                    is_past = events[read].access.is_strong and events.ended_ns[touch] < events[read].operation.call_ns
                    if is_past and not self._ignored >> touch & 1 and list(self._begun_by(sources, touch)) == [write]:
                        since_ns = max(since_ns, events[touch].operation.call_ns)
            yield from (events[touch].operation for touch in touches if events.ended_ns[touch] >= since_ns)
            if since_ns == -NEVER_NS and write not in done:
                done.add(write)
                yield events[write].operation
                if _keeps_expiry(events[write].operation):
                    todo += [(source, write - 1) for source in self._begun_by(self._candidates(write - 1), write - 1)]

    def _bind(self, read: int, write: int, value: object) -> bool:
        """Make `write` the source of `read`, which found `value`. Return False if that is a contradiction."""
        events = self._events
        sets = self._sets
        self._set(self._source, read, write)
        self._set_member(_OPEN, read, is_member=False)
        edges = [(write, read), (read, write)]
        if self._atomic >> (read + 1) & 1:
            if sets[_REPLACED] >> write & 1:
                return False
            self._set_member(_REPLACED, write)
        if isinstance(value, int) and sets[_UNSUMMED] >> write & 1 and not self._fix_sum(write, value):
            return False
        if events[read].access.is_strong:
            if not self._narrow_lifetime(write, read, is_absent=value is ABSENT):
                return False
        elif events[write].access.is_strong and (write > read or self._ignored >> write & 1) and CHOSEN in self._rules:
            later = members(events.strong >> read << read)
            edges += [(write, at) for at in later if events[at].operation.call_ns > events.ended_ns[read]][::-1]
        old = sets[_APPLIED], sets[_DECIDED]
        if (events.dependent & ~sets[_APPLIED]) >> write & 1:
            self._set_member(_OPEN, write - 1)
        self._set_member(_APPLIED, write)
        if events[read].access.is_strong or events[write].access.is_strong:
            self._set_member(_DECIDED, write)
        have_sets_grown = old != (sets[_APPLIED], sets[_DECIDED])
        affected = self._atomic & (_ALL if have_sets_grown else 1 << (read + 1))
        return self._order(edges) and self._order([edge for at in members(affected) for edge in self._keep_atomic(at)])

    def _narrow_lifetime(self, write: int, read: int, *, is_absent: bool) -> bool:
        """Note that a strong read has found the value of `write`, or its removal. Return False if it came back."""
        present_ns, absent_ns = self._lifetime[write]
        if is_absent:
            absent_ns = min(absent_ns, self._events.ended_ns[read])
        else:
            present_ns = max(present_ns, self._events[read].operation.call_ns)
        if absent_ns < present_ns:
            return False
        self._set(self._lifetime, write, (present_ns, absent_ns))
        return True

    def _fix_sum(self, write: int, total: Value) -> bool:
        """Give an increment the result `total`. Return False if its source rules that out."""
        assert isinstance(total, int)
        found = before_incr(self._events[write].operation, total)
        self._set_member(_UNSUMMED, write, is_member=False)
        self._set_member(_URGENT, write - 1)
        self._set(self._value, write, total)
        self._set(self._found, write - 1, found)
        source = self._source[write - 1]
        if source is None or (found.allows(ABSENT) and self._may_be_removed(source, write - 1)):
            return True
        if self._sets[_UNSUMMED] >> source & 1:
            return self._fix_sum(source, found.values[0])
        return found.allows(self._value[source])


def _set_of(events: Iterable[int]) -> int:
    return sum(1 << event for event in events)


def _atomic_writes(events: Events, rules: Sequence[Rule | ExtraRule]) -> int:
    """Return the dependent writes that `rules` require to follow their source directly."""
    if UNIQUE not in rules:
        return 0
    return events.dependent if COUNTERS in rules else events.dependent & ~events.increments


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
