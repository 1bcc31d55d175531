"""Linearizability search: Wing and Gong's algorithm with Lowe's memoization of visited configurations.

The search looks for an order in which a register that starts at `initial` can execute the steps, each within its own
time interval. A required step ("must") happens exactly once, and an optional step ("may") at most once. `steps`
converts operations to steps, and `shrink` minimizes a counterexample.

A configuration is the set of completed steps plus the register's value. These rules keep the search nearly linear when
each value is written only once:

- A read-only step that can run now is run now. It changes nothing, so delaying it cannot help.
- A value with a single writer cannot reappear, so no other write may run while a step still has to observe it. Its
  writer must also precede the response of its first observer, even if the writer's outcome is unknown.
- A blind write, whose value no step needs, runs just before any other write that can run then, which hides it.
- Among steps with the same effect, the one with the earliest deadline is taken.

Each rule swaps adjacent steps of a valid order to give another valid order. The remaining search can still be
exponential (the problem is NP-complete: Gibbons and Korach, "Testing shared memories", 1997), so it has a budget and
reports when it gives up.

Sources: Wing and Gong, "Testing and verifying concurrent objects" (1993); Lowe, "Testing for linearizability" (2017);
Gibbons and Korach (1997), on unique values; Horn and Kroening, "Faster linearizability checking via P-compositionality"
(2015).
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import Enum
from itertools import takewhile
from typing import Final, NamedTuple

from scripts.harness.checkers.keyed import NEVER_NS
from scripts.harness.checkers.operation import Value
from scripts.harness.checkers.steps import Kind, Step

STEPS_MAX: Final = 200_000
"""Search budget for one key, in configurations: a few seconds. A valid history needs about one per operation."""

VALUE_DEPENDENT: Final = (Kind.OBSERVE, Kind.SWAP)
"""The step kinds that can run only while the register holds the value that they need."""


class Verdict(Enum):
    """The result of a linearizability search."""

    EXPLAINED = "explained"
    CONTRADICTED = "contradicted"
    TOO_HARD = "too many unknown outcomes"


class _Unneeded(Enum):
    VALUE = "a value that no step needs"


_State = Value | _Unneeded


class _Configuration(NamedTuple):
    """A search state: the completed steps and the register's value.

    All required steps below index `base` are done, and bit i of `mask` marks required step `base + i`. `used` is the
    bitmask of completed optional steps.
    """

    base: int
    mask: int
    used: int
    state: _State
    fence: int


def explain(steps: Sequence[Step], initial: Value = None, steps_max: int = STEPS_MAX) -> tuple[Verdict, int]:
    """Search for a valid order of `steps`. Return the verdict and the number of configurations visited."""
    left = {initial, *(step.leaves for step in steps if step.kind > Kind.REFUTE)}
    is_certain = all(step.kind != Kind.ADD for step in steps)
    if is_certain and any(step.is_must and step.kind in VALUE_DEPENDENT and step.needs not in left for step in steps):
        return Verdict.CONTRADICTED, 0
    return _Search(steps, initial).run(steps_max)


class _Search:
    """A depth-first search over one key's steps, with its precomputed tables."""

    def __init__(self, steps: Sequence[Step], initial: Value) -> None:
        self._initial = initial
        self._has_adds = any(step.kind == Kind.ADD for step in steps)
        self._once = set() if self._has_adds else written_once(steps, initial)
        musts, mays = split_steps(steps, self._once)
        self._musts = musts
        self._mays = mays
        self._has_floats = any(step.floats_until < NEVER_NS for step in (*musts, *mays))
        self._observers: dict[_State, list[int]] = defaultdict(list)
        for number, step in enumerate(musts):
            if step.kind in VALUE_DEPENDENT:
                self._observers[step.needs].append(number)
        self._is_all_needed = self._has_adds or any(step.kind == Kind.REFUTE for step in musts)
        needed = {step.needs for step in (*musts, *mays) if step.kind != Kind.WRITE}
        self._needed_by_mays = {step.needs for step in mays if step.kind == Kind.SWAP}
        self._is_blind = [
            step.kind == Kind.WRITE and step.leaves not in needed and not self._is_all_needed for step in musts
        ]
        self._may_swaps: dict[_State, list[list[int]]] = defaultdict(list)
        self._may_always: list[list[int]] = []
        for group in _group_by_effect(mays):
            step = mays[group[0]]
            (self._may_swaps[step.needs] if step.kind == Kind.SWAP else self._may_always).append(group)

    def run(self, steps_max: int) -> tuple[Verdict, int]:
        """Search until an order is found, all options are exhausted, or `steps_max` configurations have
        been visited.
        """
        stack = [_Configuration(0, 0, 0, self._initial, 0)]
        visited: set[_Configuration] = set()
        explored = 0
        while stack:
            if explored == steps_max:
                return Verdict.TOO_HARD, explored
            explored += 1
            here, ready, horizon = self._run_reads(stack.pop())
            if here.base == len(self._musts):
                return Verdict.EXPLAINED, explored
            moves = self._moves(here, ready, horizon)
            if len(moves) > 1:  # a configuration without a choice is cheap to revisit, so it is not memoized
                if here in visited:
                    continue
                visited.add(here)
            stack.extend(reversed(moves))
        return Verdict.CONTRADICTED, explored

    def _run_reads(self, here: _Configuration) -> tuple[_Configuration, list[int], int]:
        """Run every read-only step that can run now.

        Return the new configuration, the required writes that may come next, and the earliest deadline of a pending
        step.
        """
        base, mask, state = here.base, here.mask, here.state
        musts = self._musts
        while True:
            ready, horizon = self._ready(base, mask)
            before = mask
            for number in ready:
                step = musts[number]
                if step.kind <= Kind.REFUTE and (step.needs == state) == (step.kind == Kind.OBSERVE):
                    mask |= 1 << (number - base)
            if mask == before:
                changes = [number for number in ready if musts[number].kind > Kind.REFUTE]
                return here._replace(base=base, mask=mask), changes, horizon
            base, mask = _advanced(base, mask)

    def _ready(self, base: int, mask: int) -> tuple[list[int], int]:
        """Return the pending required steps that began no later than the earliest pending deadline, and
        that deadline.
        """
        musts, horizon = self._musts, NEVER_NS
        undone: list[int] = []
        for number in range(base, len(musts)):
            step = musts[number]
            if step.call > horizon:
                break
            if not mask & 1:
                undone.append(number)
                if step.by < horizon:
                    horizon = step.by
            mask >>= 1
        if len(undone) > 1 or (undone and musts[undone[0]].call > horizon):
            undone = [number for number in undone if musts[number].call <= horizon]
        return undone, horizon

    def _moves(self, here: _Configuration, ready: list[int], horizon: int) -> list[_Configuration]:
        """Return the configurations reachable by one write, most urgent first."""
        state, musts = here.state, self._musts
        pending = self._pending_observers(here, state, 2) if state in self._once else []
        blind = [number for number in ready if self._is_blind[number]]
        moves = [
            self._after(here, musts[number], blind, number=number)
            for number in self._choices(ready)
            if self._is_possible(musts[number], here, pending, number)
        ]
        if pending or not self._mays:
            return moves
        optional = self._optional(here, horizon)
        return moves + [self._after(here, self._mays[number], blind, used=1 << number) for number in optional]

    def _pending_observers(self, here: _Configuration, state: _State, at_most: int) -> list[int]:
        found: list[int] = []
        for number in reversed(self._observers.get(state, ())):
            if number >= here.base and not here.mask >> (number - here.base) & 1:
                found.append(number)
                if len(found) == at_most:
                    break
        return found

    def _choices(self, ready: list[int]) -> list[int]:
        """Return the writes worth trying: among those with the same effect, only the one with the earliest deadline."""
        if len(ready) == 1:
            return ready
        ready = sorted(ready, key=lambda number: self._musts[number].by)
        if self._has_floats:  # steps with the same effect still differ in their fences
            return ready
        chosen: dict[tuple[Kind, Value, Value] | None, int] = {}
        for number in ready:
            step = self._musts[number]
            chosen.setdefault(None if self._is_blind[number] else (step.kind, step.needs, step.leaves), number)
        return list(chosen.values())

    def _is_possible(self, step: Step, here: _Configuration, pending: list[int], number: int) -> bool:
        if pending and pending != [number]:
            return False
        if step.floats_until < here.fence:
            return False
        return step.kind != Kind.SWAP or step.needs == here.state

    def _optional(self, here: _Configuration, horizon: int) -> list[int]:
        """Return the optional steps worth trying: the first of each equivalent group, if some step needs its value."""
        chosen: list[int] = []
        for group in (*self._may_swaps.get(here.state, ()), *self._may_always):
            step = self._mays[group[0]]
            if step.leaves == here.state and step.kind != Kind.ADD:
                continue
            first = self._first(group, here, horizon)
            if first is not None and self._is_needed(here, step):
                chosen.append(first)
        return chosen

    def _first(self, group: list[int], here: _Configuration, horizon: int) -> int | None:
        """Return the unused, already invoked step of `group` that expires first, or None if there is none."""
        mays, used = self._mays, here.used
        if not self._has_floats:  # steps are then used in invocation order, so the used ones form a prefix
            at = bisect_left(group, 1, key=lambda number: ~used >> number & 1)
            return group[at] if at < len(group) and mays[group[at]].call <= horizon else None
        left = takewhile(lambda number: mays[number].call <= horizon, group)
        floating = (n for n in left if not used >> n & 1 and mays[n].floats_until >= here.fence)
        return min(floating, key=lambda number: mays[number].floats_until, default=None)

    def _is_needed(self, here: _Configuration, step: Step) -> bool:
        if self._is_all_needed or step.leaves in self._needed_by_mays:
            return True
        return bool(self._pending_observers(here, step.leaves, 1))

    def _after(
        self, here: _Configuration, step: Step, blind: list[int], *, number: int | None = None, used: int = 0
    ) -> _Configuration:
        """Return the configuration after `step` and after the blind writes that it hides."""
        base, mask = here.base, here.mask
        is_idle = self._has_floats and step.leaves is None and here.state is None  # a no-op delete sets no fence
        fence = here.fence if is_idle else max(here.fence, step.fence)
        state: _State = step.leaves
        if step.kind == Kind.ADD:
            assert isinstance(here.state, int)
            assert isinstance(step.leaves, int)
            state = here.state + step.leaves
        if number is not None:
            mask |= 1 << (number - base)
            # a later delete checks for absence
            if self._is_blind[number] and not (self._has_floats and step.leaves is None):
                state = _Unneeded.VALUE
        if step.kind == Kind.WRITE and not is_idle:
            for hidden in blind:
                if not self._has_floats or self._musts[hidden].fence <= fence:
                    mask |= 1 << (hidden - base)
        base, mask = _advanced(base, mask)
        return _Configuration(base, mask, here.used | used, state, fence)


