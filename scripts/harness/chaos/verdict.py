"""Check a chaos run for violations.

In addition to the findings of the history checkers, these are violations:

- The default level breaks one of its promises (`checkers.outages`).
- A node exits unexpectedly or does not recover.
- The cluster is unavailable although a majority is healthy.
- One sick node makes calls fail, or makes many of them slow.
- After all faults are removed, a key cannot be read or a node accepts no writes.
- Replicas do not converge without reads, or hints, proposals or transactions remain pending.
- A strong operation fails while the only fault is a membership change, or such a change does not complete.
- Any operation fails while the only fault is a certificate rotation.

Without a competing write, only one kind of data loss is allowed: an eventual write acknowledged by a single replica
whose disk was lost shortly afterwards. Keys whose history could not be checked are reported, and are a violation if
their share exceeds `UNCHECKED_SHARE_MAX`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import inf
from typing import Final, NamedTuple

from kvnode.testing.checker.check import check_history
from kvnode.testing.checker.guarantees import violations
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import CLOCK_ERROR_S, WRONG_CLOCK_ERROR_S, Setup
from kvnode.testing.history.reporting import client_stats
from scripts.harness.aimed_workload import store_of
from scripts.harness.availability import SETTLE_S
from scripts.harness.chaos import promise_check
from scripts.harness.chaos.cluster import CACHE, GC_GRACE_S, REPLICAS_MAX
from scripts.harness.chaos.convergence import KeyReplicas
from scripts.harness.chaos.nemeses.base import MAJORITY_SERVES, NO_FAILURES, NO_STRONG_FAILURES
from scripts.harness.chaos.run import RunLog, Window
from scripts.harness.chaos.workload import PROMISE_KEYS_S, TIMEOUT_S, FailedOperation, FailedRead
from scripts.harness.promise_workload import count_write_results, describe_write_results

WORK_S_MAX: Final = 2.0
"""Allowed gap between strong successes, beyond the client timeout `TIMEOUT_S`, while a majority is healthy.

This is the value for an idle machine. It is multiplied by the measured CPU slowdown.
"""
UNCHECKED_SHARE_MAX: Final = 0.01
"""Fraction of keys (but at least one key) that a checker may leave unchecked. With more, the run proves too little."""
EVIDENCE_MAX: Final = 12
"""Number of most recent operations shown for a key whose replicas differ."""
DIFFERING_MAX: Final = 20
"""Maximum number of divergent keys that are reported individually."""
WRITES_MIN: Final = 3
"""Minimum number of attempted writes before "no write succeeded" counts as a violation."""


class Violation(NamedTuple):
    """One violation of a guarantee."""

    key: str
    """The key, node or fault that the violation concerns."""
    message: str
    finding: Finding | None = None
    """The history checker's finding, with the operations involved, if there is one."""


class CheckResult(NamedTuple):
    """The result of one checker."""

    name: str
    guarantee: str
    verdict: str
    """One of "violated", "holds", "unknown" or "nothing to check"."""
    checked: str
    """A description of what was checked, such as "40 keys"."""
    violations: Sequence[Violation] = ()
    unchecked: Sequence[str] = ()
    """The keys that the checker could not decide."""


class Verdict(NamedTuple):
    """The results of all checkers for one run."""

    checks: list[CheckResult]

    @property
    def violations(self) -> list[str]:
        """A one-line message for each violation."""
        return [
            f"{check.name}: {violation.key}: {violation.message}"
            for check in self.checks
            for violation in check.violations
        ]

    @property
    def is_ok(self) -> bool:
        """Whether there were no violations. Some keys may still be unchecked; see `unchecked`."""
        return not self.violations

    @property
    def unchecked(self) -> list[tuple[str, str]]:
        """A (checker, key) pair for each key that a checker could not decide."""
        return [(check.name, key) for check in self.checks for key in check.unchecked]

    def __str__(self) -> str:
        count, unchecked = len(self.violations), self.unchecked
        message = "no violation" if self.is_ok else f"{count} violation{'s' if count > 1 else ''}"
        if unchecked:
            some = ", ".join(f"{key} by {checker}" for checker, key in unchecked[:3])
            message += f"; NOT CHECKED: {len(unchecked)} keys ({some}{', ...' if len(unchecked) > 3 else ''})"
        return message


