"""Shrink a failing scenario as far as possible while the same check still fails.

It tries to remove faults, clients, operations and non-default cluster settings, in that order. Any removal changes
every later scheduling decision, so each candidate is tried with several scheduler seeds.

Source: Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input" (2002).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from scripts.harness.simulator.run import Verdict, run
from scripts.harness.simulator.scenario import Action, Cluster, Scenario

SEEDS_EACH: Final = 3
_NEXT_SEED: Final = 1_000_003

OnProgress = Callable[[Scenario, int], None]


def shrink(failed: Verdict, runs_max: int = 400, on_progress: OnProgress = lambda scenario, runs: None) -> Verdict:
    """Return the verdict of the smallest scenario found that fails the same check as `failed`.

    `on_progress` is called with each smaller scenario and the number of runs so far.
    """
    assert failed.problem is not None, "this scenario does not fail"
    return _Shrinking(failed, runs_max, on_progress).execute()


class _Shrinking:
    """The state of one shrinking search: the smallest failure so far and the number of runs used."""

    def __init__(self, failed: Verdict, runs_max: int, on_progress: OnProgress) -> None:
        assert failed.problem is not None
        self._best, self._check = failed, failed.problem.check
        self._runs, self._runs_max, self._on_progress = 0, runs_max, on_progress

    def execute(self) -> Verdict:
        """Apply all reductions until none succeeds, and return the verdict of the smallest failure."""
        is_better = True
        while is_better:
            is_better = False
            for smaller in (_fewer_faults, _fewer_clients, _fewer_acts, _with_default_setting):
                is_better = self._pass(smaller) or is_better
        return self._best

    def _pass(self, smaller: Callable[[Scenario], Iterator[Scenario]]) -> bool:
        """Try the candidates that `smaller` yields, restarting after each success. Return whether any succeeded."""
        is_better, candidates = False, smaller(self._best.scenario)
        while (candidate := next(candidates, None)) is not None:
            if self._runs >= self._runs_max:
                return False
            if self._still_fails(candidate):
                is_better, candidates = True, smaller(self._best.scenario)
        return is_better

    def _still_fails(self, candidate: Scenario) -> bool:
        for number in range(SEEDS_EACH):
            self._runs += 1
            verdict = run(replace(candidate, seed=candidate.seed + number * _NEXT_SEED))
            if verdict.problem is not None and verdict.problem.check == self._check:
                self._best = verdict
                self._on_progress(verdict.scenario, self._runs)
                return True
        return False


def _without[T](things: Sequence[T]) -> Iterator[tuple[T, ...]]:
    """Yield copies of `things` with one chunk removed, from halves down to single elements."""
    size = len(things) // 2
    while size:
        for start in range(0, len(things), size):
            yield (*things[:start], *things[start + size :])
        size //= 2


def _fewer_faults(scenario: Scenario) -> Iterator[Scenario]:
    if scenario.faults:
        yield replace(scenario, faults=())
    for faults in _without(scenario.faults):
        yield replace(scenario, faults=faults)


def _fewer_clients(scenario: Scenario) -> Iterator[Scenario]:
    """Yield scenarios in which one client makes no calls. The client stays, because faults refer to
    clients by number.
    """
    for number, acts in enumerate(scenario.clients):
        if acts:
            yield _with_acts(scenario, number, ())


def _fewer_acts(scenario: Scenario) -> Iterator[Scenario]:
    for number, acts in enumerate(scenario.clients):
        for fewer in _without(acts):
            if fewer:
                yield _with_acts(scenario, number, fewer)


def _with_acts(scenario: Scenario, number: int, acts: tuple[Action, ...]) -> Scenario:
    clients = (*scenario.clients[:number], acts, *scenario.clients[number + 1 :])
    return replace(scenario, clients=clients)


def _with_default_setting(scenario: Scenario) -> Iterator[Scenario]:
    """Yield scenarios with one setting reset to its default, such as padding, clock offsets, delays or a limit."""
    plain, cluster = Cluster(), scenario.cluster
    if scenario.value_bytes:
        yield replace(scenario, value_bytes=0)
    for name in ("offsets_ms", "sync_ms", "delay_ms", "is_fifo", "durability", "mix"):
        if getattr(cluster, name) != getattr(plain, name):
            yield replace(scenario, cluster=replace(cluster, **{name: getattr(plain, name)}))
    for name in cluster.limits:
        fewer = {other: value for other, value in cluster.limits.items() if other != name}
        yield replace(scenario, cluster=replace(cluster, limits=fewer))
