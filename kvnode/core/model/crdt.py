"""Values that merge: what an operation does to a state, and how two states become one.

Decides: whose an operation is, its version and times, joins.  Leaves to others: the state and its bytes
(`kvclient.wire.merged`), and where operations are done: at any replica, or in a round (`change`).

A state is the set of operations in it, and *closed*: with one operation of an actor it has all before it, for whoever
does one adds it to all that he has done.  So a join is a union: in any order, any number of times, it gives the same.
To such a value the register is one more replica; its records only grow by joins.

No two operations may have one name, or a join would drop one of them.  So a node that may have forgotten what others
hold of it goes on as a new actor, and so does everybody after a purge.

Sources: as for states; riak_kv #679 (the actors of before a crash used again), riak_dt #78 (`>=` for `>` in the join).
"""

from __future__ import annotations

import struct
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from kvclient.wire.crdt import (
    AMOUNT_MAX,
    TAG_COUNTER,
    TAG_SET,
    TAG_SIBLINGS,
    Actor,
    Dots,
    DotValue,
    State,
    decode,
    encode,
    parse_operand,
)
from kvclient.wire.messages import ADD, DELETE, PUT, REMOVE
from kvclient.wire.values import (
    BODY_HEADER_BYTES,
    EMPTY_CRDT,
    ENTRY_ABSENT,
    ENTRY_CRDT,
    NO_BASE_BALLOT,
    TAG_JSON,
    Version,
    body_content,
    body_is_absent,
    body_pack,
    body_times,
    body_version,
)
from kvnode.core.model.hlc import timestamp_to_ms
from kvnode.core.model.record import NO_ENTRY, Entry, entry_version
from kvnode.core.model.version import version_timestamp

SIBLINGS_MAX: Final = 100
_FLAGS: Final = bytes([ENTRY_CRDT | ENTRY_ABSENT])
_PAIR: Final = struct.Struct(">QQ")
_HASH_BITS: Final = 24
_NEVER: Final = 1 << 64
_NUMBER_MAX: Final = 1 << 32
_COUNT_MAX: Final = (1 << 40) - 1


class LimitExceeded(Exception):
    """An operation cannot be done on what stands there: the value would outgrow its bounds (R89)."""


class Origin(NamedTuple):
    """Who does an operation, and when.  The register is writer 0, since ever."""

    writer: int
    since: int
    """The first writer of this node that has forgotten nothing (`clock.writer_id`)."""
    stamp: int
    """Above that of the value which is changed."""


class CrdtOp(NamedTuple):
    """What an operation does to a value that merges.  It is fixed before it is tried for the first time (R16)."""

    tag: int
    action: int
    """PUT (of nothing: delete), ADD or REMOVE."""
    operand: Any
    """Of a counter an integer, of a set different elements, of siblings content; a type's empty value is nothing."""
    expires_at_ms: int = 0
    """Of a put, and of whatever makes the value; others leave it as it is.  0: never."""
    bytes_max: int = 1 << 16
    read: dict[Actor, int] | None = None
    """What a put replaces: what was seen by those who have read this.  None: all that it finds."""


_ACTIONS: Final = {TAG_COUNTER: (PUT, ADD), TAG_SET: (PUT, ADD, REMOVE), TAG_SIBLINGS: (PUT,)}
DELETES: Final = {
    TAG_COUNTER: CrdtOp(TAG_COUNTER, PUT, 0),
    TAG_SET: CrdtOp(TAG_SET, PUT, ()),
    TAG_SIBLINGS: CrdtOp(TAG_SIBLINGS, PUT, b""),
}


def parse_op(tag: int, action: int, content: bytes, expires_at_ms: int, bytes_max: int, read: bytes = b"") -> CrdtOp:
    """Return what a request asks for.  Raises ValueError."""
    if action == DELETE:
        return DELETES[tag]
    if action not in _ACTIONS[tag]:
        raise ValueError(f"action {action} is none of this type")
    if read and tag != TAG_SIBLINGS:
        raise ValueError("only siblings are replaced as they were read")
    seen = decode(read).seen if read else None
    if seen and not 0 < min(seen.values()) <= max(seen.values()) <= _NUMBER_MAX:
        raise ValueError("no client can have read that")  # it would hide what is done from now on
    return CrdtOp(tag, action, parse_operand(tag, content), expires_at_ms, bytes_max, seen)


def apply_op(body: bytes, act: CrdtOp, who: Origin) -> bytes:
    """Return the body after one more operation; the same body if that changes nothing.  Raises Refused."""
    state = _state(body, act.tag)
    actor = _actor(state.seen, who)
    number = state.seen.get(actor, 0) + 1
    kept, new = _KINDS[act.tag](state, act, actor, who.stamp)
    dots = kept | {(actor, number + at): shown for at, shown in enumerate(new)}
    if dots == state.dots and not act.read:
        return body
    seen = _union(state.seen, act.read or {})
    seen[actor] = number + max(0, len(new) - 1)
    content = encode(State(act.tag, seen, dots))
    if new and act.operand and len(content) > act.bytes_max:  # to delete a counter makes up for what others have added
        raise LimitExceeded
    return _pack(seen, content, who.stamp, _times(body, content, act, who.stamp))


def _actor(seen: dict[Actor, int], who: Origin) -> Actor:
    """Return as whom an operation is done: as its writer was known here before, if nothing can be forgotten of that."""
    first, last = _PAIR.pack(0, who.since)[8:], _PAIR.pack(0, who.writer)[8:]
    own = [actor for actor in seen if actor[8:] == last or first <= actor[8:] < last]
    return max(own, default=Actor(_PAIR.pack(who.stamp, who.writer)))


