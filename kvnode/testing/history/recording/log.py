"""The records that one process makes for one history. Any thread may add to them.

A call's outcome is unknown until it has ended, so a cancelled call or a killed program needs no further record.
"""

from __future__ import annotations

import os
from _thread import RLock
from collections import Counter
from collections.abc import Sequence
from typing import Final

from kvclient import recording
from kvclient.internal import runtime
from kvnode.faults import fault_log
from kvnode.faults.fault_log import FaultLog
from kvnode.testing.history.recording.gateway_callers import GatewayCallers
from kvnode.testing.history.recording.journal import Journal
from kvnode.testing.history.recording.records import Entry, Hold, OtherCluster, Reason, Record, Skip, Stop, full
from kvnode.util import current_request

OTHER_CLUSTERS_MAX: Final = 100


class Log:
    """Keeps the records of the history's own process in memory."""

    def __init__(self, calls_max: int) -> None:
        self.calls_max = calls_max
        self.process = os.getpid()
        self._cluster: FaultLog | str | None = None
        """What identifies the first client's cluster: the log of a test cluster's faults, or else its name."""
        self._addresses: Sequence[str] = ()
        self.lock = RLock()  # the native one, because gevent's cannot be shared with a blocking client's thread
        self.faults = FaultLog()
        self.zero_ns = self.now_ns()
        self.journal: Journal | None = None
        self.records: list[Entry | Hold] = []
        self.by_operation_id: dict[tuple[str, str], Entry] = {}
        """The calls that may be retried, by key and operation id."""
        self.calls = self.clients = self.transactions = 0
        self.client_ids: set[str] = set()
        self.missed_write_ns = 0
        """The time of the last write that one of these clients made before it was recorded."""
        self.skipped: Counter[Reason] = Counter()
        self.other_clusters: set[str] = set()
        self.stopped: Stop | None = None
        self.is_in_final_reads = False
        """Whether further calls are the final reads of `kvnode chaos`, rather than the program's."""

    def now_ns(self) -> int:
        """Return the time by the clock of the cluster's faults."""
        return self.faults.now_ns()

    def add_client(self, cluster: str, addresses: Sequence[str], client_id: str) -> str:
        """Return the name of a further client. Raises ValueError if it belongs to another cluster than the first."""
        faults = self._find_faults(addresses)
        with self.lock:
            if self._cluster is None:
                self._cluster = faults or cluster
                self._addresses = addresses
                self._claim_cluster()
                self.faults = faults or self.faults
                if not self.is_in_final_reads and (self.journal is None or self.journal.is_empty):
                    self.zero_ns = self.now_ns()
            elif self._cluster != (faults or cluster):
                raise ValueError("this History has recorded another cluster: create one for each cluster, test or seed")
            self._note_client(client_id)
            if self.is_in_final_reads:
                return "kvnode chaos"
            self.clients += 1
            return f"client {self.clients}"

    def _note_client(self, client_id: str) -> None:
        if client_id not in self.client_ids:
            self.client_ids.add(client_id)
            self.missed_write_ns = max(self.missed_write_ns, self.faults.last_writes_ns().get(client_id, 0))

    def _find_faults(self, addresses: Sequence[str]) -> FaultLog | None:
        return fault_log.find(addresses)

    def _claim_cluster(self) -> None:
        if self.journal is not None and self._addresses:
            self.journal.claim(self._addresses)

    def share(self) -> Journal:
        """Return the journal for the records of other processes."""
        with self.lock:
            if self.journal is None:
                self.journal = Journal.create(self.calls_max)
                self._claim_cluster()
            return self.journal

    def admit_call(self) -> bool:
        """Return whether a further call is recorded. If it is not, count it as skipped."""
        if self.calls >= self.calls_max:
            self.stop(full(self.calls_max))
        if self.stopped:
            self.skip(self.stopped.reason)
        return not self.stopped

    def add(self, record: Entry | Hold) -> None:
        """Keep a new record."""
        self.calls += 1
        self.records.append(record)

    def save(self, record: Record) -> None:
        """Publish a change of a record, which in memory needs no work."""

    def stop(self, reason: Reason) -> None:
        """Record no further calls."""
        with self.lock:
            self.stopped = self.stopped or Stop(self.now_ns(), reason)

    def skip(self, reason: Reason) -> None:
        """Count a call that cannot be checked."""
        with self.lock:
            self.skipped[reason] += 1
            self.save(Skip(reason))

    def add_other_cluster(self, addresses: str) -> None:
        """Note that the program has connected to another cluster."""
        with self.lock:
            if addresses not in self.other_clusters and len(self.other_clusters) < OTHER_CLUSTERS_MAX:
                self.other_clusters.add(addresses)
                self.save(OtherCluster(addresses))


class WorkerLog(Log):
    """Writes the records of any other process to the history's journal."""

    journal: Journal

    def __init__(self, journal: Journal) -> None:
        super().__init__(journal.calls_max)
        self.journal = journal
        self._gateway_callers = GatewayCallers(journal.add_caller)

    def now_ns(self) -> int:
        """Return the time of a real cluster. Its calls take time, so this needs no lock that makes it increase."""
        return round(runtime.monotonic_s() * 1e9)

    def _note_client(self, client_id: str) -> None:
        self.journal.add_client(client_id)

    def _find_faults(self, addresses: Sequence[str]) -> None:
        """Find none. After a fork, the log of faults is an outdated copy whose lock may be held."""

    def add(self, record: Entry | Hold) -> None:
        """Write a new record."""
        self.calls += 1
        if request := current_request.served.get():
            self._gateway_callers.note(request.peer)  # first, because a record starts the duration of `kvnode chaos`
        self.save(record)

    def save(self, record: Record) -> None:
        """Write a record as it is now."""
        if not self.stopped and not self._write(record):
            self.stop(full(self.calls_max))

    def stop(self, reason: Reason) -> None:
        """Record no further calls, and tell the history from when."""
        with self.lock:
            if not self.stopped:
                self.stopped = Stop(self.now_ns(), reason)
                self._write(self.stopped)

    def _write(self, record: Record) -> bool:
        try:
            return self.journal.append(record)
        except OSError, ValueError:  # the program's call must not fail for this
            recording.leave_note(self.journal.directory, ())  # an empty file fits on a full disk
            return False
