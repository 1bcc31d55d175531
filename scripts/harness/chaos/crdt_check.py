"""Check that the values returned for a CRDT key are consistent with the operations applied to it (R87, R88).

This module tracks which operations each returned value must include. `checkers.tokens` detects the miscounts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from scripts.harness.checkers.tokens import applied, miscounts


class Observation(NamedTuple):
    """A value that a node returned for a CRDT key."""

    where: str
    value: Any
    required: frozenset[int]
    """Tokens of the operations that the value must include."""


@dataclass
class CrdtHistory:
    """The operations on one CRDT key, and the values that were returned for it."""

    outcomes: list[str] = field(default_factory=list)
    """The outcome of each operation, indexed by token."""
    single_copy: dict[int, tuple[str, int, int]] = field(default_factory=dict)
    """Operations acknowledged by only one replica: token -> (node, call time, return time). The node is
    "" if unknown.
    """
    chosen: frozenset[int] = frozenset()
    """Operations acknowledged by a quorum. Every strong operation that starts later observes them."""
    deleted: frozenset[int] = frozenset()
    """Operations that a delete has removed. They must never reappear."""
    kept_from: float = 0
    """Token of the first operation that no delete can have removed."""
    observations: list[Observation] = field(default_factory=list)
    final_values: dict[str, Any] = field(default_factory=dict)
    """The value that each node returns at the end of the run, after all faults are removed."""

    def begin(self) -> int:
        """Register a new operation with an unknown outcome, and return its token."""
        self.outcomes.append("unknown")
        return len(self.outcomes) - 1

    def on_delete(self, observed: frozenset[int], outcome: str) -> None:
        """Record a strong delete. `observed` holds the operations that a quorum had acknowledged when the delete
        started.
        """
        if outcome == "applied":
            self.deleted |= observed
            self.kept_from = max(self.kept_from, len(self.outcomes))
        elif outcome == "unknown":
            self.kept_from = math.inf  # the delete may take effect at any later time

    def mark_unknown(self, tokens: Iterable[int]) -> None:
        """Change acknowledged operations that may have been lost with a disk to "unknown", so they count
        at most once.
        """
        for token in tokens:
            if self.outcomes[token] == "applied":
                self.outcomes[token] = "unknown"

    def violations(self) -> Iterator[str]:
        """Yield a message for each miscounted operation, and one if the nodes' final values differ."""
        in_the_end = ["deleted" if token in self.deleted else outcome for token, outcome in enumerate(self.outcomes)]
        everything = frozenset(applied(in_the_end))
        finals = [Observation(f"final value on {node}", value, everything) for node, value in self.final_values.items()]
        for observations, outcomes in [(self.observations, self.outcomes), (finals, in_the_end)]:
            for where, value, required in observations:
                for message in miscounts(value, outcomes, {token for token in required if token >= self.kept_from}):
                    yield f"{where}: {message}"
        if any(final.value != finals[0].value for final in finals):
            yield f"the nodes have different final values: {self.final_values}"
