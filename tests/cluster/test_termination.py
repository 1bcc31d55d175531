"""SIGTERM ends a command after its cleanup, also as process 1 of a container."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

AS_PROCESS_1 = ["unshare", "--map-current-user", "--pid", "--fork", "--kill-child"]
PROGRAM = """
import asyncio, os, pathlib, signal, time
from kvnode.tools.cli import app, termination
from kvnode.util import destination

termination.CLEANUP_S = {cleanup_s}

async def work():
    with destination.writing(pathlib.Path("out"), "backup"):
        signal.raise_signal(signal.SIGTERM)
        {wait}

app.cli.command("work")(lambda: asyncio.run(work()))
app.main()
"""


def run(folder: Path, *prefix: str, wait: str = "await asyncio.sleep(600)", cleanup_s: int = 600) -> int:
    program = PROGRAM.format(wait=wait, cleanup_s=cleanup_s)
    return subprocess.run([*prefix, sys.executable, "-c", program, "work"], cwd=folder, timeout=120).returncode


def test_a_terminated_command_removes_its_partial_file(tmp_path: Path) -> None:
    assert run(tmp_path) == -signal.SIGTERM
    assert list(tmp_path.iterdir()) == []


def test_a_command_that_is_blocked_on_a_pipe_ends_too(tmp_path: Path) -> None:
    assert run(tmp_path, wait="os.read(os.pipe()[0], 1)", cleanup_s=1) == -signal.SIGTERM


def test_a_second_signal_ends_a_command_at_once(tmp_path: Path) -> None:
    wait = "time.sleep(0.3); signal.raise_signal(signal.SIGTERM); os._exit(1)"
    assert run(tmp_path, wait=wait) == -signal.SIGTERM


def test_process_1_ends_too(tmp_path: Path) -> None:
    if not shutil.which("unshare") or subprocess.run([*AS_PROCESS_1, "true"]).returncode:
        pytest.skip("needs PID namespaces")
    assert run(tmp_path, *AS_PROCESS_1) == 128 + signal.SIGTERM
    assert list(tmp_path.iterdir()) == []
