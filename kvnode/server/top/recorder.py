"""Records the calls of each client connection, and collects them into the node's history (R264).

An ordinary call costs one increment and three comparisons, in `Meter.count`. Only these calls are recorded:

- The first call of a connection in each slot, which also queues the connection for collection.
- Some of the calls that `Statistics` has sampled, and all that it never samples, such as scans and forwarded calls.
- Calls that are large, slow or have failed, if only in their condition.

Reading the clock for each reply would add about 1% to a get. A call is therefore compared with `now_s`, the latest time
that the node has read for another purpose. That is at most one tick old, plus the lag of the event loop. A call that is
recorded anyway reads the clock, because a scan can itself be the cause of that lag.
"""

from __future__ import annotations

from typing import Any, Final, cast

from kvnode.core.client_load import BYTES_PER_LOAD, CALLS_MAX, GOLDEN, Call, Client, Sample, Tally
from kvnode.server import messages as m
from kvnode.server.net.connection import SocketLink
from kvnode.server.net.meter import LARGE_BYTES, Meter
from kvnode.server.runtime import Clock
from kvnode.server.top.calls import STATUS, WATCH, calls_in, describe, identify, scan_load, value_bytes
from kvnode.server.top.history import SLOT_MS, History

SLOW_S: Final = 0.01
"""A faster call is never listed as slow."""
METERS_PER_TICK: Final = 512
"""How many meters one tick collects, so that 10,000 connections do not delay requests."""
METERS_MAX: Final = 16_384
"""If more meters wait for the end of the slot, they are collected early."""
_FAILED: Final = m.Failed
_LIST_CLIENTS: Final = m.ListClients
_CONFLICTS: Final = frozenset((m.Conflict, m.ConflictAt, m.Fenced))
_USUAL_REPLIES: Final = frozenset((m.ItemReply, m.Applied))


class UserTotals:
    """One user's calls and bytes since the node started, for Prometheus."""

    def __init__(self) -> None:
        self.calls = 0
        self.received_bytes = 0
        self.sent_bytes = 0


