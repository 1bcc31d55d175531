"""Declares each call of a store as a read, a write or both, and says what chooses its quorum (R215)."""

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


class CallKind(NamedTuple):
    """The declaration of one call."""

    access: Access
    quorum: Quorum
    has_span: bool = True
    """Whether one tracing span covers the whole call."""

    @property
    def writes(self) -> bool:
        """Whether the call may change a key, so that its outcome can be unknown."""
        return Access.WRITE in self.access


CALLS: Final = {
    **dict.fromkeys(("get", "get_many", "exists", "explain"), CallKind(Access.READ, Quorum.LEVEL)),
    **dict.fromkeys(("scan", "ls", "count"), CallKind(Access.READ, Quorum.LISTING)),
    **dict.fromkeys(("put", "put_many", "delete", "delete_many", "remove"), CallKind(Access.WRITE, Quorum.LEVEL)),
    "delete_prefix": CallKind(Access.BOTH, Quorum.LEVEL),
    **dict.fromkeys(("add", "incr", "touch", "pop", "update"), CallKind(Access.BOTH, Quorum.STRONG)),
    **dict.fromkeys(("transact", "atomically"), CallKind(Access.BOTH, Quorum.STRONG)),
    "snapshot": CallKind(Access.READ, Quorum.STRONG),
    **dict.fromkeys(("get_or_compute", "lock", "keep_alive"), CallKind(Access.BOTH, Quorum.STRONG, has_span=False)),
    **dict.fromkeys(("watch", "watch_prefix"), CallKind(Access.READ, Quorum.STRONG, has_span=False)),
}
