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
  scripts/chaos.py --seconds 600 --evicting             also a store that evicts, and writes that meet purges
  scripts/chaos.py --w 1                                stores with w = 1, whatever the seed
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

from kvclient.wire.stores import MAJORITY
from kvnode.config.tables import STORAGE_ENGINES
from kvnode.testing.checker.operation import describe
from kvnode.testing.history.reporting import client_stats
from kvnode.tools.admin import output
from kvnode.util import files
from kvnode.util.sanitize import sanitize_line
from scripts.harness.call_log import CallLog
from scripts.harness.chaos import cluster, convergence, disks, gc_pauses, perseus, report, run, schedule, verdict
from scripts.harness.chaos.nemeses.registry import NEMESES

HEADERS = ("fault", "ok", "failed", "unknown", "p50 ms", "p99 ms", "longest gap s", "longest strong gap s")
CONVERGENCE_HEADERS = (
    "convergence", "keys", "converged after", "hints", "anti-entropy", "read repair", "resolved", "purged",
)  # fmt: skip

WS = ("1", MAJORITY)
EVIDENCE_MAX = 10
"""Maximum number of operations printed per violation. The HTML report shows all of them."""


@click.command(help=__doc__)
@click.option("--faults", default="", help="Comma-separated faults; a+b runs two together. Default: all.")
@click.option("--seconds", type=click.FloatRange(15), default=60.0, show_default=True, help="Total duration.")
@click.option("--seed", type=int, default=None, help="Seed for faults, targets and operations. Default: random.")
@click.option("--nodes", type=click.IntRange(3, 7), default=3, show_default=True, help="Number of nodes.")
@click.option("--w", type=click.Choice(WS), help="The stores' W. Default: majority with an odd seed, and otherwise 1.")
@click.option("--clients", type=click.IntRange(2, 64), default=24, show_default=True, help="Number of clients.")
@click.option(
    "--heal-within",
    type=click.FloatRange(1),
    default=convergence.CONVERGE_S,
    show_default=True,
    help="Seconds within which replicas must converge, or make progress, without reads.",
)
@click.option("--history", type=click.Path(path_type=Path), help="Write every operation to this file (JSON Lines).")
@click.option("--report", "page", type=click.Path(path_type=Path), help="Write a report to this HTML file.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep data and logs in this directory.")
@click.option("--evicting", "is_evicting", is_flag=True, help="Add a store that evicts, and write to purged keys.")
@click.option(
    "--storage-engine",
    "engine",
    type=click.Choice(STORAGE_ENGINES),
    default="auto",
    show_default=True,
    help="The database.",
)
@click.option("--perseus", "is_perseus", is_flag=True, help="Run only the Perseus availability benchmark.")
@click.option("--list", "is_list", is_flag=True, help="List the faults and the guarantee for each.")
def main(
    faults: str,
    seconds: float,
    seed: int | None,
    nodes: int,
    w: str | None,
    clients: int,
    heal_within: float,
    history: Path | None,
    page: Path | None,
    keep: Path | None,
    is_evicting: bool,
    engine: str,
    is_perseus: bool,
    is_list: bool,
) -> None:
    """Run the chaos test selected on the command line."""
    if is_list:
        print(
            output.table(
                ("fault", "description", "guarantee"), [(n.name, n.what, n.guarantee) for n in NEMESES.values()]
            )
        )
        return
    names = tuple(fault.strip() for fault in faults.split(",") if fault.strip())
    try:
        plan = schedule.make(seconds, time.time_ns() % 1_000_000 if seed is None else seed, names)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--faults") from error
    if is_perseus and (engine != "auto" or w):
        raise click.UsageError("--perseus does not take --storage-engine or --w")
    w = w or WS[plan.seed % 2]
    os.umask(files.UMASK)  # nemeses create private keys, which nodes reject if others can read them (S8)
    if not disks.is_in_namespace():
        disks.enter_namespace()
    with tempfile.TemporaryDirectory(prefix="kvnode-chaos-") as scratch:
        directory = keep or Path(scratch)
        if is_perseus:
            sys.exit(0 if perseus.main(directory, seconds) else 1)
        run_log = _run(
            plan, directory, nodes, clients, heal_within, history, is_evicting=is_evicting, engine=engine, w=w
        )
    result = verdict.check_run(run_log)
    if page is not None:
        page.write_text(report.page(run_log, result), encoding="utf-8")
    _print_results(run_log, result, page)
    sys.exit(0 if result.is_ok else 1)


