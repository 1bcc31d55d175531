"""Mutation tests: the simulator and its checkers catch every mutant within its budget of seeds."""

from __future__ import annotations

import pytest

from scripts.harness.simulator.campaign import campaign
from scripts.harness.simulator.mutants.registry import MUTANTS, Mutant
from scripts.harness.simulator.run import run
from scripts.harness.simulator.swarm import Bias, draw

pytestmark = pytest.mark.patches


@pytest.mark.sampled(6)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.slow
def test_mutant_is_caught(mutant: Mutant) -> None:
    outcomes = campaign(range(mutant.seeds), mutant=mutant.name)
    found = next((outcome for outcome in outcomes if outcome.problem is not None), None)
    assert found is not None, f"{mutant.name} ({mutant.rule}) survived {mutant.seeds} seeds"
    assert found.is_mutant_caught, f"{mutant.name} only raised an exception: {found.problem}"


@pytest.mark.sampled(6)
@pytest.mark.parametrize("bias", {repr(mutant.bias): mutant.bias for mutant in MUTANTS}.values())
@pytest.mark.slow
def test_biased_runs_pass_without_a_mutant(bias: Bias) -> None:
    """A mutant must be caught because of its bug, not because its bias makes runs fail."""
    for seed in range(1000, 1002):
        assert run(draw(seed, bias)).problem is None, f"seed {seed}"


def test_mutant_names_are_unique() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
