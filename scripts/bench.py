#!/usr/bin/env python3
"""Run one benchmark against real nodes, which it starts on free ports and in a temporary directory.

Without a command, it runs `workloads`. `bench.py COMMAND --help` lists the options of a command.
"""

from __future__ import annotations

import argparse
import importlib.util
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import uvloop

if not importlib.util.find_spec("psutil"):
    sys.exit("this benchmark needs psutil: pip install psutil")

sys.path.append(str(Path(__file__).resolve().parents[1]))  # `scripts` is imported from the clone; it is not installed

from kvnode import is_compiled
from kvnode.tools.admin import output
from scripts.benchmarks import (
    cpu_profile,
    degraded,
    django_cache,
    frameworks,
    impaired,
    large,
    listings,
    membership,
    overload,
    prefix_calls,
    prefix_watch,
    repair,
    space,
    transactions,
    workloads,
)
from scripts.benchmarks.common import load_json, machine, markdown, write_into
from scripts.benchmarks.workloads import running_cluster


class Report(NamedTuple):
    """The result of a benchmark: the document for `--json`, and otherwise a table with notes below it."""

    document: Any
    headers: Sequence[str]
    rows: Sequence[tuple[object, ...]]
    notes: Sequence[str] = ()


def _workloads(arguments: argparse.Namespace) -> Report:
    with ExitStack() as stack:
        states = {"": stack.enter_context(running_cluster(arguments.nodes))}
        if arguments.tls:
            states[workloads.WITHOUT_TLS] = stack.enter_context(workloads.running_plaintext_cluster(arguments.nodes))
        ours, floor = uvloop.run(workloads.measure_all(arguments, states))
    document = workloads.json_report(arguments, ours, floor)
    return Report(document, workloads.HEADERS, workloads.rows(ours, floor), workloads.notes(ours))


def _large(arguments: argparse.Namespace) -> Report:
    document = uvloop.run(large.measure(arguments))
    headers, rows = large.table(document)
    if arguments.page:
        write_into(arguments.page, "bench.py large", markdown(headers, rows))
    return Report(document, headers, rows)


def _calls(module: ModuleType, arguments: argparse.Namespace) -> Report:
    with running_cluster(arguments.nodes) as state:
        found = uvloop.run(module.measure(arguments, state))
    return Report(found, (arguments.command.replace("-", " "), ""), module.rows(found))


def _blocking_calls(module: ModuleType, arguments: argparse.Namespace) -> Report:
    with running_cluster(arguments.nodes) as state:
        found = module.measure(arguments, state)
    return Report(found, module.HEADERS, module.rows(found))


def _parts(arguments: argparse.Namespace) -> Report:
    if not (is_compiled() and shutil.which("perf")):
        sys.exit("parts needs perf (apt install linux-perf) and compiled modules (`KVNODE_COMPILE=1 scripts/test`)")
    with running_cluster(arguments.nodes) as state:
        found = uvloop.run(cpu_profile.measure(arguments, state))
    headers, rows = cpu_profile.headers(arguments.before), cpu_profile.rows(found, arguments.before)
    if arguments.page:
        write_into(arguments.page, "bench.py --parts", markdown(headers, rows))
    return Report(found, headers, rows)


def _degraded(arguments: argparse.Namespace) -> Report:
    found = uvloop.run(degraded.measure(arguments))
    return Report(found, degraded.HEADERS, degraded.rows(found))


def _degraded_soak(arguments: argparse.Namespace) -> Report:
    found = uvloop.run(degraded.soak(arguments.degraded_soak))
    return Report(found, ("measure", "value"), [(name, f"{value:,.1f}") for name, value in found.items()])


def _listings(arguments: argparse.Namespace) -> Report:
    found = uvloop.run(listings.measure(arguments))
    return Report(found, listings.HEADERS, listings.rows(found))


def _space(arguments: argparse.Namespace) -> Report:
    found = space.measure(arguments)
    return Report(found, *space.table(found))


def _healing(arguments: argparse.Namespace) -> Report:
    found = uvloop.run(repair.measure(arguments))
    return Report(found, ("measure", "what", "value"), repair.rows(found))


def _membership(arguments: argparse.Namespace) -> Report:
    found = uvloop.run(membership.measure(arguments))
    return Report({"machine": machine(), **found}, ("change", "what", "value"), repair.rows(found))


