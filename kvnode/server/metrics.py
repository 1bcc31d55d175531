"""Request counters and latency statistics of a node, used by STATUS, the metrics endpoint and the repair budget.

Every request is counted. Histograms and hot-key detection see every request under light load, and a sample under heavy
load; each sample is weighted by the number of requests since the previous one. The sampling interval is irregular,
because a fixed stride could see only the reads of a client that alternates reads and writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import tag_name
from kvnode.core.hot_keys import HotKeys
from kvnode.core.recent_latency import PERIOD_S, RecentLatency
from kvnode.server.runtime import Clock
from kvnode.server.top.recorder import Recorder

_SAMPLES: Final = 1024
_SAMPLE_EVERY: Final = 8
STATUS: Final = "status"
"""The value of the `kind` label for status, stamp, watch and maintenance requests.

The operation counts exclude these requests. Otherwise monitoring would count itself, and a write that first requests
its stamp would count twice.
"""
NO_STORE: Final = "none"
"""The `store_class` label of a request whose store is unknown. The label is normally the store's type.

The store is unknown if the request has no single key, or ended before the store was looked up.
"""
TURNED_AWAY: Final = "turned away"
"""Outcome label of a request that admission control rejected."""
_REASONS: Final = (
    codes.OVERLOADED,
    codes.QUORUM_UNREACHABLE,
    codes.DEADLINE_EXCEEDED,
    codes.NOT_CONNECTED,
    codes.CLOCK_SKEW,
    codes.INVALID_REQUEST,
    codes.STORE_FULL,
    codes.DENIED,
    codes.INTERNAL,
    "other",
)
BOUNDS_S: Final = [
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
]
_SAMPLES_PER_S: Final = 100
_QUIET_S: Final = 1.0
_STEP: Final = 0.02
"""The largest fraction by which the gap between sampled requests can grow from one sample to the next."""
_GAP_MAX: Final = 512
_GOLDEN: Final = 0.6180339887498949
"""Fractional part of the golden ratio. Its multiples modulo 1 are evenly spread and never repeat."""


class Histogram:
    """A histogram of durations with the inclusive upper bounds `BOUNDS_S`, plus one overflow bucket."""

    def __init__(self) -> None:
        self.counts: list[int] = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, took_s: float, weight: int) -> None:
        """Record a duration `weight` times."""
        bucket = 0
        while bucket < len(BOUNDS_S) and BOUNDS_S[bucket] < took_s:  # most durations are in the first few
            bucket += 1
        self.counts[bucket] = self.counts[bucket] + weight
        self.sum_s += took_s * weight


class StoreTraffic:
    """Counts the requests that this node has coordinated for one declared store (R134)."""

    __slots__ = ("hits", "misses", "others")

    def __init__(self) -> None:
        self.hits = 0
        """Reads that found a value."""
        self.misses = 0
        self.others = 0

    @property
    def requests(self) -> int:
        """The total number of requests: reads that found a value, reads that found none, and all others."""
        return self.hits + self.misses + self.others


class _Count:
    """The number of requests with the same labels."""

    def __init__(self, kind: str, store_class: str, outcome: str) -> None:
        self.kind = kind
        self.store_class = store_class
        self.outcome = outcome
        self.requests = 0


class Statistics:
    """Request counters since the node started, and a sample of recent latencies."""

    def __init__(self, clock: Clock) -> None:
        self._monotonic_s = clock.monotonic_s
        self.in_flight = 0
        self.value_bytes_in_flight = 0
        """Total size of the values over 1 KiB in requests in flight (R231)."""
        self.large_bytes_in_flight = 0
        """Total size of the large values in requests in flight.

        It is limited because each value is sent to every replica, and together they must fit into the links' send
        buffers.
        """
        self._counts: dict[tuple[str, str, str], _Count] = {}
        self._recent = _Count("", "", "")
        """The counter that was incremented last.

        It saves a lookup, because the next request usually has the same labels.
        """
        self.refusals: dict[str, int] = dict.fromkeys(_REASONS, 0)
        self.durations: dict[str, Histogram] = {}
        self._recent_latency = RecentLatency()
        self.queued = Histogram()
        self.lateness = Histogram()
        self.hot = HotKeys(clock.monotonic_s())
        self.hot_tags = HotKeys(clock.monotonic_s())
        self.clients = Recorder(clock)
        self.until_sample = 1
        """Requests until the next sample. The caller decrements it for each request and calls `sample` at 0."""
        self._gap = 1
        """The number of requests between the latest sample and the next."""
        self._phase = 0.0
        """A number from 0 to 1 that varies evenly, and chooses each gap from 1 to `_spread` + 1."""
        self._spread = 0.0
        """The range of the gaps, which adapts so that there are about `_SAMPLES_PER_S` samples a second."""
        self._sampled_s = 0.0
        self.read_repairs = 0
        self.on_idle: Callable[[], object] | None = None
        """Called whenever the number of requests in flight drops to zero."""
        self.joined = 0
        """Number of CRDT reads whose merged result contained more than any single replica had (R87)."""
        self._latencies_s: deque[float] = deque(maxlen=_SAMPLES)
        """The latency of every `_SAMPLE_EVERY`-th operation, for the repair budget."""
        self.completed = 0
        """Number of operations completed since the node started."""
        self._observed = 0
        self._rates: dict[str, float] = {}
        self._rated_s = clock.monotonic_s()
        """When `_rates` was computed."""
        self._done_when_rated: dict[str, int] = {}

    def sample(self, kind: str, name: bytes, started_s: float) -> int:
        """Record the key and queueing time of a starting request, and return how many requests it represents."""
        now_s = self._monotonic_s()
        weight = self._gap
        due = (now_s - self._sampled_s) * _SAMPLES_PER_S  # above 1, samples are too rare and the interval shrinks
        self._spread = min(float(_GAP_MAX), (self._spread + _STEP * (self._spread + 1)) / (1 + _STEP * due))
        self._sampled_s = now_s
        self._phase = (self._phase + _GOLDEN) % 1.0
        self.until_sample = self._gap = 1 + int(self._phase * self._spread)
        if kind == STATUS:
            return 0
        self.queued.add(now_s - started_s, weight)
        self.hot.add(name, weight, now_s)
        keys = self.clients.history.keys
        keys.waiting += weight
        if keys.waiting >= keys.gap:
            keys.take(name)
        return weight

    def sample_tag(self, name: bytes, weight: int) -> None:
        """Count a sample of `weight` requests for the hash tag in `name`, if it has one.

        `name` is a store name, a zero byte, and a key or key prefix. A hash tag is the part of a key in braces, which
        determines its partition.
        """
        if weight and (tag := tag_name(name)):
            self.hot_tags.add(tag, weight, self._monotonic_s())

    def time(self, kind: str, started_s: float, weight: int) -> None:
        """Record the duration of a sampled request."""
        durations = self.durations.get(kind)
        if durations is None:
            durations = self.durations[kind] = Histogram()
        now_s = self._monotonic_s()
        durations.add(now_s - started_s, weight)
        self._recent_latency.add(now_s - started_s, weight, now_s)
        self.clients.now_s = now_s

    def on_tick(self, now_s: float, late_s: float) -> None:
        """Record the event-loop lag, and go back to sampling every request if the node has been idle."""
        self.lateness.add(late_s, 1)
        if now_s - self._rated_s >= PERIOD_S:  # or the next STATUS would average over the hours since the last one
            self.rates()
        if now_s - self._sampled_s > _QUIET_S:
            self.until_sample = 1
            self._gap = 1
            self._spread = 0.0

    def on_refusal(self, code: str) -> None:
        """Count a request that was not applied, by error code."""
        self.refusals[code if code in self.refusals else "other"] += 1

    def on_rejected(self, kind: str, code: str) -> None:
        """Count a request that admission control rejected."""
        self.on_refusal(code)
        if kind != STATUS:
            self._count(kind, NO_STORE, TURNED_AWAY)

    def _count(self, kind: str, store_class: str, outcome: str) -> None:
        count = self._recent
        if count.kind != kind or count.store_class != store_class or count.outcome != outcome:
            labels = kind, store_class, outcome
            count = self._recent = self._counts.get(labels) or self._counts.setdefault(labels, _Count(*labels))
        count.requests += 1

    def on_long_poll(self) -> None:
        """Stop counting a waiting watch as in flight, or it would delay a shutdown. Count it again before its reply."""
        self.in_flight -= 1
        if self.on_idle is not None and not self.in_flight:
            self.on_idle()

    def on_reply(self, kind: str, started_s: float, store_class: str = NO_STORE, outcome: str = "ok") -> None:
        """Count a completed request, and record the latency of every `_SAMPLE_EVERY`-th operation."""
        self.in_flight -= 1
        if self.on_idle is not None and not self.in_flight:
            self.on_idle()
        if kind == STATUS:
            return
        self._count(kind, store_class, outcome)
        self.completed = count = self.completed + 1
        if not count % _SAMPLE_EVERY:
            self._latencies_s.append(self._monotonic_s() - started_s)

    def requests(self) -> dict[tuple[str, str, str], int]:
        """Return the number of completed requests since startup, by kind, store class and outcome."""
        return {labels: count.requests for labels, count in self._counts.items()}

    @property
    def done(self) -> dict[str, int]:
        """Number of operations admitted and completed since startup, by kind."""
        done: dict[str, int] = {}
        for (kind, _, outcome), count in self.requests().items():
            if outcome != TURNED_AWAY:
                done[kind] = done.get(kind, 0) + count
        return done

    @property
    def errors(self) -> int:
        """Operations since startup that were not applied or have an unknown outcome. Conflicts do not count."""
        return sum(count for (_, _, outcome), count in self.requests().items() if outcome not in ("ok", "conflict"))

    @property
    def samples(self) -> int:
        """Number of latency samples since the last call of `recent_p99_ms`."""
        return self.completed // _SAMPLE_EVERY - self._observed

    def recent_p99_ms(self) -> tuple[float, int]:
        """Return the p99 latency of the samples taken since the last call, and the number of those samples."""
        count = min(self.samples, len(self._latencies_s))
        self._observed = self.completed // _SAMPLE_EVERY
        if not count:
            return 0.0, 0
        recent = sorted(islice(reversed(self._latencies_s), count))
        return recent[int(count * 0.99)] * 1e3, count

    def rates(self) -> dict[str, float]:
        """Return operations per second by kind since the last call, which is at most `PERIOD_S` ago.

        Calls within 0.5 s return the previous result.
        """
        now_s = self._monotonic_s()
        elapsed_s = now_s - self._rated_s
        if elapsed_s >= 0.5:
            before = self._done_when_rated
            self._rates = {kind: (count - before.get(kind, 0)) / elapsed_s for kind, count in self.done.items()}
            self._rated_s = now_s
            self._done_when_rated = self.done
        return self._rates

    def latency_buckets(self) -> list[list[float]]:
        """Return the latency histogram of all request kinds as rows of [lower bound, upper bound, count].

        Bounds are in seconds. The last row is the overflow bucket, whose two bounds are equal.
        """
        edges_s = [0.0, *BOUNDS_S, BOUNDS_S[-1]]
        return [
            [edges_s[at], edges_s[at + 1], float(sum(took.counts[at] for took in self.durations.values()))]
            for at in range(len(BOUNDS_S) + 1)
        ]

    def latency_ms(self) -> dict[str, float]:
        """Return the p50 and p99 of the last `PERIOD_S` seconds in milliseconds, or zeros without a request."""
        now_s = self._monotonic_s()
        return {
            "p50": round(self._recent_latency.percentile_s(0.5, now_s) * 1e3, 3),
            "p99": round(self._recent_latency.percentile_s(0.99, now_s) * 1e3, 3),
        }
