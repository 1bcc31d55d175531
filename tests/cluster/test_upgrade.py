"""The promise of docs/upgrade.md: this version and the one before work together, on the wire and on disk."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from processes import ROOT, kvnode

from kvnode import __version__ as now
from kvnode.local.plan import free_ports

BEFORE, COMMIT_BEFORE = "0.1.0", "fe41df76a8d7825f625c88ec7989d39063869e03"
NAMES = ("n1", "n2", "n3")


@pytest.fixture
def installed_before(tmp_path: Path) -> Path:
    """A folder with the packages of the version before; their dependencies are ours."""
    archive = ["git", "-C", ROOT, "archive", "--output", tmp_path / "before.tar", COMMIT_BEFORE]
    if not shutil.which("git") or subprocess.run(archive, check=False).returncode:
        pytest.skip(f"version {BEFORE} is installed from the history, which this checkout lacks")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-build-isolation", "--no-compile"]
    pure = os.environ | {"KVNODE_COMPILE": "0"}
    subprocess.run([*pip, "--target", tmp_path / "before", tmp_path / "before.tar"], env=pure, check=True)
    return tmp_path / "before"


def write_cluster_file(path: Path) -> None:
    nodes = [
        f'[[nodes]]\nid = "{name}"\nhost = "127.0.0.1"\nport = {port}\n'
        for name, port in zip(NAMES, free_ports(len(NAMES)), strict=True)
    ]
    path.write_text("".join(['[cluster]\nname = "c"\n', *nodes, '[stores.counters]\ntype = "counter"\n']))


def test_a_cluster_is_upgraded_and_rolled_back_under_load(tmp_path: Path, installed_before: Path) -> None:
    write_cluster_file(tmp_path / "cluster.toml")
    versions = dict.fromkeys(NAMES, BEFORE)

    def start(version: str, *arguments: str, **pipes: Any) -> subprocess.Popen[bytes]:
        variables = os.environ | ({"PYTHONPATH": str(installed_before)} if version == BEFORE else {})
        process = running.enter_context(
            subprocess.Popen([sys.executable, *arguments], env=variables, cwd=tmp_path, bufsize=0, **pipes)
        )
        running.callback(process.kill)
        return process

    def wait_until_well() -> None:
        status = kvnode("status", "--wait", "100", "--json", cwd=tmp_path)
        assert status.returncode == 0, status.stdout
        assert {node["node"]: node["version"] for node in json.loads(status.stdout)["nodes"]} == versions
        assert ("finish the upgrade" in status.stdout) == (len(set(versions.values())) > 1)

    def let_programs_work() -> int:
        """Return how many outcomes this version's client has not learned so far."""
        for program in programs:
            program.stdin.write(b"\n")
        answers = [program.stdout.readline() for program in programs]
        assert all(answers), "an operation has failed"
        return int(answers[-1])

    with ExitStack() as running:
        nodes = {name: start(BEFORE, "-m", "kvnode", "node", name) for name in NAMES}
        wait_until_well()
        load = str(Path(__file__).with_name("upgrade_load.py")), "cluster.toml"
        programs = [start(version, *load, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for version in (BEFORE, now)]
        for version in (now, BEFORE):
            for name in NAMES:
                unknown = let_programs_work()
                nodes[name].terminate()
                assert nodes[name].wait() == 0
                nodes[name], versions[name] = start(version, "-m", "kvnode", "node", name), version
                wait_until_well()
                if version == BEFORE:  # a node of this version has stopped
                    assert let_programs_work() == unknown
        for program in programs:
            program.communicate()
            assert program.returncode == 0
