"""Damage to any file of a data directory is never silent, and a salvage gets the rest (R46, R47, R91, R118).

`scripts.harness.damage` has the checks. `scripts/damage.py` runs them on more files and offsets.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from scripts.harness import damage
from scripts.harness.damage import FAULTS, NEEDED, NOT_NEEDED, READ_ERROR, STATES, Sample
from scripts.harness.fuse_drive import UNAVAILABLE

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]
CASES = [
    (pattern, fault, state)
    for pattern, fault, state in product((*NEEDED, *NOT_NEEDED), FAULTS, STATES)
    if fault != READ_ERROR and (state == "killed" or not pattern.endswith(".wal"))
]


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> Sample:
    return asyncio.run(damage.make_sample(tmp_path_factory.mktemp("sample"), 200))


@pytest.mark.parametrize("state", STATES)
def test_the_cases_cover_every_file(sample: Sample, state: str) -> None:
    covered = {file for pattern in (*NEEDED, *NOT_NEEDED) for file in sample.files(state, pattern)}
    assert covered == set(sample.files(state))


@pytest.mark.parametrize(("pattern", "fault", "state"), CASES)
async def test_a_damaged_file_gives_no_wrong_row(sample: Sample, pattern: str, fault: str, state: str) -> None:
    file = sample.files(state, pattern)[0]
    with damage.damaged(sample, state, file, fault, 0.4) as directory:
        lost = damage.check_salvage(sample, directory, file)
        outcome = await damage.check_start(sample, directory, file)
    if lost:
        assert outcome != "serves"
    if pattern in NOT_NEEDED:
        assert outcome == "serves"


def test_an_unreadable_sector_gives_no_wrong_row() -> None:
    line = [sys.executable, ROOT / "scripts" / "damage.py", "--fault", READ_ERROR, "--keys", "200", "--places", "1"]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    if done.returncode == UNAVAILABLE:
        pytest.skip(done.stdout.strip())
    assert done.returncode == 0, done.stdout + done.stderr
    assert "31 cases, 0 wrong" in done.stdout
