"""Check a history and report on each guarantee, for the simulator, chaos runs and `check_history.py`.

The search has a budget per key and a total budget. A key that exhausts it is reported as unknown.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from time import perf_counter
from typing import Final

from kvnode.testing.checker import convergence, versions
from kvnode.testing.checker.guarantees import STEPS_MAX, KeyCheck
from kvnode.testing.checker.keyed import by_key
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.ordering import Verdict
from kvnode.testing.checker.report import CheckerResult, Finding, Report
from kvnode.testing.checker.rules import RULES, Setup

STEPS_IN_ALL_MAX: Final = 1_000_000
"""Total search budget, on top of each key's own allowance."""
STEPS_PER_OPERATION: Final = 20
"""Search budget per operation that every key gets even when the total budget is exhausted."""


def check_history(
    operations: Iterable[Operation],
    setup: Setup | Callable[[str], Setup] | None = None,
    *,
    steps_max: int = STEPS_MAX,
    steps_in_all_max: int = STEPS_IN_ALL_MAX,
) -> Report:
    """Check a history. If it covers several stores, `setup` is a function that returns the settings of a key.

    The rules share one search, whose time and unknown keys are reported under "linear".
    """
    history = list(operations)
    setup = setup or Setup()
    results = {name: CheckerResult(name, promise) for name, promise, _ in RULES}
    keys = by_key(history)
    started_s = perf_counter()
    shared_steps_left = steps_in_all_max
    for key in keys:
        check = KeyCheck(key, setup(key.key) if callable(setup) else setup)
        allowance = STEPS_PER_OPERATION * len(key.operations)
        found = check.run(allowance + min(steps_max, shared_steps_left))
        beyond_allowance = max(0, check.steps - allowance)
        shared_steps_left = max(0, shared_steps_left - beyond_allowance)
        for rule in check.rules:
            results.setdefault(rule.name, CheckerResult(rule.name, rule.promise)).keys += 1
        if isinstance(found, Finding):
            results[found.checker].findings.append(found)
        elif found is Verdict.TOO_HARD:
            results["linear"].unknown.append(key.key)
    results["linear"].elapsed_s = perf_counter() - started_s
    for module in (versions, convergence):
        checked = list(filter(module.applies, keys))
        started_s = perf_counter()
        findings = list(filter(None, map(module.check, checked)))
        results[module.NAME] = CheckerResult(
            module.NAME, module.PROMISE, len(checked), perf_counter() - started_s, findings
        )
    counts = Counter(operation.status if operation.result else "refused" for operation in history)
    return Report(len(history), len(keys), dict(counts), list(results.values()))
