"""What a node counts and times of its clients' requests: for `status`, for metrics, and for the repair budget.

Decides: which requests are timed.  Leaves to others: everything that follows from the numbers.

Every request is counted.  Histograms and hot keys look at all requests of a quiet node, and at a sample of those of a
busy one, each of which stands for all since the last.  The gaps are irregular: of a client that reads and writes in
turn, a fixed stride could see the reads alone.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from kvclient.wire.crdt import TYPES
from kvclient.wire.messages import DENIED
from kvnode.core.hot_keys import HotKeys
from kvnode.runtime import Clock

_SAMPLES: Final = 1024
_SAMPLE_EVERY: Final = 8
STATUS: Final = "status"
"""The kind of request that is no operation: who watches a node must not see the watching, nor count a write twice that
asks for its stamp first."""
NO_STORE: Final = "none"
"""The class of a request that is about no single key, or that ended before its store was looked up."""
TURNED_AWAY: Final = "turned away"
"""The outcome of a request that was not even admitted."""
_OUTCOMES: Final = ("ok", "conflict", "not applied", "unknown", TURNED_AWAY)
_REASONS: Final = (
    "overloaded", "quorum-unreachable", "deadline-exceeded", "not-connected", "clock-skew", "invalid-request", DENIED,
    "internal", "other",
)  # fmt: skip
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
"""By how much of themselves the gaps grow from one sample to the next, at most."""
_GAP_MAX: Final = 512
_GOLDEN: Final = 0.6180339887498949
"""Its multiples fall evenly between whole numbers, without a period."""


class Histogram:
    """How many times were at most each of `BOUNDS_S` and above the bound before it; last, those above all."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, took_s: float, weight: int) -> None:
        """Count a time that stands for `weight`."""
        self.counts[bisect_left(BOUNDS_S, took_s)] += weight
        self.sum_s += took_s * weight


