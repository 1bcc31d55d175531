"""What every nemesis is made of: a name, what it needs, what must hold under it, and one run of it.

Decides: how a nemesis enters the catalogue, and what it is given.  Leaves to others: the nemeses themselves (`nemeses`,
`nemeses_of_*`; `catalogue` has all of them).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import permutations
from typing import Literal, NamedTuple

from scripts.harness.chaos.cluster import Cluster
from scripts.harness.chaos.probes import Probe

Means = Literal["process", "cut", "pace", "clock", "disk", "ring", "certificates"]
MAJORITY_SERVES = "A majority serves: no acknowledged write is lost, no strong read is stale, nothing happens twice."
NOBODY_NOTICES = MAJORITY_SERVES + " No strong operation fails, for nothing of a change reaches a user."
NOTHING_FAILS = MAJORITY_SERVES + " No operation fails, of whatever kind, at whatever node."
NOTHING_LOST = "Nothing that was acknowledged is lost; what was unknown is settled one way for ever."
CLOCK_FREE = "No effect on safety: strong operations do not trust clocks, and no stamp is used twice."


@dataclass(frozen=True)
class Attack:
    """One run of a nemesis."""

    cluster: Cluster
    rng: random.Random
    seconds: float
    say: Callable[[str], None]
    show: Callable[[Probe], None]
    """Takes what a question to a node has shown."""
    spread: Callable[[], Awaitable[int]]
    """Waits until all replicas have what was acknowledged before a moment, and returns that: monotonic ns."""
    is_alone: bool = True
    """No other nemesis is at work: then nodes can be asked whether they do what this one's promise says."""
    begun: asyncio.Event = field(default_factory=asyncio.Event)
    """Set by a nemesis that changes the ring once it is joint: those that run with it wait for that."""

    async def wait(self, part: float) -> None:
        """Let a part of the time pass."""
        await asyncio.sleep(self.seconds * part)

    def victim(self) -> str:
        """Draw a node."""
        return self.rng.choice(self.cluster.names)

    def victims(self, count: int) -> list[str]:
        """Draw some nodes."""
        return self.rng.sample(self.cluster.names, count)

    def everyone(self) -> set[tuple[str, str]]:
        """Every link."""
        return set(permutations(self.cluster.names, 2))


class Nemesis(NamedTuple):
    """One way to hurt a cluster."""

    name: str
    means: frozenset[Means]
    what: str
    promise: str
    run: Callable[[Attack], Awaitable[None]]
    is_long: bool = False
    """It takes more than a minute, however short the others are: so it runs only if it is asked for."""


NEMESES: dict[str, Nemesis] = {}
Run = Callable[[Attack], Awaitable[None]]


def nemesis(promise: str, *means: Means, is_long: bool = False) -> Callable[[Run], Run]:
    """Enter a function into the catalogue, under its own name and with its own words."""

    def enter(run: Run) -> Run:
        name = run.__name__.replace("_", "-")
        NEMESES[name] = Nemesis(name, frozenset(means), (run.__doc__ or "").strip(), promise, run, is_long)
        return run

    return enter
