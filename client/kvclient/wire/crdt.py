"""The state and encoding of the CRDTs: counters, observed-remove sets and multi-value registers (siblings).

A state is a set of operations, each identified by a *dot*: the writer that made it (its *actor*) and a sequence number.

    seen      version vector: actor -> number of its latest operation; all earlier ones are included too
    dots      (actor, number) -> (element, payload), for each operation that still contributes to the value

    counter   one subtotal per actor, as the payload; the element is empty, or a label of its expiry (R284)
    set       the elements; no payload
    siblings  the values that have not been replaced; the payload is (timestamp, content)

The encoding is canonical, because both lists are sorted:

    content   tag (1 byte, plus 128 if the value is empty) | msgpack [seen, dots]
    seen      [[actor, number], ...]
    dots      [[element, index of the actor in seen, number, payload], ...]
    actor     timestamp of its first operation (8 bytes) | writer (8 bytes)

An operation that is in `seen` but has no dot was removed or replaced. An empty value therefore still has a state, which
keeps removed data from reappearing. Operations and merging are in `kvnode.core.model.crdt`.

Sources: Shapiro et al., "A comprehensive study of Convergent and Commutative Replicated Data Types" (2011); Bieniusa et
al., "An Optimized Conflict-free Replicated Set" (2012).
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import Annotated, Any, Final, NamedTuple, NewType

import msgspec

from kvclient.wire.values import BALLOT_BYTES, EMPTY_CRDT, TAG_JSON, Version, version_timestamp_ms

Actor = NewType("Actor", bytes)
DotValue = tuple[str, Any]
Dots = dict[tuple[Actor, int], DotValue]

TAG_COUNTER = 2
TAG_SET = 3
TAG_SIBLINGS = 4
TYPES: Final = {"counter": TAG_COUNTER, "set": TAG_SET, "siblings": TAG_SIBLINGS}
"""Maps each CRDT store type to its content tag."""
ACTOR_BYTES = 16
AMOUNT_MAX = (1 << 56) - 1
"""The greatest absolute value that can be assigned to a CRDT counter, or that one writer's subtotal can reach.

