"""Every command under `scripts/` that the docs of a release name still accepts its options. None is run to its end."""

import argparse
import os
import re
import runpy
import sys
from pathlib import Path

import click
import pytest

from scripts import bench
from scripts.harness.chaos import schedule

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
BENCHMARKS = {
    "compare.py --only kvnode etcd --rounds 5 --seconds 1 --page PAGE --svg SVG": "compare",
    "bench_backup.py --keys 5 --clients 2 --rounds 1 --seconds 0.1 --pace 20 --json": "backup",
    "bench_page.py --pages 16 --seconds 30": "live-page",
    "bench_scaling.py 3 9": "scaling",
    "benchmarks/backup.py --keys 5 --clients 2 --rounds 1 --seconds 0.1 --pace 20 --json": "backup",
    "benchmarks/cache.py --mb 5 --seconds 5 --consistency eventual": "cache",
    "benchmarks/fairness.py --writers 5 --seconds 5 --no-users": "fairness",
    "benchmarks/many_clients.py --clients 5 --processes 1 --client-path DIR --idle-only --json": "many-clients",
    "benchmarks/scaling.py": "scaling",
    "benchmarks/snapshot.py wait --keys 5 --rounds 1 --before PYTHON --keep DIR": "snapshot",
    "benchmarks/storage.py --keys 20000 --puts 5 --rounds 5 --json": "restarts",
    "benchmarks/versions.py OLD NEW --rounds 5 --keys 30000 --seconds 1.5 --json": "versions",
}
"""For each separate script of a release, the command of `bench.py` that it runs."""
BENCH_COMMANDS = (
    "backends",
    "degraded --repeat 1 --picture FILE",
    "degraded-soak 600",
    "django",
    "gateway --repeat 1 --seconds 2",
    "healing --scale 0.25 --measures return",
    "membership --changes join",
    "memory --nodes 5 --keys 10 --memory-keys 50",
    "overload",
    "parts --json --before JSON --page PAGE",
    "prefix-calls --repeat 1",
    "prefix-watch --repeat 7 --seconds 1",
    *(f"space {kind}" for kind in ("delete", "expire", "expiry", "steady", "full", "pause")),
    "transactions --seconds 3",
)
"""Releases have documented these both as commands and as flags."""
WORKLOADS = (
    "--tls --repeat 21 --seconds 1",
    "--no-floor --nodes 9 --concurrency 192 --keys 1000000",
    "--workloads strong-put strong-get eventual-put one-trip-put",
    "workloads --no-floor --workloads strong-put --seconds 3",
)
FAULTS = ("disks-full", "absence", "rotate-certs", "rotate-ca", "join+kill-one", "move-all", "replace-all")
OTHERS = (
    "chaos.py --list --perseus --seconds 600 --report chaos.html --faults absence --heal-within 60 --keep DIR",
    "check_history.py JSON --html PAGE --json --key KEY --steps 1000",
    "damage.py",
    "generate_docs.py --check",
    "instructions.py strong-put --in-flight 64 --only client --functions 30 --keep DIR",
    "power_cuts.py --real ext4",
    "simulate.py --seeds 1000 --seed 17 --shrink --explain auto --mutant all --out FILE",
)


class Parsed(BaseException):
    """Ends a script once it has accepted its command line."""


@pytest.fixture
def split(tmp_path):
    """Return a function that splits a command line, and replaces the word JSON with an existing file."""
    (file := tmp_path / "saved.json").write_text("{}")
    return lambda line: [str(file) if word == "JSON" else word for word in line.split()]


def run_script(words, monkeypatch):
    monkeypatch.setattr(sys, "argv", words)
    monkeypatch.setattr(sys, "path", list(sys.path))
    runpy.run_path(str(SCRIPTS / words[0]), run_name="__main__")


@pytest.mark.parametrize("line", BENCHMARKS)
def test_a_benchmark_script_calls_its_command(line, monkeypatch):
    calls = []
    monkeypatch.setattr(os, "execl", lambda *arguments: calls.append(arguments[2:]))
    run_script(line.split(), monkeypatch)
    ((program, *arguments),) = calls
    assert (program, bench.parse(arguments).command) == (SCRIPTS / "bench.py", BENCHMARKS[line])


@pytest.mark.sampled(19)
@pytest.mark.parametrize("line", [*BENCH_COMMANDS, *(f"--{line}" for line in BENCH_COMMANDS), *WORKLOADS])
def test_bench_accepts_a_released_command_line(line, split, capsys):
    expected = "workloads" if line in WORKLOADS else line.split()[0].removeprefix("--")
    assert (bench.parse(split(line)).command, capsys.readouterr().err) == (expected, "")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("line", OTHERS)
def test_a_script_accepts_its_released_options(line, split, monkeypatch):
    parse_args = argparse.ArgumentParser.parse_args

    def stop(*_):
        raise Parsed

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", lambda parser: stop(parse_args(parser)))
    monkeypatch.setattr(click.Command, "invoke", stop)
    with pytest.raises(Parsed):
        run_script(split(line), monkeypatch)


@pytest.mark.parametrize("fault", FAULTS)
def test_chaos_plans_a_released_fault(fault):
    assert [nemesis.name for nemesis in schedule.make(60, 1, (fault,)).windows[0]] == fault.split("+")


@pytest.mark.parametrize(
    "name",
    [
        "test",
        "demo",
        "kill_node.py",
        "floor.py",
        "generate_sync.py",
        "generate_protos.py",
        "build_site.py",
        "deploy/generate.py",
        "deploy/check.py",
        "deploy/check_chart.py",
        "deploy/regions.py",
    ],
)
def test_a_script_that_was_documented_without_options_exists(name):
    assert (SCRIPTS / name).is_file()


@pytest.mark.parametrize("line", ["count_calls.py --list", "check_specs.py tla2tools.jar Retries-*"])
def test_a_retired_script_names_a_replacement_that_exists(line, monkeypatch):
    with pytest.raises(SystemExit) as stopped:
        run_script(line.split(), monkeypatch)
    assert (SCRIPTS / re.search(r"scripts/([\w.]+)", stopped.value.code)[1]).is_file()
