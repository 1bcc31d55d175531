"""Prefix-based access control: which keys a user may read and write (S6).

A key's wire name is the store, a zero byte and the key, so a rule for a store or for a key prefix is a prefix of the
wire name. Rules only grant access; anything not granted is denied.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

READ: Final = "read"
WRITE: Final = "write"
ADMIN: Final = "admin"
BACKUP: Final = "backup"
"""Permission to take and read snapshots of all stores, and to report a complete backup (S16)."""
COUNT: Final = "count"
"""Permission to increment the counter that issues the fencing tokens of a store's locks.

A user who may write some key of the store may also lock that key, and taking a lock needs a token.
"""
LOCK_TOKENS: Final = b"\0lock-tokens"
MONITOR: Final = "monitor"
"""The name of the user who gets the metrics of all stores and users, whatever its rules are (S14)."""


class User(NamedTuple):
    """A user and the key prefixes that the user may read and write."""

    name: str
    readable: tuple[bytes, ...]
    writable: tuple[bytes, ...]
    counters: frozenset[bytes]
    is_admin: bool
    may_back_up: bool

    def has_store_access(self, store: str) -> bool:
        """Return whether any of the user's rules covers keys in `store`."""
        return any(name_prefix.startswith(f"{store}\0".encode()) or not name_prefix for name_prefix in self.readable)

    def sees_store(self, store: str) -> bool:
        """Return whether the user may learn that `store` exists. Every client needs the default store's settings."""
        return self.may_back_up or store == "default" or self.has_store_access(store)

    def sees_store_metrics(self, store: str) -> bool:
        """Return whether the user gets the metrics of `store`, which include its size (S14).

        A user without rules gets those of every store, because such a user exists only to monitor the cluster.
        """
        sees_all = self.name == MONITOR or self.may_back_up or not self.readable
        return sees_all or self.is_allowed(READ, f"{store}\0".encode())

    def sees_user_metrics(self, user: str) -> bool:
        """Return whether this user gets the totals of the user with the name `user` (S14)."""
        return self.is_admin or self.name in (MONITOR, user)

    def is_allowed(self, action: str, name: bytes = b"") -> bool:
        """Return whether the user may perform an action, such as READ, on a key or key prefix.

        `name` is the store name, a zero byte, and the key or prefix.
        """
        if action == READ:
            return name.startswith(self.readable)
        if action == ADMIN:
            return self.is_admin
        if action == BACKUP:
            return self.may_back_up
        return name.startswith(self.writable) or (action == COUNT and name in self.counters)


def make_user(name: str, rules: Iterable[tuple[str, str, str]]) -> User:
    """Build a user from rules of the form (action, store, key prefix).

    Write access implies read access, because a failed ETag check returns the current value.
    """
    grants = [(action, b"" if action == ADMIN else f"{store}\0{prefix}".encode()) for action, store, prefix in rules]
    writable = tuple(name_prefix for action, name_prefix in grants if action in (WRITE, ADMIN))
    return User(
        name,
        tuple(name_prefix for action, name_prefix in grants if action != BACKUP),
        writable,
        frozenset(name_prefix.partition(b"\0")[0] + LOCK_TOKENS for name_prefix in writable),
        any(action == ADMIN for action, _ in grants),
        any(action in (ADMIN, BACKUP) for action, _ in grants),
    )
