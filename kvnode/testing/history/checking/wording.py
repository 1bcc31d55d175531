"""Describes violations and anomalies: the calls, their times, the faults, and the remedy."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvnode.faults.fault_log import FAULTS_MAX, Fault
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.rules import Setup
from kvnode.testing.history.checking import locks
from kvnode.testing.history.checking.anomalies import Anomaly, Kind
from kvnode.testing.history.checking.findings import Finding
from kvnode.testing.history.checking.origins import shows_state
from kvnode.testing.history.checking.pairing import is_anonymous
from kvnode.testing.history.recording.merge import Call
from kvnode.testing.history.recording.values import readable

NAMED_MAX: Final = 5
"""The number of faults or keys that one message names."""
CALLS_NAMED_MAX: Final = 8
_LOCK_METHODS: Final = (locks.HOLD, locks.ACQUIRE)


def counted(count: int, noun: str) -> str:
    """Return text such as "1 key" or "1,200 keys"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(texts: Sequence[str], separator: str = ", ", most: int = NAMED_MAX) -> str:
    """Join the first few of `texts`, and count the others."""
    more = f" and {len(texts) - most:,} more" if len(texts) > most else ""
    return separator.join(texts[:most]) + more


def repeats(group: Sequence[Finding]) -> str:
    """Return a message on the findings of a group after its first, or nothing."""
    keys = list(dict.fromkeys(finding.key for finding in group[1:]))
    return f"The same lines have {len(group) - 1:,} more, on {listed(keys)}." if keys else ""


class Wording:
    """Writes the messages of one report. Times count from `zero_ns`."""

    def __init__(self, faults: Sequence[Fault], zero_ns: int) -> None:
        self.faults = faults
        self.zero_ns = zero_ns

    def faults_during(self, operations: Sequence[Operation]) -> list[Fault]:
        """Return the faults between the first and the last of `operations`."""
        began_ns = min(each.call_ns for each in operations)
        ended_ns = max(each.return_ns or each.call_ns for each in operations)
        return [fault for fault in self.faults if fault.began_ns < ended_ns and fault.ended_ns > began_ns]

    def violation(self, promise: str, calls: Sequence[Call]) -> Finding:
        """Describe calls that together break a promise."""
        evidence = [call.operation for call in calls]
        has_several_keys = len({operation.key for operation in evidence}) > 1
        story = listed([self._event(call, with_key=has_several_keys) for call in calls], "; ", CALLS_NAMED_MAX)
        text = f'These calls break the promise "{promise[:-1]}": {story}. {self._faults_text(evidence)}'
        return Finding(evidence[0].key, text, calls, cause=(promise, *sorted({call.site for call in calls})))

    def anomaly(self, anomaly: Anomaly, setup: Setup) -> Finding:
        """Describe a stale read or a lost update."""
        kind, missed, by, basis, _ = anomaly
        lines = missed.site, by.site
        if kind is Kind.STALE:
            story = f"{self._event(by)}, although {self._event(missed)}"
        elif kind is Kind.IGNORED:
            story = f"{self._event(missed)}, but {self._event(by)} on the basis of an older value"
        elif kind is Kind.OUTRANKED:
            story = f"{self._event(missed)}, but lost to an earlier value: {self._event(by)}"
        else:
            assert basis is not None
            lines = basis.site, by.site  # the race is the same whichever write it loses
            story = f"{self._event(missed)}, but was overwritten unseen: {self._event(basis)}, and {self._event(by)}"
        faults = self._faults_text([missed.operation, by.operation])
        doubt = _doubt(anomaly)
        story = f"Possible lost update: {story}. {doubt}" if doubt else f"{story[0].upper()}{story[1:]}."
        text = f"{story} {faults} To prevent it, {_remedy(anomaly, setup)}."
        calls = [call for call in (missed, by, basis) if call and call.is_recorded]
        return Finding(by.operation.key, text, calls, cause=(kind.name, *lines), is_possible=bool(doubt))

    def unfenced_write(self, lease: Call, write: Call) -> Finding:
        """Describe a write that began after its caller had lost a lock."""
        story = f"{self._event(write)}, although {self._event(lease, with_key=True)}, and then lost it"
        faults = self._faults_text([lease.operation, write.operation])
        remedy = "To prevent it, write with transact() or atomically(), and pass lease=."
        if write.operation.f == "update" or write.operation.etag is not None:
            remedy += " If this write only notes that its token was rejected, use a key of its own, or exempt this one."
        text = f"{story[0].upper()}{story[1:]}. {faults} {remedy}"
        return Finding(write.operation.key, text, [lease, write], cause=(lease.site, write.site))

    def _event(self, call: Call, *, with_key: bool = False) -> str:
        """Return a clause such as "client 1's put of 4 (w=1, shop.py:12) was acknowledged at 0.120 s"."""
        operation = call.operation
        client = call.operation.client or "a client"
        if not call.is_recorded:
            return f"the key held {readable(operation.value)} before the recording"
        began = self.time(operation.call_ns)
        ended = self.time(operation.return_ns or operation.call_ns)
        if call.method in _LOCK_METHODS:
            lock = f"the lock {operation.key}" if with_key else "the lock"
            details = ", ".join(filter(None, (f"token {operation.value}", line_of(call))))
            if call.method == locks.ACQUIRE:
                return f"{client} acquired {lock} ({details}) at {ended}"
            return f"{client} held {lock} ({details}) from {began} to {ended}"
        key = f" on {operation.key}" if with_key else ""
        details = ", ".join(filter(None, (level(operation), line_of(call))))
        return f"{client}'s {request(call)}{key} ({details}) {outcome(call)} at {ended}"

    def _faults_text(self, operations: Sequence[Operation]) -> str:
        texts = [
            f"{fault.text} from {self.time(fault.began_ns)}"
            + (f" to {self.time(fault.ended_ns)}" if isinstance(fault.ended_ns, int) else " on")
            for fault in self.faults_during(operations)
        ]
        kept = f" (only the last {FAULTS_MAX:,} are kept)" if len(self.faults) == FAULTS_MAX else ""
        return f"Faults{kept}: {listed(texts) or 'none recorded'}."

    def time(self, at_ns: int) -> str:
        """Return a moment as the seconds since the start of the recording."""
        return f"{(at_ns - self.zero_ns) / 1e9:z.3f} s"


