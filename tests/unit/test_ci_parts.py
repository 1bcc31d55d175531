"""A part of `.ci/run` that runs in the background decides the result like any other, and ends with the run."""

import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

STEPS = Path(__file__).parents[2] / ".ci/_steps"
SCRIPT = """
set -euo pipefail
source "$0"
PARTS=(first beside last)
{start}=(beside)
first() {{ {first}; }}
beside() {{ {beside}; }}
last() {{ true; }}
mkdir scripts && echo '{setup}' >scripts/_environment && mkfifo pipe
exec 3>&1 # every process of the run holds the output open
run_parts "$@"
"""


def run(directory, *parts, first="true", beside="true", setup="true", start="BACKGROUND"):
    command = ["bash", "-c", SCRIPT.format(first=first, beside=beside, setup=setup, start=start), STEPS, *parts]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60, check=False)


def test_a_background_part_runs_beside_an_earlier_one_and_prints_at_its_own_place(tmp_path):
    done = run(tmp_path, first="echo hello >pipe", beside="cat pipe")
    assert done.returncode == 0, done.stderr
    assert "== beside\nhello\n" in done.stdout


def test_a_part_that_needs_no_environment_runs_beside_the_setup(tmp_path):
    done = run(tmp_path, setup="timeout 30 cat pipe", beside="echo hello >pipe", start="BEFORE_SETUP")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("hello\n")


def test_a_failed_step_of_a_background_part_fails_the_run(tmp_path):
    done = run(tmp_path, beside="sh -c 'echo the cause >&2; exit 3'; true")
    assert done.returncode == 3
    assert done.stdout.endswith("== beside\nthe cause\n")
    assert "FAILED at: beside" in done.stderr


def test_a_failure_of_another_part_ends_the_processes_of_a_background_part(tmp_path):
    done = run(tmp_path, first="cat pipe; false", beside="sh -c 'echo >pipe; exec sleep 90'; true")
    assert done.returncode == 1
    assert "FAILED at: first" in done.stderr


def test_named_parts_run_one_after_another(tmp_path):
    done = run(tmp_path, "first", "beside", first="sleep 0.1; echo hello >file", beside="cat file")
    assert done.returncode == 0, done.stderr
