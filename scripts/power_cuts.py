#!/usr/bin/env python3
"""Run the write-ahead log on a simulated disk, and cut the power at every write, also during recovery.

The exit code is 1 if a seed fails, or if a mutant survives all seeds.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # `scripts` is imported from the clone; it is not installed

from scripts.harness.power_cuts.mutants import MUTANTS
from scripts.harness.power_cuts.run import Run, Violation


def first_violation(seeds: range, counts: Counter[str]) -> str:
    """Run seeds until one fails, adding to `counts`. Return a description of the failure, or ""."""
    for seed in seeds:
        run = Run(seed)
        try:
            run.run()
        except Violation as violation:
            return f"seed {seed}: {violation}"
        counts += run.counts
    return ""


def main() -> None:
    """Run the seeds, then each mutant."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds (default: 100)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")
    seeds = range(options.first, options.first + options.seeds)
    counts: Counter[str] = Counter()
    if violation := first_violation(seeds, counts):
        sys.exit(violation)
    print(f"{len(seeds)} seeds hold:", ", ".join(f"{count:,} {event}" for event, count in counts.items()))
    survivors = []
    for name, mutant in MUTANTS.items():
        with mutant():
            violation = first_violation(seeds, Counter())
        print(f"mutant {name}: {violation[:100] or 'survived'}")
        if not violation:
            survivors.append(name)
    sys.exit(bool(survivors))


if __name__ == "__main__":
    main()
