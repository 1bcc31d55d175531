"""What was added to one key whose values merge, what answers have shown of it, and whether that can be (R87, R88).

Decides: which operations an answer must have counted.  Leaves to others: what a miscount is (`checkers.tokens`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from scripts.harness.checkers.tokens import applied, miscounts


class Shown(NamedTuple):
    """One answer."""

    where: str
    value: Any
    sure: frozenset[int]
    """The operations that had to be in it."""


@dataclass
class Added:
    """The operations on a key, and what answers have shown of them."""

    outcomes: list[str] = field(default_factory=list)
    """How each has ended, in the order of their tokens."""
    alone: dict[int, tuple[str, int, int]] = field(default_factory=dict)
    """Those that one disk has acknowledged: the one node that was asked, or nothing; when asked, when answered."""
    chosen: frozenset[int] = frozenset()
    """Those that a quorum has acknowledged: every strong operation that begins afterwards meets them."""
    deleted: frozenset[int] = frozenset()
    """Those that a delete has met: they never come back."""
    kept_from: float = 0
    """The first operation that no delete can have met."""
    answers: list[Shown] = field(default_factory=list)
    at_rest: dict[str, Any] = field(default_factory=dict)
    """What each node shows when nothing is wrong any more."""

    def begin(self) -> int:
        """Return the token of the next operation, whose outcome nobody knows yet."""
        self.outcomes.append("unknown")
        return len(self.outcomes) - 1

    def on_delete(self, met: frozenset[int], outcome: str) -> None:
        """Take a strong delete that began when a quorum had acknowledged `met`."""
        if outcome == "applied":
            self.deleted |= met
            self.kept_from = max(self.kept_from, len(self.outcomes))
        elif outcome == "unknown":
            self.kept_from = math.inf  # it may take effect at any time

    def forgive(self, tokens: Iterable[int]) -> None:
        """Take back the acknowledgement of operations that were lost with a disk: they count once or never."""
        for token in tokens:
            if self.outcomes[token] == "applied":
                self.outcomes[token] = "unknown"

    def violations(self) -> Iterator[str]:
        """Say what was miscounted, and where nodes differ."""
        in_the_end = ["deleted" if token in self.deleted else outcome for token, outcome in enumerate(self.outcomes)]
        everything = frozenset(applied(in_the_end))
        finals = [Shown(f"at rest {node}", value, everything) for node, value in self.at_rest.items()]
        for shown, outcomes in [(self.answers, self.outcomes), (finals, in_the_end)]:
            for where, value, sure in shown:
                for words in miscounts(value, outcomes, {token for token in sure if token >= self.kept_from}):
                    yield f"{where}: {words}"
        if any(final.value != finals[0].value for final in finals):
            yield f"at rest nodes show different values: {self.at_rest}"
