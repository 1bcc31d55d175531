"""Check a chaos run for violations.

In addition to the findings of the history checkers, these are violations:

- A node exits unexpectedly or does not recover.
- The cluster is unavailable although a majority is healthy.
- After all faults are removed, a key cannot be read or a node accepts no writes.
- Replicas do not converge without reads, or hints, proposals or transactions remain pending.
- A strong operation fails while the only fault is a membership change, or such a change does not complete.
- Any operation fails while the only fault is a certificate rotation.

Only one kind of data loss is allowed: an eventual write acknowledged by a single replica whose disk was lost shortly
afterwards. Keys whose history could not be checked are reported, and are a violation if their share exceeds
`UNCHECKED_SHARE_MAX`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from scripts.harness.chaos import client_stats
from scripts.harness.chaos.cluster import COPIES_MAX
from scripts.harness.chaos.convergence import State
from scripts.harness.chaos.nemeses.base import MAJORITY_SERVES, NOBODY_NOTICES, NOTHING_FAILS
from scripts.harness.chaos.run import Course, Window
from scripts.harness.chaos.workload import TIMEOUT_S, Complaint, Unread
from scripts.harness.checkers.check import check_history
from scripts.harness.checkers.operation import Operation
from scripts.harness.checkers.report import Finding

WORK_S_MAX: Final = 2.0
"""Allowed gap between strong successes, beyond the client timeout `TIMEOUT_S`, while a majority is healthy.

This is the value for an idle machine. It is multiplied by the measured CPU slowdown.
"""
UNJUDGED_SHARE_MAX: Final = 0.01
"""Fraction of keys (but at least one key) that a checker may leave unchecked. With more, the run proves too little."""
EVIDENCE_MAX: Final = 12
"""Number of most recent operations shown for a key whose replicas differ."""
DIFFERING_MAX: Final = 20
"""Maximum number of divergent keys that are reported individually."""
ASKED_MIN: Final = 3
"""Minimum number of attempted writes before "no write succeeded" counts as a violation."""


class Violation(NamedTuple):
    """One violation of a guarantee."""

    key: str
    """The key, node or fault that the violation concerns."""
    words: str
    finding: Finding | None = None
    """The history checker's finding, with the operations involved, if there is one."""


class Judgement(NamedTuple):
    """The result of one checker."""

    name: str
    promise: str
    verdict: str
    """One of "violated", "holds", "unknown" or "nothing to check"."""
    judged: str
    """A description of what was checked, such as "40 keys"."""
    violations: Sequence[Violation] = ()
    unjudged: Sequence[str] = ()
    """The keys that the checker could not decide."""


class Verdict(NamedTuple):
    """The results of all checkers for one run."""

    judgements: list[Judgement]

    @property
    def violations(self) -> list[str]:
        """A one-line message for each violation."""
        return [
            f"{judgement.name}: {violation.key}: {violation.words}"
            for judgement in self.judgements
            for violation in judgement.violations
        ]

    @property
    def is_ok(self) -> bool:
        """Whether there were no violations. Some keys may still be unchecked; see `unchecked`."""
        return not self.violations

    @property
    def unjudged(self) -> list[tuple[str, str]]:
        """A (checker, key) pair for each key that a checker could not decide."""
        return [(judgement.name, key) for judgement in self.judgements for key in judgement.unjudged]

    def __str__(self) -> str:
        count, unjudged = len(self.violations), self.unjudged
        words = "no violation" if self.is_ok else f"{count} violation{'s' if count > 1 else ''}"
        if unjudged:
            some = ", ".join(f"{key} by {checker}" for checker, key in unjudged[:3])
            words += f"; NOT CHECKED: {len(unjudged)} keys ({some}{', ...' if len(unjudged) > 3 else ''})"
        return words


def of(course: Course) -> Verdict:
    """Run all checkers on a chaos run and return their results."""
    deaths = [Violation(death.node, death.words) for death in course.deaths]
    troubles = [Violation("cluster", words) for words in course.troubles]
    nodes = f"{course.nodes} nodes"
    excused = _excused(course)
    return Verdict(
        [
            *_of_history([_forgiven(operation, excused) for operation in _coordinated(course)]),
            _merging(course),
            _transactions(course),
            _agreement(course),
            _debts(course),
            _judgement("no crash", "No node exits unexpectedly, unless its own disk fails.", nodes, deaths),
            _judgement("recovery", "Every node resumes serving after its fault has ended.", nodes, troubles),
            _judgement(
                "liveness",
                "After all faults are removed, every node accepts writes and serves every key in both read modes.",
                nodes,
                [*_unread(course.unread), *_unwritten(course)],
            ),
            _reserve(course),
            _availability(course),
            _unnoticed(course),
            _rotation(course),
            _ring(course, len(excused)),
        ]
    )


# -- membership changes


def _excused(course: Course) -> set[int]:
    """Return the history indexes of the eventual writes whose only copy may have been on a lost disk."""
    return {
        operation.index
        for operation in course.operations
        if operation.index in course.alone
        and operation.is_ok
        and _is_lost(course, operation.node, operation.call_ns, operation.return_ns or 0)
    }


