#!/usr/bin/env python3
"""Compare two installed versions of kvnode, such as the last release and a change, in alternating rounds.

Each version is given by the Python of its virtual environment, which also needs psutil. In every round, that Python
runs `version_round.py` on a new three-node cluster. The table shows the medians and their ratio.

    scripts/benchmarks/versions.py ../kvnode-0.2/.venv-compiled/bin/python .venv-compiled/bin/python
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))  # `scripts` is imported from the clone; it is not installed

from kvnode.local import plan
from kvnode.tools.admin import output
from scripts.benchmarks.common import machine, progress

ROUND = Path(__file__).with_name("version_round.py")
Rounds = list[dict[str, float]]


def run_round(python: Path, options: argparse.Namespace) -> dict[str, float]:
    """Measure one version once, and return its figures by name."""
    with tempfile.TemporaryDirectory(prefix="kvnode-versions-") as directory:
        settings = {"ports": plan.free_ports(3), "seconds": options.seconds, "keys": options.keys}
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


def main() -> None:
    """Run the rounds and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path, help="the Python of the first version")
    parser.add_argument("after", type=Path, help="the Python of the second version")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds (default: 5)")
    parser.add_argument("--seconds", type=float, default=3.0, help="seconds per measured rate (default: 3)")
    parser.add_argument("--keys", type=int, default=50_000, help="keys to import and restore (default: 50,000)")
    parser.add_argument("--json", action="store_true", help="print JSON, with the figures of every round")
    options = parser.parse_args()
    if min(options.rounds, options.keys) < 1 or options.seconds < 0.5:
        parser.error("rounds and keys must be at least 1, and seconds at least 0.5")
    for python in (options.before, options.after):
        if not python.is_file():
            parser.error(f"{python} does not exist; name a virtual environment's Python, such as .venv/bin/python")
    rounds: dict[str, Rounds] = {"before": [], "after": []}
    for number in range(options.rounds):
        for side in sorted(rounds, reverse=number % 2 == 0):
            progress(f"{number + 1}/{options.rounds} {side}")
            rounds[side].append(run_round(getattr(options, side), options))
    if options.json:
        print(output.as_json({"machine": machine(), **rounds}))
    else:
        print(output.table(("measure", "before", "after", "ratio"), rows(rounds["before"], rounds["after"])))


if __name__ == "__main__":
    main()