class Statistics:
    """Counters since start and a sample of recent latencies; reading them changes nothing."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.in_flight = 0
        self.value_bytes_in_flight = 0
        """Bytes of the large values among them: each goes to every owner, so they must fit into the outboxes."""
        self._answers: dict[str, dict[str, dict[str, int]]] = {
            outcome: {store_class: {} for store_class in (NO_STORE, "value", *TYPES)} for outcome in _OUTCOMES
        }
        self.refusals: dict[str, int] = dict.fromkeys(_REASONS, 0)
        self.durations: dict[str, Histogram] = {}
        self.queued, self.lateness = Histogram(), Histogram()
        self.hot = HotKeys(clock.monotonic_s())
        self.until_sample = 1
        """Whoever begins a request counts this down, and calls `sample` at 0."""
        self._gap, self._phase, self._spread, self._sampled_s = 1, 0.0, 0.0, 0.0
        self.repairs = 0
        self.on_idle: Callable[[], object] | None = None
        """Called whenever no request is left in flight."""
        self.joined = 0
        """Reads that showed more than any replica had (R87)."""
        self._latencies_s: deque[float] = deque(maxlen=_SAMPLES)
        self.answered = 0
        """Operations since start."""
        self._observed = 0
        self._rates: tuple[float, dict[str, int], dict[str, float]] = (clock.monotonic_s(), {}, {})

    def sample(self, kind: str, name: bytes, started_s: float) -> int:
        """Note the key of a request that begins now, and how long it has waited; return for how many it stands."""
        now_s, weight = self._clock.monotonic_s(), self._gap
        due = (now_s - self._sampled_s) * _SAMPLES_PER_S  # above 1: samples are too rare, and the gaps shrink
        self._spread = min(float(_GAP_MAX), (self._spread + _STEP * (self._spread + 1)) / (1 + _STEP * due))
        self._sampled_s, self._phase = now_s, (self._phase + _GOLDEN) % 1.0
        self.until_sample = self._gap = 1 + int(self._phase * self._spread)
        if kind == STATUS:
            return 0
        self.queued.add(now_s - started_s, weight)
        self.hot.add(name, weight, now_s)
        return weight

    def time(self, kind: str, started_s: float, weight: int) -> None:
        """Note how long a sampled request has taken."""
        if kind not in self.durations:
            self.durations[kind] = Histogram()
        self.durations[kind].add(self._clock.monotonic_s() - started_s, weight)

    def on_tick(self, now_s: float, late_s: float) -> None:
        """Note how late the event loop is.  A node that has become quiet looks at every request again."""
        self.lateness.add(late_s, 1)
        if now_s - self._sampled_s > _QUIET_S:
            self.until_sample, self._gap, self._spread = 1, 1, 0.0

    def on_refusal(self, code: str) -> None:
        """Count why a request was not applied."""
        self.refusals[code if code in self.refusals else "other"] += 1

    def on_rejected(self, kind: str, code: str) -> None:
        """Count a request that is not admitted."""
        self.on_refusal(code)
        if kind != STATUS:
            counts = self._answers[TURNED_AWAY][NO_STORE]
            counts[kind] = counts.get(kind, 0) + 1

    def on_reply(self, kind: str, started_s: float, store_class: str = NO_STORE, outcome: str = "ok") -> None:
        """Count an operation's answer; every few of them, time it."""
        self.in_flight -= 1
        if self.on_idle is not None and not self.in_flight:
            self.on_idle()
        if kind == STATUS:
            return
        counts = self._answers[outcome][store_class]
        counts[kind] = counts.get(kind, 0) + 1
        self.answered = count = self.answered + 1
        if not count % _SAMPLE_EVERY:
            self._latencies_s.append(self._clock.monotonic_s() - started_s)

    def requests(self) -> dict[tuple[str, str, str], int]:
        """Return how many were answered since start, by kind, class of store and outcome."""
        return {
            (kind, store_class, outcome): count
            for outcome, classes in self._answers.items()
            for store_class, counts in classes.items()
            for kind, count in counts.items()
        }

    @property
    def done(self) -> dict[str, int]:
        """Operations that were admitted and answered since start, by kind."""
        done: dict[str, int] = {}
        for (kind, _, outcome), count in self.requests().items():
            if outcome != TURNED_AWAY:
                done[kind] = done.get(kind, 0) + count
        return done

    @property
    def samples(self) -> int:
        """Samples since the last call of `recent_p99_ms`."""
        return self.answered // _SAMPLE_EVERY - self._observed

    def recent_p99_ms(self) -> tuple[float, int]:
        """Return p99 of the samples since the last call, and how many those are."""
        count = min(self.samples, len(self._latencies_s))
        self._observed = self.answered // _SAMPLE_EVERY
        if not count:
            return 0.0, 0
        recent = sorted(islice(reversed(self._latencies_s), count))
        return recent[int(count * 0.99)] * 1e3, count

    def rates(self) -> dict[str, float]:
        """Return operations a second of each kind since the last call, or that call's answer if it was just now."""
        now_s = self._clock.monotonic_s()
        then_s, before, rates = self._rates
        if now_s - then_s >= 0.5:
            rates = {kind: (count - before.get(kind, 0)) / (now_s - then_s) for kind, count in self.done.items()}
            self._rates = (now_s, self.done, rates)
        return rates

    def latency_buckets(self) -> list[list[float]]:
        """Return the durations of all kinds since start: from seconds, to seconds, how many.  The last has no width."""
        edges_s = [0.0, *BOUNDS_S, BOUNDS_S[-1]]
        return [
            [edges_s[at], edges_s[at + 1], float(sum(took.counts[at] for took in self.durations.values()))]
            for at in range(len(BOUNDS_S) + 1)
        ]

    def latency_ms(self) -> dict[str, float]:
        """Return p50 and p99 of the sampled latencies in milliseconds; zeros before the first."""
        ordered = sorted(self._latencies_s) or [0.0]
        return {
            "p50": round(ordered[len(ordered) // 2] * 1e3, 3),
            "p99": round(ordered[int(len(ordered) * 0.99)] * 1e3, 3),
        }
