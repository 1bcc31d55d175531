"""Quantiles of measured values."""

from __future__ import annotations

from collections.abc import Sequence


def quantile(values: Sequence[float], part: float) -> float | None:
    """Return the quantile `part` (0 to 1) of sorted values, or None if there are no values."""
    return values[min(len(values) - 1, int(part * len(values)))] if values else None