def _count(state: State, act: CrdtOp, actor: Actor, stamp: int) -> tuple[Dots, list[DotValue]]:
    """A put, which only the register may do, makes the sum what it says; what it had not seen counts after it."""
    kept = {dot: shown for dot, shown in state.dots.items() if dot[0] != actor}
    subtotal = act.operand - sum([part for _, part in kept.values()]) + (state.value if act.action == ADD else 0)
    if act.action == ADD and abs(subtotal) > AMOUNT_MAX:
        raise LimitExceeded
    return kept, [("", subtotal)] if subtotal else []


def _collect(state: State, act: CrdtOp, actor: Actor, stamp: int) -> tuple[Dots, list[DotValue]]:
    """An element is added anew even if it is there: who removes it, and has not seen that, removes the old one."""
    replaced = frozenset(act.operand)
    kept = {dot: shown for dot, shown in state.dots.items() if act.action != PUT and shown[0] not in replaced}
    return kept, [] if act.action == REMOVE else [(element, None) for element in act.operand]


def _replace(state: State, act: CrdtOp, actor: Actor, stamp: int) -> tuple[Dots, list[DotValue]]:
    read = state.seen if act.read is None else act.read
    kept = {dot: shown for dot, shown in state.dots.items() if dot[1] > read.get(dot[0], 0)}
    if act.operand and len(kept) >= SIBLINGS_MAX:
        raise LimitExceeded
    return kept, [("", (stamp, act.operand))] if act.operand else []


_KINDS: Final = {TAG_COUNTER: _count, TAG_SET: _collect, TAG_SIBLINGS: _replace}


def _times(body: bytes, content: bytes, act: CrdtOp, stamp: int) -> tuple[int, int]:
    """Return when the value expires and was made, in this order.

    What leaves nothing changes neither.  Else a value that somebody has added to while it expired here would never
    expire: the later operation says when, and that would be the expiry's own.
    """
    expires_ms, created_ms = body_times(body) if body else (0, 0)
    if content[0] >= EMPTY_CRDT:
        return expires_ms, created_ms
    sets = act.action == PUT or body_is_absent(body)
    after_ms = act.expires_at_ms if sets else expires_ms
    return after_ms, max(timestamp_to_ms(stamp), created_ms + (after_ms != expires_ms))


# -- joins


def is_crdt(body: bytes, at: int = 0) -> bool:
    """Return whether a body, which begins at `at`, holds a value that merges."""
    return len(body) > at + BODY_HEADER_BYTES and body[at + BODY_HEADER_BYTES] > TAG_JSON


def join(one: bytes, other: bytes) -> bytes:
    """Return the body with the operations of both; either may be empty, or a tombstone without any.

    It is one of the two, and not another with the same content, if that has all of them already.
    """
    if one == other or not body_content(other):
        return one or other
    if not body_content(one):
        return other
    one_tag, other_tag = one[BODY_HEADER_BYTES] & ~EMPTY_CRDT, other[BODY_HEADER_BYTES] & ~EMPTY_CRDT
    if one_tag != other_tag:  # no store has both; all replicas keep the same one, where raising would stop them
        return one if one_tag > other_tag else other
    left, right = decode(body_content(one)), decode(body_content(other))
    seen = _union(left.seen, right.seen)
    if seen == left.seen:
        return one if seen != right.seen else max(one, other)  # one name for two operations (R1): one is lost, for all
    if seen == right.seen:
        return other
    dots = _left(left, right) | _left(right, left)
    stamp = max(version_timestamp(body_version(one)), version_timestamp(body_version(other)))
    times = max(body_times(one), body_times(other), key=lambda times: (times[1], times[0] or _NEVER))
    return _pack(seen, encode(State(left.tag, seen, dots)), stamp, times)


def _union(one: dict[Actor, int], other: dict[Actor, int]) -> dict[Actor, int]:
    return one | {actor: number for actor, number in other.items() if number > one.get(actor, 0)}


def _left(state: State, other: State) -> Dots:
    """Return what a state shows and the other has not undone: a dot that the other has seen and has not is gone."""
    return {dot: shown for dot, shown in state.dots.items() if dot in other.dots or dot[1] > other.seen.get(dot[0], 0)}


def merge_overlay(record: bytes, one: Entry, other: Entry = NO_ENTRY) -> Entry:
    """Return the entry that has the operations of a record's body and of these entries; none if the record has all."""
    body = join(record, join(one[1:], other[1:]))
    return NO_ENTRY if body == record else make_overlay_entry(body)


def make_overlay_entry(body: bytes) -> Entry:
    """Return the overlay entry for a value that merges: it needs no base."""
    return Entry(_FLAGS + body)


def combine_entries(base: bytes, one: Entry, other: Entry) -> Entry:
    """Return what a round folds into its base of two entries that count over it: the later one, or both where they
    merge.  The first may be none."""
    if other[0] & ENTRY_CRDT:
        return merge_overlay(base, one, other)
    return max(one, other, key=entry_version)


# -- bodies


def _state(body: bytes, tag: int) -> State:
    content = body_content(body)
    return decode(content) if content else State(tag, {}, {})


def _pack(seen: dict[Actor, int], content: bytes, stamp: int, times: tuple[int, int]) -> bytes:
    """Return a body with its version: no sballot, for nothing here supersedes anything; the stamp of the latest
    operation; how many there are, in 40 bits, and a hash.  So whatever adds an operation raises it (R7).

    Only clients that make up what they have read bring the count to its end.  They must not end the nodes with it."""
    count = min(sum(seen.values()), _COUNT_MAX) << _HASH_BITS | xxh3_64_intdigest(content) >> 64 - _HASH_BITS
    return body_pack(Version(NO_BASE_BALLOT + _PAIR.pack(stamp, count)), *times, content)
