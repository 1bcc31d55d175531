"""The `Nemesis` type, the decorator that registers a nemesis, and the context in which a nemesis runs."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import permutations
from typing import Literal, NamedTuple

from scripts.harness.chaos.cluster import ChaosCluster
from scripts.harness.chaos.probes import Probe

Resource = Literal["process", "cut", "pace", "clock", "disk", "ring", "certificates"]
MAJORITY_SERVES = "A majority stays available: no lost acknowledged write, stale strong read or duplicate operation."
NO_STRONG_FAILURES = MAJORITY_SERVES + " No strong operation fails: membership changes are invisible to clients."
NO_FAILURES = MAJORITY_SERVES + " No operation of any kind fails on any node."
NOTHING_LOST = "No acknowledged write is lost, and every unknown outcome is resolved permanently."
CLOCK_FREE = "Safety is unaffected: strong operations do not rely on clocks, and no timestamp is reused."


@dataclass(frozen=True)
class FaultContext:
    """The cluster, random generator, duration and callbacks available to one run of a nemesis."""

    cluster: ChaosCluster
    rng: random.Random
    seconds: float
    log: Callable[[str], None]
    record_probe: Callable[[Probe], None]
    """Records the result of a probe."""
    record_canary: Callable[[Probe], None]
    """Records how a sick node affected a client."""
    wait_replicated: Callable[[], Awaitable[int]]
    """Waits until earlier acknowledged writes have reached all replicas, and returns the cutoff time in
    monotonic ns.
    """
    is_alone: bool = True
    """Whether this is the only running nemesis. Only then can probes check its specific guarantee."""
    begun: asyncio.Event = field(default_factory=asyncio.Event)
    """Set by a membership nemesis once the ring is joint. Nemeses paired with it wait for this event."""

    async def wait(self, part: float) -> None:
        """Sleep for the fraction `part` of the nemesis's duration."""
        await asyncio.sleep(self.seconds * part)

    def victim(self) -> str:
        """Return the name of a random node."""
        return self.rng.choice(self.cluster.names)

    def victims(self, count: int) -> list[str]:
        """Return the names of `count` distinct random nodes."""
        return self.rng.sample(self.cluster.names, count)

    def all_links(self) -> set[tuple[str, str]]:
        """Return all directed links between nodes, as (source, target) pairs."""
        return set(permutations(self.cluster.names, 2))


class Nemesis(NamedTuple):
    """A fault scenario: its name, the resources it uses, a description, and the guarantee that must hold during it."""

    name: str
    resources: frozenset[Resource]
    what: str
    guarantee: str
    run: Callable[[FaultContext], Awaitable[None]]
    is_long: bool = False
    """Whether the scenario takes over a minute regardless of the window length. It then runs only if
    requested by name.
    """


NEMESES: dict[str, Nemesis] = {}
Run = Callable[[FaultContext], Awaitable[None]]


def nemesis(guarantee: str, *resources: Resource, is_long: bool = False) -> Callable[[Run], Run]:
    """Return a decorator that registers a nemesis under the function's name, with its docstring as the description."""

    def enter(run: Run) -> Run:
        name = run.__name__.replace("_", "-")
        NEMESES[name] = Nemesis(name, frozenset(resources), (run.__doc__ or "").strip(), guarantee, run, is_long)
        return run

    return enter
