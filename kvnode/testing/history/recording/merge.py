"""Merges the records of all processes into the calls of each key, as they were at one moment.

That moment is the start of the check, or earlier if a process stopped recording. A call that was then in flight has an
unknown outcome, because it may have seen a write that is missing.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from kvclient.wire.values import Version, format_etag
from kvnode.faults.injections import Injection
from kvnode.testing.checker.keyed import NEVER_NS
from kvnode.testing.checker.operation import Operation
from kvnode.testing.history.recording.journal import Journal
from kvnode.testing.history.recording.log import Log
from kvnode.testing.history.recording.recorder import continue_call
from kvnode.testing.history.recording.records import (
    Entry,
    Hold,
    OtherCluster,
    Reason,
    Settings,
    Skip,
    Stop,
    full,
    shown,
)

_CLIENT: Final = re.compile(r"^client \d+")
_CHANGED: Final = Reason("settings", "the store's replicas, quorums or eviction changed during the recording")
_RESULT_FIELDS: Final = ("status", "ended_ns", "result", "saw", "is_exact", "found", "wrote", "has_expiry")
_CLOCK_LEAD_NS: Final = 1000
"""On virtual time, the log's clock runs ahead of that of the injections, by a nanosecond for each reading."""
_OWN_PROCESS: Final = ""
"""The name of the history's own process."""


@dataclass(slots=True, eq=False)
class Call:
    """One call on one key: the checker's view of it, and what the other stages need besides."""

    operation: Operation
    method: str
    """The client's method, such as "put". It is empty unless the call `is_recorded`."""
    found: bytes = b""
    """The version of the value that the call found, if it is known."""
    wrote: bytes = b""
    """The version that an acknowledged write got. Without `operation.saw_etag`, it is only an upper bound."""
    entry: Entry | None = None
    site: str = ""
    callers: tuple[int, ...] = ()

    @property
    def is_recorded(self) -> bool:
        """Whether a client has made this call. Otherwise it stands for the key's state before the recording."""
        return bool(self.method)


@dataclass(slots=True)
class Key:
    """The calls on one key, in the order in which they began."""

    name: str
    settings: Settings
    calls: list[Call] = field(default_factory=list)
    has_expiry: bool = False
    why_unchecked: Reason | None = None


@dataclass
class Recording:
    """The records of all processes, in the order in which the calls began."""

    zero_ns: int
    end_ns: int
    entries: list[Entry]
    holds: list[Hold]
    skipped: Counter[Reason]
    stop: Reason | None
    """Why the recording has ended early, unless the history's own process has ended it."""
    other_clusters: set[str]
    has_unrecorded_client: bool
    """Whether a process has noted that it cannot record its client."""
    has_unrecorded_write: bool
    """Whether a node has got a write from a client that is not recorded, since the first recorded call."""
    injections: list[Injection] = field(default_factory=list)

    def keys(self) -> dict[str, Key]:
        """Return the keys by the `name` of their entries."""
        keys: dict[str, Key] = {}
        for entry in self.entries:
            key = keys.get(entry.name) or keys.setdefault(entry.name, Key(shown(entry.name), entry.settings))
            key.calls.append(call_of(entry, key.name))
            key.has_expiry |= entry.has_expiry
            key.why_unchecked = entry.excluded or key.why_unchecked
            if entry.settings != key.settings:
                key.why_unchecked = key.why_unchecked or _CHANGED
        return keys


def call_of(entry: Entry, key: str) -> Call:
    """Convert an entry on the key that a report names `key`."""
    operation = Operation(
        entry.number,
        entry.origin.callers[0],
        entry.f,
        key,
        entry.value,
        entry.etag,
        entry.mode,
        entry.call_ns,
        return_ns=None if entry.status == "info" else entry.ended_ns,
        status=entry.status,
        result=entry.result,
        saw=entry.saw,
        saw_etag=(format_etag(Version(entry.wrote or entry.found)) or None) if entry.is_exact else None,
        ttl_ms=entry.ttl_ms,
        error=entry.error,
        client=entry.client,
        session=entry.session,
        max_age_ms=entry.max_age_ms,
        copies=entry.copies,
        may_be_intent=entry.may_be_intent,
    )
    return Call(operation, entry.method, entry.found, entry.wrote, entry, entry.origin.site, entry.origin.callers)


@dataclass
class _Collected:
    """What the processes have recorded, before it is cut and put in order."""

    latest: dict[tuple[str, int], Entry | Hold]
    """The last state of each record, by the name of its process and its number."""
    stops: list[Stop]
    skipped: Counter[Reason]
    other_clusters: set[str]
    has_unrecorded_client: bool = False

    def add_journal(self, journal: Journal) -> None:
        """Add what the other processes have written."""
        for writer, record in journal.records():
            match record:
                case Skip(reason):
                    self.skipped[reason] += 1
                case Stop():
                    self.stops.append(record)
                case OtherCluster(addresses):
                    self.other_clusters.add(addresses)
                case _:
                    self.latest[writer, record.number] = record
        cluster = set(journal.addresses())
        for note in journal.notes():
            if note and cluster and cluster.isdisjoint(note):
                self.other_clusters.add(",".join(note))
            else:
                self.has_unrecorded_client = True


