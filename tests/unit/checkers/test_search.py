"""Tests that the linearizability search agrees with brute force and reports when it runs out of budget."""

from __future__ import annotations

from functools import cache
from random import Random

import pytest

from scripts.harness.checkers.keyed import NEVER_NS
from scripts.harness.checkers.operation import Value
from scripts.harness.checkers.search import Verdict, explain
from scripts.harness.checkers.steps import Kind, Step


def has_an_order(steps: list[Step], initial: Value) -> bool:
    """Return whether a valid order exists, by brute force directly from the specification."""
    musts = sum(1 << number for number, step in enumerate(steps) if step.is_must)

    @cache
    def rest(done: int, held: Value, fence: int) -> bool:
        undone = [step.by for number, step in enumerate(steps) if musts & ~done & 1 << number]
        if not undone:
            return True
        for number, step in enumerate(steps):
            if done & 1 << number or step.call > min(undone) or step.floats_until < fence or not may(step, held):
                continue
            after = step.leaves if step.kind in (Kind.WRITE, Kind.SWAP) else held
            if step.kind == Kind.ADD:
                after = int(held or 0) + int(step.leaves or 0)
            is_change = step.kind > Kind.REFUTE and not (held is None and after is None)
            if rest(done | 1 << number, after, max(fence, step.fence) if is_change else fence):
                return True
        return False

    return rest(0, initial, 0)


def may(step: Step, held: Value) -> bool:
    if step.kind == Kind.REFUTE:
        return step.needs != held
    return step.needs == held if step.kind in (Kind.OBSERVE, Kind.SWAP) else True


def some_steps(rng: Random) -> list[Step]:
    """Draw a few steps, randomly including duplicate values, floating writes, refutations and unknown outcomes."""
    is_unique, floats, refutes = rng.random() < 0.6, rng.random() < 0.5, rng.random() < 0.3
    fresh, values = iter("stuvwxyz"), list("abcd"[: rng.randint(2, 4)])
    made: list[Value] = [None]
    steps: list[Step] = []
    for _ in range(rng.randint(2, 8)):
        call, is_must = rng.randint(0, 14), rng.random() < 0.75
        by = call + rng.randint(0, 8)
        pool = made if is_unique else [*values, None]
        kind = rng.choice([*[Kind.OBSERVE, Kind.WRITE] * 3, Kind.SWAP, Kind.SWAP, *[Kind.REFUTE] * refutes])
        if kind <= Kind.REFUTE:
            seen = rng.choice(pool)
            steps.append(Step(kind, seen, seen, call, by, True))
            continue
        leaves: Value = None if rng.random() < 0.2 else next(fresh) if is_unique else rng.choice(values)
        made.append(leaves)
        if kind == Kind.WRITE and floats and rng.random() < 0.5:
            steps.append(Step(kind, None, leaves, call, NEVER_NS, False, floats_until=by))
        else:
            needs = rng.choice(pool) if kind == Kind.SWAP else None
            steps.append(Step(kind, needs, leaves, call, by if is_must else NEVER_NS, is_must, fence=call))
    return steps


def some_sums(rng: Random) -> list[Step]:
    """Draw the steps of a counter, including increments with unknown outcomes."""
    steps: list[Step] = []
    for _ in range(rng.randint(2, 7)):
        call, is_must, number = rng.randint(0, 14), rng.random() < 0.7, rng.randint(0, 4)
        by = call + rng.randint(0, 8) if is_must else NEVER_NS
        steps.append(
            rng.choice(
                [
                    Step(Kind.OBSERVE, number, number, call, call + 4, True),
                    Step(Kind.ADD, None, rng.randint(1, 2), call, by, is_must, call),
                    Step(Kind.SWAP, number, number + 1, call, by, is_must, call),
                ]
            )
        )
    return steps


@pytest.mark.parametrize("seed", range(20))
def test_search_agrees_with_brute_force(seed: int) -> None:
    rng, verdicts = Random(seed), set()
    for _ in range(250):
        steps, initial = (some_sums(rng), 0) if rng.random() < 0.2 else (some_steps(rng), None)
        found, _ = explain(steps, initial)
        assert (found is Verdict.EXPLAINED) is has_an_order(steps, initial), steps
        verdicts.add(found)
    assert verdicts == {Verdict.EXPLAINED, Verdict.CONTRADICTED}


def test_search_reports_an_exhausted_budget() -> None:
    """No subset of the unknown increments gives the observed sum, so every subset would have to be tried."""
    lost = [Step(Kind.ADD, None, 2 << number, 0, NEVER_NS, False) for number in range(40)]
    verdict, explored = explain([*lost, Step(Kind.OBSERVE, 1, 1, 5, 6, True)], 0, steps_max=1000)
    assert verdict is Verdict.TOO_HARD
    assert explored == 1000


def test_unwritten_value_is_rejected_without_searching() -> None:
    lost = [Step(Kind.WRITE, None, None, 0, NEVER_NS, False) for _ in range(40)]
    assert explain([*lost, Step(Kind.OBSERVE, "a", "a", 5, 6, True)]) == (Verdict.CONTRADICTED, 0)


@pytest.mark.parametrize("count", [10, 1000])
def test_many_overlapping_blind_writes_are_checked_in_linear_time(count: int) -> None:
    """All writes overlap, only one is ever read, and many have unknown outcomes."""
    steps = [Step(Kind.WRITE, None, f"v{n}", 0, 9 if n % 2 else NEVER_NS, n % 2 == 1, 0) for n in range(count)]
    steps += [Step(Kind.OBSERVE, "v4", "v4", 20, 30, True), Step(Kind.OBSERVE, "v4", "v4", 40, 50, True)]
    verdict, explored = explain(steps)
    assert verdict is Verdict.EXPLAINED
    assert explored <= count
    verdict, explored = explain([*steps, Step(Kind.OBSERVE, "v5", "v5", 45, 50, True)])
    assert verdict is Verdict.CONTRADICTED
    assert explored <= 10 * count
