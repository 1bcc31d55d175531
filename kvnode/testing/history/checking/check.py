"""Checks a recording for `History.check`: first for broken promises, then for anomalies and the cost of each fault.

A *violation* is a promise that kvnode has broken. An *anomaly* is a stale read, a lost update or an unfenced write that
the chosen consistency level allows.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from time import perf_counter
from typing import Final, NamedTuple

from kvnode.faults.fault_log import FaultLog
from kvnode.testing.checker import report as checker
from kvnode.testing.checker.check import check_history
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.rules import Setup
from kvnode.testing.history.checking import fencing, locks, origins, segments, transactions
from kvnode.testing.history.checking.anomalies import Anomalies, Kind
from kvnode.testing.history.checking.costs import Cost, costs, faults_of, last_event_ns, outages
from kvnode.testing.history.checking.findings import Finding
from kvnode.testing.history.checking.wording import Wording, counted, listed
from kvnode.testing.history.recording.merge import Call, Key, Recording
from kvnode.testing.history.recording.records import Hold, Reason, shown

KEY_CALLS_MAX: Final = 10_000
"""The number of calls in one search. Its time and memory grow with their square."""
_NOT_DURABLE: Final = Reason("settings", 'a store with durability = "os" promises nothing after a power cut')
_UNRECORDED_WRITE: Final = Reason(
    "unrecorded",
    "A client that is not recorded has written to the cluster: pass it to record(), or connect it during the recording"
    " with this release of kvnode.",
)


@dataclass(frozen=True)
class Results:
    """What a check has found."""

    recording: Recording
    wording: Wording
    calls: Mapping[str, Sequence[Call]]
    """The calls of each key that could be checked."""
    checkers: Sequence[checker.CheckerResult]
    violations: Sequence[Finding]
    stale_reads: Sequence[Finding]
    lost_updates: Sequence[Finding]
    unfenced_writes: Sequence[Finding]
    unknown: Mapping[str, str]
    """The keys that exhausted a budget, each with the remedy."""
    unchecked: Sequence[Reason]
    healthy: Cost
    faults: Sequence[Cost]
    outages: Sequence[Cost]
    """Like `faults`, but those that overlap are one."""


def check(recording: Recording, faults: FaultLog, exempt: Collection[str], *, is_of_all_clients: bool) -> Results:
    """Check a recording. The stores and prefixes in `exempt` get no anomalies.

    Unless the recording `is_of_all_clients`, the test has chosen some, and the others may well write other keys.
    """
    keys = recording.keys()
    calls, setups, excluded = _prepare(keys.values(), faults, recording.zero_ns)

    fault_list = list(faults.faults)
    wording = Wording(fault_list, recording.zero_ns)
    promises = _Promises(transactions.with_seen_commits(calls), setups, wording)
    promises.check_keys()
    leases = promises.check_locks(recording.holds, keys, has_wrong_clocks="clock" in faults.kinds)
    promises.check_transactions(leases)

    unchecked = list(_unchecked(recording, excluded))
    # No setting would have prevented the anomalies of a violated key.
    skipped = {finding.key for finding in promises.violations}
    skipped |= {shown(name) for name in keys if _is_exempt(name, exempt)}
    is_writer_reported = recording.has_unrecorded_client or origins.FOREIGN in excluded
    if recording.has_unrecorded_write and not is_writer_reported and (is_of_all_clients or promises.violations):
        unchecked.append(_UNRECORDED_WRITE)
    if promises.violations and (recording.has_unrecorded_write or is_writer_reported):
        # A delete or an increment leaves no trace of its writer, so that client can explain any of them.
        unchecked.append(promises.withdraw_violations())

    anomalies = [each for name in calls if name not in skipped for each in Anomalies(calls[name], setups[name]).find()]
    anomalies.sort(key=lambda each: each.by.operation.call_ns)
    worded = [(each.kind, wording.anomaly(each, setups[each.by.operation.key])) for each in anomalies]
    unfenced = fencing.unfenced_writes(recording, lambda name: not _is_exempt(name, exempt))
    during = faults_of(recording, fault_list)
    end_ns = last_event_ns(recording, during)
    healthy, fault_costs = costs(recording, during, end_ns)
    _, outage_costs = costs(recording, outages(during), end_ns)
    return Results(
        recording,
        wording,
        calls,
        promises.checkers,
        promises.violations,
        stale_reads=[finding for kind, finding in worded if kind is Kind.STALE],
        lost_updates=[finding for kind, finding in worded if kind is not Kind.STALE],
        unfenced_writes=[wording.unfenced_write(locks.held(hold), write) for hold, write in unfenced],
        unknown={name: f"{why}; spread the calls over more keys" for name, why in promises.unknown.items()},
        unchecked=unchecked,
        healthy=healthy,
        faults=fault_costs,
        outages=outage_costs,
    )


class _Prepared(NamedTuple):
    """The keys of a recording, as the checker needs them."""

    calls: dict[str, Sequence[Call]]
    setups: dict[str, Setup]
    excluded: dict[Reason, list[Key]]
    """The keys that cannot be checked, by the reason."""


def _prepare(keys: Iterable[Key], faults: FaultLog, zero_ns: int) -> _Prepared:
    prepared = _Prepared(calls={}, setups={}, excluded=defaultdict(list))
    for key in keys:
        try:
            prepared.setups[key.name] = _setup(key, faults)
            prepared.calls[key.name] = origins.prepared(key, zero_ns)
        except origins.UncheckableError as error:
            prepared.excluded[error.reason].append(key)
    return prepared


class _Promises:
    """The checks for violations: of each key, of each lock, and across keys."""

    def __init__(self, calls: Mapping[str, Sequence[Call]], setups: Mapping[str, Setup], wording: Wording) -> None:
        self._calls = calls
        self._setups = setups
        self._wording = wording
        self.checkers: list[checker.CheckerResult] = []
        self.violations: list[Finding] = []
        self.unknown: dict[str, str] = {}

    def check_keys(self) -> None:
        calls = self._calls
        setups = self._setups
        operations = [call.operation for each in calls.values() for call in origins.first_calls(each, KEY_CALLS_MAX)]
        checked = check_history(operations, setups.__getitem__)
        self.checkers += checked.checkers
        self.unknown = {name: "too many of its calls overlap or have unknown outcomes" for _, name in checked.unknown}
        for name, each in calls.items():
            if len(each) > KEY_CALLS_MAX and not segments.is_explained(each, setups[name], KEY_CALLS_MAX):
                self.unknown.setdefault(name, f"no order was found for its calls after the first {KEY_CALLS_MAX:,}")
        for result in checked.checkers:
            for finding in result.findings:
                indexes = {operation.index for operation in finding.evidence}
                evidence = [call for call in calls[finding.key] if call.operation.index in indexes]
                self.violations.append(self._wording.violation(result.promise, evidence))

    def check_locks(
        self, holds: Sequence[Hold], keys: Mapping[str, Key], *, has_wrong_clocks: bool
    ) -> dict[str, list[tuple[Hold, Call]]]:
        """Check each lock, and return the acquisitions of those that are correct."""
        by_name: dict[str, list[Hold]] = defaultdict(list)
        for hold in holds:
            if shown(hold.name) in self._calls:
                by_name[hold.name].append(hold)
        results = {name: checker.CheckerResult(name, text, len(by_name)) for name, text in locks.PROMISES.items()}
        self.checkers += results.values()
        correct = {}
        for name, each in by_name.items():
            if found := locks.violation(each, may_overlap=has_wrong_clocks or locks.is_disturbed(keys[name])):
                promise, evidence = found
                self._add(results[promise], evidence)
            else:
                correct[name] = [(hold, locks.acquisition(hold)) for hold in each]
        return correct

    def check_transactions(self, leases: Mapping[str, Sequence[tuple[Hold, Call]]]) -> None:
        started_s = perf_counter()
        violated = {finding.key for finding in self.violations}
        calls = {name: self._calls[name] for name in transactions.keys_of(self._calls) if name not in violated}
        result = checker.CheckerResult(transactions.NAME, transactions.PROMISE, len(calls))
        self.checkers.append(result)
        if cycle := transactions.find_cycle(calls, self._setups, leases):
            self._add(result, cycle)
        result.elapsed_s = perf_counter() - started_s

    def withdraw_violations(self) -> Reason:
        """Count the violated keys as unknown, because a client is not recorded. Return the reason for the report."""
        names = listed(list(dict.fromkeys(finding.key for finding in self.violations)))
        self.violations = []
        for result in self.checkers:
            result.unknown += [finding.key for finding in result.findings]
            result.findings = []
        text = f"The calls on {names} contradict a guarantee, unless the client that is not recorded has changed them."
        return Reason("unrecorded", text)

    def _add(self, result: checker.CheckerResult, calls: Sequence[Call]) -> None:
        finding = self._wording.violation(result.promise, calls)
        self.violations.append(finding)
        result.findings.append(checker.Finding(result.name, finding.key, finding.message, ()))


def _setup(key: Key, faults: FaultLog) -> Setup:
    """Return what a key's store promises under the cluster's faults. Raises UncheckableError."""
    settings = key.settings
    if key.why_unchecked:
        raise origins.UncheckableError(key.why_unchecked)
    if "power" in faults.kinds and not settings.is_durable:
        raise origins.UncheckableError(_NOT_DURABLE)
    return Setup(
        settings.replicas,
        settings.q1,
        settings.q2,
        clock_error_s=inf if "clock" in faults.kinds else settings.clock_error_s,
        may_evict=_at_any_time if settings.evicts else None,
        extra_rules=(origins.REPLACES_EARLIER,),
        tries_versions_first=True,
    )


def _at_any_time(write: Operation, read: Operation) -> bool:
    return True


def _is_exempt(name: str, exempt: Collection[str]) -> bool:
    store, _, key = name.partition("\0")
    return any(each == store or (each.startswith(f"{store}/") and f"{store}/{key}".startswith(each)) for each in exempt)


def _unchecked(recording: Recording, excluded: Mapping[Reason, Sequence[Key]]) -> Iterator[Reason]:
    """Yield each reason with its message."""
    for (name, why), keys in excluded.items():
        calls = counted(sum(len(key.calls) for key in keys), "call")
        yield Reason(name, f"{calls} on {counted(len(keys), 'key')} ({listed([key.name for key in keys])}): {why}.")
    for reason, count in recording.skipped.items():
        if reason != recording.stop:
            yield Reason(reason.name, f"{counted(count, 'call')}: {reason.text}.")
    if stop := recording.stop:
        after_s = (recording.end_ns - recording.zero_ns) / 1e9
        yield Reason(stop.name, f"The calls after {after_s:.3f} s: {stop.text}.")
    if recording.has_unrecorded_client:
        text = "A process could not record its client: install the same kvnode for it, and check for a full disk."
        yield Reason("unrecorded", text)
    if recording.other_clusters:
        clusters = listed(sorted(recording.other_clusters), "; ")
        yield Reason("other_clusters", f"The program also used another cluster, which is not recorded: {clusters}.")
    made = [entry for entry in recording.entries if not entry.is_extra]
    if not recording.entries and not recording.skipped:
        text = "No call was recorded: open each client during the recording, or pass it to record() before its calls."
        yield Reason("no_evidence", text)
    elif all(entry.status != "ok" for entry in made):
        yield Reason("no_evidence", "No call on a key has a recorded result, so the history shows nothing.")