def _gateway(arguments: argparse.Namespace) -> Report:
    from scripts.benchmarks import gateway  # It loads gRPC and a web framework.

    found = uvloop.run(gateway.measure(arguments))
    return Report(gateway.json_report(found), gateway.HEADERS, gateway.rows(found))


def _at_least(least: float, kind: Callable[[str], float] = int) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not least <= (value := kind(text)) < float("inf"):
            raise argparse.ArgumentTypeError(f"expected at least {least}, got {text}")
        return value

    return number


def _count(default: int | None, text: str, least: int = 1) -> dict[str, Any]:
    return {
        "type": _at_least(least),
        "default": default,
        "help": text + (f" (default: {default:,})" if default else ""),
    }


def _some_of(choices: Sequence[str]) -> dict[str, Any]:
    return {"nargs": "+", "choices": choices, "default": choices, "metavar": "NAME", "help": ", ".join(choices)}


OPTIONS: dict[str, dict[str, Any]] = {
    "nodes": _count(3, "number of nodes"),
    "concurrency": _count(64, "requests in flight"),
    "value-bytes": _count(100, "value size in bytes", least=0),
    "seconds": {"type": _at_least(0.5, float), "default": 4.0, "help": "seconds per measurement (default: 4)"},
    "keys": _count(10_000, "number of keys"),
    "repeat": _count(3, "repetitions; medians are reported"),
    "workloads": _some_of(workloads.WORKLOADS),
    "floor": {"action": argparse.BooleanOptionalAction, "default": True, "help": "also measure the floor"},
    "tls": {"action": "store_true", "default": False, "help": "also measure each workload without TLS between nodes"},
    "only": _some_of(large.MEASURES) | {"nargs": "*"},
    "sample": _count(50_000, "most keys for a measure that writes each through a client"),
    "results": {"type": Path, "default": None, "metavar": "FILE", "help": "add each result to this JSON file"},
    "scale": {"type": float, "default": 1.0, "help": "factor for the key counts and durations (default: 1)"},
    "measures": _some_of(repair.MEASURES),
    "member-keys": _count(20_000, "number of keys"),
    "changes": _some_of(("join", "replace")),
    "impairments": _some_of(tuple(impaired.IMPAIRMENTS)),
    "stores": _some_of(tuple(degraded.STORES)),
    "picture": {"type": Path, "default": None, "metavar": "FILE", "help": "draw the results as SVG"},
    "space-mb": _count(1000, "MB of values"),
    "space-value-bytes": _count(10_000, "value size in bytes"),
    "space-keys": _count(100_000, "number of keys, for expiry"),
    "space-ttl": _count(None, "TTL in seconds (default: 120 for expire, otherwise 60)"),
    "space-rate": _count(200, "new keys per second, for steady"),
    "space-minutes": _count(20, "duration of steady"),
    "before": {"type": load_json, "default": {}, "metavar": "FILE", "help": "compare with earlier --json output"},
    "page": {"type": Path, "default": None, "metavar": "FILE", "help": "write the table into a Markdown page"},
    "json": {"action": "store_true", "default": False, "help": "print JSON"},
}


class Command(NamedTuple):
    """A benchmark, the names of its options, and the `add_argument` settings of its positional argument, if any."""

    summary: str
    run: Callable[[argparse.Namespace], Report]
    options: str = ""
    argument: dict[str, Any] | None = None


