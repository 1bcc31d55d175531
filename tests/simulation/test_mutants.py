"""Mutation tests: the simulator and its checkers catch every mutant within its budget of seeds.

If these tests have become slow, run `scripts/simulate.py --mutant all --out tests/simulation/catching_seeds.json`.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from scripts.harness.simulator import catches
from scripts.harness.simulator.campaign import Outcome
from scripts.harness.simulator.mutants.registry import BY_NAME, MUTANTS, Mutant
from scripts.harness.simulator.run import Problem, run
from scripts.harness.simulator.swarm import draw

pytestmark = pytest.mark.patches
CATCHING_SEEDS = catches.load(Path(__file__).with_name("catching_seeds.json"))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.slow
def test_mutant_is_caught(mutant: Mutant) -> None:
    found = catches.find(mutant.name, CATCHING_SEEDS.get(mutant.name, 0))
    assert found is not None, f"{mutant.name} ({mutant.rule}) survived {mutant.seeds} seeds"
    assert found.is_mutant_caught, f"{mutant.name} only raised an exception: {found.problem}"


@pytest.mark.parametrize("mutant", {repr(each.bias): each for each in MUTANTS}.values(), ids=lambda mutant: mutant.name)
@pytest.mark.slow
def test_biased_runs_pass_without_a_mutant(mutant: Mutant) -> None:
    """A mutant must be caught because of its bug, not because its bias makes runs fail. Each bias is tried once."""
    assert run(draw(CATCHING_SEEDS.get(mutant.name, 0), mutant.bias)).problem is None


def test_mutant_names_are_unique() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)


def test_every_remembered_seed_is_within_the_budget_of_a_mutant() -> None:
    assert CATCHING_SEEDS
    assert all(0 <= seed < BY_NAME[name].seeds for name, seed in CATCHING_SEEDS.items())


@pytest.mark.parametrize(("first", "expected"), [(3, [3]), (2, [2, 0, 1, 3]), (10**6, [0, 1, 2, 3])])
def test_the_search_goes_on_if_the_remembered_seed_is_outdated(monkeypatch, first, expected) -> None:
    tried = []

    def run_seed(seed, name):
        tried.append(seed)
        return Outcome(seed, Problem("check", "it failed") if seed == 3 else None, "", 0, 0, 0, 0.0)

    monkeypatch.setattr(catches, "run_seed", run_seed)
    assert catches.find(MUTANTS[0].name, first).seed == 3
    assert tried == expected


@pytest.mark.parametrize("content", [[1], {"name": "1"}])
def test_a_malformed_file_of_seeds_is_rejected(tmp_path, content) -> None:
    (tmp_path / "seeds.json").write_text(json.dumps(content))
    with pytest.raises(ValueError, match="maps mutant names to seeds"):
        catches.load(tmp_path / "seeds.json")
