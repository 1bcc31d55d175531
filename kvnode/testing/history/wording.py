"""Describes violations and anomalies in sentences: the calls, their times, the faults, and the remedy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvnode.local.fault_log import FAULTS_MAX, Fault
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import Setup
from kvnode.testing.history.anomalies import Anomaly, Kind
from kvnode.testing.history.log import Call
from kvnode.testing.history.origins import plain, shows_state

NAMED_MAX: Final = 5
"""The number of calls, faults or keys that one sentence names."""


def counted(count: int, noun: str) -> str:
    """Return text such as "1 key" or "1,200 keys"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(texts: Sequence[str], separator: str = ", ") -> str:
    """Join the first few of `texts`, and count the others."""
    more = f" and {len(texts) - NAMED_MAX:,} more" if len(texts) > NAMED_MAX else ""
    return separator.join(texts[:NAMED_MAX]) + more


class Wording:
    """Writes the sentences of one report. Times count from `zero_ns`."""

    def __init__(self, faults: Sequence[Fault], zero_ns: int) -> None:
        self._faults, self.zero_ns = faults, zero_ns

    def faults_during(self, operations: Sequence[Operation]) -> list[Fault]:
        """Return the faults between the first and the last of `operations`."""
        began_ns = min(each.call_ns for each in operations)
        ended_ns = max(each.return_ns or each.call_ns for each in operations)
        return [fault for fault in self._faults if fault.began_ns < ended_ns and fault.ended_ns > began_ns]

    def violation(self, finding: Finding, promise: str, calls: Sequence[Call]) -> Finding:
        """Reword a finding of the checker about the key that has `calls`."""
        indexes = {operation.index for operation in finding.evidence}
        story = listed([self._event(call) for call in calls if call.operation.index in indexes], "; ")
        text = f'These calls break the promise "{promise[:-1]}": {story}. {self._faults_text(finding.evidence)}'
        return Finding("Violation", finding.key, text, finding.evidence)

    def anomaly(self, anomaly: Anomaly, setup: Setup) -> Finding:
        """Describe a stale read or a lost update."""
        kind, missed, by, basis = anomaly
        if kind is Kind.STALE:
            story = f"{self._event(by)}, although {self._event(missed)}"
        elif kind is Kind.IGNORED:
            story = f"{self._event(missed)}, but {self._event(by)} on the basis of an older value"
        elif kind is Kind.OUTRANKED:
            story = f"{self._event(missed)}, but lost to an earlier value: {self._event(by)}"
        else:
            assert basis is not None
            story = f"{self._event(missed)}, but was overwritten unseen: {self._event(basis)}, and {self._event(by)}"
        faults = self._faults_text([missed.operation, by.operation])
        text = f"{story[0].upper()}{story[1:]}. {faults} To prevent it, {_remedy(anomaly, setup)}."
        evidence = [call.operation for call in (missed, by, basis) if call is not None and call.method]
        return Finding("Stale read" if kind is Kind.STALE else "Lost update", by.operation.key, text, evidence)

    def _event(self, call: Call) -> str:
        """Return a clause such as "client 1's put of 4 (w=1) was acknowledged at 0.120 s"."""
        operation = call.operation
        if not call.method:
            return f"the key held {plain(operation.value)} before the recording"
        value = "" if operation.value is None else f" of {plain(operation.value)}"
        subject = f"{operation.client or 'a client'}'s {call.method}{value} ({_level(operation)})"
        return f"{subject} {_outcome(operation)} at {self._time(operation.return_ns or operation.call_ns)}"

    def _faults_text(self, operations: Sequence[Operation]) -> str:
        texts = [
            f"{fault.text} from {self._time(fault.began_ns)}"
            + (f" to {self._time(fault.ended_ns)}" if isinstance(fault.ended_ns, int) else " on")
            for fault in self.faults_during(operations)
        ]
        kept = f" (only the last {FAULTS_MAX:,} are kept)" if len(self._faults) == FAULTS_MAX else ""
        return f"Faults{kept}: {listed(texts) or 'none recorded'}."

    def _time(self, at_ns: int) -> str:
        return f"{(at_ns - self.zero_ns) / 1e9:z.3f} s"


def _is_cached(operation: Operation) -> bool:
    return operation.is_read and (operation.max_age_ms > 0 or operation.copies == 0)


def _level(operation: Operation) -> str:
    if operation.is_strong:
        return "strong"
    if _is_cached(operation):
        return "cached"
    if operation.session:
        return "session"
    return f"r={operation.copies}" if operation.is_read else f"w={operation.copies or 'any'}"


def _outcome(operation: Operation) -> str:
    if not operation.is_ok:
        return "was reported as not applied" if operation.status == "fail" else "has an unknown outcome, and began"
    if not operation.result:
        return f"was refused, having found {plain(operation.saw)},"
    if operation.f == "exists":
        return "found the key" if operation.saw else "found nothing"
    if operation.f == "update":
        return f"replaced {plain(operation.saw)}"
    return f"returned {plain(operation.saw)}" if shows_state(operation) or operation.f == "incr" else "was acknowledged"


def _remedy(anomaly: Anomaly, setup: Setup) -> str:
    """Return the cheapest setting under which a rule of the checker forbids the anomaly."""
    missed, by = anomaly.missed.operation, anomaly.by.operation
    majority = setup.replicas // 2 + 1
    if anomaly.kind is Kind.OVERWRITTEN:
        return "change the key only with update(), or with puts that have etag="
    if by.max_age_ms and not by.session and missed.is_strong:
        return "pass max_age=0"
    is_minority = not missed.is_strong and (missed.copies or 0) < majority
    if not missed.may_change or (setup.q1, setup.q2) != (majority, majority):
        # A quorum read can return a write that is still spreading, and majorities need not meet other Paxos quorums.
        remedy = 'read and write with consistency="strong"'
    elif anomaly.kind is not Kind.STALE or by.is_strong:
        remedy = f'write with w={majority} or consistency="quorum"'
    elif is_minority and not by.session:
        remedy = f'use w={majority} and r={majority}, or consistency="quorum"'
    else:
        remedy = f'read {"and write " if is_minority else ""}with consistency="quorum"'
    return f"pass max_age=0, and {remedy}" if _is_cached(by) else remedy
