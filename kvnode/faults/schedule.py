"""Random faults of nodes from a seed: the schedule that real and simulated clusters share."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from kvnode.faults.interface import Faults

CALLS: Final = "calls"
ALL: Final = "all"

Inject = Callable[..., None]
"""Injects one kind of fault into the nodes that it is called with."""


def chosen_kinds(kinds: Iterable[str] | None, of_nodes: Sequence[str]) -> list[str]:
    """Return the kinds that a user's choice stands for, in a fixed order. Raises ValueError."""
    possible = [*of_nodes, CALLS]
    chosen = of_nodes if kinds is None else [kinds] if isinstance(kinds, str) else list(kinds)
    wrong = [kind for kind in chosen if kind not in (*possible, ALL)]
    if wrong or not chosen:
        problem = f"this cluster cannot have the fault {wrong[0]!r:.80}" if wrong else "no fault is chosen"
        raise ValueError(f"{problem}; choose from {', '.join(possible)}, {ALL}")
    return [kind for kind in possible if kind in chosen or ALL in chosen]


def draw_s(rng: random.Random, least_s: float, most_s: float) -> float:
    """Draw a duration from a log-uniform distribution."""
    return float(least_s * (most_s / least_s) ** rng.random())


def partitioning(faults: Faults, rng: random.Random) -> Inject:
    """Return a fault that cuts each of its nodes off from all others, sometimes in only one direction."""
    return lambda *nodes: faults.partition("/".join(nodes), one_way=rng.random() < 0.25)


def schedule(
    faults: Faults,
    rng: random.Random,
    kinds: Sequence[Inject],
    calm_s: tuple[float, float],
    fault_s: tuple[float, float],
) -> Iterator[float]:
    """Alternate forever between calm and one or two kinds of fault. The caller sleeps for each yielded duration."""
    nodes = faults._nodes
    while kinds:
        yield draw_s(rng, *calm_s)
        for kind in rng.sample(kinds, rng.randint(1, min(2, len(kinds)))):
            kind(*rng.sample(nodes, rng.randint(1, len(nodes))))
        yield draw_s(rng, *fault_s)
        faults.heal()
