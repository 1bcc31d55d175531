"""Run every checker on a history. This is the entry point for the simulator, chaos runs and `check_history.py`.

Checking always terminates: the linearizability search has a budget per key and a total budget, and a key that exhausts
it is reported as unknown.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from time import perf_counter
from typing import Final

from scripts.harness.checkers import (
    cached,
    convergence,
    counters,
    linear,
    origin,
    sessions,
    succession,
    superseded,
    unique,
    versions,
)
from scripts.harness.checkers.keyed import KeyHistory, by_key
from scripts.harness.checkers.operation import Operation
from scripts.harness.checkers.report import CheckerResult, Finding, Report
from scripts.harness.checkers.search import STEPS_MAX, Verdict
from scripts.harness.checkers.shrink import STEPS_MAX as SHRINK_STEPS_MAX

Check = Callable[[KeyHistory], Finding | Verdict | None]

STEPS_IN_ALL_MAX: Final = 1_000_000
"""Total search budget in configurations, on top of each key's own allowance. It takes well under a minute."""
STEPS_PER_OPERATION: Final = 20
"""Search budget per operation that every key gets even when the total budget is exhausted."""


def check_history(
    operations: Iterable[Operation],
    finals: Iterable[Operation] = (),
    *,
    steps_max: int = STEPS_MAX,
    steps_in_all_max: int = STEPS_IN_ALL_MAX,
) -> Report:
    """Run all checkers on a history and return their verdicts.

    `finals` are final reads that were recorded separately. Reads in `operations` that are marked as final also count.
    """
    history = [*operations, *(replace(final, is_final=True) for final in finals)]
    keys = by_key(history)
    report = Report(len(history), len(keys), dict(Counter(map(_outcome, history))))
    searches = _Searches(steps_max, steps_in_all_max)
    for name, promise, applies, check in _checkers(searches):
        report.checkers.append(_run(CheckerResult(name, promise), keys, applies, check))
    return report


def _outcome(operation: Operation) -> str:
    return operation.status if operation.result else "refused"


class _Searches:
    """The linearizability searches of one history, which share a budget."""

    def __init__(self, steps_max: int, in_all_max: int) -> None:
        self._steps_max = steps_max
        self._left = in_all_max
        self._found = 0

    def check(self, history: KeyHistory) -> Finding | Verdict:
        """Search for a linearization of one key's history. Return a finding if none exists, otherwise the verdict."""
        allowance = STEPS_PER_OPERATION * len(history.operations)
        verdict, explored = linear.verdict(history, allowance + min(self._steps_max, self._left))
        self._left -= max(0, explored - allowance)
        if verdict is not Verdict.CONTRADICTED:
            return verdict
        self._found += 1
        return linear.finding(history, SHRINK_STEPS_MAX // self._found)


def _checkers(searches: _Searches) -> Sequence[tuple[str, str, Callable[[KeyHistory], bool], Check]]:
    """Return, for each checker, its name, its guarantee, a predicate for the keys it applies to, and its function."""
    return (
        (linear.LINEAR, "Strong operations are linearizable.", lambda key: not key.is_mixed, searches.check),
        (
            linear.MIXED,
            "Strong operations are linearizable when mixed with eventual writes.",
            lambda key: key.is_mixed and any(operation.is_strong for operation in key.operations),
            searches.check,
        ),
        (
            superseded.NAME,
            "Acknowledged writes are not lost, and overwritten values do not reappear.",
            lambda key: True,
            superseded.check,
        ),
        (
            succession.NAME,
            "The later of two eventual writes through the same node wins.",
            _has_node_finals,
            succession.check,
        ),
        (origin.NAME, "Every value read was written.", lambda key: True, origin.check),
        (
            unique.NAME,
            "At most one write succeeds per ETag, and one create each time a key is absent.",
            lambda key: any(operation.is_checked for operation in key.operations),
            unique.check,
        ),
        (
            versions.NAME,
            "An ETag identifies one value, and versions increase.",
            lambda key: any(operation.etag or operation.saw_etag for operation in key.operations),
            versions.check,
        ),
        (
            sessions.NAME,
            "A session reads its own writes, and its reads are monotonic.",
            lambda key: any(operation.session for operation in key.operations),
            sessions.check,
        ),
        (
            cached.NAME,
            "A cached read is at most max_age stale.",
            lambda key: any(operation.max_age_ms for operation in key.operations),
            cached.check,
        ),
        (counters.NAME, "Each increment is applied once.", lambda key: key.is_counter, counters.check),
        (
            convergence.NAME,
            "All replicas converge.",
            lambda key: len(convergence.final_reads(key)) > 1,
            convergence.check,
        ),
    )


def _has_node_finals(history: KeyHistory) -> bool:
    reads = any(operation.is_final for operation in history.operations)
    return reads and any(change.node and not change.is_strong for change in history.changes)


def _run(
    result: CheckerResult, keys: Sequence[KeyHistory], applies: Callable[[KeyHistory], bool], check: Check
) -> CheckerResult:
    started_s = perf_counter()
    for history in keys:
        if not applies(history):
            continue
        result.keys += 1
        found = check(history)
        if isinstance(found, Finding):
            result.findings.append(found)
        elif found is Verdict.TOO_HARD:
            result.unknown.append(history.key)
    result.elapsed_s = perf_counter() - started_s
    return result
