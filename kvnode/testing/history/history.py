"""`kvnode.History`: records clients, and runs the stages of a check."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final, TypeVar

from kvnode.local.fault_log import FaultLog
from kvnode.testing.checker.check import check_history
from kvnode.testing.checker.rules import Setup
from kvnode.testing.history import clients, origins, segments
from kvnode.testing.history.anomalies import Anomalies, Kind
from kvnode.testing.history.log import Call, Key, Log
from kvnode.testing.history.report import HistoryReport, Results
from kvnode.testing.history.wording import Wording, counted, listed

Client = TypeVar("Client")

KEY_CALLS_MAX: Final = 10_000
"""The number of calls in one search. Its time and memory grow with their square."""


class History:
    """Records the calls of clients and the faults of their cluster, and checks what the calls returned.

    Use one for each cluster, test or simulated seed, and record every client that writes the keys in question.

    Args:
        calls_max: The number of calls to record, each of which takes about 700 bytes. Later calls still work, and
            are reported as unchecked.
    """

    def __init__(self, *, calls_max: int = 200_000) -> None:
        if type(calls_max) is not int or calls_max < 1:
            raise ValueError(f"calls_max must be an integer of 1 or more, not {calls_max!r:.80}")
        self._log = Log(calls_max)

    def record(self, client: Client) -> Client:
        """Record all further calls of a client in this process, on all of its threads, stores and sessions.

        If another `History` has recorded the client, that one stops recording.

        Args:
            client: An asyncio or blocking client, or one of its stores. A lazy blocking client connects now.

        Returns:
            `client` itself.

        Raises:
            TypeError: `client` is not a client.
            ValueError: This history has recorded a client of another cluster.
        """
        clients.attach(client, self._log)
        return client

    def check(self) -> HistoryReport:
        """Check the calls so far. It needs no cluster, and the recording goes on.

        Returns:
            The report. A violation raises no exception until you call its `assert_passed`.
        """
        log = self._log
        calls: dict[str, list[Call]] = {}
        setups: dict[str, Setup] = {}
        excluded: dict[str, list[Key]] = defaultdict(list)
        for key in log.copy_keys():
            try:
                setups[key.name] = _setup(key, log.faults)
                calls[key.name] = origins.prepared(key, log.zero_ns)
            except origins.UncheckableError as error:
                excluded[str(error)].append(key)

        operations = [call.operation for each in calls.values() for call in origins.first_calls(each, KEY_CALLS_MAX)]
        checked = check_history(operations, setups.__getitem__)
        unknown = {name: "too many of its calls overlap or have unknown outcomes" for _, name in checked.unknown}
        for name, each in calls.items():
            if len(each) > KEY_CALLS_MAX and not segments.is_explained(each, setups[name], KEY_CALLS_MAX):
                unknown.setdefault(name, f"no order was found for its calls after the first {KEY_CALLS_MAX:,}")

        wording = Wording(list(log.faults.faults), log.zero_ns)
        violations = [
            wording.violation(finding, checker.promise, calls[finding.key])
            for checker in checked.checkers
            for finding in checker.findings
        ]
        violated = {finding.key for finding in violations}  # no setting would have prevented their anomalies
        anomalies = [
            each for name in calls if name not in violated for each in Anomalies(calls[name], setups[name]).find()
        ]
        anomalies.sort(key=lambda each: each.by.operation.call_ns)
        worded = [(each.kind, wording.anomaly(each, setups[each.by.operation.key])) for each in anomalies]
        results = Results(
            calls,
            checked.checkers,
            violations,
            stale_reads=[finding for kind, finding in worded if kind is Kind.STALE],
            lost_updates=[finding for kind, finding in worded if kind is not Kind.STALE],
            unknown={name: f"{why}; spread the calls over more keys" for name, why in unknown.items()},
            unchecked=list(_unchecked(log, excluded)),
        )
        return HistoryReport(results, wording)


def _setup(key: Key, faults: FaultLog) -> Setup:
    """Return what a key's store promises under the cluster's faults. Raises UncheckableError."""
    if key.why_unchecked:
        raise origins.UncheckableError(key.why_unchecked)
    if "power" in faults.kinds and not key.is_durable:
        raise origins.UncheckableError('a store with durability = "os" promises nothing after a power cut')
    clock_error_s = inf if "clock" in faults.kinds else key.setup.clock_error_s
    return replace(key.setup, clock_error_s=clock_error_s, extra_rules=(origins.REPLACES_EARLIER,))


def _unchecked(log: Log, excluded: Mapping[str, Sequence[Key]]) -> Iterator[str]:
    for why, keys in excluded.items():
        calls = counted(sum(len(key.calls) for key in keys), "call")
        yield f"{calls} on {counted(len(keys), 'key')} ({listed([key.name for key in keys])}): {why}."
    for why, count in log.skipped.copy().items():
        yield f"{counted(count, 'call')}: {why}."
    if not log.calls and not log.skipped:
        yield "No call was recorded: pass each client to record() before its calls."
