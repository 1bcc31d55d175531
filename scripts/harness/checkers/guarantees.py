"""Check the history of a key against `rules`, and reduce a violation to one rule and a few operations."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from scripts.harness.checkers.events import Events, members
from scripts.harness.checkers.keyed import ABSENT, KeyHistory, by_key, returned_ns, value_after
from scripts.harness.checkers.operation import Operation
from scripts.harness.checkers.ordering import Ordering, Verdict
from scripts.harness.checkers.report import Finding
from scripts.harness.checkers.rules import RULES, ExtraRule, Rule, Setup

STEPS_MAX: Final = 200_000
"""The search budget of one key: a few seconds. A correct history needs about one step for each read."""
EVIDENCE_MAX: Final = 100


def first_violation(operations: Iterable[Operation], setup: Setup) -> Finding | None:
    """Return the first violation in a short history. A key that exhausts the search budget counts as one."""
    for history in by_key(operations):
        found, _ = check_key(history, setup)
        if isinstance(found, Finding):
            return found
        if found is Verdict.TOO_HARD:
            return Finding("unchecked", history.key, found.value, history.operations)
    return None


def check_key(history: KeyHistory, setup: Setup, steps_max: int = STEPS_MAX) -> tuple[Finding | Verdict, int]:
    """Return a finding or the verdict of the search, and the number of steps taken."""
    check = _KeyCheck(history, setup)
    verdict = check.search(check.rules, 0, steps_max)
    return check.explain(steps_max) if verdict is Verdict.CONTRADICTED else verdict, check.steps


class _KeyCheck:
    def __init__(self, history: KeyHistory, setup: Setup) -> None:
        self.rules: Sequence[Rule | ExtraRule] = (*RULES, *setup.extra_rules)
        self.steps = 0
        self._history, self._events = history, Events(history, setup)

    def search(self, rules: Sequence[Rule | ExtraRule], ignored: int, steps_max: int) -> Verdict:
        """Search for an order, and count the steps."""
        ordering = Ordering(self._events, rules, ignored)
        verdict = ordering.search(steps_max)
        self.steps += max(ordering.steps, len(self._events))
        return verdict

    def explain(self, steps_max: int) -> Finding:
        """Find the first rule that makes the history wrong, and ignore every operation that this does not need."""
        events, each_max = self._events, 2 * self.steps + 100
        prefixes = (self.rules[:count] for count in range(1, len(self.rules)))
        rules = next((each for each in prefixes if self.search(each, 0, each_max) is Verdict.CONTRADICTED), self.rules)
        masks: dict[Operation, int] = {}
        for at in members(events.acknowledged & ~1):
            masks[events[at].operation] = masks.get(events[at].operation, 0) | 1 << at
        ignored, parts, until = 0, [list(masks.values())], self.steps + steps_max
        while parts and self.steps < until:
            part = parts.pop()
            if self.search(rules, ignored | sum(part), each_max) is Verdict.CONTRADICTED:
                ignored |= sum(part)
            elif len(part) > 1:
                parts += [part[: len(part) // 2], part[len(part) // 2 :]]
        needed = [operation for operation, mask in masks.items() if not mask & ignored][-EVIDENCE_MAX:]
        values = {value for event in events if event.operation in needed for value in event.found.values} - {ABSENT}
        evidence = [each for each in self._history.operations if each in needed or value_after(each) in values]
        last = max(needed, key=returned_ns)
        message = f"operation {last.index}, {last}, breaks the rule: {rules[-1].promise}"
        return Finding(rules[-1].name, self._history.key, message, evidence)
