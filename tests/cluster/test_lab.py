"""`kvnode lab`: the claims of every experiment hold, and no processes or files are left behind."""

import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.real_clusters import PROGRAM

from kvnode.local import statefile
from kvnode.tools.lab import experiments

pytestmark = [pytest.mark.slow, pytest.mark.long]

LAB = (sys.executable, "-c", PROGRAM, "lab")


def lab(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "KVNODE_CA": "of-another-cluster.pem", "COLUMNS": "80"}
    return subprocess.run([*LAB, *arguments], env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", experiments.find())
def test_experiment_claims_hold(name: str, tmp_path: Path) -> None:
    done = lab(name, "--no-input", "--report", str(tmp_path / "report.html"))
    assert done.returncode == 0, done.stdout + done.stderr
    page = (tmp_path / "report.html").read_text("utf-8")
    for part in ("Guess: ", "Observed: ", "The answer is ", "Example code"):
        assert part in done.stdout
        assert part in page
    assert "<svg" in page
    assert [line for line in done.stdout.splitlines() if line.endswith("|") and len(line) > 80] == []
    assert "\x1b" not in done.stdout


def test_every_experiment_is_listed_and_documented() -> None:
    listed, page = lab().stdout, (Path(__file__).parents[2] / "docs/tutorial/lab.md").read_text("utf-8")
    assert [name for name in experiments.find() if name not in listed or f"`{name}`" not in page] == []
    assert {name for *_, name in experiments.PATTERNS} <= set(experiments.find())


def test_misspelled_experiment_name_gets_a_suggestion() -> None:
    done = lab("stale_read")
    assert done.returncode == 2
    assert "did you mean stale-read?" in done.stderr


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_interrupted_interactive_run_leaves_no_processes_or_files(number: int, tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    with (
        subprocess.Popen(
            [*LAB, "stale-read"],
            stdin=theirs,
            stdout=theirs,
            env={**os.environ, "TMPDIR": str(tmp_path)},
        ) as process,
        open(ours, encoding="utf-8") as screen,
    ):
        os.close(theirs)
        for expected, typed in (
            ("Your guess", b"7\n"),
            ("Your guess", b"2\n"),
            ("You were right", b""),
            ("Your guess", b""),
        ):
            assert any(expected in line for line in screen)
            os.write(ours, typed)
        nodes = statefile.running(next(tmp_path.glob("*/cluster"))).nodes
        process.send_signal(number)
        assert process.wait(60) == 130
    assert [statefile.process_started(node.pid) for node in nodes] == [None] * 3
    assert list(tmp_path.iterdir()) == []