def check_run(run_log: RunLog) -> Verdict:
    """Run all checkers on a chaos run and return their results."""
    unexpected_exits = [Violation(node_exit.node, node_exit.message) for node_exit in run_log.unexpected_exits]
    errors = [Violation("cluster", message) for message in run_log.errors]
    nodes = f"{run_log.nodes} nodes"
    excused = sum(_is_excused(run_log, operation) for operation in run_log.operations)
    return Verdict(
        [
            *_check_history(run_log),
            _promises(run_log),
            *([_single_writers(run_log)] if run_log.aimed_calls else []),
            _crdts(run_log),
            _transactions(run_log),
            _convergence(run_log),
            _pending_work(run_log),
            _result("no crash", "No node exits unexpectedly, unless its own disk fails.", nodes, unexpected_exits),
            _result("recovery", "Every node resumes serving after its fault has ended.", nodes, errors),
            _result(
                "liveness",
                "After all faults are removed, every node accepts writes and serves every key in both read modes.",
                nodes,
                [*_failed_reads(run_log.failed_reads), *_failed_writes(run_log)],
            ),
            _reserve(run_log),
            _availability(run_log),
            _sick_nodes(run_log),
            _membership_changes(run_log),
            _rotation(run_log),
            _ring(run_log, excused),
        ]
    )


# -- membership changes


def _is_excused(run_log: RunLog, write: Operation, age_s: float = 0.0) -> bool:
    """Return whether the only copy of a write may have been on a lost disk.

    The nemesis waits only for the keys of the main workload to be replicated. Other writes may be `age_s` older.
    """
    until_ns = (write.return_ns or 0) + round(age_s * 1e9)
    is_single = write.is_ok and write.may_change and write.has_one_copy
    return is_single and _is_lost(run_log, write.node, write.call_ns, until_ns)


def _is_lost(run_log: RunLog, node: str, call_ns: int, return_ns: int) -> bool:
    """Return whether a write's only copy may have been on a lost disk.

    The write may have been stored at any time between `call_ns` and `return_ns`.
    """
    return any(
        lost.since_ns <= return_ns and call_ns < lost.until_ns and (not (node and lost.node) or node == lost.node)
        for lost in run_log.lost
    )


def _after_faults(run_log: RunLog, operations: Iterable[Operation], age_s: float = 0.0) -> list[Operation]:
    """Return a history in which the writes that may have been lost with a disk are unknown."""
    return [each.as_unknown() if _is_excused(run_log, each, age_s) else each for each in operations]


def _membership_changes(run_log: RunLog) -> CheckResult:
    """Check that no strong operation failed in the windows whose only fault was a membership change."""
    windows = [window for window in run_log.windows if all(NO_STRONG_FAILURES in n.guarantee for n in window.nemeses)]
    failures = [failure for failure in run_log.failures if failure.needs_majority_only]
    found = _failed("strong operations", failures, [(w.name, w.begin_ns, w.end_ns) for w in windows])
    guarantee = f"During a membership change, no strong operation with a {TIMEOUT_S:g} s timeout fails."
    return _result("changes", guarantee, f"{len(windows)} windows" if windows else "", found)


def _rotation(run_log: RunLog) -> CheckResult:
    """Check that no operation failed in the windows whose only fault was a certificate rotation.

    Each span extends to the start of the next fault, because old connections close after the window ends.
    """
    ends_ns = [*(window.begin_ns for window in run_log.windows), run_log.end_ns][1:]
    spans = [
        (window.name, window.begin_ns, end_ns)
        for window, end_ns in zip(run_log.windows, ends_ns, strict=True)
        if all(NO_FAILURES in nemesis.guarantee for nemesis in window.nemeses)
    ]
    found = _failed("operations", run_log.failures, spans)
    guarantee = f"During certificate or CA rotation, no operation with a {TIMEOUT_S:g} s timeout fails."
    return _result("rotation", guarantee, f"{len(spans)} windows" if spans else "", found)


def _failed(what: str, failures: Sequence[FailedOperation], spans: Iterable[tuple[str, int, int]]) -> list[Violation]:
    """Return one violation per group of operations that failed with the same error during the same fault.

    Each span is (fault name, begin_ns, end_ns).
    """
    alike: dict[tuple[str, str], list[str]] = defaultdict(list)
    for name, begin_ns, end_ns in spans:
        for at_ns, message, _ in failures:
            if begin_ns <= at_ns < end_ns:
                alike[name, message.partition(": ")[2]].append(message)
    return [
        Violation(name, f"{len(failed)} {what} failed ({failed[0].partition(': ')[0]}, ...): {message}")
        for (name, message), failed in alike.items()
    ]


def _ring(run_log: RunLog, excused: int) -> CheckResult:
    """Check that all membership changes have completed."""
    checked = "" if run_log.unsettled is None else f"{len(run_log.lost)} disks lost, {excused} eventual writes excused"
    found = [Violation("ring", message) for message in run_log.unsettled or ()]
    return _result("ring", "At the end, no node is joining or leaving, and all use the same ring.", checked, found)


# -- other checks


