"""The pytest fixtures work in a project that turns every warning into an error."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import kvclient.sync

def count(cluster):
    with kvclient.sync.connect(cluster.address, timeout=30) as kv:
        assert kv.incr("tea").value == 1

def test_a_new_cluster(kv_cluster):
    count(kv_cluster)

def test_a_reused_cluster(kv_cluster, kv_faults):
    kv_faults.kill("n2")
    count(kv_cluster)

def test_a_simulated_cluster(simulated):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            await kv.put("tea", 1, w=3)
            sim.faults.kill("n2")
            assert (await kv.get("tea")).value == 1

    simulated(scenario, seeds=1)
"""


@pytest.mark.slow
def test_the_fixtures_raise_no_warning(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["kvclient.testing"]\n')
    (tmp_path / "test_shop.py").write_text(TESTS)
    # The nodes inherit the variable, unlike an option.
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONWARNINGS": "error"}
    command = [sys.executable, "-X", "dev", "-m", "pytest"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Warning" not in done.stdout + done.stderr
