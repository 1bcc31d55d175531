"""What a user may do (S6).

Decides: which names a rule covers.  Leaves to others: who the user is (`kvnode.gate`), what a request wants
(`coordinator.permission`).

A name on the wire is a store, a zero byte and a key.  So a rule for a store, or for those of its keys that begin alike,
is the beginning of a name.  What no rule allows is refused.  More rules never take anything away.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

READ: Final = "read"
WRITE: Final = "write"
ADMIN: Final = "admin"
COUNT: Final = "count"
"""Add 1 to the counter from which a store's locks have their tokens: whoever writes a key of a store may lock it."""
LOCK_TOKENS: Final = b"\0lock-tokens"


class User(NamedTuple):
    """Somebody, with how the names begin that he may read, and those that he may write."""

    name: str
    readable: tuple[bytes, ...]
    writable: tuple[bytes, ...]
    counters: frozenset[bytes]
    is_admin: bool

    def has_store_access(self, store: str) -> bool:
        """Return whether some rule is about a store."""
        return any(begin.startswith(f"{store}\0".encode()) or not begin for begin in self.readable)

    def is_allowed(self, wanted: str, name: bytes = b"") -> bool:
        """Return whether the user may do something with a name, or with all that begin so."""
        if wanted == READ:
            return name.startswith(self.readable)
        if wanted == ADMIN:
            return self.is_admin
        return name.startswith(self.writable) or (wanted == COUNT and name in self.counters)


def make_user(name: str, rules: Iterable[tuple[str, str, str]]) -> User:
    """Return what rules allow a user together; a rule is what to do, in which store, and how its keys begin.

    Who writes may read: a lost ETag check shows what stands there.
    """
    begins = [(do, b"" if do == ADMIN else f"{store}\0{prefix}".encode()) for do, store, prefix in rules]
    writable = tuple(begin for do, begin in begins if do != READ)
    return User(
        name,
        tuple(begin for _, begin in begins),
        writable,
        frozenset(begin.partition(b"\0")[0] + LOCK_TOKENS for begin in writable),
        any(do == ADMIN for do, _ in begins),
    )