def _run(
    plan: schedule.Plan,
    directory: Path,
    nodes: int,
    clients: int,
    converge_s: float,
    history: Path | None,
    *,
    is_evicting: bool,
    engine: str,
    w: str,
) -> run.RunLog:
    log = _timed()
    out: TextIO | None = history.open("w", encoding="utf-8") if history else None
    with cluster.running(
        directory,
        nodes,
        small_disk=disks.is_in_namespace(),
        is_evicting=is_evicting,
        engine=engine,
        w=w if w == MAJORITY else int(w),
    ) as chaos_cluster:
        disk = "a tmpfs in a user namespace" if chaos_cluster.small_disk else "simulated"
        run_log = run.RunLog(plan, nodes, disk, converge_s=converge_s)
        log(f"seed {plan.seed}: {nodes} nodes, w = {w}, {len(plan.windows)} fault windows, about {plan.seconds:.0f} s")
        recorder = CallLog(time.monotonic, chaos_cluster.replicas, out, w_is_majority=chaos_cluster.w_is_majority)
        try:
            with gc_pauses.kept_short():
                asyncio.run(run.run(chaos_cluster, run_log, recorder, clients, log))
        finally:  # a dead node can end the run before its verdict
            for node_exit in chaos_cluster.unexpected_exits():
                log(sanitize_line(f"unexpected exit: {node_exit.message}"))
    if out is not None:
        out.close()
    return run_log


def _timed() -> Callable[[str], None]:
    began_s = time.monotonic()
    return lambda message: print(f"{time.monotonic() - began_s:6.1f} s  {message}", flush=True)


def _print_results(run_log: run.RunLog, result: verdict.Verdict, page: Path | None) -> None:
    """Print the client statistics, the repair statistics and the checker results."""
    rows = [_row(w.name, client_stats.summary(run_log.operations, w.begin_ns, w.end_ns)) for w in run_log.windows]
    moments_ns = run_log.begin_ns, run_log.hold_ns, run_log.rest_ns, run_log.end_ns
    rows.append(_row("whole run", client_stats.whole(run_log.operations, *moments_ns)))
    print(output.table(HEADERS, rows))
    convergence_rows = [
        (name, converged.keys, converged.after, *counts) for name, converged, counts in run_log.convergence_rows
    ]
    print(output.table(CONVERGENCE_HEADERS, convergence_rows))
    print(output.table(("checker", "verdict", "checked"), [(j.name, j.verdict, j.checked) for j in result.checks]))
    for check in result.checks:
        for violation in check.violations:
            print(sanitize_line(f"VIOLATION {check.name}: {violation.key}: {violation.message}"))
            for operation in violation.finding.evidence[:EVIDENCE_MAX] if violation.finding else ():
                called_s = (operation.call_ns - run_log.begin_ns) / 1e9
                caller = f"process {operation.process} {operation.node}"
                print(sanitize_line(f"  at {called_s:.3f} s  {caller}: {describe(operation)}"))
    print(f"the full disk was {run_log.disk}")
    if page is not None:
        print(f"report written to {page}")
    print(sanitize_line(f"seed {run_log.plan.seed}: {result}"))


def _row(name: str, summary: client_stats.Summary) -> tuple[object, ...]:
    p50, p99 = (f"{ms:.1f}" if ms is not None else "-" for ms in (summary.p50_ms, summary.p99_ms))
    return (
        name,
        summary.ok,
        summary.failed,
        summary.unknown,
        p50,
        p99,
        f"{summary.gap_s:.1f}",
        f"{summary.strong_gap_s:.1f}",
    )


if __name__ == "__main__":
    main()