def merged(log: Log) -> Recording:
    """Return what all processes have recorded so far. They may go on meanwhile."""
    with log.lock:
        now_ns = log.now_ns()
        collected = _Collected(
            latest={(_OWN_PROCESS, record.number): copy(record) for record in log.records},
            stops=[log.stopped] if log.stopped else [],
            skipped=log.skipped.copy(),
            other_clusters=set(log.other_clusters),
        )
    if journal := log.journal:
        collected.add_journal(journal)

    records = [(writer, record) for (writer, _), record in collected.latest.items()]
    records.sort(key=lambda each: _began(each[1]))
    stop = _first_stop(log, records, collected.stops)
    end_ns = min(now_ns, stop.at_ns if stop else NEVER_NS)
    kept = [(writer, record) for writer, record in records if _began(record) < end_ns]
    if stop and len(kept) < len(records):
        collected.skipped[stop.reason] += len(records) - len(kept)

    _renumber(kept, log.clients)
    entries = _joining_retries(_as_of(record, end_ns) for _, record in kept if isinstance(record, Entry))
    zero_ns = min(log.zero_ns, entries[0].call_ns - 1) if entries else log.zero_ns
    first_call_ns = entries[0].call_ns if entries else zero_ns
    return Recording(
        zero_ns,
        end_ns,
        entries,
        holds=[record for _, record in kept if isinstance(record, Hold)],
        skipped=collected.skipped,
        # A client that another history has taken over may never be used again. A worker does not count its later calls.
        stop=stop.reason if stop and stop is not log.stopped else None,
        other_clusters=collected.other_clusters,
        has_unrecorded_client=collected.has_unrecorded_client,
        has_unrecorded_write=_last_unrecorded_write_ns(log) > first_call_ns,
        injections=[each for each in log.faults.all_injections() if each.at_ns >= zero_ns - _CLOCK_LEAD_NS],
    )


def _first_stop(log: Log, records: list[tuple[str, Entry | Hold]], stops: list[Stop]) -> Stop | None:
    """Return when a process first stopped recording, or when the calls of all together exceeded the limit."""
    # The final reads have an allowance of their own, so that they cannot fill the history.
    counted = [record for writer, record in records if writer != _OWN_PROCESS or not log.is_in_final_reads]
    if len(counted) > log.calls_max:
        stops = [*stops, Stop(_began(counted[log.calls_max]), full(log.calls_max))]
    return min(stops, key=lambda each: each.at_ns, default=None)


def _last_unrecorded_write_ns(log: Log) -> int:
    writes = log.faults.last_writes_ns()  # first, because a client is noted before it writes
    with log.lock:
        recorded = {*log.client_ids, *(log.journal.clients() if log.journal else ())} - {""}
    return max([log.missed_write_ns, *(at_ns for client, at_ns in writes.items() if client not in recorded)])


def _began(record: Entry | Hold) -> int:
    return record.call_ns if isinstance(record, Entry) else record.granted_ns


def _renumber(records: list[tuple[str, Entry | Hold]], own_clients: int) -> None:
    """Make the numbers of calls, callers, transactions and clients unique across processes."""
    callers: dict[tuple[str, int], int] = defaultdict(count(1).__next__)
    transactions: dict[tuple[str, int], int] = defaultdict(count(1).__next__)
    clients: dict[tuple[str, str], int] = defaultdict(count(own_clients + 1).__next__)

    def renamed(writer: str, text: str) -> str:
        found = None if writer == _OWN_PROCESS else _CLIENT.match(text)
        return text if found is None else f"client {clients[writer, found[0]]}{text[found.end() :]}"

    for number, (writer, record) in enumerate(records, 1):
        path = tuple(callers[writer, each] * (1 if each > 0 else -1) for each in record.origin.callers)
        record.number = number
        record.origin = record.origin._replace(callers=path)
        record.client = renamed(writer, record.client)
        if isinstance(record, Entry):
            record.session = renamed(writer, record.session)
            record.transaction = record.transaction and transactions[writer, record.transaction]


def _as_of(entry: Entry, at_ns: int) -> Entry:
    """Return `entry`, after erasing its outcome if that was not yet known at `at_ns`."""
    if entry.ended_ns is not None and entry.ended_ns > at_ns:
        entry.status = "info"
        entry.ended_ns = None
        entry.error = ""
        entry.result = True
        entry.saw = None
        entry.is_exact = False
        entry.found = b""
        entry.wrote = b""
    return entry


def _joining_retries(entries: Iterable[Entry]) -> list[Entry]:
    """Make one call of those that different processes have made under one operation id."""
    joined: list[Entry] = []
    named: dict[tuple[str, str], Entry] = {}
    for entry in entries:
        first = entry
        if entry.operation_id and entry.status != "fail":
            first = named.setdefault((entry.name, entry.operation_id), entry)
        if first is entry:
            joined.append(entry)
            continue
        continue_call(first, entry)
        if first.status == "info" and entry.status == "ok":
            for name in _RESULT_FIELDS:
                setattr(first, name, getattr(entry, name))
    return joined
