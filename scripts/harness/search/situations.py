"""Remember how scenarios reached each pair of replica states, so that the search can return to the rare ones.

This is the archive of Go-Explore (Ecoffet and others, "First return, then explore", 2021). A *situation* has a coarse
and a fine description. Effort is spread evenly over the coarse ones, because those with many variants would otherwise
take nearly all of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from random import Random
from typing import Final, NamedTuple

from kvclient.wire.values import body_is_absent
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import exposed_body
from scripts.harness.search.scenario import Scenario
from scripts.harness.search.script import Script

_PREFIX_STEPS_MAX: Final = 9


class Situation(NamedTuple):
    """The state of two replicas after a step."""

    coarse: str
    fine: str
    steps: int
    cost: float
    """Grows with the steps, faults, nodes and virtual time that led here."""


def observe(scenario: Scenario, elapsed_s: float) -> Iterator[Situation]:
    """Yield the current situation of each pair of replicas."""
    cluster, steps = scenario.cluster, len(scenario.steps)
    cost = steps + len(scenario.holds.active) / 2 + len(cluster.names) + int(elapsed_s)
    rings = [host.node.view.membership for host in cluster.owners()]
    is_joint, epochs = any(ring.is_joint for ring in rings), sorted({ring.number for ring in rings})
    above_majority = [
        size > cluster.start.n // 2 + 1 for size in (cluster.start.write_copies, cluster.start.read_copies)
    ]
    rows = sorted(cluster.rows("a").values(), key=lambda row: (row.committed_ballot, row.settled, row.overlay))
    for old, new in combinations(rows, 2):
        kinds = (_kind(old), _kind(new), old.committed_ballot == new.committed_ballot)
        pending = [(row.overlay[:1], bool(row.accepted_ballot), has_write_intent(row)) for row in (old, new)]
        order = (old.overlay == new.overlay, exposed_body(old) > exposed_body(new))
        inversions = (old.overlay > new.overlay, old.committed.version > new.committed.version)
        coarse: object = ("joint", len(epochs)) if is_joint else (kinds, inversions)
        if any(above_majority):  # such a store promises more about the same rows
            coarse = (above_majority, exposed_body(old) == exposed_body(new))
        if cluster.start.type != "value":  # states are joined, so the order of their versions means nothing
            coarse = cluster.start.type
        yield Situation(str(coarse), str((kinds, pending, order, scenario.is_calling, epochs)), steps, cost)


def _kind(row: KeyState) -> str:
    if row.settled or not row.committed.body:
        return "settled" if row.settled else "nothing"
    if not body_is_absent(row.committed.body):
        return "value"
    return "tombstone" if any(row.committed.version) else "placeholder"


@dataclass
class _Route:
    script: Script
    cost: float
    uses: int = 0


class Archive:
    """The cheapest known script for each situation."""

    def __init__(self) -> None:
        self._routes: dict[str, dict[str, _Route]] = {}
        self._visits: Counter[str] = Counter()

    def add(self, script: Script, situations: Sequence[Situation]) -> None:
        """Record the situations that `script` went through."""
        self._visits.update({situation.coarse for situation in situations})
        for coarse, fine, steps, cost in situations:
            if steps <= _PREFIX_STEPS_MAX:
                prefix = Script(script.start, script.steps[:steps])
                route = self._routes.setdefault(coarse, {}).setdefault(fine, _Route(prefix, cost))
                if cost <= route.cost:
                    route.script, route.cost = prefix, cost

    def choose(self, rng: Random) -> Script | None:
        """Return the script of a situation that is rare and cheap to reach, if any is known."""
        if not self._routes:
            return None
        coarse = min(rng.choices(list(self._routes), k=3), key=self._visits.__getitem__)
        route = min(self._routes[coarse].values(), key=lambda route: (route.uses + 1) * 2**route.cost)
        self._visits[coarse] += 1
        route.uses += 1
        return route.script
