"""Tests of the checker on strong operations, including a cross-check with another implementation."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any, cast

import pytest
from unit.checkers.histories import (
    counted,
    created,
    damaged,
    deleted,
    eventual_read,
    good_history,
    is_correct,
    key_history,
    read,
    refused,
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
        (True, key_history(wrote("a", 0, 1), read("a", 2, 3))),
        (False, key_history(wrote("a", 0, 1), read(None, 2, 3))),
        (True, key_history(wrote("a", 0, 3), read(None, 1, 2), read("a", 2, 4))),
        (False, key_history(wrote("a", 0, 5), read("a", 1, 2), read(None, 3, 4))),
        (True, key_history(wrote("a", 0, None), read(None, 1, 2), read("a", 30, 40))),
        (False, key_history(wrote("a", 5, None), read("a", 1, 2))),
        (False, key_history(wrote("a", 0, 1, "A"), swapped("A", "b", 2, 9), swapped("A", "c", 2, 9))),
        (True, key_history(wrote("a", 0, 1, "A"), swapped("A", "b", 2, 9), refused("cas", "c", 2, 9, "b", etag="A"))),
        (False, key_history(wrote("a", 0, 1), refused("create", "b", 2, 3, None))),
        (False, key_history(wrote("a", 0, 1, "A"), refused("cas", "b", 2, 3, "a", etag="A", saw_etag="A"))),
        (
            True,
            key_history(wrote("a", 0, 1, "A"), deleted(2, 9), refused("cas", "b", 2, 9, "a", etag="A", saw_etag="A")),
        ),
        (False, key_history(wrote("a", 0, 1), wrote("b", 2, 3), read("a", 4, 5))),
        (False, key_history(created("a", 0, 1), created("b", 2, 3))),
        (True, key_history(created("a", 0, 1), deleted(0, None), created("b", 2, 3))),
        (True, key_history(created("a", 0, 1, ttl_ms=1), created("b", 2, 3))),
        (False, key_history(wrote("a", 0, 1, ttl_ms=1), wrote("b", 2, 3), read("a", 4, 5))),
        (False, key_history(read("never written", 0, 1))),
        (True, key_history(counted(1, 0, 5), counted(2, 0, 5), read(2, 6, 7))),
        (True, key_history(counted(1, 0, 1), counted(None, 2, None), read(1, 3, 4), read(2, 5, 6))),
        (True, key_history(counted(1, 0, 1), counted(None, 2, None), eventual_read(1, 3, 4), read(1, 5, 6))),
        (
            True,
            key_history(
                counted(2, 0, 1, by=2),
                counted(None, 2, None),
                eventual_read(3, 3, 4),
                counted(2, 5, 6, by=-1),
                counted(3, 7, 8),
            ),
        ),
        (False, key_history(counted(1, 0, 1), counted(1, 2, 3))),
        (False, key_history(counted(1, 0, 1), counted(None, 2, None), read(3, 5, 6))),
        (True, key_history(wrote("a", 0, None), eventual_read("a", 1, 2), read("a", 3, 4))),
        (False, key_history(wrote("a", 0, None), eventual_read("a", 1, 2), read(None, 3, 4))),
    ],
)
def test_valid_and_invalid_histories_are_distinguished(is_good: bool, history: KeyHistory) -> None:
    assert is_correct(history) is is_good


def test_failed_operation_has_no_effect() -> None:
    assert is_correct(key_history(wrote("a", 0, 1, status="fail"), read(None, 2, 3)))
    assert not is_correct(key_history(wrote("a", 0, 1, status="fail"), read("a", 2, 3)))


def test_finding_names_the_response_that_cannot_be_linearized() -> None:
    history = key_history(
        wrote("a", 0, 1), read("a", 2, 3), wrote("b", 4, 5), read("b", 6, 7), read("a", 8, 9), read("b", 8, 9)
    )
    found = KeyCheck(history, Setup()).run()
    assert found.checker == "linear"
    assert found.message == "operation 4, read -> a, breaks the rule: Strong calls are linearizable."
    assert [operation.index for operation in found.evidence] == [0, 2, 4]


# -- cross-check with another implementation


def agrees(operations: Sequence[Operation]) -> bool:
    """Assert that detangle, an independent Wing and Gong checker, gives the same verdict, and return that verdict."""
    lin = pytest.importorskip("detangle.lin", reason="cross-check: pip install detangle")
    [history] = by_key(operations)
    moments = sorted(
        [(operation.call_ns, 0, operation.index) for operation in operations]
        + [(operation.return_ns, 1, operation.index) for operation in operations if operation.return_ns is not None]
    )
    at = {(index, kind): number for number, (_, kind, index) in enumerate(moments, 1)}
    requested = [translated(lin, history, operation, at) for operation in operations]
    theirs = bool(lin.check(requested, lin.KV()).ok)
    assert is_correct(history) is theirs
    return theirs


def translated(lin: Any, history: KeyHistory, operation: Operation, at: dict[tuple[int, int], int]) -> Any:
    call, ret = at[operation.index, 0], at.get((operation.index, 1))
    f, value, output = str(operation.f), operation.value, cast(Any, None)
    argument: Any = ("k", value)
    if operation.is_read or not operation.result:
        f, argument, output = "get", "k", operation.saw
    elif f == "delete":
        argument = "k"
    elif f == "create" or operation.etag in history.etags:
        needs: Value = history.etags[operation.etag] if f == "cas" else None
        f, argument, output = "cas", ("k", needs, value), operation.is_ok or None
    else:
        f = "put"
    status = "ok" if operation.is_ok else "info"
    return lin.Operation(operation.index, operation.process, f, argument, call, 0.0, output, status, ret)


@pytest.mark.slow
@pytest.mark.parametrize("start", range(0, 400, 50))
def test_independent_checker_agrees(start: int) -> None:
    verdicts = []
    for seed in range(start, start + 50):
        good = good_history(seed, 16, clients=2 + seed % 5, unknown=0.15)
        assert agrees(good)
        verdicts.append(agrees(damaged(good, seed)))
        verdicts.append(agrees(damaged(damaged(good, seed + 1), seed + 2)))
    assert verdicts.count(False) > 20
    assert verdicts.count(True) > 5


@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(20))
def test_independent_checker_agrees_on_every_prefix(seed: int) -> None:
    """Agreement on each prefix implies agreement on the first response that cannot be linearized."""
    operations = damaged(good_history(seed, 14, unknown=0.2), Random(seed).randrange(1000))
    for count in range(2, len(operations)):
        agrees(operations[:count])