_LOAD = "concurrency value-bytes seconds keys"
COMMANDS = {
    "workloads": Command(workloads.__doc__, _workloads, f"nodes {_LOAD} repeat workloads floor tls"),
    "large": Command(large.__doc__, _large, f"{_LOAD} only sample results page"),
    "overload": Command(
        "Offer ten times the sustainable load.", partial(_calls, overload), "nodes value-bytes seconds keys"
    ),
    "transactions": Command(
        "Measure multi-key transactions.", partial(_calls, transactions), "nodes concurrency seconds"
    ),
    "prefix-watch": Command(
        "Measure the delay and the cost of prefix watches.", partial(_calls, prefix_watch), f"nodes {_LOAD} repeat"
    ),
    "prefix-calls": Command(
        "Measure count and delete_prefix.",
        partial(_calls, prefix_calls),
        "nodes value-bytes repeat",
        {"type": _at_least(1), "nargs": "?", "default": prefix_calls.KEYS, "metavar": "KEYS"},
    ),
    "listings": Command(
        "Measure listings with and without a hash tag, and those of etcd if it is installed.",
        _listings,
        "concurrency value-bytes seconds",
        {"type": _at_least(1), "nargs": "?", "default": listings.LARGE_KEYS, "metavar": "KEYS"},
    ),
    "django": Command(
        "Compare Django's cache on kvnode and on Redis.",
        partial(_blocking_calls, django_cache),
        "nodes value-bytes repeat",
    ),
    "backends": Command(
        "Measure Celery chords, and a site during an outage.", partial(_blocking_calls, frameworks), "nodes repeat"
    ),
    "gateway": Command("Compare HTTP and gRPC with kvclient and echo servers.", _gateway, f"{_LOAD} repeat"),
    "parts": Command("Profile the CPU time of puts and gets with perf.", _parts, f"nodes {_LOAD} before page"),
    "degraded": Command(
        "Impair one node of kvnode, and the leader of etcd if it is installed.",
        _degraded,
        "repeat impairments stores picture",
    ),
    "degraded-soak": Command(
        "Count the degraded reports of healthy nodes at full load.",
        _degraded_soak,
        "",
        {"type": _at_least(0.5, float), "metavar": "SECONDS"},
    ),
    "space": Command(
        space.__doc__,
        _space,
        "space-mb space-value-bytes space-keys space-ttl space-rate space-minutes",
        {"choices": tuple(space.BENCHMARKS)},
    ),
    "healing": Command("Measure the speed and cost of replica repair.", _healing, "value-bytes scale measures"),
    "membership": Command(
        "Measure how membership changes affect clients.", _membership, "value-bytes member-keys changes"
    ),
}


def _parser() -> argparse.ArgumentParser:
    layout = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=layout)
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", required=True)
    for name, command in COMMANDS.items():
        summary = command.summary.partition("\n")[0]
        sub = commands.add_parser(name, help=summary, description=command.summary, formatter_class=layout)
        if command.argument:
            sub.add_argument(name.replace("-", "_"), **command.argument)
        for option in (*command.options.split(), "json"):
            sub.add_argument(f"--{option}", **OPTIONS[option])
    return parser


def _parse_flags(words: Sequence[str]) -> argparse.Namespace:
    """Parse a command line that selects its command with a flag, such as `--space delete`, or selects none.

    This form accepts every option, so an option that the command does not have causes a warning instead of an error.
    """
    parser = argparse.ArgumentParser(usage="%(prog)s [COMMAND] [OPTION ...]; see --help", add_help=False)
    flags = parser.add_mutually_exclusive_group()
    for name, command in COMMANDS.items():
        if name != "workloads":
            settings = dict(command.argument or {"action": "store_true"})
            if "default" in settings:
                settings["const"] = settings["default"]
            flags.add_argument(f"--{name}", **settings | {"default": None})
    for option, settings in OPTIONS.items():
        parser.add_argument(f"--{option}", **settings)
    arguments = parser.parse_args(words)
    values = {name.replace("_", "-"): value for name, value in vars(arguments).items()}
    arguments.command = name = next((name for name in COMMANDS if name not in OPTIONS and values[name]), "workloads")
    for option, settings in OPTIONS.items():
        if values[option] != settings["default"] and option not in (*COMMANDS[name].options.split(), "json"):
            output.notice(f"--{option} has no effect on {name}")
    return arguments


def parse(words: Sequence[str]) -> argparse.Namespace:
    """Parse and validate the command line."""
    if {"-h", "--help"} & set(words) and words[0] not in COMMANDS:
        words = ["--help"]
    elif not words or words[0].startswith("-"):
        return _parse_flags(words)
    return _parser().parse_args(words)


def main() -> None:
    """Run the benchmark selected on the command line."""
    arguments = parse(sys.argv[1:])
    report = COMMANDS[arguments.command].run(arguments)
    if arguments.json:
        print(output.as_json(report.document))
    else:
        print(output.table(report.headers, report.rows), *report.notes, sep="\n")


if __name__ == "__main__":
    main()
