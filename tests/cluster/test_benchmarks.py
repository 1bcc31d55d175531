"""Every command of `scripts/bench.py` runs to its end on real nodes. No test looks at a speed.

The instruction counter and all commands except `workloads` run only with KVNODE_BENCHMARKS=all, which
`.ci/run-slow benchmarks` sets.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.skips import HAS_ROCKSDB

from kvnode import is_compiled
from scripts import bench
from scripts.benchmarks import load, many_keys, steady_state

ROOT = Path(__file__).resolve().parents[2]
LOAD = "--seconds 0.5 --concurrency 4 --keys 20"
RUNS_ALL = os.environ.get("KVNODE_BENCHMARKS") == "all"
RUNS = {
    "workloads": (f"{LOAD} --repeat 1 --workloads first-write --tls", ""),
    "large": (f"{LOAD} --only import backup requests loaded-rebuild", ""),
    "overload": ("--seconds 0.5 --keys 20", "overload.IN_FLIGHT = 8"),
    "transactions": ("--seconds 0.5 --concurrency 2", "transactions._REPEATS = 3"),
    "prefix-calls": ("50 --repeat 1", "prefix_calls.SETTLE_S = prefix_calls.SETTLE_S_MAX = 0.1"),
    "django": ("--repeat 1", "django_cache.SAMPLE_S = 0.05"),
    "backends": ("--repeat 1", "frameworks.CHORD_SIZES, frameworks.REQUESTS = (2, 3), 2"),
    "gateway": (f"{LOAD} --repeat 1", "gateway.WORKLOADS = gateway.WORKLOADS[:1]"),
    "parts": (LOAD, ""),
    "degraded": (
        "--repeat 1 --stores kvnode --impairments sync-200ms",
        "degraded._CAPACITY_S, degraded._HEALTHY_S, degraded._IMPAIRED_S, degraded.SETTLE_S = 0.5, 1, 1.5, 0.2",
    ),
    "membership": (
        "--member-keys 20 --changes join",
        "membership.WORKERS = 1; membership.FIND_S = membership.WARM_S = membership.CALM_S = 0.3",
    ),
    "listings": ("50 --seconds 0.5 --concurrency 2", "listings.ROUNDS = 1"),
    "folders": ("--folder-keys 5 --repeat 1", ""),
    "ablation": ("--seconds 0.5 --seeds 1", "ablation.WARM_UP_S = 0.05"),
    "healing": ("--scale 0.001 --measures return difference", "repair.WARM_S = 0.1"),
    "compare": (f"{LOAD} --rounds 1 --only kvnode", ""),
    "fairness": ("--writers 4 --seconds 1", ""),
    "many-clients": (
        "--clients 4 --processes 2 --seconds 2",
        "client_crowd._LEAD_S = 0.2; client_crowd.OPTIONS['--seconds']['type'] = float",
    ),
    "budgets": ("--nodes 3 --profiles mixed --requests 100", ""),
    "recording": ("--calls 400 --keys 20 --rounds 1", ""),
    "sweep": ("--rounds 1", ""),
    "cache": ("--mb 1 --seconds 2", ""),
    "snapshot": ("wait --keys 20 --rounds 1", ""),
    "follow": ("--keys 50 --seconds 1 --every 1 --rate 50", ""),
    "memory": (f"{LOAD} --memory-keys 50", ""),
    "peak-memory": ("--seconds 0.5 --sizes 60kB --states one-down --callers 4", ""),
    "steady-state": ("--seconds 1 --concurrency 2", "steady_state.SAMPLES = 9"),
    "backup": ("--keys 20 --clients 2 --rounds 1 --seconds 0.2 --pace 90", ""),
    "restarts": ("--keys 40 --puts 5 --rounds 1", "restarts.FEW_KEYS, restarts.GET_S = 20, 0.2"),
    "live-page": ("--seconds 1 --pages 2", "live_page.WORKERS, live_page.STATUS_REQUESTS = 2, 20"),
    "storage": ("--keys 200 --rounds 2", ""),
    "engines": ("--levels strong --workloads A --records 200 --rounds 1 --turn 0.2 --checkpoints 0", ""),
    "scaling": ("3", "cluster_size.SECONDS, cluster_size.RINGS = 0.2, cluster_size.RINGS[:1]"),
    "versions": (f"{sys.executable} {sys.executable} --rounds 1 --seconds 0.5 --keys 20", ""),
}
"""For each command, its arguments and the statements that shorten its fixed waits."""

PROGRAM = """
from scripts.benchmarks import load
load.WARM_UP_S = 0.05
from scripts import bench
from scripts.benchmarks import {module}
{statements}
bench.main()
"""


@pytest.mark.parametrize(
    ("growth", "sawtooth", "is_rising"), [(0, 0, False), (0, 20, False), (1, 0, True), (2, 9, True)]
)
def test_the_steady_state_tells_growth_from_a_sawtooth(growth, sawtooth, is_rising):
    assert steady_state.trend([100 + growth * at + sawtooth * (at % 6) for at in range(30)])[1] is is_rising


def test_every_command_has_a_brief_run():
    assert set(RUNS) == set(bench.COMMANDS)


@pytest.mark.slow
@pytest.mark.parametrize("command", RUNS if RUNS_ALL else ["workloads"])
def test_a_brief_run_prints_its_table(command):
    if command == "parts" and not (is_compiled() and shutil.which("perf")):
        pytest.skip("needs perf and a compiled build")
    if command == "ablation" and is_compiled():
        pytest.skip("needs the pure Python build")
    if command == "engines" and not HAS_ROCKSDB:
        pytest.skip("needs RocksDB, and rocksdict is not installed")
    if command in ("django", "backends"):
        pytest.importorskip("redis", reason="needs .ci/requirements.lock")
    if command == "django" and not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    arguments, statements = RUNS[command]
    program = PROGRAM.format(module=statements.partition(".")[0] or "load", statements=statements)
    done = subprocess.run(
        [sys.executable, "-c", program, command, *arguments.split()], cwd=ROOT, capture_output=True, text=True
    )
    may_miss_a_target = command in ("fairness", "budgets", "cache", "steady-state", "recording", "sweep")
    may_miss_a_target &= "Traceback" not in done.stderr
    assert done.returncode in (0, may_miss_a_target), done.stderr
    *_, last = rows = done.stdout.splitlines() or [""]
    assert any(character.isdigit() for row in (*rows[1:], last) for character in row), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("store", "ttl"), [("sqlite", "0"), ("sqlite", "2"), ("redis", "2")])
def test_a_brief_run_measures_the_sustained_rate(store, ttl):
    if store == "redis":
        pytest.importorskip("redis", reason="needs .ci/requirements.lock")
        if not shutil.which("redis-server"):
            pytest.skip("needs redis-server")
    report = steady_state.run(bench.parse(["steady-state", "--rate-of", store, "--ttl", ttl, "--seconds", "0.5"]))
    figures = report.document["stores"][store]
    assert figures["keys_per_s"] == pytest.approx(sum(figures["periods"][1:]) / 4)
    assert figures["keys_per_s"] > 0
    assert figures["rejected"] == 0


@pytest.mark.slow
def test_a_brief_run_measures_every_call_on_many_keys():
    shorten = "many_keys.WORKLOADS.update({k: v._replace(rest_s=0) for k, v in many_keys.WORKLOADS.items()})"
    program = PROGRAM.format(module="many_keys", statements=shorten)
    arguments = ["compare", "--many-keys", "--only", "kvnode", "--rounds", "1", "--seconds", "0.5", "--keys", "100"]
    done = subprocess.run([sys.executable, "-c", program, *arguments], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert all(many_keys.title(name, 100) in done.stdout for name in many_keys.WORKLOADS)


async def test_a_closed_loop_measures_an_operation_although_a_stall_covers_its_period(monkeypatch):
    monkeypatch.setattr(load, "WARM_UP_S", 0.01)
    done = await load.closed_loop([lambda rng, key: asyncio.sleep(0.05)], 0.01)
    assert (len(done.latencies_s), done.errors) == (1, {})


async def test_a_closed_loop_counts_tolerated_failures_and_raises_others():
    keys = []

    async def fail(rng, key):
        keys.append(key)
        raise ValueError("no")

    done = await load.closed_loop([fail], tolerated=ValueError, warm_up=False, until=lambda: len(keys) == 3)
    assert (done.latencies_s, len(done.failed_s), done.errors) == ([], 3, {"ValueError: no": 3})
    with pytest.raises(ValueError, match="no"):
        await load.closed_loop([fail], 1, tolerated=KeyError)


async def test_an_open_loop_sends_on_schedule_while_earlier_requests_wait():
    loop, barrier = load.OpenLoop(ValueError), asyncio.Barrier(4)

    async def fail():
        await barrier.wait()
        raise ValueError("no")

    loop.phase = "during"
    await loop.send({"good": barrier.wait, "bad": fail}, per_s=128, seconds=4 / 128)
    spans = sorted(loop.spans("during"))
    assert [(span.kind, span.error) for span in spans] == [("good", ""), ("bad", "ValueError: no")] * 2
    assert [round((span.began_s - spans[0].began_s) * 128) for span in spans] == [0, 1, 2, 3]
    assert (len(loop.latencies_s("during", "good")), loop.failed("during"), loop.failed("before")) == (2, 2, 0)


def test_without_a_command_the_workloads_run():
    assert bench.parse([]).command == bench.parse(["--workloads", "latency"]).command == "workloads"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("django --keys 5", "unrecognized arguments: --keys"),
        ("workloads --seconds 0.1", "at least 0.5"),
    ],
)
def test_an_option_that_cannot_be_honoured_is_refused(words, message, capsys):
    with pytest.raises(SystemExit):
        bench.parse(words.split())
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("valgrind"), reason="needs valgrind")
@pytest.mark.skipif(not RUNS_ALL, reason="needs KVNODE_BENCHMARKS=all")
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
