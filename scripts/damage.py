#!/usr/bin/env python3
"""Damage every file of a data directory in every way, and check each start and salvage, or time the salvages.

The exit code is 1 if a case fails. Read errors need Linux, root and FUSE, and are otherwise left out.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections import Counter
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.append(str(Path(__file__).resolve().parents[1]))  # `scripts` is imported from the clone; it is not installed

from kvnode.config.tables import STORAGE_ENGINES
from kvnode.server.storage.errors import StorageError
from kvnode.tools.bulk.salvage.salvage import salvage
from scripts.harness import damage, fuse_drive
from scripts.harness.damage import FAULTS, NEEDED, NOT_NEEDED, READ_ERROR, STATES, Sample, Violation
from scripts.harness.stored_rows import NODE


def check(sample: Sample, faults: list[str], places: int) -> bool:
    """Check each fault at `places` offsets of every file, and print the outcomes. Return whether all are right."""
    shares = [0.5] if places == 1 else [place / (places - 1) for place in range(places)]
    outcomes: dict[str, Counter[str]] = {
        pattern: Counter() for pattern in (*NEEDED[sample.engine], *NOT_NEEDED[sample.engine])
    }
    for state, (pattern, counts), fault in product(STATES, outcomes.items(), faults):
        files = sample.files(state, pattern)[: 1 if places == 1 else None]
        for file, share in product(files, shares[: 1 if fault == "removal" else None]):
            with damage.damaged(sample, state, file, fault, share) as directory:
                try:
                    damage.check_salvage(sample, directory, file)
                    counts[asyncio.run(damage.check_start(sample, directory, file))] += 1
                except (Violation, StorageError, OSError) as error:
                    print(f"{state}, {file}, {fault} at {share:.2f}: {error!r}")
                    counts["WRONG"] += 1
    for pattern, counts in outcomes.items():
        print(f"{pattern:28}", ", ".join(f"{outcome} {count}" for outcome, count in sorted(counts.items())))
    total = sum(outcomes.values(), Counter[str]())
    print(f"{total.total()} cases, {total['WRONG']} wrong")
    return not total["WRONG"]


def measure(sample: Sample, faults: list[str], repeats: int) -> None:
    """Print how much longer a salvage takes with each fault in the largest file of each kind than without it."""

    def seconds(directory: Path) -> float:
        began_s = time.perf_counter()
        salvage([directory], sample.root / "salvaged.gz")
        (sample.root / "salvaged.gz").unlink()
        return time.perf_counter() - began_s

    print(f"{'':22}", *(f"{fault:>14}" for fault in faults), f"{'intact':>10}")
    for pattern in NEEDED[sample.engine]:
        file, ratios, all_intact = sample.files("killed", pattern)[0], [], []
        for fault in faults:
            with damage.damaged(sample, "killed", file, fault, 0.5) as directory:
                pairs = [(seconds(sample.root / "killed" / NODE), seconds(directory)) for _ in range(repeats)]
            intact_s, damaged_s = map(statistics.median, zip(*pairs, strict=True))
            ratios.append(damaged_s / intact_s)
            all_intact.append(intact_s)
        print(f"{pattern:22}", *(f"{ratio:14.2f}" for ratio in ratios), f"{statistics.median(all_intact):8.2f} s")


def main() -> None:
    """Run the checks or the measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=400, help="keys in the directory, at least 200 (default: 400)")
    parser.add_argument("--places", type=int, default=7, help="offsets at which each file is damaged (default: 7)")
    parser.add_argument("--fault", choices=FAULTS, help="only this fault")
    parser.add_argument("--time", type=int, metavar="N", help="time each salvage N times instead of checking it")
    parser.add_argument(
        "--storage-engine", choices=STORAGE_ENGINES, default="auto", help="the database (default: auto)"
    )
    options = parser.parse_args()
    if options.keys < 200 or options.places < 1 or (options.time is not None and options.time < 1):
        parser.error("--keys must be at least 200, and --places and --time at least 1")
    faults = [options.fault] if options.fault else list(FAULTS)
    if READ_ERROR in faults and not fuse_drive.enter_private_mounts():
        print("read errors are left out, because they need Linux, root and FUSE")
        faults.remove(READ_ERROR)
        if not faults:
            sys.exit(fuse_drive.UNAVAILABLE)
    with TemporaryDirectory(prefix="kvnode-damage-") as root:
        sample = asyncio.run(damage.make_sample(Path(root), options.keys, options.storage_engine))
        if options.time:
            measure(sample, faults, options.time)
        elif not check(sample, faults, options.places):
            sys.exit(1)


if __name__ == "__main__":
    main()
