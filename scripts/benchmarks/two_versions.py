"""Compare two installed versions of kvnode, such as the last release and a change, in alternating rounds.

Each version is given by the Python of its virtual environment, which also needs psutil. In every round, that Python
runs `version_round.py` on a new three-node cluster. The table shows the medians and their ratio.

    scripts/bench.py versions ../kvnode-0.2/.venv-compiled/bin/python .venv-compiled/bin/python
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import tempfile
from pathlib import Path

from kvnode.local import plan
from scripts.benchmarks.command import Report, UsageError, number, options, path
from scripts.benchmarks.common import machine, progress

ROUND = Path(__file__).with_name("version_round.py")
Rounds = list[dict[str, float]]
OPTIONS = options(
    rounds=number(5, "number of rounds"),
    seconds=number(3.0, "seconds per measured rate", 0.5),
    keys=number(50_000, "keys to import and restore"),
) | {side: path(f"the Python of the version {side} a change", side) for side in ("before", "after")}


def run_round(python: Path, arguments: argparse.Namespace) -> dict[str, float]:
    """Measure one version once, and return its figures by name."""
    with tempfile.TemporaryDirectory(prefix="kvnode-versions-") as directory:
        settings = {"ports": plan.free_ports(3), "seconds": arguments.seconds, "keys": arguments.keys}
        # Isolated mode keeps the clone and PYTHONPATH from shadowing the installed version.
        command = [str(python.absolute()), "-I", str(ROUND), json.dumps(settings)]
        finished = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, check=False)
    if finished.returncode:
        raise SystemExit(f"the round with {python} failed; its environment needs kvnode and psutil")
    figures: dict[str, float] = json.loads(finished.stdout)
    return figures


def rows(before: Rounds, after: Rounds) -> list[tuple[str, ...]]:
    """Return one table row per figure: the median of each version, and their ratio."""
    table: list[tuple[str, ...]] = []
    for name in before[0]:
        old, new = (statistics.median(figures[name] for figures in rounds) for rounds in (before, after))
        table.append((name, f"{old:,.0f}", f"{new:,.0f}", f"{new / old:.2f}"))
    return table


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    for python in (arguments.before, arguments.after):
        if not python.is_file():
            raise UsageError(f"{python} does not exist; name a virtual environment's Python, such as .venv/bin/python")
    rounds: dict[str, Rounds] = {"before": [], "after": []}
    for turn in range(arguments.rounds):
        for side in sorted(rounds, reverse=turn % 2 == 0):
            progress(f"{turn + 1}/{arguments.rounds} {side}")
            rounds[side].append(run_round(getattr(arguments, side), arguments))
    return Report({"machine": machine(), **rounds}, ("measure", "before", "after", "ratio"), rows(**rounds))