def _availability(run_log: RunLog) -> CheckResult:
    """Check that the cluster stayed available while a majority was healthy.

    The result includes the measured CPU slowdown, because the allowed gap depends on it.
    """
    spared = _majority_windows(run_log)
    slowdown = max((window.slowdown for window in spared), default=1.0)
    checked = f"{len(spared)} windows, machine up to {slowdown:.1f} times slower than idle" if spared else ""
    return _result("availability", "A healthy majority stays available.", checked, _outages(run_log))


def _sick_nodes(run_log: RunLog) -> CheckResult:
    """Report what the canary clients observed while one node was sick."""
    guarantee = f"While one node is sick, no call fails, and after {SETTLE_S:g} s few are slow."
    wrong = [Violation(probe.node, probe.message) for probe in run_log.canaries if not probe.is_ok]
    return _result("sick node", guarantee, f"{len(run_log.canaries)} canary results" if run_log.canaries else "", wrong)


def _majority_windows(run_log: RunLog) -> list[Window]:
    """Return the windows with a single fault that leaves a majority healthy. A pair of such faults may not."""
    return [window for window in run_log.windows if [MAJORITY_SERVES in n.guarantee for n in window.nemeses] == [True]]


def _outages(run_log: RunLog) -> list[Violation]:
    """Return a violation for each window in which a healthy majority served no strong operation for too long."""
    found = []
    for window in _majority_windows(run_log):
        gap_s = client_stats.summary(run_log.operations, window.begin_ns, window.end_ns).strong_gap_s
        if gap_s > (allowed_s := TIMEOUT_S + WORK_S_MAX * window.slowdown):
            message = f"no strong operation succeeded for {gap_s:.1f} s; the limit is {allowed_s:.1f} s on a machine "
            found.append(Violation(window.name, f"{message}{window.slowdown:.1f} times slower than idle"))
    return found


def _failed_writes(run_log: RunLog) -> list[Violation]:
    """Return a violation for each node on which no write succeeded after all faults were removed."""
    attempts: dict[tuple[str, str], list[Operation]] = defaultdict(list)
    for operation in client_stats.within(run_log.operations, run_log.rest_ns, run_log.end_ns):
        if operation.node and not operation.is_read:
            attempts["strong" if operation.is_strong else "eventual", operation.node].append(operation)
    return [
        Violation(node, f"after recovery, none of {len(writes)} {mode} writes succeeded: {writes[-1].error}")
        for (mode, node), writes in attempts.items()
        if len(writes) >= WRITES_MIN and not any(write.is_ok for write in writes)
    ]


def _failed_reads(reads: Iterable[FailedRead]) -> list[Violation]:
    """Return one violation per group of final reads that failed with the same mode, node and error."""
    alike: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for key, mode, node, error in reads:
        alike[mode, node, error].append(key)
    return [
        Violation(node or "any node", f"{len(keys)} {mode} reads failed ({', '.join(keys[:3])}, ...): {error}")
        for (mode, node, error), keys in alike.items()
    ]


def _check_history(run_log: RunLog) -> list[CheckResult]:
    operations, checks = _after_faults(run_log, run_log.operations), []
    if run_log.nodes > REPLICAS_MAX or run_log.has_changes:  # a node that is no replica of a key forwards its writes
        operations = [replace(operation, node="") for operation in operations]
    for result in check_history(operations, Setup(run_log.replicas)).checkers:
        found = [Violation(finding.key, finding.message, finding) for finding in result.findings]
        checked = f"{result.keys} keys" + (f", {len(result.unknown)} NOT CHECKED" if result.unknown else "")
        if len(result.unknown) > max(1, UNCHECKED_SHARE_MAX * result.keys):
            message = (
                f"{len(result.unknown)} of {result.keys} keys were not checked; the limit is {UNCHECKED_SHARE_MAX:.0%}"
            )
            found.append(Violation(", ".join(result.unknown[:3]), message))
        checks.append(CheckResult(result.name, result.promise, result.verdict, checked, found, result.unknown))
    return checks


def _promises(run_log: RunLog) -> CheckResult:
    """Check the calls that mix levels, and count the results of their writes."""
    guarantee = (
        "A write is lost only for a listed reason, a strong delete is final, and a client's reads do not go back."
    )
    calls, conditions = run_log.promise_calls, promise_check.conditions(run_log)
    error_s = CLOCK_ERROR_S if promise_check.clocks_wrong_s(run_log) == inf else WRONG_CLOCK_ERROR_S
    setup = Setup(run_log.replicas, clock_error_s=error_s, extra_rules=conditions.rules)
    findings = [
        *violations(_after_faults(run_log, calls, PROMISE_KEYS_S), setup),
        *conditions.wrong_failures(run_log.failed_calls, [*calls, *run_log.aimed_calls]),
    ]
    checked = describe_write_results(count_write_results(calls)) if calls else ""
    return _result("default level", guarantee, checked, list(map(_violation, findings)))


