"""Benchmark a cluster of three nodes with thousands of clients, which run in a few processes and do not use TLS.

It measures what the idle clients cost each node. Then random clients make 100 calls a second in total, with the default
timeout, while one node is restarted, and again while another is killed and started again.

The latency is that of one more client, which makes as many calls from a process of its own. The other calls also wait
for their own process, in which thousands of clients reconnect at once; that delay is reported separately.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import psutil

from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, UsageError, flag, number, options, path
from scripts.benchmarks.common import cpu_s, machine, progress, quantile_ms
from scripts.benchmarks.repair import WATCHED

CALLS_PER_S: Final = 100
_WORKER: Final = Path(__file__).with_name("client_crowd_worker.py")
_LEAD_S: Final = 2.0
"""How long the calls run before a node is stopped, and how long a killed node stays down."""

Stats = dict[str, Any]
Worker = subprocess.Popen[str]
OPTIONS = options(
    clients=number(10_000, "number of clients"),
    processes=number(4, "number of client processes"),
    seconds=number(40.0, "length of each phase", 4 * _LEAD_S),
    client_path=path("import kvclient from DIR, for another release", "DIR"),
    idle_only=flag("make no calls, and restart no node"),
)


@contextmanager
def _worker(cluster: BenchCluster, clients: int, client_path: Path | None) -> Iterator[Worker]:
    command = [sys.executable, str(_WORKER), ",".join(cluster.seeds), str(clients)]
    environment = os.environ | ({"PYTHONPATH": str(client_path)} if client_path else {})
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as worker:
        try:
            yield worker
        finally:
            worker.kill()


def _report(worker: Worker) -> Stats:
    assert worker.stdout is not None
    if not (line := worker.stdout.readline()):
        raise SystemExit("a client process has failed; see its error above")
    return dict(json.loads(line))


def _cpu_percent(processes: list[psutil.Process], seconds: float) -> list[float]:
    before = list(map(cpu_s, processes))
    time.sleep(seconds)
    return [100 * (cpu_s(process) - used_s) / seconds for process, used_s in zip(processes, before, strict=True)]


def _fewest_clients(cluster: BenchCluster) -> int:
    return min(status["slots"]["clients"] for status in asyncio.run(cluster.stats()))


def _calls(
    cluster: BenchCluster, workers: list[Worker], separate: Worker, seconds: float, node: str, *, kill: bool
) -> Stats:
    """Let the clients make calls for `seconds`, and restart `node` at the beginning."""
    for worker in workers:
        print(seconds, CALLS_PER_S / len(workers), file=worker.stdin, flush=True)
    print(seconds, CALLS_PER_S, file=separate.stdin, flush=True)
    for action in ("kill", "restart") if kill else ("restart",):
        time.sleep(_LEAD_S)
        asyncio.run(cluster.control(action, node))
    reports, own = list(map(_report, workers)), _report(separate)
    crowded_s, latencies_s = [each for report in reports for each in report["latencies_s"]], own["latencies_s"]
    return {
        "calls": len(crowded_s) + len(latencies_s),
        "errors": dict(Counter(error for report in (*reports, own) for error in report["errors"])),
        **{f"{name}_ms": quantile_ms(latencies_s, part) for name, part in (("p50", 0.5), ("p99", 0.99), ("max", 1))},
        "crowded_p99_ms": quantile_ms(crowded_s, 0.99),
        "clients_afterwards": _fewest_clients(cluster),
    }


def measure(arguments: argparse.Namespace) -> Stats:
    """Run all phases, and return their results."""
    seconds, count = arguments.seconds, arguments.processes
    with running(3, WATCHED) as cluster, ExitStack() as stack:
        nodes = list(cluster.processes().values())
        cpu_without = _cpu_percent(nodes, seconds / 8)
        rss_without = [node.memory_info().rss for node in nodes]
        progress("connecting")
        shares = [len(range(number, arguments.clients, count)) for number in range(count)]
        workers = [stack.enter_context(_worker(cluster, share, arguments.client_path)) for share in shares]
        (version,) = {_report(worker)["version"] for worker in workers}
        progress("idle")
        time.sleep(seconds / 8)
        cpu = _cpu_percent([*nodes, *(psutil.Process(worker.pid) for worker in workers)], seconds)
        idle = {
            "clients": _fewest_clients(cluster),
            "node_cpu_percent": max(cpu[: len(nodes)]),
            "node_cpu_percent_without_clients": max(cpu_without),
            "node_more_mb": max(node.memory_info().rss - rss for node, rss in zip(nodes, rss_without, strict=True))
            / 1e6,
            "clients_cpu_percent": sum(cpu[len(nodes) :]),
        }
        stats = {"machine": machine(), "client_version": version, "idle": idle}
        if not arguments.idle_only:
            progress("restarting")
            separate = stack.enter_context(_worker(cluster, 1, arguments.client_path))
            _report(separate)
            stats["restart"] = _calls(cluster, workers, separate, seconds, "n2", kill=False)
            stats["kill"] = _calls(cluster, workers, separate, seconds, "n3", kill=True)
    return stats


def rows(stats: Stats) -> Iterator[tuple[str, str]]:
    """Yield the rows of the result table."""
    idle = stats["idle"]
    yield f"clients of {stats['client_version']} on each node", f"{idle['clients']:,}"
    without = idle["node_cpu_percent_without_clients"]
    yield (
        "idle: CPU of the busiest node",
        f"{idle['node_cpu_percent']:.1f} % of a core; {without:.1f} % without clients",
    )
    yield "idle: further memory of a node", f"{idle['node_more_mb']:.0f} MB"
    yield "idle: CPU of all clients", f"{idle['clients_cpu_percent']:.0f} % of a core"
    for phase in filter(stats.get, ("restart", "kill")):
        run = stats[phase]
        yield f"{phase}: failed calls", f"{sum(run['errors'].values())} of {run['calls']:,}"
        yield from ((f"{phase}: {error}", str(times)) for error, times in run["errors"].items())
        latency = f"p50 {run['p50_ms']:.1f} ms, p99 {run['p99_ms']:.0f} ms, max {run['max_ms']:.0f} ms"
        yield f"{phase}: latency of a separate client", latency
        yield f"{phase}: p99 inside the crowded client processes", f"{run['crowded_p99_ms']:.0f} ms"
        yield f"{phase}: clients on each node afterwards", f"{run['clients_afterwards']:,}"


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if arguments.processes > arguments.clients:
        raise UsageError("--processes must be at most the number of clients")
    if arguments.client_path and not (arguments.client_path / "kvclient").is_dir():
        raise UsageError(f"{arguments.client_path} does not contain the package kvclient")
    stats = measure(arguments)
    return Report(stats, ("measure", "value"), list(rows(stats)))