def line_of(call: Call) -> str:
    """Return the file and line of a call, relative to the current directory if the file lies below it."""
    with suppress(OSError):
        return call.site.removeprefix(os.getcwd().rstrip(os.sep) + os.sep)
    return call.site


def request(call: Call) -> str:
    """Return text such as "put of 4"."""
    value = call.operation.value
    if call.method in _LOCK_METHODS:
        return f"lock with token {value}"
    name = call.method
    if name in ("transact", "atomically"):
        name = "transactional " + {"delete": "delete", "exists": "check"}.get(call.operation.f, "put")
    return name if value is None or call.operation.is_read else f"{name} of {readable(value)}"


def _is_cached(operation: Operation) -> bool:
    return operation.is_read and (operation.max_age_ms > 0 or operation.copies == 0)


def level(operation: Operation) -> str:
    """Return the consistency level of a call."""
    if operation.is_strong:
        return "strong"
    if _is_cached(operation):
        return "cached"
    if operation.session:
        return "session"
    return f"r={operation.copies}" if operation.is_read else f"w={operation.copies or 'any'}"


def outcome(call: Call) -> str:
    """Return what a call returned, as words that " at" and a time can follow."""
    operation = call.operation
    if operation.is_ok and call.entry and call.entry.status == "info":
        return "had no reply, but its transaction was seen"
    if not operation.is_ok:
        return "was reported as not applied" if operation.status == "fail" else "has an unknown outcome, and began"
    if not operation.result:
        return f"was refused, having found {readable(operation.saw)},"
    if operation.f == "exists":
        return "found the key" if operation.saw else "found nothing"
    if operation.f == "update":
        return f"replaced {readable(operation.saw)}"
    if shows_state(operation) or operation.f == "incr":
        return f"returned {readable(operation.saw)}"
    return "was acknowledged"


def _doubt(anomaly: Anomaly) -> str:
    """Return why a correct program can make the same calls, or nothing."""
    if anomaly.kind is not Kind.OVERWRITTEN:
        return ""
    if anomaly.by.operation.f == "delete":
        return "That is correct if the key had to go whatever it held, as in a logout."
    if is_anonymous(anomaly.by):
        return "That is a race only if the writer had read the key, but these callers cannot be told apart."
    if anomaly.may_be_reset:
        return "That is correct if the write is a reset, which does not depend on what the other client read."
    return ""


def _remedy(anomaly: Anomaly, setup: Setup) -> str:
    """Return the cheapest setting under which a rule of the checker forbids the anomaly."""
    missed = anomaly.missed.operation
    by = anomaly.by.operation
    majority = setup.replicas // 2 + 1
    if anomaly.kind is Kind.OVERWRITTEN:
        if is_anonymous(anomaly.by):
            return "send the read's ETag with the change"
        return "change the key only with update(), or with a condition such as etag= or create=True"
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
