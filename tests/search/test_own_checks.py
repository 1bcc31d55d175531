"""The search's own checks: the rules of CRDTs, the attempts of one operation id, and the rule of one order."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest

from kvclient.wire.values import format_etag
from kvnode.core.model.version import ballot_make, version_strong
from kvnode.server import messages as m
from kvnode.testing.checker.guarantees import first_violation
from kvnode.testing.checker.keyed import by_key
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.rules import Setup
from scripts.harness.search.attempts import join_attempts
from scripts.harness.search.crdt_rules import CrdtCheck
from scripts.harness.search.one_order import Arrival, as_one_order
from scripts.harness.search.version_order import check_version_order
from scripts.harness.simulator.violation import Violation


def call(f, value=None, mode="quorum", status="ok", **fields) -> Operation:
    return Operation(0, 0, f, "a", value, mode=mode, status=status, **fields)


def in_sequence(*calls: Operation) -> list[Operation]:
    return [
        replace(each, index=at, call_ns=2 * at, return_ns=None if each.status == "info" else 2 * at + 1)
        for at, each in enumerate(calls)
    ]


def allows(store_type, writes, **read) -> bool:
    (history,) = by_key(in_sequence(*writes, call("read", is_final=True, **read)))
    return not list(CrdtCheck(history, Setup(clock_error_s=1), store_type).findings())


@pytest.mark.parametrize(
    ("second", "allowed"),
    [
        (call("incr", 3), {"1+3"}),
        (call("incr", 3, status="info"), {1, "1+3"}),
        (call("incr", 3, status="fail"), {1}),
        (call("write", 3), {3}),
        (call("write", 3, "eventual"), {3, "1+3"}),
        (call("delete"), {None}),
        (call("delete", 1), {None}),
        (call("delete", 3), {1}),
        (call("delete", 1, "eventual"), {None, 1}),
    ],
)
def test_a_set_ends_with_the_elements_that_no_call_has_removed(second, allowed) -> None:
    values = None, 1, 3, "1+3", "1+3+3", 7
    assert {value for value in values if allows("set", [call("incr", 1), second], saw=value)} == allowed


def test_a_set_has_an_element_that_was_added_again_after_its_removal() -> None:
    writes = call("incr", 1), call("delete", 1), call("incr", 1)
    assert [value for value in (None, 1, "1+1") if allows("set", writes, saw=value)] == [1]


def test_a_counter_counts_an_unknown_add_at_most_once() -> None:
    writes = call("incr", 1), call("incr", 3, status="info")
    assert [total for total in range(9) if allows("counter", writes, saw=total)] == [1, 4]


def test_a_crdt_has_the_expiry_of_its_last_put() -> None:
    writes = call("write", 1, client="start", ttl_ms=10_000), call("write", 3, ttl_ms=20_000), call("incr", 9)
    assert [s for s in (0, 10, 20) if allows("counter", writes, saw=12, expires_ns=s * 10**9)] == [20]


@pytest.mark.parametrize("retry", [call("incr", 1, saw=2), call("incr", 1, result=False), call("incr", status="fail")])
def test_a_retry_must_repeat_a_success(retry) -> None:
    with pytest.raises(Violation, match="retry"):
        list(join_attempts(in_sequence(call("incr", 1, saw=1), retry), has_one_sum=True))


def test_two_attempts_take_effect_only_once() -> None:
    first, other, retry, read = history = in_sequence(*(call("write", n) for n in (1, 2, 1)), call("read", saw=1))
    assert first_violation(history, Setup()) is None
    assert first_violation([*join_attempts([first, retry], has_one_sum=True), other, read], Setup()) is not None


@pytest.mark.parametrize(
    ("other", "is_allowed"),
    [
        (Arrival("counter", "n1", m.Mutate, 25), False),
        (Arrival("n2", "n1", m.Accept, 15), False),
        (Arrival("n2", "n1", m.Accept, 25), True),
        (Arrival("operator", "n2", m.Write, 25), True),
    ],
    ids=["same node", "proposal has arrived", "proposal is on its way", "put was hedged"],
)
def test_an_increment_may_hide_an_overlapping_put_only_after_a_race(other, is_allowed) -> None:
    history = [
        replace(each, index=at)
        for at, each in enumerate(
            [
                call("write", 100, "strong", call_ns=0, return_ns=1),
                call("write", 0, client="operator", call_ns=10, return_ns=30),
                call("incr", 1, "strong", saw=101, client="counter", call_ns=10, return_ns=30),
                call("read", mode="strong", saw=101, is_final=True, call_ns=40, return_ns=41),
            ]
        )
    ]
    assert first_violation(history, Setup()) is None
    ordered = as_one_order(history, [Arrival("operator", "n1", m.Write, 20), other], ["n1", "n2"])
    assert (first_violation(ordered, Setup()) is None) == is_allowed


@pytest.mark.parametrize(
    ("modes", "numbers", "is_allowed"),
    [
        (("quorum", "quorum"), (1, 2), True),
        (("quorum", "quorum"), (2, 1), False),
        (("eventual", "quorum"), (2, 1), True),
        (("eventual", "strong"), (2, 1), False),
    ],
)
def test_a_write_needs_a_greater_version_than_a_write_that_it_must_follow(modes, numbers, is_allowed) -> None:
    etags = [format_etag(version_strong(ballot_make(number << 32, 1, 1, number), 0)) for number in numbers]
    history = in_sequence(*(call("write", at, modes[at], saw_etag=etags[at]) for at in range(2)))
    with nullcontext() if is_allowed else pytest.raises(Violation, match="version order"):
        check_version_order(history, Setup(), grace_s=60)
