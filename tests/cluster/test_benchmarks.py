"""Every command of `scripts/bench.py` runs to its end on real nodes. No test looks at a speed."""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode import is_compiled
from scripts import bench
from scripts.benchmarks import common

ROOT = Path(__file__).resolve().parents[2]
LOAD = "--seconds 0.5 --concurrency 4 --keys 20"
BRIEF = {
    "workloads": (f"{LOAD} --repeat 1 --workloads first-write --tls", ""),
    "large": (f"{LOAD} --only import backup requests loaded-rebuild", ""),
    "overload": ("--seconds 0.5 --keys 20", "overload.IN_FLIGHT = 8"),
    "transactions": ("--seconds 0.5 --concurrency 2", "transactions._REPEATS = 3"),
    "prefix-watch": (f"{LOAD} --repeat 1", "prefix_watch._SAMPLES = prefix_watch.WATCHES = 3"),
    "prefix-calls": ("50 --repeat 1", "prefix_calls.SETTLE_S = prefix_calls.SETTLE_S_MAX = 0.1"),
    "listings": ("50 --seconds 0.5 --concurrency 2", ""),
    "django": ("--repeat 1", "django_cache.SAMPLE_S = 0.05"),
    "backends": ("--repeat 1", "frameworks.CHORD_SIZES, frameworks.REQUESTS = (2, 3), 2"),
    "gateway": (f"{LOAD} --repeat 1", "gateway.WORKLOADS = gateway.WORKLOADS[:1]"),
    "parts": (LOAD, ""),
    "degraded": (
        "--repeat 1 --stores kvnode --impairments sync-200ms",
        "degraded._CAPACITY_S, degraded._HEALTHY_S, degraded._IMPAIRED_S, degraded.SETTLE_S = 0.5, 1, 1.5, 0.2",
    ),
    "degraded-soak": ("0.5", "degraded._IDLE_S = degraded._WARM_UP_S = 0.1"),
    "space": ("delete --space-mb 1", "space.RECLAIM_S = 0"),
    "healing": ("--scale 0.001 --measures return difference", "repair.WARM_S = 0.1"),
    "membership": (
        "--member-keys 20 --changes join",
        "membership.WORKERS = 1; membership.FIND_S = membership.WARM_S = membership.CALM_S = 0.3",
    ),
}
"""For each command, its arguments and the statements that shorten its fixed waits."""

PROGRAM = """
from scripts.benchmarks import common
common.WARM_UP_S = 0.05
from scripts import bench
from scripts.benchmarks import {module}
{statements}
bench.main()
"""


def test_every_command_has_a_brief_run():
    assert set(BRIEF) == set(bench.COMMANDS)


@pytest.mark.slow
@pytest.mark.parametrize("command", BRIEF)
def test_a_brief_run_prints_its_table(command):
    if command == "parts" and not (is_compiled() and shutil.which("perf")):
        pytest.skip("needs perf and a compiled build")
    if command in ("django", "backends"):
        pytest.importorskip("redis", reason="needs .ci/requirements.lock")
    if command == "django" and not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    arguments, statements = BRIEF[command]
    program = PROGRAM.format(module=statements.partition(".")[0] or "common", statements=statements)
    done = subprocess.run(
        [sys.executable, "-c", program, command, *arguments.split()], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    _, *rows = done.stdout.splitlines()
    assert any(character.isdigit() for row in rows for character in row), done.stdout


async def test_a_closed_loop_measures_an_operation_although_a_stall_covers_its_period(monkeypatch):
    monkeypatch.setattr(common, "WARM_UP_S", 0.01)
    latencies_s, errors = await common.closed_loop(lambda rng, key: asyncio.sleep(0.05), 1, 1, 0.01)
    assert (len(latencies_s), errors) == (1, 0)


@pytest.mark.parametrize("command", [name for name in BRIEF if name != "workloads"])
def test_a_flag_selects_the_same_run_as_its_command(command, capsys):
    words = BRIEF[command][0].split()
    new, old = vars(bench.parse([command, *words])), vars(bench.parse([f"--{command}", *words]))
    assert new == {name: old[name] for name in new}
    assert not capsys.readouterr().err


def test_without_a_command_the_workloads_run():
    assert bench.parse([]).command == bench.parse(["--workloads", "latency"]).command == "workloads"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--django --large", "not allowed with argument --django"),
        ("django --keys 5", "unrecognized arguments: --keys"),
        ("workloads --seconds 0.1", "at least 0.5"),
        ("--degraded-soak 0", "at least 0.5"),
    ],
)
def test_an_option_that_cannot_be_honoured_is_refused(words, message, capsys):
    with pytest.raises(SystemExit):
        bench.parse(words.split())
    assert message in capsys.readouterr().err


def test_an_option_without_effect_beside_a_flag_gets_a_warning(capsys):
    bench.parse(["--healing", "--nodes", "5"])
    assert "--nodes has no effect on healing" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("valgrind"), reason="needs valgrind")
def test_instructions_are_counted_for_each_component():
    command = [sys.executable, ROOT / "scripts/instructions.py", "strong-put", "--in-flight", "16", "--json"]
    done = subprocess.run([*command, "--functions", "3"], capture_output=True, text=True)
    if "has no symbols" in done.stderr:
        pytest.skip("needs a Python with symbols")
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)
    assert row["coordinator"] > row["replica"] > row["log"] > 0
    assert row["client"] > 0
    assert len(row["functions"]) == 3