def _is_lost(course: Course, node: str, call_ns: int, return_ns: int) -> bool:
    """Return whether a write's only copy may have been on a lost disk.

    The write may have been stored at any time between `call_ns` and `return_ns`.
    """
    return any(
        lost.since_ns <= return_ns and call_ns < lost.until_ns and (not (node and lost.node) or node == lost.node)
        for lost in course.lost
    )


def _forgiven(operation: Operation, excused: set[int]) -> Operation:
    """Return the operation, with its outcome changed to unknown if it may have been lost with a disk."""
    return replace(operation, status="info", return_ns=None) if operation.index in excused else operation


def _unnoticed(course: Course) -> Judgement:
    """Check that no strong operation failed in the windows whose only fault was a membership change."""
    windows = [window for window in course.windows if all(NOBODY_NOTICES in n.promise for n in window.nemeses)]
    complaints = [complaint for complaint in course.complaints if complaint.needs_majority_only]
    found = _failed("strong operations", complaints, [(w.name, w.begin_ns, w.end_ns) for w in windows])
    promise = f"During a membership change, no strong operation with a {TIMEOUT_S:g} s timeout fails."
    return _judgement("changes", promise, f"{len(windows)} windows" if windows else "", found)


def _rotation(course: Course) -> Judgement:
    """Check that no operation failed in the windows whose only fault was a certificate rotation.

    Each span extends to the start of the next fault, because old connections close after the window ends.
    """
    ends_ns = [*(window.begin_ns for window in course.windows), course.end_ns][1:]
    spans = [
        (window.name, window.begin_ns, end_ns)
        for window, end_ns in zip(course.windows, ends_ns, strict=True)
        if all(NOTHING_FAILS in nemesis.promise for nemesis in window.nemeses)
    ]
    found = _failed("operations", course.complaints, spans)
    promise = f"During certificate or CA rotation, no operation with a {TIMEOUT_S:g} s timeout fails."
    return _judgement("rotation", promise, f"{len(spans)} windows" if spans else "", found)


def _failed(what: str, complaints: Sequence[Complaint], spans: Iterable[tuple[str, int, int]]) -> list[Violation]:
    """Return one violation per group of operations that failed with the same error during the same fault.

    Each span is (fault name, begin_ns, end_ns).
    """
    alike: dict[tuple[str, str], list[str]] = defaultdict(list)
    for name, begin_ns, end_ns in spans:
        for at_ns, words, _ in complaints:
            if begin_ns <= at_ns < end_ns:
                alike[name, words.partition(": ")[2]].append(words)
    return [
        Violation(name, f"{len(failed)} {what} failed ({failed[0].partition(': ')[0]}, ...): {words}")
        for (name, words), failed in alike.items()
    ]


def _ring(course: Course, excused: int) -> Judgement:
    """Check that all membership changes have completed."""
    judged = "" if course.unsettled is None else f"{len(course.lost)} disks lost, {excused} eventual writes excused"
    found = [Violation("ring", words) for words in course.unsettled or ()]
    return _judgement("ring", "At the end, no node is joining or leaving, and all use the same ring.", judged, found)


# -- other checks


def _availability(course: Course) -> Judgement:
    """Check that the cluster stayed available while a majority was healthy.

    The result includes the measured CPU slowdown, because the allowed gap depends on it.
    """
    spared = _spared(course)
    slowness = max((window.slowness for window in spared), default=1.0)
    judged = f"{len(spared)} windows, machine up to {slowness:.1f} times slower than idle" if spared else ""
    return _judgement("availability", "A healthy majority stays available.", judged, _outages(course))


def _spared(course: Course) -> list[Window]:
    """Return the windows with a single fault that leaves a majority healthy. A pair of such faults may not."""
    return [window for window in course.windows if [MAJORITY_SERVES in n.promise for n in window.nemeses] == [True]]


def _outages(course: Course) -> list[Violation]:
    """Return a violation for each window in which a healthy majority served no strong operation for too long."""
    found = []
    for window in _spared(course):
        gap_s = client_stats.summary(course.operations, window.begin_ns, window.end_ns).strong_gap_s
        if gap_s > (allowed_s := TIMEOUT_S + WORK_S_MAX * window.slowness):
            words = f"no strong operation succeeded for {gap_s:.1f} s; the limit is {allowed_s:.1f} s on a machine "
            found.append(Violation(window.name, f"{words}{window.slowness:.1f} times slower than idle"))
    return found


def _unwritten(course: Course) -> list[Violation]:
    """Return a violation for each node on which no write succeeded after all faults were removed."""
    asked: dict[tuple[str, str], list[Operation]] = defaultdict(list)
    for operation in client_stats.within(course.operations, course.rest_ns, course.end_ns):
        if operation.node and not operation.is_read:
            asked["strong" if operation.is_strong else "eventual", operation.node].append(operation)
    return [
        Violation(node, f"after recovery, none of {len(writes)} {mode} writes succeeded: {writes[-1].error}")
        for (mode, node), writes in asked.items()
        if len(writes) >= ASKED_MIN and not any(write.is_ok for write in writes)
    ]


