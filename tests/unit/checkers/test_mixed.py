"""Tests of histories that mix eventual writes with strong operations (docs/development/protocol.md, section 3)."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path
from random import Random
from types import ModuleType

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

from scripts.harness.checkers.guarantees import KeyCheck
from scripts.harness.checkers.keyed import KeyHistory, by_key
from scripts.harness.checkers.operation import Operation, Value
from scripts.harness.checkers.rules import Setup

MODEL = Path(__file__).parents[3] / "docs/development/specs/model" / "regmodel.py"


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


# -- cross-check with the model's specification


def model() -> ModuleType:
    spec = importlib.util.spec_from_file_location("regmodel", MODEL)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["regmodel"] = module
    spec.loader.exec_module(module)
    return module


def _numbers(values: set[Value]) -> dict[Value, int]:
    return {value: number for number, value in enumerate(sorted(values, key=lambda value: str(value or "")))}


def explained_by_the_model(regmodel: ModuleType, operations: list[Operation]) -> bool:
    """Return the verdict of `lincheck` in regmodel.py, with the deadline rule for eventual writes enabled."""
    numbers = _numbers({value for one in operations for value in (one.value, one.saw)})
    etags = by_key(operations)[0].etags
    requested: list[dict[str, object]] = []
    known: list[tuple[bool, int, object]] = []
    for operation in operations:
        before = sum(
            1 << n
            for n, other in enumerate(operations)
            if other.return_ns is not None and other.return_ns < operation.call_ns
        )
        if operation.is_read:
            requested.append({"kind": "r", "b": [1]})
            known.append((True, before, numbers[operation.saw]))
            continue
        kind = "ew" if not operation.is_strong else "w" if operation.f == "write" else "cas"
        needs = numbers[etags[operation.etag]] if operation.f == "cas" else 0
        requested.append({"kind": kind, "new": numbers[operation.value], "exp": needs, "b": [1]})
        known.append((operation.is_ok, before, "ok"))
    return bool(regmodel.Model(requested, ew_deadline=True)._lin_raw(tuple(known)))


def test_reference_model_agrees() -> None:
    """Failed conditions and deletes are excluded: in the model the former supersede writes, and the latter do not
    exist.
    """
    regmodel, verdicts = model(), []
    for seed in range(600):
        rng = Random(seed)
        operations = damaged(good_history(seed, 11, clients=3, unknown=0.2, weak=rng.choice([0.2, 0.4])), seed)
        operations = [one for one in operations if one.result and one.f != "delete"]
        if {one.etag for one in operations if one.f == "cas"} <= set(by_key(operations)[0].etags):
            [made] = by_key(history(*operations))
            verdicts.append(explained_by_the_model(regmodel, operations))
            assert is_correct(made) is verdicts[-1], seed
    assert verdicts.count(True) > 50
    assert verdicts.count(False) > 50
