"""Time `History.check` on a long history.

Six tasks make every kind of call at every level, with eight values, on a simulated cluster under random faults. The
recording takes a few minutes and is not timed. The exit status is 1 if a key is violated or unknown, or if the check
takes a minute or more.
"""

from __future__ import annotations

import argparse
import logging
import time

import kvnode
from kvnode.config import local
from kvnode.testing.simulated import Simulation, Simulator
from scripts.benchmarks.command import Report, listed, number, options
from scripts.harness.recorded_program import Program

OPTIONS = options(calls=number(100_000, "number of calls"), keys=number(100, "number of keys"))
TARGET_S = 60


def run(arguments: argparse.Namespace) -> Report:
    """Record a history, and check it."""
    histories: list[kvnode.History] = []

    async def record(sim: Simulation) -> None:
        histories.append(await Program(keys=arguments.keys, calls=arguments.calls, pause_s=0.02).run(sim))

    logging.disable(logging.CRITICAL)  # the nodes report each fault
    Simulator(local(3))(record, seeds=1, timeout=600 + arguments.calls)
    began_s = time.process_time()
    report = histories[0].check()
    took_s = time.process_time() - began_s
    figures = {
        "calls": arguments.calls,
        "keys": arguments.keys,
        "CPU seconds of the check": took_s,
        "violations": len(report.violations),
        "unknown keys": len(report.unknown),
        "stale reads": len(report.stale_reads),
        "lost updates": len(report.lost_updates),
    }
    is_met = took_s < TARGET_S and not (report.violations or report.unknown)
    return listed(figures)._replace(notes=[*report.violations, *report.unchecked], is_met=is_met)
