"""The simulator seeds that CI runs. Use `scripts/simulate.py` to run more (docs/development/testing.md)."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest
from support.declared_marks import declared_marks

from scripts.harness.simulator.campaign import run_seed
from scripts.harness.simulator.marks import product_marks
from scripts.harness.simulator.rare_states import STATES
from scripts.harness.simulator.run import run
from scripts.harness.simulator.swarm import BLOCK, STEADY, Bias, draw

CHUNK = 6
CHUNKS = 10
MAJORITY_CHUNKS = 4
"""These follow from the seed `BLOCK` on, whose stores have `w = "majority"`."""


@pytest.fixture(scope="module")
def passing_outcomes():
    """A function that returns the outcomes of some seeds, and fails if one has a problem. Each seed runs only once."""
    outcome_of = cache(run_seed)

    def checked(seeds: range):
        outcomes = [outcome_of(seed) for seed in seeds]
        failed = [
            f"{outcome.problem.text} (scripts/simulate.py --seed {outcome.seed} --explain auto)"
            for outcome in outcomes
            if outcome.problem is not None
        ]
        assert not failed, "\n".join(failed)
        return outcomes

    return checked


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "start", [*range(0, CHUNKS * CHUNK, CHUNK), *range(BLOCK, BLOCK + MAJORITY_CHUNKS * CHUNK, CHUNK)]
)
@pytest.mark.both_builds
def test_no_seed_violates_a_guarantee(start: int, passing_outcomes) -> None:
    outcomes = passing_outcomes(range(start, start + CHUNK))
    completed = sum(outcome.answered + sum(outcome.write_results.values()) for outcome in outcomes)
    completed += sum(sum(outcome.aimed.values()) for outcome in outcomes)
    assert completed > 20 * CHUNK, "too few operations completed to test anything"


@pytest.mark.slow
@pytest.mark.patches
def test_every_mark_is_reached_by_a_seed_or_by_a_fixed_schedule(passing_outcomes) -> None:
    outcomes = passing_outcomes(range(CHUNKS * CHUNK))
    reached = {name for outcome in outcomes for name in outcome.marks} | declared_marks().keys()
    missed = [f"{name} ({mark.place})" for name, mark in product_marks().items() if name not in reached]
    assert not missed, f"no seed reaches {', '.join(missed)}; add a test with the marker `reaches` for each"


@pytest.mark.slow
@pytest.mark.patches
def test_the_seeds_reach_every_rare_state(passing_outcomes) -> None:
    reached = {name for outcome in passing_outcomes(range(CHUNKS * CHUNK)) for name in outcome.states}
    assert reached == set(STATES), "change the calls and faults of scripts/harness/simulator/rare_states.py"


@pytest.mark.slow
@pytest.mark.patches
def test_no_call_fails_without_faults() -> None:
    """No outcome is unknown either. The exception is `update`, which may lose races until it times out."""
    for seed in range(25):
        scenario = draw(seed, Bias(faults=(), is_steered=False))
        cluster = replace(scenario.cluster, offsets_ms=(), limits=dict(STEADY), sync_ms=0.0)
        # Some drawn timeouts are shorter than a few rounds on a contended key.
        clients = tuple(tuple(replace(act, timeout_ms=5000) for act in acts) for acts in scenario.clients)
        verdict = run(replace(scenario, cluster=cluster, clients=clients))
        assert verdict.problem is None, f"seed {seed}"
        failed = [operation for operation in verdict.history if not operation.is_ok and operation.f != "incr"]
        assert not failed, f"seed {seed}: {failed[0]} ({failed[0].error})"


@pytest.mark.parametrize("play", [run_seed, lambda seed: run(draw(seed))], ids=["seed", "scenario"])
def test_a_build_without_the_oracle_fails_instead_of_checking_less(monkeypatch, play) -> None:
    monkeypatch.setattr("scripts.harness.simulator.compiled.is_compiled", lambda: True)
    with pytest.raises(RuntimeError, match="has no oracle"):
        play(0)
