"""The write-ahead log recovers from a power cut at any write. `scripts/power_cuts.py` runs more seeds."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.fuse_drive import UNAVAILABLE
from scripts.harness.power_cuts.mutants import MUTANTS
from scripts.harness.power_cuts.run import Run, Violation

ROOT = Path(__file__).parents[4]


@pytest.mark.slow
@pytest.mark.patches
def test_no_power_cut_loses_an_acknowledged_row_or_prevents_recovery() -> None:
    """R45, R46, R93, R118."""
    run = Run(7)
    run.run()
    assert run.counts["segment switches"] > 4
    assert run.counts["waits for a checkpoint"]
    assert run.counts["downgrades"]
    assert run.counts["index builds"]
    assert run.counts["headers"]
    assert run.counts["damaged copies"]


@pytest.mark.sampled(1)
@pytest.mark.patches
@pytest.mark.parametrize("name", MUTANTS)
def test_each_mutant_of_the_log_is_caught(name: str) -> None:
    # While a log exists, it also shows that the database is behind.
    crash_share = 0 if name == "no_progress_check" else 0.7
    run = Run(4, crash_share=1) if name.startswith("resumes_") else Run(2, crash_share, resume_share=0)
    with MUTANTS[name](), pytest.raises(Violation):
        run.run()


@pytest.mark.slow
def test_the_engine_survives_power_cuts_on_a_real_file_system(engine_name: str) -> None:
    """R45, R118. The script also checks that the cuts expose an engine that does not sync."""
    line = [sys.executable, ROOT / "scripts" / "power_cuts.py", "--real", "ext4", "--cuts", "4"]
    line += ["--storage-engine", engine_name]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    if done.returncode == UNAVAILABLE:
        pytest.skip(done.stdout.strip())
    assert done.returncode == 0, done.stdout + done.stderr
    assert "ext4 holds: 4 power cuts" in done.stdout
