"""How the processes of a local cluster are started."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from kvnode.local.supervisor import child_command

pytestmark = pytest.mark.slow


def test_a_node_runs_the_installed_package_not_one_in_the_current_directory(tmp_path: Path) -> None:
    """In a checkout, the source modules would otherwise shadow the installed, compiled ones."""
    (tmp_path / "kvnode.py").write_text("raise SystemExit('not the installed one')")
    *python, _, _, _, _ = child_command("n1", tmp_path / "cluster.toml")
    done = subprocess.run([*python, "--version"], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.startswith("kvnode "), done.stderr
