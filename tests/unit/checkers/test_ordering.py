"""Tests that the search for an order agrees with brute force, and stays within its budget on long histories."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from random import Random

import pytest
from unit.checkers.histories import counted, damaged, good_history, key_history, read, wrote

from kvnode.testing.checker.events import Events, amount
from kvnode.testing.checker.guarantees import KeyCheck
from kvnode.testing.checker.keyed import KeyHistory, value_after
from kvnode.testing.checker.operation import Operation, Value
from kvnode.testing.checker.ordering import Ordering, Verdict
from kvnode.testing.checker.report import Finding
from kvnode.testing.checker.rules import CHOSEN, RULES, Setup

PAIR_RULES = [rule for rule in RULES if rule is not CHOSEN]


def has_an_order(events: Events) -> bool:
    """Try every sequence of events on a register. While a dependent write is `pending`, only weak events may run."""
    before = list(events.predecessors(PAIR_RULES))

    @cache
    def rest(done: int, source: int, value: Value, pending: int, base: Value) -> bool:
        if not events.acknowledged & ~done and not pending:
            return True
        for at, (operation, access, found) in enumerate(events):
            if done >> at & 1 or before[at] & ~done:
                continue
            if at != pending and (events.dependent >> at & 1 or (pending and access.is_strong)):
                continue
            if access.is_write:
                new = int(base or 0) + amount(operation) if operation.f == "incr" else value_after(operation)
                if rest(done | 1 << at, at, new, 0 if at == pending else pending, base):
                    return True
            elif found.allows(value) and events[source].operation.call_ns <= events.ended_ns[at]:
                state = (at + 1, value) if events.dependent >> at + 1 & 1 else (pending, base)
                if rest(done | 1 << at, source, value, *state):
                    return True
        return False

    return rest(1, 0, None, 0, None)


def some_history(rng: Random) -> KeyHistory:
    """Draw a few operations at all levels, with repeated values and unknown outcomes."""
    functions = rng.sample(["write", "write", "delete", "create", "pop", "update", "touch", "incr"], 3)
    modes = ["strong"] if "incr" in functions else ["strong", "quorum", "eventual"]
    operations, values = [], [None]
    for number in range(rng.randint(3, 8)):
        f, call = rng.choice([*functions, "read", "read"]), 2 * number + rng.randint(0, 4)
        value = rng.randint(1, 2 if f == "incr" else 6) if f in ("write", "create", "update", "incr") else None
        saw = rng.choice(values[-3:]) if f in ("read", "pop", "update") else None
        if f == "incr":
            values.append((values[-1] or 0) + value)
            saw = rng.choice([None, values[-1]])
        elif f not in ("read", "touch"):
            values.append(value)
        made = wrote(value, call, call + rng.randint(0, 5), saw=saw, client=rng.choice("abc"))
        made = replace(made, f=f, mode=rng.choice(modes))
        operations.append(replace(made, status="info", return_ns=None, saw=None) if rng.random() < 0.25 else made)
    return key_history(*operations)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_search_agrees_with_brute_force(seed: int) -> None:
    rng, verdicts = Random(seed), []
    for _ in range(400):
        history = some_history(rng)
        events = Events(history, Setup())
        verdicts.append(Ordering(events, PAIR_RULES).search(10_000))
        assert (verdicts[-1] is Verdict.EXPLAINED) is has_an_order(events), history.operations
    assert verdicts.count(Verdict.EXPLAINED) > 80
    assert verdicts.count(Verdict.CONTRADICTED) > 80


@pytest.mark.sampled(7)
@pytest.mark.parametrize("seed", range(20))
def test_correct_history_takes_few_steps(seed: int) -> None:
    operations = good_history(seed, 300, clients=2 + seed % 8, unknown=0.05, weak=0.3 * (seed % 2))
    check = KeyCheck(key_history(*operations), Setup())
    assert check.run() is Verdict.EXPLAINED
    assert check.steps <= 10 * len(operations)


def test_overlapping_writes_need_no_backtracking() -> None:
    operations = [*(wrote(n, 0, 9 if n % 2 else None) for n in range(300)), read(4, 20, 30), read(4, 40, 50)]
    assert KeyCheck(key_history(*operations), Setup()).run(steps_max=3) is Verdict.EXPLAINED
    assert isinstance(KeyCheck(key_history(*operations, read(5, 45, 50)), Setup()).run(steps_max=3), Finding)


def test_sum_is_traced_to_its_unknown_increments() -> None:
    unknown = [counted(None, 0, None, by=4**power) for power in range(25)]
    total = sum(4**power for power in range(0, 25, 2))
    assert KeyCheck(key_history(*unknown, read(total, 5, 6)), Setup()).run(100) is Verdict.EXPLAINED
    assert isinstance(KeyCheck(key_history(*unknown, read(total + 16, 5, 6)), Setup()).run(100), Finding)


def wrong_history(seed: int, count: int) -> tuple[Operation, Finding]:
    """Change one read of a correct history, until that makes it wrong. Return the read and the finding."""
    good = good_history(seed, count, weak=0.2 * (seed % 2))
    for number in range(100):
        operations = damaged(good, number)
        found = KeyCheck(key_history(*operations), Setup()).run()
        assert found is not Verdict.TOO_HARD
        if isinstance(found, Finding):
            [changed] = set(operations) - set(good)
            return changed, found
    raise AssertionError("no change made the history wrong")


@pytest.mark.parametrize(
    ("seed", "count"), [*((seed, 60) for seed in range(20)), pytest.param(2, 3000, marks=pytest.mark.slow)]
)
def test_evidence_is_small_and_has_the_wrong_read(seed: int, count: int) -> None:
    changed, finding = wrong_history(seed, count)
    assert changed in finding.evidence
    assert len(finding.evidence) <= 8


def counter_history(rng: Random) -> list[Operation]:
    """Return a correct history of a counter with small amounts, in which some outcomes are unknown."""
    operations, total = [], 0
    for now in range(100, 1600, 10):
        call, ret, by = now - rng.randint(0, 25), now + rng.randint(0, 25), rng.randint(1, 3)
        if rng.random() < 0.35:
            operations.append(read(total or None, call, ret))
        elif rng.random() < 0.1:
            total += rng.choice((0, by))
            operations.append(counted(None, call, None, by))
        else:
            total += by
            operations.append(counted(total, call, ret, by))
    return [*operations, read(total, 2000, 2001)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_counter_with_many_unknown_increments_is_decided(seed: int) -> None:
    *operations, last = counter_history(Random(seed))
    assert KeyCheck(key_history(*operations, last), Setup()).run(20_000) is Verdict.EXPLAINED
    attempted = sum(each.value or 0 for each in operations)
    for wrong in (max(each.saw or 0 for each in operations) - 1, attempted + 1):
        assert isinstance(KeyCheck(key_history(*operations, replace(last, saw=wrong)), Setup()).run(20_000), Finding)
