"""Values that merge: each operation on a key brings a token of its own, so the value says how often it has counted.

Decides: what a token is (a power of 4 in a counter, an element elsewhere), and what is a miscount: an acknowledged
operation is there once, one of which nobody knows at most once, one that was not applied never (R88).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

TOKENS_MAX: Final = 28
"""Operations on one key: a counter's parts have 56 bits."""


def operand(store_type: str, token: int) -> int | list[str]:
    """Return what an operation adds to a value of this type."""
    return 4**token if store_type == "counter" else [str(token)]


def times(value: Any, token: int) -> int:
    """Return how often a value has counted an operation; None is the value of an absent key."""
    return value >> 2 * token & 3 if isinstance(value, int) else list(value or ()).count(str(token))


def applied(outcomes: Sequence[str]) -> list[int]:
    """Return the tokens of the operations that were acknowledged."""
    return [token for token, outcome in enumerate(outcomes) if outcome == "applied"]


def miscounts(value: Any, outcomes: Sequence[str], sure: Collection[int]) -> Iterator[str]:
    """Say of each operation that a value has miscounted how often it is in there; those in `sure` must be.

    `outcomes`: "applied", "unknown", "not applied" or "deleted" in the order of the tokens, as known in the end.
    """
    for token, outcome in enumerate(outcomes):
        count = times(value, token)
        if not (token in sure) <= count <= (outcome not in ("not applied", "deleted")):
            yield f"operation {token} ({outcome}) counts {count} times in {value!r}"
