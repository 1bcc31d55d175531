"""Declares each call of a store: whether it reads or writes, what chooses its quorum (R215), and its shape.

Tracing, the blocking and lazy clients, and the injection of faults follow these declarations.
"""

from __future__ import annotations

from enum import Enum, Flag, auto
from typing import Final, NamedTuple


class Access(Flag):
    """What a call does with its keys. A put or delete with a version check also reads."""

    READ = auto()
    WRITE = auto()
    BOTH = READ | WRITE


class Quorum(Enum):
    """What chooses the number of replicas that a call on plain values needs. `MergingStore` has the exceptions."""

    LEVEL = auto()
    """The consistency level, with its W and R."""
    LISTING = auto()
    """The level's R, unless the argument `complete` is given."""
    STRONG = auto()
    """The call is strong at every level, so the store's W and R do not apply."""


class Shape(Enum):
    """How a call delivers its outcome, which decides where a fault can be injected."""

    SINGLE = auto()
    """It is awaited, and has one outcome."""
    BATCH = auto()
    """It makes a single call for each of its keys."""
    ITERATOR = auto()
    """It returns a finite iterator, which raises the errors."""
    STEPS = auto()
    """It has several steps, and never gets a fault as a whole. It can report steps to `recording.Observer`."""


class CallKind(NamedTuple):
    """The declaration of one call."""

    access: Access
    quorum: Quorum
    shape: Shape = Shape.SINGLE
    takes_operation_id: bool = False
    has_span: bool = True
    """Whether one tracing span covers the whole call."""

    @property
    def writes(self) -> bool:
        """Whether the call may change a key, so that its outcome can be unknown."""
        return Access.WRITE in self.access


CALLS: Final = {
    "get": CallKind(Access.READ, Quorum.LEVEL),
    "get_many": CallKind(Access.READ, Quorum.LEVEL, Shape.BATCH),
    "exists": CallKind(Access.READ, Quorum.LEVEL),
    "explain": CallKind(Access.READ, Quorum.LEVEL, Shape.STEPS),
    "scan": CallKind(Access.READ, Quorum.LISTING, Shape.ITERATOR),
    "ls": CallKind(Access.READ, Quorum.LISTING, Shape.ITERATOR),
    "count": CallKind(Access.READ, Quorum.LISTING),
    "put": CallKind(Access.WRITE, Quorum.LEVEL, takes_operation_id=True),
    "put_many": CallKind(Access.WRITE, Quorum.LEVEL, Shape.BATCH),
    "delete": CallKind(Access.WRITE, Quorum.LEVEL, takes_operation_id=True),
    "delete_many": CallKind(Access.WRITE, Quorum.LEVEL, Shape.BATCH),
    "remove": CallKind(Access.WRITE, Quorum.LEVEL, takes_operation_id=True),
    "delete_prefix": CallKind(Access.BOTH, Quorum.LEVEL, Shape.BATCH),
    "add": CallKind(Access.BOTH, Quorum.STRONG, takes_operation_id=True),
    "incr": CallKind(Access.BOTH, Quorum.STRONG, takes_operation_id=True),
    "touch": CallKind(Access.BOTH, Quorum.STRONG, takes_operation_id=True),
    "pop": CallKind(Access.BOTH, Quorum.STRONG),
    "update": CallKind(Access.BOTH, Quorum.STRONG, takes_operation_id=True),
    "transact": CallKind(Access.BOTH, Quorum.STRONG, takes_operation_id=True),
    "atomically": CallKind(Access.BOTH, Quorum.STRONG, Shape.STEPS),
    "snapshot": CallKind(Access.READ, Quorum.STRONG, Shape.STEPS),
    "get_or_compute": CallKind(Access.BOTH, Quorum.STRONG, Shape.STEPS, has_span=False),
    "lock": CallKind(Access.BOTH, Quorum.STRONG, Shape.STEPS, has_span=False),
    "keep_alive": CallKind(Access.BOTH, Quorum.STRONG, Shape.STEPS, has_span=False),
    "watch": CallKind(Access.READ, Quorum.STRONG, Shape.STEPS, has_span=False),
    "watch_prefix": CallKind(Access.READ, Quorum.STRONG, Shape.STEPS, has_span=False),
}
ITERATORS: Final = frozenset(name for name, kind in CALLS.items() if kind.shape is Shape.ITERATOR)
"""The calls that return a finite iterator."""
