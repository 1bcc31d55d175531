"""Damage to any file of a data directory is never silent, and a salvage gets the rest (R46, R47, R91, R118).

`scripts.harness.damage` has the checks. `scripts/damage.py` runs them on more files and offsets.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from itertools import product
from pathlib import Path

import pytest
from support.skips import needs_rocksdb

from scripts.harness import damage
from scripts.harness.damage import FAULTS, NEEDED, NOT_NEEDED, READ_ERROR, STATES, Sample
from scripts.harness.fuse_drive import UNAVAILABLE

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]
ONLY_AFTER_A_CRASH = (".wal", "-wal", "-shm")
CASES = [
    pytest.param(engine, pattern, fault, state, marks=[needs_rocksdb] if engine == "rocksdb" else [])
    for engine in NEEDED
    for pattern, fault, state in product((*NEEDED[engine], *NOT_NEEDED[engine]), FAULTS, STATES)
    if fault != READ_ERROR and (state == "killed" or not pattern.endswith(ONLY_AFTER_A_CRASH))
]


@pytest.fixture(scope="module")
def sample_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Sample]:
    return cache(lambda engine: asyncio.run(damage.make_sample(tmp_path_factory.mktemp("sample"), 200, engine)))


@pytest.mark.parametrize("state", STATES)
def test_the_cases_cover_every_file(sample_of: Callable[[str], Sample], engine_name: str, state: str) -> None:
    sample, patterns = sample_of(engine_name), (*NEEDED[engine_name], *NOT_NEEDED[engine_name])
    assert {file for pattern in patterns for file in sample.files(state, pattern)} == set(sample.files(state))


@pytest.mark.parametrize(("name", "pattern", "fault", "state"), CASES)
def test_a_damaged_file_gives_no_wrong_row(
    sample_of: Callable[[str], Sample], name: str, pattern: str, fault: str, state: str
) -> None:
    sample = sample_of(name)
    file = sample.files(state, pattern)[0]
    with damage.damaged(sample, state, file, fault, 0.4) as directory:
        lost = damage.check_salvage(sample, directory, file)
        outcome = asyncio.run(damage.check_start(sample, directory, file))
    if lost:
        assert outcome != "serves"
    if not sample.needs(file):
        assert outcome == "serves"


def test_an_unreadable_sector_gives_no_wrong_row(engine_name: str) -> None:
    line = [sys.executable, ROOT / "scripts" / "damage.py", "--fault", READ_ERROR, "--keys", "200", "--places", "1"]
    line += ["--storage-engine", engine_name]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    if done.returncode == UNAVAILABLE:
        pytest.skip(done.stdout.strip())
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{31 if engine_name == 'rocksdb' else 15} cases, 0 wrong" in done.stdout
