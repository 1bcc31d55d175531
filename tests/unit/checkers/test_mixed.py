"""Tests of histories that mix eventual writes with strong operations (docs/development/protocol.md#guarantees)."""

from __future__ import annotations

from functools import cache
from random import Random

import pytest
from unit.checkers.histories import (
    created,
    damaged,
    deleted,
    eventual_delete,
    eventual_read,
    eventual_write,
    good_history,
    history,
    is_correct,
    key_history,
    read,
    swapped,
    wrote,
)

from kvnode.testing.checker.guarantees import KeyCheck
from kvnode.testing.checker.keyed import KeyHistory, by_key
from kvnode.testing.checker.operation import Operation, Value
from kvnode.testing.checker.rules import Setup


@pytest.mark.parametrize(
    ("is_good", "history"),
    [
        pytest.param(
            True,
            key_history(eventual_write("w", 0, 1), read(None, 2, 3)),
            id="C1: an acknowledged write is not yet visible",
        ),
        pytest.param(
            True,
            key_history(eventual_write("w", 0, 1), read(None, 2, 3), read("w", 4, 5)),
            id="it becomes visible later",
        ),
        pytest.param(
            False,
            key_history(eventual_write("w", 0, 1), read("w", 2, 3), read(None, 4, 5)),
            id="M8d: it appears and disappears",
        ),
        pytest.param(
            False, key_history(read("w", 0, 1), eventual_write("w", 2, 3)), id="it is seen before it was invoked"
        ),
        pytest.param(
            False,
            key_history(eventual_write("w", 0, 1), wrote("u", 2, 3), read("w", 4, 5)),
            id="C4, M8f: it overrides a later strong write",
        ),
        pytest.param(
            True,
            key_history(eventual_write("w", 0, 5), wrote("u", 2, 3), read("w", 6, 7)),
            id="it overrides a strong write that was invoked before its acknowledgement",
        ),
        pytest.param(
            True,
            key_history(eventual_write("w", 0, None), wrote("u", 2, 3), read("u", 4, 5), read("w", 6, 7)),
            id="it was never acknowledged, and comes late",
        ),
        pytest.param(
            False,
            key_history(
                wrote("a", 0, 1, "A"), eventual_write("w", 2, 9, saw_etag="W"), swapped("W", "x", 3, 4), read("w", 5, 6)
            ),
            id="C2, M7f: it takes effect twice",
        ),
        pytest.param(
            False,
            key_history(eventual_write("w", 0, 1), deleted(2, 3), read("w", 4, 5)),
            id="a delete that found nothing is final",
        ),
        pytest.param(
            False,
            key_history(deleted(0, 1), eventual_write("w", 2, 3), deleted(4, 5), read("w", 6, 7)),
            id="a repeated delete is final",
        ),
        pytest.param(
            False,
            key_history(wrote("a", 0, 1), eventual_write("w", 2, 3), deleted(4, 5), read("w", 6, 7)),
            id="a delete supersedes",
        ),
        pytest.param(
            True, key_history(wrote("a", 0, 1), eventual_delete(2, 3), created("b", 4, 5)), id="an eventual delete"
        ),
        pytest.param(
            False,
            key_history(wrote("a", 0, 1), eventual_delete(2, 3), read(None, 4, 5), wrote("b", 6, 7), read(None, 8, 9)),
            id="an eventual delete happens once",
        ),
        pytest.param(
            False,
            key_history(eventual_write("w", 0, 1), wrote("a", 2, None), eventual_read("a", 3, 4), read("w", 5, 6)),
            id="an eventual read shows that a strong write was chosen",
        ),
    ],
)
def test_valid_and_invalid_histories_are_distinguished(is_good: bool, history: KeyHistory) -> None:
    assert is_correct(history) is is_good


def test_finding_contains_only_the_relevant_operations() -> None:
    operations = [*good_history(3, 30, weak=0.2)]
    end = max(operation.return_ns or operation.call_ns for operation in operations) + 1
    late = [eventual_write("w", end, end + 1), wrote("u", end + 2, end + 3), read("w", end + 4, end + 5)]
    [made] = by_key(history(*operations, *late))
    found = KeyCheck(made, Setup()).run()
    assert found.checker == "mixed"
    assert [operation.value or operation.saw for operation in found.evidence] == ["w", "u", "w"]


# -- cross-check with brute force


def has_valid_order(operations: list[Operation]) -> bool:
    """Try every order. An eventual write is optional and may be late, but never follows a later strong write."""
    etags = by_key(operations)[0].etags

    def precedes(first: Operation, second: Operation) -> bool:
        return first.return_ns is not None and first.return_ns < second.call_ns

    @cache
    def can_finish(done: frozenset[int], value: Value) -> bool:
        remaining = {n: one for n, one in enumerate(operations) if n not in done}
        required = [one for one in remaining.values() if one.is_strong and one.is_ok]
        strong_writes = [operations[n] for n in done if operations[n].is_strong and not operations[n].is_read]
        return not required or any(
            can_finish(done | {n}, value if one.is_read else one.value)
            for n, one in remaining.items()
            if not any(precedes(other, one) for other in required)
            and not any(precedes(one, write) for write in strong_writes)
            and (not one.is_read or one.saw == value)
            and (one.f != "cas" or etags[one.etag] == value)
            and (one.f != "create" or value is None)
        )

    return can_finish(frozenset(), None)


@pytest.mark.slow
def test_verdict_agrees_with_brute_force() -> None:
    """Failed conditions and deletes are left out, because `has_valid_order` does not model them."""
    verdicts = []
    for seed in range(600):
        rng = Random(seed)
        operations = damaged(good_history(seed, 11, clients=3, unknown=0.2, weak=rng.choice([0.2, 0.4])), seed)
        operations = [one for one in operations if one.result and one.f != "delete"]
        if {one.etag for one in operations if one.f == "cas"} <= set(by_key(operations)[0].etags):
            [made] = by_key(history(*operations))
            verdicts.append(has_valid_order(operations))
            assert is_correct(made) is verdicts[-1], seed
    assert verdicts.count(True) > 50
    assert verdicts.count(False) > 50
