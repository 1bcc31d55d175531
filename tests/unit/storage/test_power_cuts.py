"""The write-ahead log recovers from a power cut at any write. `scripts/power_cuts.py` runs more seeds."""

from __future__ import annotations

import pytest

from scripts.harness.power_cuts.mutants import MUTANTS
from scripts.harness.power_cuts.run import Run, Violation


def test_no_power_cut_loses_an_acknowledged_row_or_prevents_recovery() -> None:
    """R45, R46, R93."""
    run = Run(2)
    run.run()
    assert run.counts["segment switches"] > 4
    assert run.counts["waits for a checkpoint"]
    assert run.counts["downgrades"]


@pytest.mark.parametrize("name", MUTANTS)
def test_each_mutant_of_the_log_is_caught(name: str) -> None:
    with MUTANTS[name](), pytest.raises(Violation):
        Run(0).run()
