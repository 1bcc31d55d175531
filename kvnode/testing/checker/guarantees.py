"""Check the history of a key against `rules`, and reduce a violation to one rule and a few operations."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvnode.testing.checker.events import Events, members
from kvnode.testing.checker.keyed import ABSENT, KeyHistory, by_key, returned_ns, value_after
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.ordering import Ordering, Verdict
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import RULES, ExtraRule, Rule, Setup

STEPS_MAX: Final = 200_000
"""The search budget of one key: a few seconds. A correct history needs about one step for each read."""
EVIDENCE_MAX: Final = 100
_STEPS_PER_EVENT: Final = 20


def violations(operations: Iterable[Operation], setup: Setup) -> Iterator[Finding]:
    """Yield a finding for each key that breaks a rule. A key that exhausts the search budget also gets one."""
    for history in by_key(operations):
        found = KeyCheck(history, setup).run()
        if isinstance(found, Finding):
            yield found
        elif found is Verdict.TOO_HARD:
            yield Finding("unchecked", history.key, found.value, history.operations)


def first_violation(operations: Iterable[Operation], setup: Setup) -> Finding | None:
    """Return the first of `violations`, or None."""
    return next(violations(operations, setup), None)


class KeyCheck:
    """The check of one key. `rules` are those that apply to it, and `steps` counts the work so far."""

    def __init__(self, history: KeyHistory, setup: Setup) -> None:
        self._history = history
        self._events = Events(history, setup)
        self.rules: Sequence[Rule | ExtraRule] = (*filter(self._events.is_subject_to, RULES), *setup.extra_rules)
        self.steps = 0

    def run(self, steps_max: int = STEPS_MAX) -> Finding | Verdict:
        """Return a finding if the history is wrong, and otherwise the verdict of the search."""
        if self._follows_versions():
            return Verdict.EXPLAINED
        verdict = self._search(self.rules, steps_max)
        return self._explain(steps_max) if verdict is Verdict.CONTRADICTED else verdict

    def has_order(self) -> bool:
        """Return whether the search finds an order within its budget."""
        return self._follows_versions() or self._search(self.rules, STEPS_MAX) is Verdict.EXPLAINED

    def _follows_versions(self) -> bool:
        """Return whether an order exists that agrees with the versions. If none is found, that proves nothing."""
        events = self._events
        if not events.setup.tries_versions_first:
            return False
        ordering = Ordering(events, self.rules)
        return ordering.search(_STEPS_PER_EVENT * len(events), events.by_version.values()) is Verdict.EXPLAINED

    def _search(self, rules: Sequence[Rule | ExtraRule], steps_max: int, ignored: int = 0) -> Verdict:
        ordering = Ordering(self._events, rules, ignored)
        verdict = ordering.search(steps_max)
        self.steps += max(ordering.steps, len(self._events))
        return verdict

    def _explain(self, steps_max: int) -> Finding:
        """Find the first rule that makes the history wrong, and ignore every operation that this does not need."""
        search_steps_max = 2 * self.steps + 100
        rules = self._rules_up_to_broken(search_steps_max)
        needed = self._needed_operations(rules, search_steps_max, steps_max)[-EVIDENCE_MAX:]
        found = {value for event in self._events if event.operation in needed for value in event.found.values}
        found.discard(ABSENT)
        evidence = [each for each in self._history.operations if each in needed or value_after(each) in found]
        last = max(needed, key=returned_ns)
        message = f"operation {last.index}, {last}, breaks the rule: {rules[-1].promise}"
        return Finding(rules[-1].name, self._history.key, message, evidence)

    def _rules_up_to_broken(self, search_steps_max: int) -> Sequence[Rule | ExtraRule]:
        """Return the shortest prefix of `rules` that the history contradicts."""
        for count in range(1, len(self.rules)):
            if self._search(self.rules[:count], search_steps_max) is Verdict.CONTRADICTED:
                return self.rules[:count]
        return self.rules

    def _needed_operations(
        self, rules: Sequence[Rule | ExtraRule], search_steps_max: int, steps_max: int
    ) -> list[Operation]:
        """Return operations that suffice to contradict `rules`, by trying to ignore ever smaller parts of them."""
        events = self._events
        events_of: dict[Operation, int] = {}
        for at in members(events.acknowledged & ~1):  # event 0 is the key's initial absence
            operation = events[at].operation
            events_of[operation] = events_of.get(operation, 0) | 1 << at
        ignored = 0
        parts = [list(events_of.values())]
        until = self.steps + steps_max
        while parts and self.steps < until:
            part = parts.pop()
            if self._search(rules, search_steps_max, ignored | sum(part)) is Verdict.CONTRADICTED:
                ignored |= sum(part)
            elif len(part) > 1:
                parts += [part[: len(part) // 2], part[len(part) // 2 :]]
        return [operation for operation, own in events_of.items() if not own & ignored]
