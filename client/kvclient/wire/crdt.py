"""Values that merge, as bytes: counters, sets and siblings.

Decides: what the state of such a value is, its one encoding, and what it shows.  Leaves to others: what operations do,
and how two states become one (`kvnode.core.merging`).

A state is a set of operations.  Each has a name, the *actor* that did it and its number there:

    seen      actor -> the number of its latest operation in here; all before it are in here too
    dots      (actor, number) -> (element, payload), for each operation that still shows something

    counter   a subtotal of each actor: payload
    set       its elements; payload none
    siblings  the values that no other has replaced: payload (stamp, content)

    content   tag 1, plus 128 if nothing is shown | msgpack [[[actor, number], ...], [[element, place of its actor,
              number, payload], ...]], both in order: one state has one encoding
    actor     stamp of its first operation 8 | writer 8

An operation that was seen and has no dot was undone or replaced.  So a value that shows nothing is still a state: it
keeps what it replaced from coming back.

Sources: Shapiro et al., "A comprehensive study of Convergent and Commutative Replicated Data Types" (2011); Bieniusa et
al., "An Optimized Conflict-free Replicated Set" (2012).
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple, NewType

import msgspec

from kvclient.wire.values import EMPTY_CRDT, TAG_JSON

Actor = NewType("Actor", bytes)
DotValue = tuple[str, Any]
Dots = dict[tuple[Actor, int], DotValue]

TAG_COUNTER, TAG_SET, TAG_SIBLINGS = 2, 3, 4
TYPES: Final = {"counter": TAG_COUNTER, "set": TAG_SET, "siblings": TAG_SIBLINGS}
"""The types of stores whose values merge."""
ACTOR_BYTES = 16
AMOUNT_MAX = (1 << 56) - 1
"""Of what an actor has added up, and of what a counter is set to: so that the register's part, which makes up for all
others, always has 64 bits."""

_Seen = list[tuple[bytes, int]]
_Dots = list[tuple[str, int, int, int | tuple[int, bytes] | None]]
_amount = msgspec.json.Decoder(Annotated[int, msgspec.Meta(ge=-AMOUNT_MAX, le=AMOUNT_MAX)]).decode
_elements = msgspec.json.Decoder(list[str]).decode
_PAYLOADS = {TAG_COUNTER: int, TAG_SET: type(None), TAG_SIBLINGS: tuple}
_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(tuple[_Seen, _Dots]).decode


class State(NamedTuple):
    """A set of operations on one value."""

    tag: int
    seen: dict[Actor, int]
    dots: Dots

    @property
    def value(self) -> Any:
        """What it shows: an integer, sorted strings, or the contents of siblings, the latest last."""
        shown = self.dots.values()
        if self.tag == TAG_COUNTER:
            return sum([subtotal for _, subtotal in shown])
        if self.tag == TAG_SET:
            return sorted({element for element, _ in shown})
        return [content for _, content in sorted([sibling for _, sibling in shown])]


def encode(state: State) -> bytes:
    """Return the content that holds a state."""
    actors = sorted(state.seen)
    places = {actor: place for place, actor in enumerate(actors)}
    dots = [(element, places[actor], number, shown) for (actor, number), (element, shown) in state.dots.items()]
    dots.sort(key=lambda dot: dot[:3])
    tag = state.tag if state.value else state.tag | EMPTY_CRDT
    return bytes([tag]) + _pack(([(actor, state.seen[actor]) for actor in actors], dots))


def decode(content: bytes) -> State:
    """Return the state that content holds.  Raises ValueError for what is none."""
    tag = content[0] & ~EMPTY_CRDT
    try:
        seen, dots = _unpack(memoryview(content)[1:])
    except msgspec.DecodeError as error:
        raise ValueError(f"a value that merges is damaged: {error}") from None
    actors, payload = [Actor(actor) for actor, _ in seen], _PAYLOADS.get(tag)
    are_actors = payload and all(len(actor) == ACTOR_BYTES for actor in actors)
    if not are_actors or any(not 0 <= at < len(actors) or type(shown) is not payload for _, at, _, shown in dots):
        raise ValueError(f"a value that merges, with tag {tag}, has an actor or a payload that none can have")
    return State(
        tag,
        dict(seen),  # type: ignore[arg-type]
        {(actors[place], number): (element, shown) for element, place, number, shown in dots},
    )


# -- what an operation is sent with


def parse_operand(tag: int, content: bytes) -> Any:
    """Return what an operation is about, of the content of a plain value: an amount, elements (in order and each once),
    or that very content.  Raises ValueError."""
    if not content or content[0] > TAG_JSON:
        raise ValueError("the content of a plain value was expected")
    if tag == TAG_SIBLINGS:
        return content
    try:
        if content[0] != TAG_JSON:
            raise ValueError("it is bytes")
        return _amount(content[1:]) if tag == TAG_COUNTER else tuple(sorted(set(_elements(content[1:]))))
    except ValueError:
        given = content[1:81].decode(errors="replace")
        wanted = f"an integer of at most {AMOUNT_MAX.bit_length()} bits" if tag == TAG_COUNTER else "a list of strings"
        raise ValueError(f"{wanted} was expected, not {given}") from None
