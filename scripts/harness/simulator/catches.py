"""Find, for each mutant, a seed that catches it, and remember those seeds in a file.

Searching is most of the cost of a mutation test, so the remembered seed is tried first. A change to the product or to
the simulator can alter what a seed does. The search then runs as usual, so an outdated file costs only time.
"""

from __future__ import annotations

import json
import multiprocessing
from collections.abc import Iterator, Mapping
from pathlib import Path

from scripts.harness.simulator.campaign import Outcome, run_seed
from scripts.harness.simulator.mutants.registry import BY_NAME


def load(path: Path) -> dict[str, int]:
    """Return the remembered seeds by mutant name. A missing file counts as empty. Raises ValueError."""
    seeds = json.loads(path.read_text("utf-8-sig")) if path.exists() else {}
    if not isinstance(seeds, dict) or not all(type(seed) is int for seed in seeds.values()):
        raise ValueError("expected a JSON object that maps mutant names to seeds")
    return seeds


def save(path: Path, seeds: Mapping[str, int]) -> None:
    """Write the seeds, one mutant per line."""
    path.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n", "utf-8")


def find(name: str, first: int = 0) -> Outcome | None:
    """Return the first run that fails with the named mutant, or None if the mutant survives its budget of seeds.

    The seed `first` is tried before the others, if it is within the budget.
    """
    seeds = sorted(range(BY_NAME[name].seeds), key=lambda seed: seed != first)
    return next((outcome for seed in seeds if (outcome := run_seed(seed, name)).problem is not None), None)


def find_all(known: Mapping[str, int], jobs: int) -> Iterator[tuple[str, Outcome | None]]:
    """Yield each mutant's name with the result of `find`, as the searches finish."""
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from pool.imap_unordered(_find_named, [(name, known.get(name, 0)) for name in BY_NAME])


def _find_named(task: tuple[str, int]) -> tuple[str, Outcome | None]:
    return task[0], find(*task)
