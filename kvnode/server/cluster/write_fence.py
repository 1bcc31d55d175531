"""Blocks clients' writes to a store while its type or `hash_tags` setting changes (R121).

A write is checked against the store's type only once, when it is admitted, and may be retried long after. The change
must therefore also wait for the writes that were admitted before the block, so this module counts them. It counts the
writes of all stores together, which saves a lookup per write.
"""

from __future__ import annotations

from collections.abc import Iterable


class StoreFenced(Exception):
    """A request cannot begin now, because the type or `hash_tags` of its store is changing."""


class OpenWrites:
    """Counts the unfinished writes that were admitted in one period.

    A new period begins whenever the writes to a store are blocked for a change of its settings.
    """

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0


class WriteFence:
    """Blocks writes to a store while its type or its `hash_tags` setting is changing.

    It also counts the unfinished writes that were admitted before the block.
    """

    def __init__(self) -> None:
        self.stores: frozenset[bytes] = frozenset()
        """The blocked stores: those of `set_decided` and those of `set_wanted`."""
        self._decided: frozenset[bytes] = frozenset()
        self._wanted: frozenset[bytes] = frozenset()
        self._open = OpenWrites()
        """The unfinished writes of the current period. `_earlier` has those of the periods before it."""
        self._earlier: list[OpenWrites] = []

    def set_decided(self, stores: Iterable[str]) -> None:
        """Block writes to `stores`, because the cluster has begun to change their type or `hash_tags`."""
        self._decided = frozenset(store.encode() for store in stores)
        self._update()

    def set_wanted(self, stores: Iterable[str]) -> None:
        """Block writes to `stores`, because this node's cluster file asks to change their type or `hash_tags`.

        Writes are blocked because these settings can be changed only while a store is empty.
        """
        self._wanted = frozenset(store.encode() for store in stores)
        self._update()

    def _update(self) -> None:
        before, self.stores = self.stores, self._decided | self._wanted
        # Later writes go to other stores, and a count that included them might never reach zero.
        if self.stores - before:
            self._earlier = [writes for writes in (*self._earlier, self._open) if writes.count]
            self._open = OpenWrites()

    @property
    def is_drained(self) -> bool:
        """Whether every write that was admitted before the most recent blocking of a store has finished."""
        return not any(writes.count for writes in self._earlier)

    def blocks(self, name: bytes) -> bool:
        """Return whether writes are blocked for the store in `name`, which is a store name, a zero byte and a key."""
        return bool(self.stores) and name.partition(b"\0")[0] in self.stores

    def check(self, name: bytes) -> None:
        """Raise StoreFenced if writes are blocked for the store in `name`, which is a store, a zero byte and a key."""
        if self.blocks(name):
            store = name.partition(b"\0")[0].decode()
            raise StoreFenced(
                f"the type or hash_tags of store {store!r} is being changed; retry, or see `kvnode status`"
            )

    def admit(self, name: bytes) -> OpenWrites:
        """Count a new write to the key `name` as unfinished, and return the counter that includes it.

        The caller must decrement the counter when the write ends. Raises StoreFenced if writes to the key's store are
        blocked.
        """
        if self.stores:
            self.check(name)
        writes = self._open
        writes.count += 1
        return writes
