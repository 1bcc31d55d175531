#!/usr/bin/env python3
"""Run the write-ahead log on a simulated disk, and cut the power at every write, also during recovery.

The exit code is 1 if a seed fails, or if a mutant survives all seeds.

With --real, run the whole storage engine on a real file system in an image file instead. That needs Linux, root, FUSE,
loop devices and the file system's mkfs; without them, the exit code is 77.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # `scripts` is imported from the clone; it is not installed

from kvnode.config.tables import STORAGE_ENGINES
from scripts.harness import fuse_drive
from scripts.harness.power_cuts import real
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


def run_real(kind: str, cuts: int, engine: str) -> None:
    """Cut the power under a real file system, then check that the same cuts expose writes that are not synced."""
    try:
        if not fuse_drive.enter_private_mounts():
            raise real.Unavailable("it needs Linux, root and FUSE")
        counts = real.run(kind, cuts, engine)
    except real.Unavailable as error:
        print(f"cannot run on {kind}: {error}")
        sys.exit(fuse_drive.UNAVAILABLE)
    except Violation as violation:
        sys.exit(f"{kind}: {violation}")
    print(f"{kind} holds:", ", ".join(f"{count:,} {event}" for event, count in counts.items()))
    try:
        real.run(kind, 100, engine, sync=False)
    except Violation as violation:
        print(f"mutant no_sync: {violation}")
    else:
        sys.exit("mutant no_sync: survived")


def main() -> None:
    """Run the seeds, then each mutant."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds (default: 100)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--real", choices=real.FILE_SYSTEMS, help="the type of the real file system")
    parser.add_argument("--cuts", type=int, default=100, help="number of cuts with --real (default: 100)")
    parser.add_argument("--storage-engine", choices=STORAGE_ENGINES, help="the database with --real (default: auto)")
    options = parser.parse_args()
    if options.seeds < 1 or options.cuts < 1:
        parser.error("--seeds and --cuts must be at least 1")
    if options.storage_engine and not options.real:
        parser.error("--storage-engine needs --real; the simulated disk stands for both databases")
    if options.real:
        run_real(options.real, options.cuts, options.storage_engine or "auto")
        return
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
