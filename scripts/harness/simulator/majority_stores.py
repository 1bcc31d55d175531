"""Turns a scenario into one whose stores have the default, `w = "majority"` (R256)."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Final

from scripts.harness.simulator.scenario import Action, Scenario

_DEFAULT_SHARES: Final = (0.5, 1.0)
"""Choices for the fraction of the writes with `w=1` that become default writes. The others stay eventual."""


def with_majority(rng: random.Random, scenario: Scenario) -> Scenario:
    """Give the stores `w = "majority"`, and let many writes leave their W to the store."""
    share = rng.choice(_DEFAULT_SHARES)

    def convert(act: Action) -> Action:
        is_default = act.copies == 1 and act.f != "get" and rng.random() < share
        return replace(act, copies=0) if is_default else act

    clients = tuple(tuple(map(convert, acts)) for acts in scenario.clients)
    return replace(scenario, cluster=replace(scenario.cluster, w_is_majority=True), clients=clients)
