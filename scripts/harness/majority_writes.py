"""What a store with `w = "majority"` promises for a put or delete, as the harnesses record it (R256, R243).

With N = 3, a default put is recorded as a strong write with W = 2, and a put with `w=1` as an eventual one. No excuse
for a lost eventual write then applies to the first. This rule must not ask the client for its plan, because it has to
catch a client whose plan is wrong. It must also run with the previous release.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.testing.checker.operation import Mode


class Promised(NamedTuple):
    """The fields of the checker's `Operation` that give a write its guarantees."""

    mode: Mode
    copies: int | None


def majority(replicas: int) -> int:
    """Return the size of a majority."""
    return replicas // 2 + 1


def in_majority_store(mode: Mode, w: int | None, replicas: int) -> Promised:
    """Return how to record a put or delete of a plain value at the level `mode`. `w` is the call's own W, if any."""
    if mode == "strong":
        return Promised(mode, w)
    if w is not None and mode == "eventual" and w < max(2, majority(replicas)):
        return Promised(mode, w)
    copies = max(w or 0, majority(replicas))
    return Promised("strong", copies if replicas > 1 else None)
