"""Measure how much longer a run of `kvnode chaos --sweep` takes than the program by itself.

The program makes ten puts and ten gets on three nodes, and retries after an error. A run of the sweep also empties the
stores, records the calls and checks them. Plain and swept runs alternate, and each figure is the median of the rounds.
The exit status is 1 if a run costs more than half a second extra.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import threading
import time
from math import inf
from statistics import median

import kvnode
from kvnode.tools.chaos.run import Plan
from kvnode.tools.chaos.sweep.runner import started
from kvnode.tools.chaos.sweep.trials import Sweep, Trial
from scripts.benchmarks.command import Report, listed, number, options

OPTIONS = options(rounds=number(15, "runs of each kind"))
OVERHEAD_S_MAX = 0.5
PROGRAM = """
import kvclient.sync
with kvclient.sync.connect(timeout=30) as kv:
    for number in range(10):
        try:
            kv.put(f"order/{number}", number)
        except kvclient.KvError:
            kv.put(f"order/{number}", number)
        assert kv.get(f"order/{number}").value == number
"""


def run(arguments: argparse.Namespace) -> Report:
    """Time the program alone, and in a run that loses a reply."""
    command = [sys.executable, "-c", PROGRAM]
    plan = Plan(
        command,
        seed=0,
        kinds=None,
        duration_s=inf,
        repeats=False,
        calls_max=1000,
        exempt=(),
        umask=-1,
        owns_stdout=True,
        needs_gateway=True,
        http_port=None,
        shows_faults=False,
    )
    cluster = kvnode.LocalCluster(3)
    plain_s = []
    swept_s = []
    with started(cluster, plan, threading.Event(), tell=lambda _: None, allows_real_calls=True) as runner:
        sweep = Sweep(runner, command)
        aim = sweep.chosen(only=None)[0].aim
        for _ in range(arguments.rounds):
            began_s = time.monotonic()
            subprocess.run(command, env={**os.environ, "KVNODE_URL": cluster.url}, check=True)
            plain_s.append(time.monotonic() - began_s)
            trial = Trial(aim)
            sweep.attempt(trial)
            assert trial.verdict.result == "passed", trial
            swept_s.append(trial.took_s)
    overhead_s = median(swept_s) - median(plain_s)
    figures = {"program, s": median(plain_s), "run of a sweep, s": median(swept_s), "overhead, s": overhead_s}
    return listed(figures)._replace(is_met=overhead_s <= OVERHEAD_S_MAX)
