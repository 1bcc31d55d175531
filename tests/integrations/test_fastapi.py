"""Runs the tests of the example FastAPI shop, and keeps its page equal to it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.real_clusters import ROOT

SHOP = ROOT / "docs/examples/fastapi_shop"


def test_the_page_quotes_the_example() -> None:
    source = (SHOP / "shop.py").read_text()
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/use-fastapi.md").read_text(), re.DOTALL)
    assert len(blocks) >= 2
    assert [part for block in blocks for part in block.split("\n\n\n") if part not in source] == []


@pytest.mark.slow
@pytest.mark.usefixtures("own_packages")
def test_the_tests_of_the_example_pass(tmp_path: Path) -> None:
    for file in SHOP.glob("*.py"):
        (tmp_path / file.name).write_text(file.read_text())
    command = [sys.executable, "-m", "pytest", "-q", "-s", "-p", "no:logging", "-p", "kvclient.testing"]
    command += ["-o", "asyncio_default_fixture_loop_scope=function"]  # pytest-asyncio warns if it is unset
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert "3 passed" in done.stdout, done.stdout + done.stderr
    assert (done.returncode, done.stderr) == (0, "")
