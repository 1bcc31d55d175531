"""`scripts/chaos.py` detects a cluster whose replicas do not converge, and validates its arguments."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
CHAOS = HERE.parents[1] / "scripts" / "chaos.py"


def chaos(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `scripts/chaos.py`, with `variables` added to the nodes' environment."""
    environment = {**os.environ, **variables}
    command = [sys.executable, CHAOS, "--seconds", "20", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, env=environment, timeout=180)


def test_replicas_that_do_not_converge_without_reads_are_a_violation() -> None:
    """R32: read repair would hide the divergence, so the final reads run after the convergence check."""
    done = chaos("--seed", "3", "--w", "1", "--faults", "kill-one", "--heal-within", "3", KVNODE_HOLD_REPAIR="1")
    assert done.returncode == 1, done.stdout + done.stderr
    held = r"n\d holds .+; n\d holds .+; n\d holds .+"
    violation = rf"VIOLATION repair: \S+: after the last fault, its replicas did not converge: {held}\n"
    assert re.search(violation + r"  at \d+\.\d+ s  process", done.stdout), done.stdout


def test_chaos_lists_its_faults_and_rejects_unknown_ones() -> None:
    listed = chaos("--list")
    assert listed.returncode == 0
    assert "kill-one" in listed.stdout
    refused = chaos("--faults", "kill-one,plague")
    assert refused.returncode == 2
    assert 'unknown fault "plague"; choose from: kill-one,' in refused.stderr
