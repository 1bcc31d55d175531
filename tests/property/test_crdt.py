"""R84-R86: a CRDT value depends only on its operations, not on the order in which replicas join them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient.wire.crdt import TAG_COUNTER, TAG_SET, TAG_SIBLINGS, decode, encode
from kvclient.wire.values import body_content, body_is_absent, body_version
from kvnode.core.model import crdt
from kvnode.core.model.crdt import DELETES, CrdtOp, LimitExceeded, Origin, apply_op, join, merge_overlay
from kvnode.server.messages import ADD, PUT, REMOVE

NODES = 3
ELEMENTS = st.lists(st.sampled_from("abc"), min_size=1, max_size=2, unique=True).map(tuple)
OPS = {
    TAG_COUNTER: st.tuples(st.just(TAG_COUNTER), st.just(ADD), st.integers(-3, 9)),
    TAG_SET: st.tuples(st.just(TAG_SET), st.sampled_from([ADD, REMOVE, PUT]), ELEMENTS),
    TAG_SIBLINGS: st.tuples(st.just(TAG_SIBLINGS), st.just(PUT), st.sampled_from([b"\x00x", b"\x00y", b""])),
}
AT = st.integers(0, NODES - 1)


@st.composite
def histories(draw: st.DrawFn, tag: int = 0) -> list[bytes]:
    """Generate all states that some replicas pass through by applying local operations and joining each
    other's states.
    """
    tag = tag or draw(st.sampled_from(sorted(OPS)))
    visible, states = [b""] * NODES, [b""]
    for timestamp in range(1, draw(st.integers(2, 12))):
        at, source = draw(AT), draw(AT)
        if source == at:
            op = CrdtOp(*draw(OPS[tag]), draw(st.sampled_from([0, 5, 9])))
            visible[at] = apply_op(visible[at], op, Origin(at + 1, 0, timestamp << 16))
        else:
            visible[at] = join(visible[at], visible[source])
        states.append(visible[at])
    return states


@given(histories(), st.data())
def test_joins_are_commutative_associative_and_idempotent_byte_by_byte(
    states: list[bytes], data: st.DataObject
) -> None:
    """R84."""
    one, two, three = (data.draw(st.sampled_from(states)) for _ in range(3))
    assert join(one, two) == join(two, one)
    assert join(join(one, two), three) == join(one, join(two, three))
    assert join(one, one) == one == join(one, b"")


@given(histories(), st.data())
def test_adding_an_operation_raises_the_version(states: list[bytes], data: st.DataObject) -> None:
    """R86: hints, repair, Merkle trees and ETags therefore need no knowledge of CRDT types."""
    one, two = (data.draw(st.sampled_from(states)) for _ in range(2))
    both = join(one, two)
    assert body_version(both) >= max(body_version(one), body_version(two))
    assert (body_version(both) == body_version(one)) == (both == one)
    assert bool(merge_overlay(one, b"\x03" + two)) == (both != one)


@pytest.mark.slow
@given(histories())
def test_one_state_has_one_encoding(states: list[bytes]) -> None:
    for body in filter(None, states):
        state = decode(body_content(body))
        assert encode(state) == body_content(body)
        assert bool(state.value) != body_is_absent(body)


@given(histories(TAG_SET), OPS[TAG_SET], AT)
def test_editing_a_set_in_place_agrees_with_the_general_path(states: list[bytes], fields: tuple, at: int) -> None:
    op, origin = CrdtOp(*fields), Origin(at + 1, at + 1, 99 << 16)
    for body in states:
        assert body_content(apply_op(body, op, origin)) == crdt._edit(body, op, origin)


@given(histories(), st.data())
def test_a_join_of_states_with_the_same_actors_keeps_the_surviving_dots(
    states: list[bytes], data: st.DataObject
) -> None:
    tag = decode(body_content(states[-1])).tag if states[-1] else TAG_SET
    base = states[-1]
    for writer in (7, 8):
        base = apply_op(base, CrdtOp(*data.draw(OPS[tag])), Origin(writer, writer, (90 + writer) << 16))
    one, other = (apply_op(base, CrdtOp(*data.draw(OPS[tag])), Origin(each, each, 99 << 16)) for each in (7, 8))
    left, right = crdt._state(one, tag), crdt._state(other, tag)
    expected = crdt._surviving_dots(left, right) | crdt._surviving_dots(right, left)
    assert crdt._state(join(one, other), tag).dots == expected


@pytest.mark.parametrize(
    ("tag", "action", "operand", "value"),
    [(TAG_COUNTER, ADD, 1, 200), (TAG_SET, ADD, ("a",), ["a"]), (TAG_SIBLINGS, PUT, b"\0a", [b"\0a"])],
)
def test_the_actors_of_crashed_nodes_do_not_fill_a_value(tag: int, action: int, operand: object, value: object) -> None:
    """R85, R89."""
    body = b""
    for writer in range(1, 201):
        body = apply_op(body, CrdtOp(tag, action, operand, 0, 1024), Origin(writer, writer, writer << 16))
    assert decode(body_content(body)).value == value


def test_a_forged_version_vector_cannot_grow_a_value_without_limit() -> None:
    read = {b"%016d" % actor: 1 for actor in range(14_000)}
    with pytest.raises(LimitExceeded):
        apply_op(b"", CrdtOp(TAG_SIBLINGS, PUT, b"\0a", 0, 1024, read), Origin(1, 1, 1 << 16))


def test_different_states_with_equal_operation_counts_have_different_versions() -> None:
    """R86: otherwise diverged replicas would appear equal."""
    op = CrdtOp(TAG_COUNTER, ADD, 1)
    one, other = (apply_op(b"", op, Origin(writer, 0, 1 << 16)) for writer in (1, 2))
    assert body_version(one) != body_version(other)


@pytest.mark.slow
def test_a_counter_over_its_size_limit_can_be_deleted() -> None:
    """R89: offsetting the other actors' subtotals takes space, and a rejected expiry would crash the node."""
    add = CrdtOp(TAG_COUNTER, ADD, 1)
    bodies = [apply_op(b"", add, Origin(writer, writer, writer << 16)) for writer in range(1, 2500)]
    while len(bodies) > 1:  # in pairs, because adding one writer at a time takes quadratic time
        bodies.append(join(bodies.pop(0), bodies.pop(0)))
    (body,) = bodies
    assert len(body) > DELETES[TAG_COUNTER].bytes_max
    assert body_is_absent(apply_op(body, DELETES[TAG_COUNTER], Origin(0, 0, 1 << 40)))


def test_replicas_converge_when_two_operations_share_an_id() -> None:
    """R1: this can happen after a directory is restored from a very recent copy. All replicas lose the
    same operation.
    """
    one, other = (apply_op(b"", CrdtOp(TAG_COUNTER, ADD, amount), Origin(1, 0, 1 << 16)) for amount in (1, 2))
    assert join(one, other) == join(other, one) in (one, other)