A counter is the sum of its writers' subtotals. A strong put sets the counter by adding a subtotal that offsets all the
others. This limit ensures that the new subtotal always fits in 64 bits.
"""

DotRow = tuple[str, int, int, Any]
"""A dot as it is encoded: its element, the index of its actor, its number and its payload."""

_Seen = list[tuple[Annotated[bytes, msgspec.Meta(min_length=ACTOR_BYTES, max_length=ACTOR_BYTES)], int]]
_Place = Annotated[int, msgspec.Meta(ge=0)]
_amount = msgspec.json.Decoder(Annotated[int, msgspec.Meta(ge=-AMOUNT_MAX, le=AMOUNT_MAX)]).decode
_elements = msgspec.json.Decoder(list[str]).decode
_pack = msgspec.msgpack.Encoder().encode
_DECODERS: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    TAG_COUNTER: msgspec.msgpack.Decoder(tuple[_Seen, list[tuple[str, _Place, int, int]]]),
    TAG_SET: msgspec.msgpack.Decoder(tuple[_Seen, list[tuple[str, _Place, int, None]]]),
    TAG_SIBLINGS: msgspec.msgpack.Decoder(tuple[_Seen, list[tuple[str, _Place, int, tuple[int, bytes]]]]),
}
_SEEN_DECODER: Final[msgspec.msgpack.Decoder[Any]] = msgspec.msgpack.Decoder(tuple[_Seen, msgspec.Raw])


class State(NamedTuple):
    """The state of one CRDT: its type tag, its version vector and its live operations."""

    tag: int
    seen: dict[Actor, int]
    dots: Dots

    @property
    def value(self) -> Any:
        """The value that a reader sees.

        It is an integer for a counter, and a sorted list of strings for a set. For a multi-value register, it is a list
        of the concurrent encoded values, oldest first.
        """
        live = self.dots.values()
        if self.tag == TAG_COUNTER:
            return sum([subtotal for _, subtotal in live])
        if self.tag == TAG_SET:
            return sorted(dict(live))  # unlike a set, a dict keeps the elements nearly sorted
        return [content for _, content in sorted([sibling for _, sibling in live])]


def encode(state: State) -> bytes:
    """Encode a CRDT state as stored content."""
    return encode_rows(state.tag, state.seen, sorted(to_rows(state.seen, state.dots)))


def to_rows(seen: dict[Actor, int], dots: Dots) -> list[DotRow]:
    """Return the rows of `dots` in a state with the version vector `seen`."""
    places = {actor: place for place, actor in enumerate(sorted(seen))}
    return [(element, places[actor], number, payload) for (actor, number), (element, payload) in dots.items()]


def to_dots(seen: dict[Actor, int], rows: Iterable[DotRow]) -> Dots:
    """Return the dots of `rows`, which were decoded with the version vector `seen`."""
    actors = list(seen)
    return {(actors[place], number): (element, payload) for element, place, number, payload in rows}


def encode_rows(tag: int, seen: dict[Actor, int], rows: list[DotRow]) -> bytes:
    """Encode a version vector and the sorted `rows` as stored content."""
    has_value = sum(map(itemgetter(3), rows)) if tag == TAG_COUNTER else rows
    return bytes([tag if has_value else tag | EMPTY_CRDT]) + _pack((sorted(seen.items()), rows))


def decode(content: bytes) -> State:
    """Decode a CRDT state from stored content. Raises ValueError if it is malformed."""
    seen, rows = decode_rows(content)
    return State(content[0] & ~EMPTY_CRDT, seen, to_dots(seen, rows))


def decode_rows(content: bytes) -> tuple[dict[Actor, int], list[DotRow]]:
    """Return the version vector and the rows of stored content. Raises ValueError if it is malformed."""
    tag = content[0] & ~EMPTY_CRDT
    if tag not in _DECODERS:
        raise ValueError(f"CRDT state has the unknown tag {tag}")
    try:
        pairs, rows = _DECODERS[tag].decode(memoryview(content)[1:])
    except msgspec.DecodeError as error:
        raise ValueError(f"corrupt CRDT state: {error}") from None
    seen = dict(pairs)
    if rows and max(map(itemgetter(1), rows)) >= len(seen):
        raise ValueError(f"CRDT state with tag {tag} has an invalid actor")
    return seen, rows


def decode_seen(content: bytes) -> dict[Actor, int]:
    """Return only the version vector of stored content, which must be valid."""
    return dict(_SEEN_DECODER.decode(memoryview(content)[1:])[0])


def written_ms(actors: Iterable[Actor], version: Version, expiry_set_ms: int) -> int:
    """Return the time of a CRDT's latest operation. `expiry_set_ms` is the second time in its body's header (R86)."""
    timestamp = version[BALLOT_BYTES : BALLOT_BYTES + 8]
    # The header dates a value's first operation. If that was a restore, only the header has the original time.
    if all(actor.startswith(timestamp) for actor in actors):
        return expiry_set_ms
    return max(expiry_set_ms, version_timestamp_ms(version))


# -- operands


def parse_operand(tag: int, content: bytes) -> Any:
    """Decode the argument of an operation on a CRDT of type `tag`. `content` is encoded like an ordinary value.

    Return an amount for a counter, sorted unique elements for a set, or `content` itself for siblings (a multi-value
    register). Raises ValueError.
    """
    if not content or content[0] > TAG_JSON:
        raise ValueError("the content of a plain value was expected")
    if tag == TAG_SIBLINGS:
        return content
    try:
        if content[0] != TAG_JSON:
            raise ValueError("the operand is bytes, not JSON")
        return _amount(content[1:]) if tag == TAG_COUNTER else tuple(sorted(set(_elements(content[1:]))))
    except ValueError, msgspec.DecodeError:  # older versions of msgspec raise no ValueError
        given = content[1:81].decode(errors="replace")
        expected = (
            f"an integer of at most {AMOUNT_MAX.bit_length()} bits" if tag == TAG_COUNTER else "a list of strings"
        )
        raise ValueError(f"{expected} was expected, not {given}") from None
