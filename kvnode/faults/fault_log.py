"""Remembers when each fault of a test cluster began and ended, so that a `kvnode.History` can name it.

A history finds the log by its client's addresses, and takes its own times from the log's clock. Through the log, it
also learns which clients have written to the nodes, and which faults the program's calls have met.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import inf
from threading import RLock
from typing import Final, Literal
from weakref import WeakValueDictionary

from kvclient.internal import runtime
from kvnode.faults.injections import Injection

FAULTS_MAX: Final = 10_000
"""The number of faults that a log keeps. It then drops the oldest."""

Kind = Literal["down", "power", "paused", "partition", "slow", "program", "reset", "disk", "clock"]
NETWORK: Final = ""
"""Stands in place of a node's name, for a fault of the network."""
_by_address: Final[WeakValueDictionary[str, FaultLog]] = WeakValueDictionary()


@dataclass
class Fault:
    """A fault, described as a state, such as "n2 down"."""

    text: str
    began_ns: int
    ended_ns: float = inf


class FaultLog:
    """The faults of one cluster. Any thread may use it."""

    def __init__(self, addresses: Iterable[str] = (), clock_s: Callable[[], float] = runtime.monotonic_s) -> None:
        self.addresses = list(addresses)
        self.clock_s = clock_s
        self._last_ns = 0
        self._lock = RLock()
        self._active: dict[tuple[Kind, str], Fault] = {}
        self.faults: deque[Fault] = deque(maxlen=FAULTS_MAX)
        self.kinds: set[Kind] = set()
        """The kinds of fault that the cluster has ever had."""
        self.writers: list[Callable[[], Iterable[tuple[str, float]]]] = []
        """Functions that return the ids of clients, each with the time in seconds of its last write to a node."""
        self.injection_sources: list[Callable[[], list[Injection]]] = []
        """For each `chaos` block, a function that returns the faults of the program's calls."""
        _by_address.update(dict.fromkeys(self.addresses, self))

    def all_injections(self) -> list[Injection]:
        """Return the faults that the program's calls have met."""
        with self._lock:
            return [injection for source in self.injection_sources for injection in source()]

    def now_ns(self) -> int:
        """Return a strictly increasing time, although no virtual time passes between a fault and the next call."""
        with self._lock:
            self._last_ns = max(round(self.clock_s() * 1e9), self._last_ns + 1)
            return self._last_ns

    def last_writes_ns(self) -> dict[str, int]:
        """Return when the cluster last got a write from each client, by the client's id."""
        rows = sorted((at_s, client) for table in self.writers for client, at_s in table())
        return {client: round(at_s * 1e9) for at_s, client in rows}

    def begin(self, kind: Kind, node: str, text: str) -> None:
        """Record a fault, which replaces another of its kind on `node`, or on the `NETWORK`."""
        with self._lock:
            if (old := self._active.get((kind, node))) is not None and old.text == text:
                return
            self.end(node, kind)
            self._active[kind, node] = fault = Fault(text, self.now_ns())
            self.faults.append(fault)
            self.kinds.add(kind)

    def end(self, node: str, *kinds: Kind) -> None:
        """Record that `node` no longer has these kinds of fault."""
        with self._lock:
            for kind in kinds:
                if (fault := self._active.pop((kind, node), None)) is not None:
                    fault.ended_ns = self.now_ns()

    def end_all(self) -> None:
        """Record that the cluster has no fault."""
        with self._lock:
            for kind, node in list(self._active):
                self.end(node, kind)


def find(addresses: Iterable[str]) -> FaultLog | None:
    """Return the log of the test cluster that this process last started at one of `addresses`."""
    return next(filter(None, map(_by_address.get, addresses)), None)
