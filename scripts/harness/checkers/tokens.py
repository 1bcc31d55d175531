"""Check CRDTs by giving each operation on a key a unique token, so that the value shows how often it was applied.

A token is a power of 4 in a counter, and an element in the other types. An acknowledged operation must appear once, one
with an unknown outcome at most once, and one that was not applied never (R88).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

TOKENS_MAX: Final = 28
"""Maximum number of operations on one key. Each token takes 2 of the 56 bits of a counter's subtotal."""


def operand(store_type: str, token: int) -> int | list[str]:
    """Return the amount or the elements that the operation with `token` adds to a value of `store_type`."""
    return 4**token if store_type == "counter" else [str(token)]


def times(value: Any, token: int) -> int:
    """Return how many times the operation with `token` is counted in `value`. None is the value of an absent key."""
    return value >> 2 * token & 3 if isinstance(value, int) else list(value or ()).count(str(token))


def applied(outcomes: Sequence[str]) -> list[int]:
    """Return the tokens of the acknowledged operations."""
    return [token for token, outcome in enumerate(outcomes) if outcome == "applied"]


def miscounts(value: Any, outcomes: Sequence[str], sure: Collection[int]) -> Iterator[str]:
    """Yield a message for each operation that `value` counts too often or too rarely. Tokens in `sure` must be present.

    `outcomes` gives each operation's final outcome in token order: "applied", "unknown", "not applied" or "deleted".
    """
    for token, outcome in enumerate(outcomes):
        count = times(value, token)
        least = 1 if token in sure else 0
        most = 0 if outcome in ("not applied", "deleted") else 1
        if not least <= count <= most:
            yield f"operation {token} ({outcome}) is counted {count} times in {value!r}"
