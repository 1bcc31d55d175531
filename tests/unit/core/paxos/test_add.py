"""R72: an add is applied once, and a retry returns the same sum."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, add, ballot, create, delete, operation, put, version

from kvclient.wire.integers import INTEGER_MAX, INTEGER_MIN, split_sum, with_sum
from kvclient.wire.values import TOMBSTONE, body_pack, body_times
from kvnode.core.model import dedup
from kvnode.core.model.dedup import DedupTable
from kvnode.core.model.edit import Edit
from kvnode.core.model.operation import APPLIED, CONFLICT, Operation, Result
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Record
from kvnode.core.paxos.change import Change, apply

FIVE = b"\x015"


def holding(content: bytes, expires_at_ms: int = 0, dedup_table: bytes = b"") -> Record:
    return Record(body_pack(version(3), expires_at_ms, MS, content), dedup_table)


def run(base: Record, *operations: Operation, at: int = 9) -> Change:
    return apply(ballot(at), base, NO_ENTRY, list(operations), MS)


@pytest.mark.parametrize(
    ("base", "amount", "content"),
    [
        (holding(FIVE), 2, b"\x017"),
        (holding(FIVE), -5, b"\x010"),
        (holding(b"\x01 -12\n"), 2, b"\x01-10"),
        (holding(b"\x01%d" % INTEGER_MAX), -1, b"\x01%d" % (INTEGER_MAX - 1)),
        (NO_RECORD, INTEGER_MIN, b"\x01%d" % INTEGER_MIN),
        (holding(TOMBSTONE), 0, b"\x010"),
        (holding(FIVE, MS), 2, b"\x012"),
    ],
)
def test_an_add_stores_and_returns_the_sum(base: Record, amount: int, content: bytes) -> None:
    """R72: an absent, deleted or expired key counts as 0."""
    change = run(base, operation(add(amount)))
    assert change.record.content == content
    assert split_sum(change.results[0].version) == (change.record.version, int(content[1:]))


@pytest.mark.parametrize("attempt", [1, 2])
@pytest.mark.parametrize(
    ("content", "step"),
    [
        (FIVE, add(-5, 1)),
        (b"", add(0, 1)),
        (FIVE, add(INTEGER_MAX)),
        (b"\x01%d" % INTEGER_MIN, add(-1)),
        (b"\x005", add(1)),
        *((b"\x01" + text, add(1)) for text in (b'"5"', b"5.0", b"5e0", b"05", b"+5", b"5 5", b"1_0", b"true", b"[5]")),
        (b"\x01%d" % (INTEGER_MAX + 1), add(-1)),
    ],
)
def test_a_rejected_add_changes_nothing_and_returns_the_current_value(content: bytes, step: Edit, attempt: int) -> None:
    """R17, R23, R72."""
    base = holding(content)
    change = run(base, operation(step, attempt=attempt))
    assert (change.results[0].kind, change.results[0].body) == (CONFLICT, base.body)
    assert change.record.body == base.body
    assert change.needs_accept is (attempt == 2)


@pytest.mark.parametrize(
    ("base", "expires_at_ms"), [(holding(FIVE, MS + 7), MS + 7), (holding(FIVE), 0), (NO_RECORD, MS + 9)]
)
def test_an_add_keeps_an_existing_expiry_and_sets_one_only_on_a_new_value(base: Record, expires_at_ms: int) -> None:
    """R63, R72."""
    change = run(base, operation(add(1, expires_at_ms=MS + 9)))
    assert body_times(change.record.body) == (expires_at_ms, MS)


def test_a_retried_add_returns_its_original_sum_and_version() -> None:
    """R23, R72: applications use the sum as a unique id."""
    adds = [operation(add(4**number), sequence=number + 1) for number in range(3)]
    first = run(holding(FIVE), *adds)
    assert [split_sum(result.version)[1] for result in first.results] == [6, 10, 26]
    later = run(first.record, operation(add(100), series=b"another-"), at=10)
    again = run(later.record, *(operation(add(1), sequence=number, attempt=2) for number in (3, 1, 2)), at=11)
    assert [again.results[place].version for place in (1, 2, 0)] == [result.version for result in first.results]
    assert again.record == later.record


def test_each_step_of_a_transaction_adds_to_the_result_of_the_previous_step() -> None:
    """R57, R72: the result includes a sum only if the last step is an add."""
    change = run(holding(b"\x00text"), operation(delete(), create(b""), delete(), add(3), add(4)))
    assert split_sum(change.results[0].version) == (version(9), 7)
    assert run(holding(FIVE), operation(add(3), put(b"x"))).results == [Result(APPLIED, version(9))]
    refused = run(holding(FIVE), operation(put(b"x"), add(3)))
    assert (refused.results[0].kind, refused.record) == (CONFLICT, holding(FIVE))


def test_a_sum_is_retained_as_long_as_any_other_outcome() -> None:
    """R24, R72: its issue time is stored at the same offset as in other entries."""
    change = run(holding(FIVE), operation(add(-6)))
    found = DedupTable.decode(change.record.dedup_table).find(b"s" * 8, 1)
    assert found is not None
    assert (found.result, found.issued_ms, found.version) == (dedup.ADDED, MS, with_sum(version(9), -1))
