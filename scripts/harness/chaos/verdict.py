"""The verdict on a run: what the checkers find in its history, and what must not happen besides.

Decides: that besides a broken promise these are violations: a node that ended by itself, without being meant to; a node
that does not come back; a majority that does not serve; a key that cannot be read, and a node that takes no writes,
when nothing is wrong any more; replicas that do not come to hold the same without a read, and debts that are not paid;
a strong operation that fails while nothing happens but a change of the set of nodes; such a change that does not end;
and any operation that fails while nothing happens but an exchange of certificates.

Only one loss is excused: an eventual write that waited for one disk, which was lost a moment later.  A key whose
history could not be judged is none, but it is said, and more than `UNJUDGED_SHARE_MAX` of them are.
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
"""For how long, beyond what a client waits (`TIMEOUT_S`), no strong operation at all may succeed under a fault that
leaves a majority: on an idle machine; on a busy one as many times longer as it is slower."""
UNJUDGED_SHARE_MAX: Final = 0.01
"""Of the keys that a checker looks at, this share, or one key, may be too hard for it; beyond that a run proves too
little."""
EVIDENCE_MAX: Final = 12
"""The last operations on a key that are shown where its replicas differ."""
DIFFERING_MAX: Final = 20
"""Keys whose replicas differ that are shown one by one."""
ASKED_MIN: Final = 3
"""Writes that must have been asked for before it is a finding that none succeeded."""


class Violation(NamedTuple):
    """Something that should not have happened."""

    key: str
    """Or the node that it concerns."""
    words: str
    finding: Finding | None = None
    """With the operations that show it, if a history does."""


class Judgement(NamedTuple):
    """What one checker says."""

    name: str
    promise: str
    verdict: str
    """violated, holds, unknown, or "nothing to judge"."""
    judged: str
    """What it looked at."""
    violations: Sequence[Violation] = ()
    unjudged: Sequence[str] = ()
    """The keys that it could not judge."""


class Verdict(NamedTuple):
    """What is said of a run."""

    judgements: list[Judgement]

    @property
    def violations(self) -> list[str]:
        """Every violation in a sentence."""
        return [
            f"{judgement.name}: {violation.key}: {violation.words}"
            for judgement in self.judgements
            for violation in judgement.violations
        ]

    @property
    def is_ok(self) -> bool:
        """True if nothing was violated.  Look at `unjudged` too."""
        return not self.violations

    @property
    def unjudged(self) -> list[tuple[str, str]]:
        """(checker, key) of whatever could not be judged."""
        return [(judgement.name, key) for judgement in self.judgements for key in judgement.unjudged]

    def __str__(self) -> str:
        count, unjudged = len(self.violations), self.unjudged
        words = "no violation" if self.is_ok else f"{count} violation{'s' if count > 1 else ''}"
        if unjudged:
            some = ", ".join(f"{key} by {checker}" for checker, key in unjudged[:3])
            words += f"; NOT JUDGED: {len(unjudged)} keys ({some}{', ...' if len(unjudged) > 3 else ''})"
        return words


def of(course: Course) -> Verdict:
    """Judge a run."""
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
            _judgement("no death", "No node ends by itself, unless its own disk fails it.", nodes, deaths),
            _judgement("recovery", "Every node serves again when its fault has ended.", nodes, troubles),
            _judgement(
                "liveness",
                "At rest every node takes writes, and every key can be read from it, in every way.",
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


# -- the set of nodes


def _excused(course: Course) -> set[int]:
    """Return the eventual writes, by index, that a lost disk may have had alone."""
    return {
        operation.index
        for operation in course.operations
        if operation.index in course.alone
        and operation.is_ok
        and _is_lost(course, operation.node, operation.call_ns, operation.return_ns or 0)
    }


def _is_lost(course: Course, node: str, call_ns: int, return_ns: int) -> bool:
    """Return whether a write may have been on a lost disk alone: it got there at any time until it was answered."""
    return any(
        lost.since_ns <= return_ns and call_ns < lost.until_ns and (not (node and lost.node) or node == lost.node)
        for lost in course.lost
    )


def _forgiven(operation: Operation, excused: set[int]) -> Operation:
    """Return an operation, without its acknowledgement if that was lost with a disk."""
    return replace(operation, status="info", return_ns=None) if operation.index in excused else operation


def _unnoticed(course: Course) -> Judgement:
    """Say whether users noticed that nodes came and went, in the windows in which nothing else happened."""
    windows = [window for window in course.windows if all(NOBODY_NOTICES in n.promise for n in window.nemeses)]
    complaints = [complaint for complaint in course.complaints if complaint.needs_majority_only]
    found = _failed("strong operations", complaints, [(w.name, w.begin_ns, w.end_ns) for w in windows])
    promise = f"While nodes come and go no strong operation fails that may take {TIMEOUT_S:g} s."
    return _judgement("changes", promise, f"{len(windows)} windows" if windows else "", found)


def _rotation(course: Course) -> Judgement:
    """Say whether anything failed from when only certificates were exchanged until the next fault: links end later."""
    ends_ns = [*(window.begin_ns for window in course.windows), course.end_ns][1:]
    spans = [
        (window.name, window.begin_ns, end_ns)
        for window, end_ns in zip(course.windows, ends_ns, strict=True)
        if all(NOTHING_FAILS in nemesis.promise for nemesis in window.nemeses)
    ]
    found = _failed("operations", course.complaints, spans)
    promise = f"While certificates or their CA are exchanged no operation fails that may take {TIMEOUT_S:g} s."
    return _judgement("rotation", promise, f"{len(spans)} windows" if spans else "", found)


def _failed(what: str, complaints: Sequence[Complaint], spans: Iterable[tuple[str, int, int]]) -> list[Violation]:
    """Return one violation for all that failed alike under one fault; a span is (fault, begin_ns, end_ns)."""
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
    """Say whether all changes of the set of nodes are over."""
    judged = "" if course.unsettled is None else f"{len(course.lost)} disks lost, {excused} eventual writes excused"
    found = [Violation("ring", words) for words in course.unsettled or ()]
    return _judgement("ring", "In the end no node is joining or leaving, and all go by one ring.", judged, found)


# -- what else must not happen


def _availability(course: Course) -> Judgement:
    """Say whether a majority served; how sharp that is depends on the machine, which is said."""
    spared = _spared(course)
    slowness = max((window.slowness for window in spared), default=1.0)
    judged = f"{len(spared)} windows, machine up to {slowness:.1f} times slower than idle" if spared else ""
    return _judgement("availability", "A majority serves.", judged, _outages(course))


def _spared(course: Course) -> list[Window]:
    """Return the windows whose fault leaves a majority; two faults together may not."""
    return [window for window in course.windows if [MAJORITY_SERVES in n.promise for n in window.nemeses] == [True]]


def _outages(course: Course) -> list[Violation]:
    """Return the windows in which a majority did not serve."""
    found = []
    for window in _spared(course):
        gap_s = client_stats.summary(course.operations, window.begin_ns, window.end_ns).strong_gap_s
        if gap_s > (allowed_s := TIMEOUT_S + WORK_S_MAX * window.slowness):
            words = f"no strong operation succeeded for {gap_s:.1f} s; {allowed_s:.1f} s may be, on a machine "
            found.append(Violation(window.name, f"{words}{window.slowness:.1f} times slower than idle"))
    return found


def _unwritten(course: Course) -> list[Violation]:
    """Return the nodes at which no write succeeded although nothing was wrong any more."""
    asked: dict[tuple[str, str], list[Operation]] = defaultdict(list)
    for operation in client_stats.within(course.operations, course.rest_ns, course.end_ns):
        if operation.node and not operation.is_read:
            asked["strong" if operation.is_strong else "eventual", operation.node].append(operation)
    return [
        Violation(node, f"at rest none of {len(writes)} {mode} writes succeeded: {writes[-1].error}")
        for (mode, node), writes in asked.items()
        if len(writes) >= ASKED_MIN and not any(write.is_ok for write in writes)
    ]


def _unread(reads: Iterable[Unread]) -> list[Violation]:
    """Return one violation for all reads that failed alike."""
    alike: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for key, mode, node, error in reads:
        alike[mode, node, error].append(key)
    return [
        Violation(node or "any node", f"{len(keys)} {mode} reads failed ({', '.join(keys[:3])}, ...): {error}")
        for (mode, node, error), keys in alike.items()
    ]


def _coordinated(course: Course) -> list[Operation]:
    """Return the operations, with the node that was asked only where every node owns a copy, and so coordinates."""
    if course.nodes <= COPIES_MAX and not course.has_changes:
        return course.operations
    return [replace(operation, node="") for operation in course.operations]


def _of_history(operations: Sequence[Operation]) -> list[Judgement]:
    judgements = []
    for result in check_history(operations).checkers:
        found = [Violation(finding.key, finding.message, finding) for finding in result.findings]
        judged = f"{result.keys} keys" + (f", {len(result.unknown)} NOT JUDGED" if result.unknown else "")
        if len(result.unknown) > max(1, UNJUDGED_SHARE_MAX * result.keys):
            words = f"{len(result.unknown)} of {result.keys} keys could not be judged; {UNJUDGED_SHARE_MAX:.0%} may be"
            found.append(Violation(", ".join(result.unknown[:3]), words))
        judgements.append(Judgement(result.name, result.promise, result.verdict, judged, found, result.unknown))
    return judgements


def _merging(course: Course) -> Judgement:
    """Say whether values that merge have counted everything as their clients were told."""
    promise = "What is added on any side of a partition counts once; if its outcome is unknown, once or never."
    for added in course.added.values():
        added.forgive(token for token, asked in added.alone.items() if _is_lost(course, *asked))
    found = [Violation(key, words) for key, added in course.added.items() for words in added.violations()]
    count = sum(len(added.outcomes) for added in course.added.values())
    judged = f"{count} operations on {len(course.added)} keys" if count else ""
    return _judgement("merging", promise, judged, found)


def _transactions(course: Course) -> Judgement:
    """Say whether transactions over several keys have one order."""
    promise = "Transactions happen whole or not at all, in one order; no money is made or lost."
    judged = f"{course.transactions} transactions" if course.transactions else ""
    found = [Violation("ledger", course.disorder)] if course.disorder else []
    return _judgement("transactions", promise, judged, found)


def _agreement(course: Course) -> Judgement:
    """Say whether all replicas came to hold the same without a read."""
    promise = "After the last fault, and the last operation, all replicas of every key come to hold the same without a"
    promise += f" read, and never stand still on the way for {course.heal_s:g} s."
    found: list[Violation] = []
    for moment, healed in course.healed.items():
        found += [_differing(course.operations, moment, state) for state in healed.differing[:DIFFERING_MAX]]
        if more := healed.differing[DIFFERING_MAX:]:
            found.append(Violation(f"{more[0].key}, ...", f"{moment} the replicas of {len(more)} more keys differ"))
    judged = ", ".join(f"{healed.keys} keys {moment}: {healed.after}" for moment, healed in course.healed.items())
    return _judgement("agreement", promise, judged, found)


def _differing(operations: Sequence[Operation], moment: str, state: State) -> Violation:
    """Return a key whose replicas differ, with what they hold and the last that was done to it before."""
    words = f"{moment} its replicas do not agree by themselves: {state}"
    last = [operation for operation in operations if operation.key == state.key and not operation.is_final]
    return Violation(state.key, words, Finding("agreement", state.key, words, last[-EVIDENCE_MAX:]))


def _debts(course: Course) -> Judgement:
    """Say whether everything that was owed was paid, and everything proposed decided."""
    promise = "At rest no node owes another anything, and no proposal is left undecided."
    found = [
        Violation(words.partition(" ")[0], f"{moment} {words}")
        for moment, healed in course.healed.items()
        for words in healed.unpaid
    ]
    return _judgement("debts", promise, f"{course.nodes} nodes" if course.healed else "", found)


def _reserve(course: Course) -> Judgement:
    """Say whether full disks did what they must."""
    promise = "Below its reserve a disk takes no write, and says so; reads go on; with room again writes succeed."
    wrong = [Violation(probe.node, probe.words) for probe in course.probes if not probe.is_right]
    return _judgement("disk reserve", promise, f"{len(course.probes)} questions" if course.probes else "", wrong)


def _judgement(name: str, promise: str, judged: str, violations: list[Violation]) -> Judgement:
    verdict = "violated" if violations else "holds" if judged else "nothing to judge"
    return Judgement(name, promise, verdict, judged, violations)