def _violation(finding: Finding) -> Violation:
    return Violation(finding.key, f"{finding.checker}: {finding.message}", finding)


def _single_writers(run_log: RunLog) -> CheckResult:
    """Check the keys that were written again at about the time of their expiry, eviction or purge."""
    calls = run_log.aimed_calls
    setup = Setup(run_log.replicas, may_evict=lambda write, _: store_of(write.key) == CACHE)
    found = list(map(_violation, violations(_after_faults(run_log, calls, GC_GRACE_S), setup)))
    found += [
        Violation(call.key, f"the final read failed: {call.error}") for call in calls if call.is_final and call.error
    ]
    writes = sum(call.is_ok and call.may_change for call in calls)
    guarantee = "An expiry, an eviction or a purge loses no later write."
    return _result("single writer", guarantee, f"{writes} acknowledged writes", found)


def _crdts(run_log: RunLog) -> CheckResult:
    """Check that CRDT values count each operation consistently with the outcome that its client received."""
    guarantee = "A CRDT add on any side of a partition counts once, or at most once if its outcome is unknown."
    for crdt_history in run_log.crdt_history.values():
        crdt_history.mark_unknown(
            token for token, attempts in crdt_history.single_copy.items() if _is_lost(run_log, *attempts)
        )
    found = [
        Violation(key, message)
        for key, crdt_history in run_log.crdt_history.items()
        for message in crdt_history.violations()
    ]
    count = sum(len(crdt_history.outcomes) for crdt_history in run_log.crdt_history.values())
    checked = f"{count} operations on {len(run_log.crdt_history)} keys" if count else ""
    return _result("CRDTs", guarantee, checked, found)


def _transactions(run_log: RunLog) -> CheckResult:
    """Check that the multi-key transactions are serializable."""
    guarantee = "Transactions are atomic and serializable; the total balance is preserved."
    checked = f"{run_log.transactions} transactions" if run_log.transactions else ""
    found = [Violation("ledger", run_log.txn_violation)] if run_log.txn_violation else []
    return _result("transactions", guarantee, checked, found)


def _convergence(run_log: RunLog) -> CheckResult:
    """Check that the replicas of every key converged without reads."""
    guarantee = "After the last fault, and again at the end, the replicas of every key converge without reads,"
    guarantee += f" and never stop making progress for {run_log.converge_s:g} s."
    found: list[Violation] = []
    for moment, converged in run_log.converged.items():
        found += [_differing(run_log.operations, moment, state) for state in converged.differing[:DIFFERING_MAX]]
        if more := converged.differing[DIFFERING_MAX:]:
            found.append(Violation(f"{more[0].key}, ...", f"{moment}, the replicas of {len(more)} more keys differ"))
    checked = ", ".join(
        f"{converged.keys} keys {moment}: {converged.after}" for moment, converged in run_log.converged.items()
    )
    return _result("repair", guarantee, checked, found)


def _differing(operations: Sequence[Operation], moment: str, state: KeyReplicas) -> Violation:
    """Return the violation for a divergent key, with its replica states and its most recent operations."""
    message = f"{moment}, its replicas did not converge: {state}"
    last = [operation for operation in operations if operation.key == state.key and not operation.is_final]
    return Violation(state.key, message, Finding("repair", state.key, message, last[-EVIDENCE_MAX:]))


def _pending_work(run_log: RunLog) -> CheckResult:
    """Check that no hints, proposals or transactions remained pending."""
    guarantee = "After recovery, no hints, proposals or transactions remain pending."
    found = [
        Violation(message.partition(" ")[0], f"{moment}, {message}")
        for moment, converged in run_log.converged.items()
        for message in converged.pending
    ]
    return _result("pending work", guarantee, f"{run_log.nodes} nodes" if run_log.converged else "", found)


def _reserve(run_log: RunLog) -> CheckResult:
    """Check the results of the probes of nodes with full disks."""
    guarantee = "A node with a full disk rejects writes but serves reads, and accepts writes once space is freed."
    wrong = [Violation(probe.node, probe.message) for probe in run_log.probes if not probe.is_ok]
    return _result("disk reserve", guarantee, f"{len(run_log.probes)} probes" if run_log.probes else "", wrong)


def _result(name: str, guarantee: str, checked: str, found: list[Violation]) -> CheckResult:
    verdict = "violated" if found else "holds" if checked else "nothing to check"
    return CheckResult(name, guarantee, verdict, checked, found)
