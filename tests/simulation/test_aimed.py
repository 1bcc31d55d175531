"""Calls that are aimed at the steps of background protocols meet those steps, and lose nothing."""

from __future__ import annotations

from collections import Counter

import pytest

from scripts.harness.simulator.aimed import PROTOCOLS
from scripts.harness.simulator.run import run
from scripts.harness.simulator.swarm import Bias, draw

pytestmark = [pytest.mark.patches, pytest.mark.slow]
SEEDS_MAX = 30


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_calls_meet_every_step(protocol: str) -> None:
    bias = Bias(aimed_fraction=1.0, themes=("purge" if protocol in ("expiry", "eviction") else protocol,))
    hits: Counter[str] = Counter()
    for seed in range(SEEDS_MAX):
        verdict = run(draw(seed, bias))
        assert verdict.problem is None, f"seed {seed}"
        hits.update(verdict.aimed)
        if not (missed := [step for step in PROTOCOLS[protocol].steps if not hits[f"{protocol} {step}"]]):
            break
    assert not missed
