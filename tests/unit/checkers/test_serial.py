"""Tests of the strict serializability checker: each anomaly is reported, and verdicts agree with brute force."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

import pytest

from scripts.harness.checkers.serial import Lists, Transaction, check, check_total

Final = dict[str, tuple[int, ...]]


def did(
    start_s: float, end_s: float, appends: Mapping[str, int] | None = None, **reads: tuple[int, ...]
) -> Transaction:
    return Transaction(start_s, end_s, "applied", reads, appends or {})


unknown = partial(Transaction, end_s=math.nan, outcome="unknown")
refused = partial(Transaction, end_s=9, outcome="not applied")


@pytest.mark.parametrize(
    ("transactions", "final"),
    [
        ([], {}),
        ([did(0, 1, x=(), y=())], {}),
        ([did(0, 9, {"x": 1, "y": 1}), did(0, 9, x=(), y=()), did(0, 9, x=(1,), y=(1,))], {"x": (1,), "y": (1,)}),
        ([did(0, 9, {"x": 1}, x=(2,)), did(0, 9, {"x": 2}, x=())], {"x": (2, 1)}),
        ([did(0, 2, {"x": 1}), did(2, 3, x=())], {"x": (1,)}),
        ([unknown(0, appends={"x": 1}), did(5, 6, x=()), did(7, 8, x=(1,))], {"x": (1,)}),
        ([unknown(0, appends={"x": 1}), did(5, 6, x=())], {}),
        ([refused(0, appends={"x": 1}, reads={"x": (2,)}), did(0, 1, {"x": 2})], {"x": (2,)}),
    ],
    ids=["none", "absent", "snapshots", "in turn", "touch", "unknown is late", "unknown is never", "refused"],
)
def test_serializable_history_passes(transactions: list[Transaction], final: Final) -> None:
    assert check(transactions, final) is None


@pytest.mark.parametrize(
    ("transactions", "final", "expected"),
    [
        pytest.param(
            [did(0, 9, {"x": 1}, x=()), did(0, 9, {"x": 2}, x=())],
            {"x": (1, 2)},
            [
                "transaction 0 did not see id 2 in x, which transaction 1 appended",
                "transaction 1 did not see id 1 in x, which transaction 0 appended",
            ],
            id="lost update",
        ),
        pytest.param(
            [did(0, 9, {"x": 1}, x=(), y=()), did(0, 9, {"y": 2}, x=(), y=())],
            {"x": (1,), "y": (2,)},
            [
                "transaction 0 did not see id 2 in y, which transaction 1 appended",
                "transaction 1 did not see id 1 in x, which transaction 0 appended",
            ],
            id="write skew",
        ),
        pytest.param(
            [did(0, 9, {"x": 1, "y": 1}), did(0, 9, x=(1,), y=())],
            {"x": (1,), "y": (1,)},
            [
                "transaction 0 appended id 1 to x, which transaction 1 saw",
                "transaction 1 did not see id 1 in y, which transaction 0 appended",
            ],
            id="fractured read",
        ),
        pytest.param(
            [did(0, 1.5, {"x": 1}), did(2, 3, x=())],
            {"x": (1,)},
            [
                "transaction 0 ended at 1.5 s, before transaction 1 began at 2 s",
                "transaction 1 did not see id 1 in x, which transaction 0 appended",
            ],
            id="stale read",
        ),
        pytest.param(
            [did(2, 3, {"x": 1}), did(0, 1, {"x": 2})],
            {"x": (1, 2)},
            [
                "transaction 0 appended id 1 to x, before transaction 1 appended id 2",
                "transaction 1 ended at 1 s, before transaction 0 began at 2 s",
            ],
            id="appends against real time",
        ),
        pytest.param(
            [did(0, 9, {"x": 1, "y": 1}), did(0, 9, {"x": 2, "y": 2})],
            {"x": (1, 2), "y": (2, 1)},
            [
                "transaction 0 appended id 1 to x, before transaction 1 appended id 2",
                "transaction 1 appended id 2 to y, before transaction 0 appended id 1",
            ],
            id="appends crossed",
        ),
        pytest.param(
            [did(0, 9, {"x": 1}, z=(3,)), did(0, 9, {"y": 2}, x=(1,)), did(0, 9, {"z": 3}, y=(2,))],
            {"x": (1,), "y": (2,), "z": (3,)},
            [
                "transaction 0 appended id 1 to x, which transaction 1 saw",
                "transaction 1 appended id 2 to y, which transaction 2 saw",
                "transaction 2 appended id 3 to z, which transaction 0 saw",
            ],
            id="cycle of three",
        ),
        pytest.param(
            [unknown(0, appends={"x": 1}), did(1, 2, x=(1,)), did(3, 4, x=())],
            {"x": (1,)},
            [
                "transaction 1 ended at 2 s, before transaction 2 began at 3 s",
                "transaction 2 did not see id 1 in x, which transaction 1 saw",
            ],
            id="unknown, seen and gone again",
        ),
        pytest.param(
            [did(0, 9, {"x": 1}), did(0, 9, {"y": 2}), did(0, 9, x=(1,), y=()), did(0, 9, x=(), y=(2,))],
            {"x": (1,), "y": (2,)},
            [
                "transaction 2 did not see id 2 in y, which transaction 3 saw",
                "transaction 3 did not see id 1 in x, which transaction 2 saw",
            ],
            id="snapshots that differ",
        ),
    ],
)
def test_dependency_cycle_is_reported_with_every_edge(
    transactions: list[Transaction], final: Final, expected: list[str]
) -> None:
    found = check(transactions, final)
    assert found is not None
    start, _, reasons = found.partition(": ")
    assert start == "no serial order exists"
    assert sorted(reasons.split("; ")) == expected


def test_shortest_cycle_is_reported() -> None:
    """Nine other transactions appended to x between the two that conflict."""
    others = [did(0, 9, {"x": number}) for number in range(9)]
    reader, writer = did(0, 9, x=(), y=(9,)), did(0, 9, {"x": 9, "y": 9})
    found = check([*others, reader, writer], {"x": tuple(range(10)), "y": (9,)})
    assert found is not None
    assert found.count(";") == 1


@pytest.mark.parametrize(
    ("transactions", "final", "expected"),
    [
        ([did(0, 1, {"x": 1})], {"x": (1, 1)}, "x holds id 1 twice"),
        ([did(0, 1, {"x": 1})], {"x": (1, 2)}, "x holds id 2, which no transaction appended"),
        ([did(0, 1, {"x": 1}), did(0, 1, {"x": 1})], {"x": (1,)}, "transactions 0 and 1 both appended id 1 to x"),
        ([did(0, 1, {"x": 1})], {}, "x lacks id 1 of transaction 0, but it was applied"),
        ([did(0, 1, {"x": 1, "y": 1})], {"x": (1,)}, "y lacks id 1 of transaction 0, but x holds its id 1"),
        ([unknown(0, appends={"x": 1, "y": 1})], {"y": (1,)}, "x lacks id 1 of transaction 0, but y holds its id 1"),
        ([refused(0, appends={"x": 1})], {"x": (1,)}, "x holds id 1 of transaction 0, which was not applied"),
        ([did(0, 1, {"x": 1}, x=(1,))], {"x": (1,)}, "transaction 0 saw its own id 1 in x before appending it"),
        (
            [did(0, 9, {"x": 1}), did(0, 9, {"x": 2}), did(0, 9, x=(2,))],
            {"x": (1, 2)},
            "transaction 2 saw id 2 at index 0 of x, unlike the final list",
        ),
        (
            [refused(0, appends={"x": 1}), refused(0, reads={"x": (1,)})],
            {"x": ()},
            "transaction 1 saw id 1 at index 0 of x, unlike the final list",
        ),
    ],
    ids=[
        "twice",
        "never appended",
        "two",
        "lost",
        "torn",
        "torn, unknown",
        "refused",
        "its own",
        "another order",
        "dirty",
    ],
)
def test_invalid_list_or_transaction_is_reported_without_a_cycle(
    transactions: list[Transaction], final: Final, expected: str
) -> None:
    assert check(transactions, final) == expected


def test_account_total_must_stay_constant() -> None:
    assert check_total([{"a": 5, "b": 5}, {"a": 2, "b": 8}], 10) is None
    found = check_total([{"a": 5, "b": 5}, {"a": 2, "b": 5}], 10)
    assert found == "the accounts in snapshot 1 add up to 7, not 10: {'a': 2, 'b': 5}"


# -- cross-check with brute force


def has_an_order(transactions: Sequence[Transaction], final: Final) -> bool:
    """Return whether a serial order exists, by trying each one that real time allows, with and without unknown
    outcomes.
    """

    def rest(todo: Sequence[Transaction], held: Lists) -> bool:
        if held == final and all(one.outcome == "unknown" for one in todo):
            return True
        for one in todo:
            is_late = any(other.outcome == "applied" and other.end_s < one.start_s for other in todo)
            if not is_late and all(held[key] == seen for key, seen in one.reads.items()):
                after = {**held, **{key: (*held[key], added) for key, added in one.appends.items()}}
                if rest([other for other in todo if other is not one], after):
                    return True
        return False

    stood = all(final[key][: len(seen)] == seen for one in transactions for key, seen in one.reads.items())
    return stood and rest([one for one in transactions if one.outcome != "not applied"], dict.fromkeys(final, ()))


def good(rng: Random) -> tuple[list[Transaction], Final]:
    """Draw a valid history of up to six transactions on up to three keys."""
    held: Final = dict.fromkeys("xyz"[: rng.randint(1, 3)], ())
    longest_s, transactions = rng.choice([2, 5, 12]), []
    for number, moment_s in enumerate(sorted(rng.randint(0, 12) for _ in range(rng.randint(2, 6)))):
        reads = {key: held[key] for key in held if rng.random() < 0.6}
        appends = {key: number for key in held if rng.random() < 0.5}
        outcome: Any = rng.choices(["applied", "not applied", "unknown"], [8, 1, 2])[0]
        start_s, end_s = moment_s - rng.randint(0, longest_s), moment_s + rng.randint(0, longest_s)
        transactions.append(Transaction(start_s, end_s, outcome, reads, appends))
        if outcome == "applied" or (outcome == "unknown" and rng.random() < 0.6):
            held = held | {key: (*held[key], number) for key in appends}
    rng.shuffle(transactions)
    return transactions, held


def corrupt(rng: Random, transactions: list[Transaction], final: Final) -> tuple[list[Transaction], Final]:
    """Randomly alter one transaction's reads, times or outcome, or one key's final list."""
    at, key = rng.randrange(len(transactions)), rng.choice(list(final))
    one, ids = transactions[at], final[key]
    what = rng.choices(["saw", "time", "outcome", "order", "id"], [8, 4, 1, 1, 1])[0]
    if what == "saw":
        one = replace(one, reads={**one.reads, key: ids[: rng.randint(0, len(ids))]})
    elif what == "time":
        shift_s = rng.randint(-8, 8)
        one = replace(one, start_s=one.start_s + shift_s, end_s=one.end_s + shift_s)
    elif what == "outcome":
        one = replace(one, outcome=rng.choice(["applied", "not applied", "unknown"]))
    elif what == "order":
        ids = tuple(rng.sample(ids, len(ids)))
    else:
        ids = (*ids[:-1], *rng.choices(range(6), k=rng.randint(0, 2)))
    return [*transactions[:at], one, *transactions[at + 1 :]], {**final, key: ids}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(10))
def test_verdict_agrees_with_brute_force(seed: int) -> None:
    rng, verdicts = Random(seed), Counter[str]()
    for _ in range(300):
        transactions, final = good(rng)
        assert has_an_order(transactions, final)
        assert check(transactions, final) is None
        for _ in range(3):
            transactions, final = corrupt(rng, transactions, final)
            found = check(transactions, final)
            assert (found is None) is has_an_order(transactions, final), (found, transactions, final)
            verdicts[
                "good" if found is None else "no order" if found.startswith("no serial order") else "by itself"
            ] += 1
    assert len(verdicts) == 3
    assert min(verdicts.values()) > 100