def _unread(reads: Iterable[Unread]) -> list[Violation]:
    """Return one violation per group of final reads that failed with the same mode, node and error."""
    alike: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for key, mode, node, error in reads:
        alike[mode, node, error].append(key)
    return [
        Violation(node or "any node", f"{len(keys)} {mode} reads failed ({', '.join(keys[:3])}, ...): {error}")
        for (mode, node, error), keys in alike.items()
    ]


def _coordinated(course: Course) -> list[Operation]:
    """Return the history, keeping each operation's node only if that node is certain to have been the coordinator.

    That is the case when every node is a replica of every key.
    """
    if course.nodes <= COPIES_MAX and not course.has_changes:
        return course.operations
    return [replace(operation, node="") for operation in course.operations]


def _of_history(operations: Sequence[Operation]) -> list[Judgement]:
    judgements = []
    for result in check_history(operations).checkers:
        found = [Violation(finding.key, finding.message, finding) for finding in result.findings]
        judged = f"{result.keys} keys" + (f", {len(result.unknown)} NOT CHECKED" if result.unknown else "")
        if len(result.unknown) > max(1, UNJUDGED_SHARE_MAX * result.keys):
            words = (
                f"{len(result.unknown)} of {result.keys} keys were not checked; the limit is {UNJUDGED_SHARE_MAX:.0%}"
            )
            found.append(Violation(", ".join(result.unknown[:3]), words))
        judgements.append(Judgement(result.name, result.promise, result.verdict, judged, found, result.unknown))
    return judgements


def _merging(course: Course) -> Judgement:
    """Check that CRDT values count each operation consistently with the outcome that its client received."""
    promise = "A CRDT add on any side of a partition counts once, or at most once if its outcome is unknown."
    for added in course.added.values():
        added.forgive(token for token, asked in added.alone.items() if _is_lost(course, *asked))
    found = [Violation(key, words) for key, added in course.added.items() for words in added.violations()]
    count = sum(len(added.outcomes) for added in course.added.values())
    judged = f"{count} operations on {len(course.added)} keys" if count else ""
    return _judgement("CRDTs", promise, judged, found)


def _transactions(course: Course) -> Judgement:
    """Check that the multi-key transactions are serializable."""
    promise = "Transactions are atomic and serializable; the total balance is preserved."
    judged = f"{course.transactions} transactions" if course.transactions else ""
    found = [Violation("ledger", course.disorder)] if course.disorder else []
    return _judgement("transactions", promise, judged, found)


def _agreement(course: Course) -> Judgement:
    """Check that the replicas of every key converged without reads."""
    promise = "After the last fault, and again at the end, the replicas of every key converge without reads,"
    promise += f" and never stop making progress for {course.heal_s:g} s."
    found: list[Violation] = []
    for moment, healed in course.healed.items():
        found += [_differing(course.operations, moment, state) for state in healed.differing[:DIFFERING_MAX]]
        if more := healed.differing[DIFFERING_MAX:]:
            found.append(Violation(f"{more[0].key}, ...", f"{moment}, the replicas of {len(more)} more keys differ"))
    judged = ", ".join(f"{healed.keys} keys {moment}: {healed.after}" for moment, healed in course.healed.items())
    return _judgement("convergence", promise, judged, found)


def _differing(operations: Sequence[Operation], moment: str, state: State) -> Violation:
    """Return the violation for a divergent key, with its replica states and its most recent operations."""
    words = f"{moment}, its replicas did not converge: {state}"
    last = [operation for operation in operations if operation.key == state.key and not operation.is_final]
    return Violation(state.key, words, Finding("convergence", state.key, words, last[-EVIDENCE_MAX:]))


def _debts(course: Course) -> Judgement:
    """Check that no hints, proposals or transactions remained pending."""
    promise = "After recovery, no hints, proposals or transactions remain pending."
    found = [
        Violation(words.partition(" ")[0], f"{moment}, {words}")
        for moment, healed in course.healed.items()
        for words in healed.unpaid
    ]
    return _judgement("pending work", promise, f"{course.nodes} nodes" if course.healed else "", found)


def _reserve(course: Course) -> Judgement:
    """Check the results of the probes of nodes with full disks."""
    promise = "A node with a full disk rejects writes but serves reads, and accepts writes once space is freed."
    wrong = [Violation(probe.node, probe.words) for probe in course.probes if not probe.is_right]
    return _judgement("disk reserve", promise, f"{len(course.probes)} probes" if course.probes else "", wrong)


def _judgement(name: str, promise: str, judged: str, violations: list[Violation]) -> Judgement:
    verdict = "violated" if violations else "holds" if judged else "nothing to check"
    return Judgement(name, promise, verdict, judged, violations)
