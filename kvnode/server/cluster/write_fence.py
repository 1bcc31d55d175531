"""The fence that keeps clients' writes out of a store while its type or `hash_tags` changes (R121).

A write is validated against the store's type once, when it is admitted, and may then be retried in later epochs. The
fence therefore holds new writes back, and counts those that were admitted before it was raised. It counts the writes of
all stores together, which costs no lookup.
"""

from __future__ import annotations

from collections.abc import Iterable


class StoreFenced(Exception):
    """A request cannot begin now, because the type or `hash_tags` of its store is changing."""


class OpenWrites:
    """Counts the unfinished writes of one period. A new period begins whenever a store is closed to writes."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0


class WriteFence:
    """The stores to which this node admits no writes, and the writes that it admitted earlier."""

    def __init__(self) -> None:
        self.stores: frozenset[bytes] = frozenset()
        self._decided: frozenset[bytes] = frozenset()
        self._wanted: frozenset[bytes] = frozenset()
        self._open = OpenWrites()
        self._earlier: list[OpenWrites] = []

    def set_decided(self, stores: Iterable[str]) -> None:
        """Block writes to `stores`, which the current epoch lists as fenced."""
        self._decided = frozenset(store.encode() for store in stores)
        self._update()

    def set_wanted(self, stores: Iterable[str]) -> None:
        """Block writes to `stores`, whose type this node's cluster file changes. A write could prevent that change."""
        self._wanted = frozenset(store.encode() for store in stores)
        self._update()

    def _update(self) -> None:
        before, self.stores = self.stores, self._decided | self._wanted
        if self.stores - before:
            self._earlier = [writes for writes in (*self._earlier, self._open) if writes.count]
            self._open = OpenWrites()

    @property
    def is_drained(self) -> bool:
        """Whether all writes that were admitted before a store was last fenced have ended."""
        return not any(writes.count for writes in self._earlier)

    def blocks(self, name: bytes) -> bool:
        """Return whether the store of the wire name `name` is fenced."""
        return bool(self.stores) and name.partition(b"\0")[0] in self.stores

    def check(self, name: bytes) -> None:
        """Raise StoreFenced if the store of the wire name `name` is fenced."""
        if self.blocks(name):
            store = name.partition(b"\0")[0].decode()
            raise StoreFenced(
                f"the type or hash_tags of store {store!r} is being changed; retry, or see `kvnode status`"
            )

    def admit(self, name: bytes) -> OpenWrites:
        """Count a write to `name` as open, and return the counter, which the caller decrements when the write ends.

        Raises StoreFenced.
        """
        if self.stores:
            self.check(name)
        writes = self._open
        writes.count += 1
        return writes
