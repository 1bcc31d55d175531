"""Divide a search into numbered parts, so that it can use several cores, report its progress and be resumed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import zip_longest
from typing import Final, NamedTuple

from scripts.harness.search.script import Script, Start, format_line

DRAWS_PER_SEED: Final = 2500
"""A longer search continues with the next seed, which bounds its memory."""


class Part(NamedTuple):
    """Enumerated scripts and the draws of one seed, which take turns."""

    title: str
    scripts: Sequence[Script] = ()
    seed: int = 0
    draws: int = 0
    openings: Sequence[Script] = ()
    """Scripts that the draws may continue."""


def by_start(scripts: list[Script], seed: int, draws: int) -> list[Part]:
    """Return a part for each start state, so that it is warmed up only once, and then one for each seed."""
    groups: dict[Start, list[Script]] = defaultdict(list)
    for script in scripts:
        groups[script.start].append(script)
    largest_first = sorted(groups, key=lambda start: -len(groups[start]))  # the jobs then end at about the same time
    drawn = [part._replace(openings=scripts) for part in in_order([], seed, draws)]
    return [Part(format_line(start), groups[start]) for start in largest_first] + drawn


def in_order(scripts: list[Script], seed: int, draws: int) -> list[Part]:
    """Return parts that keep the order of `scripts`. That costs more in all, but reaches a first failure sooner."""
    sizes = [min(DRAWS_PER_SEED, left) for left in range(draws, 0, -DRAWS_PER_SEED)]
    shares = enumerate(zip_longest([scripts] if scripts else [], sizes), seed)
    return [Part(f"seed {number}", share or (), number, size or 0, scripts) for number, (share, size) in shares]
