"""Coverage marks, as in TigerBeetle and FoundationDB: count how often each rare branch runs.

A branch that only a race or a fault reaches calls `mark` with a unique name. Tests use the counts to prove that they
ran the branch, and a node logs them at debug level (`server/process/mark_log.py`).

- A name is a string literal. The table is therefore bounded, and never contains a key or a value.
- No decision reads the counts, so a function with a mark stays deterministic.
- The counts belong to the process. In a simulated cluster, they are the sums over all nodes.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

_counts: Final[dict[str, int]] = {}


def mark(name: str) -> None:
    """Count one run of the branch `name`."""
    _counts[name] = _counts.get(name, 0) + 1


def mark_counts() -> Counter[str]:
    """Return a copy of the counts since the process started. Subtract an earlier copy to get those of a period."""
    return Counter(_counts)
