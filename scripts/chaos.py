#!/usr/bin/env python3
"""Inject faults into a real cluster under load, and check its consistency and availability guarantees.

The script starts a cluster with a proxy between every pair of nodes, and runs clients continuously. Faults run one
after another, first alone and then in pairs (see --list). All faults are then removed, the replicas must converge
without any reads, every key is read from every node, and the operation history is checked. The exit code is 1 if there
is a violation or too many keys could not be checked.

\b
  scripts/chaos.py                                      one minute of faults chosen by the seed
  scripts/chaos.py --seconds 600 --report chaos.html    every fault, alone and in pairs
  scripts/chaos.py --faults pause,partition+kill-one    only these faults; + runs two together
  scripts/chaos.py --perseus                            availability with one of three nodes isolated
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TextIO

import click

sys.path.append(str(Path(__file__).resolve().parents[1]))  # `scripts` is imported from the clone; it is not installed

from kvnode.admin import output
from kvnode.util import files
from scripts.harness.chaos import client_stats, cluster, convergence, disks, perseus, report, run, schedule, verdict
from scripts.harness.chaos.nemeses.registry import NEMESES
from scripts.harness.checkers.history import Recorder
from scripts.harness.checkers.operation import describe

HEADERS = ("fault", "ok", "failed", "unknown", "p50 ms", "p99 ms", "longest gap s", "longest strong gap s")
HEALING_HEADERS = (
    "convergence", "keys", "converged after", "hints", "anti-entropy", "read repair", "resolved", "purged",
)  # fmt: skip

EVIDENCE_MAX = 10
"""Maximum number of operations printed per violation. The HTML report shows all of them."""


@click.command(help=__doc__)
@click.option("--faults", default="", help="Comma-separated faults; a+b runs two together. Default: all.")
@click.option("--seconds", type=click.FloatRange(15), default=60.0, show_default=True, help="Total duration.")
@click.option("--seed", type=int, default=None, help="Seed for faults, targets and operations. Default: random.")
@click.option("--nodes", type=click.IntRange(3, 7), default=3, show_default=True, help="Number of nodes.")
@click.option("--clients", type=click.IntRange(2, 64), default=24, show_default=True, help="Number of clients.")
@click.option(
    "--heal-within",
    type=click.FloatRange(1),
    default=convergence.HEAL_S,
    show_default=True,
    help="Seconds within which replicas must converge, or make progress, without reads.",
)
@click.option("--history", type=click.Path(path_type=Path), help="Write every operation to this file (JSON Lines).")
@click.option("--report", "page", type=click.Path(path_type=Path), help="Write a report to this HTML file.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep data and logs in this directory.")
@click.option("--perseus", "is_perseus", is_flag=True, help="Run only the Perseus availability benchmark.")
@click.option("--list", "is_list", is_flag=True, help="List the faults and the guarantee for each.")
def main(
    faults: str,
    seconds: float,
    seed: int | None,
    nodes: int,
    clients: int,
    heal_within: float,
    history: Path | None,
    page: Path | None,
    keep: Path | None,
    is_perseus: bool,
    is_list: bool,
) -> None:
    """Run the chaos test selected on the command line."""
    if is_list:
        print(
            output.table(("fault", "description", "guarantee"), [(n.name, n.what, n.promise) for n in NEMESES.values()])
        )
        return
    names = tuple(fault.strip() for fault in faults.split(",") if fault.strip())
    try:
        plan = schedule.make(seconds, time.time_ns() % 1_000_000 if seed is None else seed, names)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--faults") from error
    os.umask(files.UMASK)  # nemeses create private keys, which nodes reject if others can read them (S8)
    if not disks.is_in_namespace():
        disks.enter_namespace()
    with tempfile.TemporaryDirectory(prefix="kvnode-chaos-") as scratch:
        directory = keep or Path(scratch)
        if is_perseus:
            sys.exit(0 if perseus.main(directory, seconds) else 1)
        course = _run(plan, directory, nodes, clients, heal_within, history)
    judged = verdict.of(course)
    if page is not None:
        page.write_text(report.page(course, judged), encoding="utf-8")
    _tell(course, judged, page)
    sys.exit(0 if judged.is_ok else 1)


def _run(
    plan: schedule.Plan, directory: Path, nodes: int, clients: int, heal_s: float, history: Path | None
) -> run.Course:
    say = _timed()
    out: TextIO | None = history.open("w", encoding="utf-8") if history else None
    with cluster.running(directory, nodes, small_disk=disks.is_in_namespace()) as hurt:
        disk = "a tmpfs in a user namespace" if hurt.small_disk else "simulated"
        course = run.Course(plan, nodes, disk, heal_s=heal_s)
        say(f"seed {plan.seed}: {nodes} nodes, {len(plan.windows)} fault windows, about {plan.seconds:.0f} s")
        asyncio.run(run.run(hurt, course, Recorder(time.monotonic_ns, out), clients, say))
    if out is not None:
        out.close()
    return course


def _timed() -> Callable[[str], None]:
    began_s = time.monotonic()
    return lambda words: print(f"{time.monotonic() - began_s:6.1f} s  {words}", flush=True)


def _tell(course: run.Course, judged: verdict.Verdict, page: Path | None) -> None:
    """Print the client statistics, the repair statistics and the checker results."""
    rows = [_row(w.name, client_stats.summary(course.operations, w.begin_ns, w.end_ns)) for w in course.windows]
    moments_ns = course.begin_ns, course.hold_ns, course.rest_ns, course.end_ns
    rows.append(_row("whole run", client_stats.whole(course.operations, *moments_ns)))
    print(output.table(HEADERS, rows))
    healing = [(name, healed.keys, healed.after, *counts) for name, healed, counts in course.healing]
    print(output.table(HEALING_HEADERS, healing))
    print(output.table(("checker", "verdict", "checked"), [(j.name, j.verdict, j.judged) for j in judged.judgements]))
    for judgement in judged.judgements:
        for violation in judgement.violations:
            print(f"VIOLATION {judgement.name}: {violation.key}: {violation.words}")
            for operation in violation.finding.evidence[:EVIDENCE_MAX] if violation.finding else ():
                asked_s = (operation.call_ns - course.begin_ns) / 1e9
                print(f"  at {asked_s:.3f} s  process {operation.process} {operation.node}: {describe(operation)}")
    print(f"the full disk was {course.disk}")
    if page is not None:
        print(f"report written to {page}")
    print(f"seed {course.plan.seed}: {judged}")


def _row(name: str, seen: client_stats.Summary) -> tuple[object, ...]:
    p50, p99 = (f"{ms:.1f}" if ms is not None else "-" for ms in (seen.p50_ms, seen.p99_ms))
    return name, seen.ok, seen.failed, seen.unknown, p50, p99, f"{seen.gap_s:.1f}", f"{seen.strong_gap_s:.1f}"


if __name__ == "__main__":
    main()