def _group_by_effect(mays: Sequence[Step]) -> list[list[int]]:
    """Group the indexes of optional steps by effect. Each group is in invocation order."""
    groups: dict[tuple[Kind, Value, Value, bool], list[int]] = defaultdict(list)
    for number, step in enumerate(mays):
        groups[step.kind, step.needs, step.leaves, step.fence > 0].append(number)
    return list(groups.values())


def _advanced(base: int, mask: int) -> tuple[int, int]:
    while mask & 1:
        mask >>= 1
        base += 1
    return base, mask


def written_once(steps: Iterable[Step], initial: Value) -> set[_State]:
    """Return the values that cannot reappear: those with exactly one writer, counting the initial value as a write."""
    times: dict[Value, int] = defaultdict(int, {initial: 1})
    for step in steps:
        if step.kind > Kind.REFUTE:
            times[step.leaves] += 1
    return {value for value, count in times.items() if count == 1}


def split_steps(steps: Iterable[Step], once: set[_State]) -> tuple[list[Step], list[Step]]:
    """Split steps into required ones and optional ones whose value some step needs, each sorted by invocation.

    If an observed value has only one possible writer, that write becomes required and must precede the observer's
    response.
    """
    known = list(steps)
    writers = {step.leaves: at for at, step in enumerate(known) if step.kind > Kind.REFUTE and step.leaves in once}
    waiting = [at for at, step in enumerate(known) if step.is_must]
    while waiting:
        observer = known[waiting.pop()]
        at = writers.get(observer.needs) if observer.kind in VALUE_DEPENDENT else None
        if at is not None and (not known[at].is_must or observer.by < known[at].by):
            known[at] = known[at]._replace(is_must=True, by=min(observer.by, known[at].by))
            waiting.append(at)
    musts = sorted((step for step in known if step.is_must), key=lambda step: step.call)
    return musts, _needed([step for step in known if not step.is_must], musts)


def _needed(mays: list[Step], musts: list[Step]) -> list[Step]:
    if any(step.kind in (Kind.ADD, Kind.REFUTE) for step in (*mays, *musts)):
        return sorted(mays, key=lambda step: step.call)
    while True:
        needed = {step.needs for step in (*musts, *mays) if step.kind != Kind.WRITE}
        kept = [step for step in mays if step.leaves in needed]
        if len(kept) == len(mays):
            return sorted(mays, key=lambda step: step.call)
        mays = kept
