"""Remembers which nodes a scan of all partitions asks, so that a short listing does no work for each partition."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, NamedTuple

_PLANS_MAX: Final = 256


class Share(NamedTuple):
    """The partitions that a scan reads from one node, as the first partitions of their groups and as a bitmap."""

    node: str
    groups: list[int]
    bitmap: bytes
    confirming: bytes
    """The bitmap of those partitions whose values another node sends, or empty if there are none."""


class ScanPlans:
    """The plans for one routing table. All are dropped when there are `_PLANS_MAX`."""

    def __init__(self) -> None:
        self._plans: dict[Hashable, list[Share]] = {}
        self._turn = -1

    def get(self, conditions: Hashable) -> list[Share] | None:
        """Return the plan that was made under `conditions`, or None."""
        return self._plans.get(conditions)

    def add(self, conditions: Hashable, shares: list[Share]) -> None:
        """Remember a plan. `conditions` must include everything that affected it, apart from the routing table."""
        if len(self._plans) >= _PLANS_MAX:
            self._plans.clear()
        self._plans[conditions] = shares

    def next_turn(self) -> int:
        """Return a number that grows with each call, with which scans take turns among equally good nodes."""
        self._turn += 1
        return self._turn
