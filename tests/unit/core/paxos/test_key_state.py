"""How one operation changes a key: its checks, its version and its result (R81, R87, R106, R109, R205)."""

from __future__ import annotations

import pytest
from unit.core.builders import (
    MS,
    ballot,
    body,
    cas,
    create,
    delete,
    eventual,
    operation,
    put,
    record,
    set_with,
    version,
    without_elements,
)

from kvclient.wire.client_messages import (
    ADD,
    CHECK_ABSENT,
    CHECK_ETAG,
    CHECK_NONE,
    CHECK_PRESENT,
    CHECK_STILL_ABSENT,
    PUT,
    REMOVE,
)
from kvclient.wire.crdt import TAG_SET
from kvclient.wire.integers import integer_content, split_sum
from kvclient.wire.values import NO_VERSION, Version, body_pack
from kvnode.core.model.crdt import CrdtOp, Origin, apply_op
from kvnode.core.model.edit import Edit
from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.operation import APPLIED, CONFLICT
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Record
from kvnode.core.model.version import (
    ABSENT_VERSION,
    PURGE_PLACEHOLDER,
    version_eventual,
    version_initial,
    version_successor,
    version_timestamp,
)
from kvnode.core.paxos.change import Change, apply
from kvnode.core.paxos.key_state import precondition_fails

VALUE = record(3, b"old")
TOMBSTONE = record(3, b"")
PLACEHOLDER = Record(PURGE_PLACEHOLDER, b"")
TOUCH = Edit(CHECK_NONE, NO_VERSION, b"", MS + 9000, keeps_content=True)


def run(base: Record, *steps: Edit, at_ms: int = MS, now_ms: int = MS, **purge: bool) -> Change:
    return apply(ballot(9, ms=at_ms), base, NO_ENTRY, [operation(*steps)], now_ms, **purge)


def kind(change: Change) -> str:
    return change.results[0].kind


# -- Steps and their checks


@pytest.mark.parametrize("step", [TOUCH, Edit(CHECK_PRESENT, NO_VERSION, b"\0new", 0)], ids=["touch", "replace"])
def test_a_touch_or_a_replacement_needs_a_value(step):
    assert [kind(run(base, step)) for base in (VALUE, TOMBSTONE, NO_RECORD)] == [APPLIED, CONFLICT, CONFLICT]


def test_a_write_after_a_step_that_only_checks_is_applied():
    check = Edit(CHECK_ETAG, version(3), b"", 0, only_checks=True)
    assert run(VALUE, check, put(b"new")).record.content == b"\0new"


def test_a_write_after_a_touch_gets_the_version_of_its_round():
    assert run(VALUE, TOUCH, put(b"new")).record.version == version(9)


def test_a_sum_may_equal_its_upper_bound():
    add_five = Edit(CHECK_NONE, NO_VERSION, b"", 0, amount=5, most=12)
    assert [kind(run(counter(start), add_five)) for start in (7, 8)] == [APPLIED, CONFLICT]


def test_a_precondition_is_judged_on_a_body_as_a_round_would_judge_it():
    steps = (cas(version(3)), cas(version(2)), create())
    assert [precondition_fails((step,), VALUE.body) for step in steps] == [False, True, True]


# -- Fencing counters


def counter(number: int) -> Record:
    return Record(body_pack(version(3), 0, MS, integer_content(number)), b"")


@pytest.mark.parametrize(
    ("before", "written", "after"),
    [
        (integer_content(7), integer_content(8), integer_content(8)),
        (integer_content(7), integer_content(6), integer_content(7)),
        (integer_content(7), b"\0text", integer_content(7)),
        (integer_content(7), b"", integer_content(7)),
        (b"\0text", integer_content(1), integer_content(1)),
        (b"", integer_content(-1), integer_content(-1)),
    ],
)
def test_a_fencing_counter_is_never_lowered_or_deleted_and_never_expires(before, written, after):
    base = Record(body_pack(version(3), 0, MS, before), b"")
    change = run(base, Edit(CHECK_NONE, NO_VERSION, written, MS + 9000, never_lowers=True))
    assert (change.record.content, change.record.expires_at_ms) == (after, 0)
    assert change.results[0].payload == version(9)


def test_an_add_that_would_lower_a_fencing_counter_returns_the_sum_that_is_kept():
    change = run(counter(7), Edit(CHECK_NONE, NO_VERSION, b"", 0, amount=-1, never_lowers=True))
    assert split_sum(change.results[0].version) == (version(9), 7)


# -- Computed values


def fill(seen: Version = NO_VERSION) -> Edit:
    return Edit(CHECK_STILL_ABSENT, seen, b"\0computed", 0)


@pytest.mark.parametrize(
    ("base", "seen", "expected"),
    [
        (NO_RECORD, NO_VERSION, version_initial(MS)),
        (NO_RECORD, version(3), version_initial(MS)),
        (Record(body(b"", ABSENT_VERSION), b""), NO_VERSION, version_initial(MS)),
        (TOMBSTONE, version(3), version_successor(version(3))),
    ],
    ids=["absent", "purged", "placeholder", "deleted"],
)
def test_a_computed_value_gets_a_version_below_every_delete_that_its_round_may_have_missed(base, seen, expected):
    change = run(base, fill(seen))
    assert (change.record.content, change.record.version) == (b"\0computed", expected)
    assert (kind(change), change.results[0].version) == (APPLIED, expected)


@pytest.mark.parametrize(
    ("base", "earlier"),
    [(TOMBSTONE, ()), (record(2), ()), (NO_RECORD, (put(),)), (record(2), (delete(),))],
    ids=["deleted", "value", "own put", "own delete"],
)
def test_a_computed_value_is_refused_after_a_write_or_a_newer_delete(base, earlier):
    assert kind(run(base, *earlier, fill(version(2)))) == CONFLICT