class _Record:
    """The calls of one connection since it was last collected."""

    def __init__(self, meter: Meter, client: Client) -> None:
        self.meter = meter
        self.client = client
        self.tally = Tally()
        self._sampled_calls = 0
        """How many of the meter's calls the samples stand for."""
        self._latest: Sample | None = None
        """The latest sample of an ordinary call."""

    def add_ordinary(self, sample: Sample, size_bytes: int) -> None:
        """Add a sample that stands for the connection's calls since the previous one."""
        calls = self.meter.calls
        sample.load = (calls - self._sampled_calls) * (1.0 + size_bytes / BYTES_PER_LOAD)
        self._sampled_calls = calls
        # Under light load, the statistics sample every call. These gaps grow quickly to 16, and then with the calls.
        self.meter.next_sample = calls + min(1 + calls // 2, 16 + calls // 6)
        self.tally.limit_samples()  # first, because thinning replaces the samples, and `finish` adds to this one
        self.tally.samples.append(sample)
        self._latest = sample

    def add_single(self, sample: Sample, calls: int, size_bytes: int, page_load: float) -> None:
        """Add a sample that stands only for its own request, which has completed `calls` calls."""
        sample.load = calls + size_bytes / BYTES_PER_LOAD + page_load
        self._sampled_calls += calls
        self.tally.scan_load += page_load
        self.tally.limit_samples()
        self.tally.samples.append(sample)

    def add_call(self, call: Call) -> None:
        """Keep a call if it is among the connection's largest or slowest."""
        tally = self.tally
        if call.size_bytes >= LARGE_BYTES:
            tally.add_large(call)
        if call.took_s > self.meter.slow_s and call.sample.kind != WATCH:
            tally.add_slow(call)
            if len(tally.slowest) == CALLS_MAX:  # or an overload would make every call pay for a record
                self.meter.slow_s = tally.slowest[-1].took_s

    def finish(self) -> Tally:
        """Move the meter's counts into the tally, and return the tally."""
        meter = self.meter
        tally = self.tally
        tally.calls = meter.calls
        tally.received_bytes = meter.received_bytes
        tally.sent_bytes = meter.sent_bytes
        latest = self._latest
        if latest is not None:  # it also stands for the calls after it
            latest.load += meter.calls - self._sampled_calls
        meter.reset()
        return tally


class Recorder:
    """Attributes each call to the client that has sent it to this node. A forwarded call has no client here."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.now_s = 0.0
        """A recent reading of the monotonic clock. It is set for each admission, timed or recorded call, and tick."""
        self.history = History()
        self.users: dict[str, UserTotals] = {}
        self._active: list[_Record] = []
        """The records that wait for the end of the slot."""
        self._due: list[_Record] = []
        """The records that must be collected before the next slot begins."""
        self._slot_ends_s = 0.0
        self._position = 0.0

    def on_rejected(self, link: SocketLink, message: Any, kind: str) -> None:
        """Count a call that was denied or shed before it was admitted."""
        meter = link.meter
        meter.calls += 1
        record = self._record_of(link)
        record.tally.errors += 1
        if meter.calls >= meter.next_sample:
            record.add_ordinary(self._describe(message, kind), value_bytes(message))

    def add(
        self,
        link: SocketLink,
        message: Any,
        reply: Any,
        kind: str,
        started_s: float,
        reply_bytes: int,
        is_sampled: bool,
    ) -> None:
        """Record a call that its meter has counted."""
        meter = link.meter
        if type(message) is _LIST_CLIENTS:  # or `kvnode top` would show mainly itself
            meter.calls -= 1
            meter.sent_bytes -= reply_bytes
            return
        record = self._record_of(link)
        sample = self._describe(message, kind)
        size_bytes = value_bytes(message) + reply_bytes
        calls = 1
        page_load = 0.0
        if type(reply) is _FAILED:
            record.tally.errors += 1
        elif type(reply) not in _USUAL_REPLIES:
            if type(reply) in _CONFLICTS:
                record.tally.conflicts += 1
            calls = calls_in(reply)
            meter.calls += calls - 1
            page_load = scan_load(reply)
        # A call that was chosen for its size, duration or failure says nothing about the connection's other calls.
        is_typical = meter.calls == 1 or (is_sampled and meter.calls >= meter.next_sample)
        if is_typical and calls == 1 and page_load == 0 and size_bytes < LARGE_BYTES:
            record.add_ordinary(sample, size_bytes)
        else:
            record.add_single(sample, calls, size_bytes, page_load)
        self.now_s = self._clock.monotonic_s()
        took_s = self.now_s - started_s
        is_slow = took_s > meter.slow_s and sample.kind != WATCH  # a wait for a lock is a watch too
        if (is_slow or size_bytes >= LARGE_BYTES) and sample.kind != STATUS:
            record.add_call(Call(sample, self._clock.wall_ms() - int(took_s * 1000), size_bytes, took_s))

    def _describe(self, message: Any, kind: str) -> Sample:
        # With a counter, a client that repeats a batch could always be sampled by the same key.
        self._position = (self._position + GOLDEN) % 1.0
        return describe(message, kind, self._position)

    def _record_of(self, link: SocketLink) -> _Record:
        """Return a connection's record. A new one is queued for collection."""
        meter = link.meter
        if meter.record is not None:
            return cast(_Record, meter.record)
        record = _Record(meter, identify(link))  # each time, because a reload can give a token to another user
        meter.record = record
        meter.slow_s = SLOW_S
        meter.first_s = min(meter.first_s, self.now_s)
        record.tally.age_s = self.now_s - meter.first_s
        self._active.append(record)
        return record

    def tick(self, now_s: float) -> None:
        """At the end of a slot, collect the meters over one or more ticks, and then begin the next slot."""
        self.now_s = now_s
        is_over = now_s >= self._slot_ends_s
        if not self._due and (is_over or len(self._active) > METERS_MAX):
            self._due = self._active
            self._active = []
        for _ in range(min(len(self._due), METERS_PER_TICK)):
            self._collect(self._due.pop())
        if is_over and not self._due:
            now_ms = self._clock.wall_ms()
            self.history.begin_slot(now_ms)
            self._slot_ends_s = now_s + (SLOT_MS - now_ms % SLOT_MS + 1) / 1000

    def collect(self) -> None:
        """Bring `history` and `users` up to date."""
        while self._due:
            self._collect(self._due.pop())
        while self._active:
            self._collect(self._active.pop())

    def _collect(self, record: _Record) -> None:
        client = record.client
        tally = record.finish()
        self.history.add(client, tally)
        totals = self.users.get(client.user)
        if totals is None:
            totals = UserTotals()
            self.users[client.user] = totals
        totals.calls += tally.calls
        totals.received_bytes += tally.received_bytes
        totals.sent_bytes += tally.sent_bytes
