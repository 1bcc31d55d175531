"""Smoke tests for the example and benchmark scripts."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.skips import needs_rocksdb

from scripts.benchmarks import comparison as compare

SCRIPTS = Path(__file__).parents[2] / "scripts"


@pytest.mark.slow
def test_kill_node_script_loses_no_acknowledged_write() -> None:
    done = subprocess.run([sys.executable, SCRIPTS / "kill_node.py"], capture_output=True, text=True, check=False)
    *verdict, _, _, healthy, fault = done.stdout.splitlines()
    assert healthy.startswith("no fault")
    assert fault.startswith("n2 down")
    assert verdict == [
        "n2: kill",
        "n2: restart",
        "Passed: kvnode kept the promise of each call's level.",
        "Checked 2,000 calls on 1,000 keys.",
        "The chosen levels let through 0 stale reads and 0 lost updates.",
    ]
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_the_fault_script_of_the_readme_has_no_stale_read_with_majorities() -> None:
    """`test_examples.py` runs it as it stands, and requires one."""
    [script] = [block for block in (SCRIPTS.parent / "README.md").read_text().split("```") if "History()" in block]
    script = script.removeprefix("python").replace("w=1, r=1", "w=2, r=2")
    output = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert output.startswith("Passed")
    assert "0 stale reads and 0 lost updates" in output


def test_demo_rejects_arguments() -> None:
    done = subprocess.run([SCRIPTS / "demo", "--help"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert "takes no arguments" in done.stderr


@pytest.mark.slow
@needs_rocksdb  # for the floor
def test_compare_reports_every_measurement_of_a_store() -> None:
    small = ["--rounds", "1", "--seconds", "0.5", "--keys", "10", "--concurrency", "4"]
    program = "from scripts.benchmarks import load; load.WARM_UP_S = 0.05; from scripts import bench; bench.main()"
    command = [sys.executable, "-c", program, "compare", "--only", "floor", "kvnode", *small, "--json"]
    done = subprocess.run(command, cwd=SCRIPTS.parent, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    stores = json.loads(done.stdout)["stores"]
    assert stores["floor"]["rounds"].keys() == compare.MEASURES.keys()
    assert [len(stores["kvnode"]["rounds"][name]) for name in compare.MEASURES] == [1] * len(compare.MEASURES)


@pytest.mark.slow
def test_compare_runs_ycsb_and_writes_its_table(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("<!-- scripts/compare.py --ycsb --page writes this: -->\n<!-- until here -->\n")
    small = ["--rounds", "1", "--seconds", "0.5", "--records", "200", "--concurrency", "4", "--page", page]
    command = [sys.executable, SCRIPTS / "compare.py", "--ycsb", "A", "E", "F", "--only", "kvnode-w1", *small]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert re.search(r"\| kvnode, w = 1 \(.*\)( \| [\d,.]+.*?){4} / [\d,.]+.* \| synced on 1 of 3", page.read_text())