def test_a_computed_value_waits_until_no_replica_can_expose_the_purged_tombstone():
    on_settled = run(TOMBSTONE, fill(), is_settled=True)
    assert (kind(on_settled), on_settled.record.body, on_settled.needs_accept) == (CONFLICT, PURGE_PLACEHOLDER, True)
    on_placeholder = run(PLACEHOLDER, fill())
    assert (kind(on_placeholder), on_placeholder.record, on_placeholder.needs_accept) == (CONFLICT, PLACEHOLDER, False)
    assert kind(run(PLACEHOLDER, fill(), is_settled=True)) == APPLIED


def test_a_discarded_computed_value_does_not_cancel_the_accept_that_another_operation_needs():
    retry = operation(cas(version(2)), attempt=2)
    assert apply(ballot(9), PLACEHOLDER, NO_ENTRY, [retry, operation(fill(), sequence=2)], MS).needs_accept


@pytest.mark.parametrize(
    "steps", [(fill(), put()), (Edit(CHECK_STILL_ABSENT, NO_VERSION, b"", 0, amount=1),)], ids=["put", "add"]
)
def test_only_a_lone_computed_value_gets_the_lowest_version(steps):
    assert run(NO_RECORD, *steps).record.version == version(9)


def test_the_writes_that_follow_a_computed_value_in_its_round_get_rising_versions():
    operations = [operation(step, sequence=number) for number, step in enumerate((fill(), put(), put()), 1)]
    first, second, third = (result.version for result in apply(ballot(9), NO_RECORD, NO_ENTRY, operations, MS).results)
    assert first < second < third


@pytest.mark.parametrize("deleted", [NO_VERSION, version_eventual(b"", MS << 16, 7), eventual(base=3, at=1)])
@pytest.mark.parametrize("later", [(), (put(),)], ids=["alone", "with a put"])
def test_a_retried_computed_value_returns_the_version_of_its_first_attempt(deleted, later):
    first = run(Record(body(b"", deleted), b"") if deleted else NO_RECORD, fill(deleted), *later)
    retried = apply(ballot(10), first.record, NO_ENTRY, [operation(fill(deleted), *later, attempt=2)], MS)
    assert retried.results[0].version == first.record.version


# -- CRDTs

TEA = Record(set_with("tea", at=1), b"")
EMPTIED = Record(without_elements(TEA.body), b"")


def change_set(action: int, element: str, check: int = CHECK_NONE, etag: Version = NO_VERSION) -> Edit:
    return Edit(check, etag, b"", 0, crdt_op=CrdtOp(TAG_SET, action, (element,)))


@pytest.mark.parametrize(
    ("base", "check", "etag", "expected"),
    [
        (NO_RECORD, CHECK_ABSENT, NO_VERSION, APPLIED),
        (EMPTIED, CHECK_ABSENT, NO_VERSION, APPLIED),
        (TEA, CHECK_ABSENT, NO_VERSION, CONFLICT),
        (TEA, CHECK_ETAG, TEA.version, APPLIED),
        (TEA, CHECK_ETAG, EMPTIED.version, CONFLICT),
        (EMPTIED, CHECK_ETAG, EMPTIED.version, CONFLICT),
    ],
    ids=["absent", "emptied", "present", "current ETag", "other ETag", "ETag of a delete"],
)
def test_a_crdt_checks_a_first_write_and_an_etag_as_any_other_value_does(base, check, etag, expected):
    assert kind(run(base, change_set(PUT, "milk", check, etag))) == expected


def test_a_put_of_a_crdt_returns_its_version_and_an_add_returns_its_value():
    replaced, added = run(TEA, change_set(PUT, "milk")), run(TEA, change_set(ADD, "milk"))
    assert replaced.results[0].payload == replaced.record.version
    assert added.results[0].payload == added.record.body


def test_a_retried_put_of_a_crdt_does_not_return_the_version_of_a_later_change():
    """Its client could use that version as an ETag, and overwrite the change unseen."""
    steps = change_set(PUT, "milk"), change_set(ADD, "rum")
    operations = [operation(steps[0]), operation(steps[1], sequence=2), operation(steps[0], attempt=2)]
    change = apply(ballot(9), TEA, NO_ENTRY, operations, MS)
    assert change.results[2].version != change.record.version


def test_a_change_of_a_crdt_needs_an_accept_even_without_an_operation():
    expiring = CrdtOp(TAG_SET, PUT, ("tea",), expires_at_ms=MS - 1)
    change = run(Record(apply_op(b"", expiring, Origin(1, 1, 1)), b""))
    assert (change.record.is_tombstone, change.needs_accept) == (True, True)


def test_a_removal_of_a_missing_element_needs_no_accept():
    assert not apply(
        ballot(9), TEA, NO_ENTRY, [operation(change_set(REMOVE, "rum"), first_incomplete=1)], MS
    ).needs_accept


def test_a_crdts_version_rises_although_the_rounds_ballot_is_older():
    assert run(TEA, change_set(PUT, "milk")).record.version > TEA.version


@pytest.mark.parametrize(("ballot_ms", "now_ms", "dated_ms"), [(-900, 0, 0), (-900, -50, -50), (50, 50, 50)])
def test_an_add_is_dated_by_its_issue_time_between_those_of_the_ballot_and_the_node(ballot_ms, now_ms, dated_ms):
    change = run(NO_RECORD, change_set(ADD, "tea"), at_ms=MS + ballot_ms, now_ms=MS + now_ms)
    assert timestamp_to_ms(version_timestamp(change.record.version)) == MS + dated_ms
