"""Run many seeds in parallel processes, optionally with a mutant. Used by `scripts/simulate.py` and by the tests."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from scripts.harness.simulator.compiled import has_oracle
from scripts.harness.simulator.marks import counting
from scripts.harness.simulator.mutants.registry import BY_NAME
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.run import EXCEPTION, Problem, Verdict, run
from scripts.harness.simulator.scenario import Scenario
from scripts.harness.simulator.swarm import BOTH_STORES, ORDINARY, Bias, draw

CHUNK = 4
"""Number of seeds sent to a worker process at a time."""


@dataclass(frozen=True)
class Outcome:
    """The summary of one seed's run. The field names are keys of the `--json` output."""

    seed: int
    problem: Problem | None
    digest: str
    operations: int
    answered: int
    """Number of operations with a definite response, including failed conditions. The rest failed or have unknown
    outcomes.
    """
    steps: int
    elapsed_s: float
    purged: int = 0
    """Number of tombstone rows that were purged."""
    unjudged: int = 0
    batches: dict[str, int] = field(default_factory=dict)
    """The counts of `batch_counts`."""
    write_results: dict[str, int] = field(default_factory=dict)
    """The results of the acknowledged writes of `promise_check`."""
    marks: dict[str, int] = field(default_factory=dict)
    """How often the run reached each coverage mark that it reached at all."""
    aimed: dict[str, int] = field(default_factory=dict)
    """How often calls followed each step of a background protocol (`aimed`)."""
    has_write_after_purge: bool = False
    """Whether clients were still writing when a tombstone was purged."""
    transfer_cuts: dict[str, int] = field(default_factory=dict)
    """The counts of `transfer_check`."""
    states: dict[str, int] = field(default_factory=dict)
    """How often the run reached each of the `rare_states`."""

    @property
    def is_mutant_caught(self) -> bool:
        """Whether a correctness check failed.

        An unexpected exception does not count. It may only mean that the mutant's patch no longer fits the product,
        which would otherwise go unnoticed.
        """
        return self.problem is not None and not self.problem.check.startswith(EXCEPTION)


@contextmanager
def apply_mutant(mutant: str) -> Iterator[None]:
    """Apply the named mutant for the duration of the context. An empty name applies none."""
    with Patcher() as patch:
        if mutant:
            BY_NAME[mutant].apply(patch)
        yield


def get_bias(mutant: str) -> Bias:
    """Return the scenario bias of the named mutant, or `ORDINARY` for an empty name."""
    if mutant:
        return BY_NAME[mutant].bias
    return ORDINARY if has_oracle() else BOTH_STORES  # a compiled run cannot purge or observe steps


def run_with_mutant(scenario: Scenario, mutant: str = "") -> Verdict:
    """Run one scenario with a freshly applied mutant, so that the mutant carries no state between runs."""
    with apply_mutant(mutant):
        return run(scenario)


def run_seed(seed: int, mutant: str = "") -> Outcome:
    """Generate the scenario for `seed`, run it, and return the summary.

    An error in the simulator itself fails only this seed, so that a campaign continues.
    """
    started_s, bias = time.perf_counter(), get_bias(mutant)
    try:
        with counting() as marks:
            verdict = run_with_mutant(draw(seed, bias), mutant)
    except Exception as error:
        check = f"{EXCEPTION} in the simulator: {type(error).__name__}"
        return Outcome(seed, Problem(check, f"{check}: {error}"), "", 0, 0, 0, time.perf_counter() - started_s)
    return Outcome(
        seed,
        verdict.problem,
        verdict.digest,
        len(verdict.history),
        verdict.count("ok"),
        verdict.steps,
        time.perf_counter() - started_s,
        verdict.purged,
        verdict.unjudged,
        batches=verdict.batches,
        write_results=verdict.write_results,
        marks=dict(marks),
        aimed=verdict.aimed,
        has_write_after_purge=verdict.has_write_after_purge,
        transfer_cuts=verdict.transfer_cuts,
        states=verdict.states,
    )


def campaign(seeds: range, jobs: int = 1, mutant: str = "") -> Iterator[Outcome]:
    """Yield each seed's outcome as it finishes; with one job, in seed order. Stop iterating to stop the workers."""
    one = partial(run_seed, mutant=mutant)
    if jobs == 1:
        yield from map(one, seeds)
        return
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from pool.imap_unordered(one, seeds, CHUNK)
