"""A write that waits in a batch, as the later functions of that batch see it (R288).

It has a value, but gets its version and its times only from the commit. A function that asks for those is stopped, and
runs again at the head of the next batch. An item that a function only returns shows them once the batch has committed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, cast

from kvclient.item import _CONTENT, _EXPLAIN, _KEY, _STATE, Fields, Item, item_expires_ms
from kvclient.wire.values import NO_VERSION, Version, body_pack


class NotStoredYet(Exception):
    """Stops a transaction function that needs the outcome of an earlier call's write. Its caller never sees this."""

    def __init__(self, key: str) -> None:
        super().__init__(f"an earlier transaction's write of {key!r:.80} is not committed yet, so this one runs again")


class BufferedWrite:
    """One call's put or delete of one key."""

    __slots__ = ("action", "body", "content", "is_opaque", "key", "stored", "ttl_ms")

    def __init__(self, key: str, action: int, content: bytes, ttl_ms: int, *, is_opaque: bool) -> None:
        self.key = key
        self.action = action
        self.content = content
        """Empty for a delete."""
        self.ttl_ms = ttl_ms
        self.is_opaque = is_opaque
        """Whether only the nodes know the result, as for a CRDT. No later call of the batch may use the key."""
        self.stored: Item | None = None
        """The item that a put has made, once it is committed."""
        self.body: bytes | None = None
        """What a read would return after the commit. It stays None if a later call of the batch replaced the write."""

    def commit(self, version: Version, expires_ms: int, created_ms: int, *, is_last: bool) -> None:
        """Record that the batch is committed."""
        if self.content:
            self.stored = Item(self.key, version, self.content, expires_ms, created_ms)
        if is_last:
            self.body = body_pack(version, item_expires_ms(self.stored) if self.stored else 0, created_ms, self.content)

    def item(self, on_early_use: Callable[[str], None]) -> Item | None:
        """Return the item for a later function. Before the commit, a use of its metadata calls `on_early_use`."""
        if not self.content:
            return None
        item = Item(self.key, NO_VERSION, self.content, expires_ms=0, created_ms=0)
        item._fields = cast(Fields, _LateFields(self, item._fields, on_early_use))
        return item


class _LateFields:
    """Stands for an item's tuple of fields. A subclass of `Item` would not do, because a model copies only those."""

    __slots__ = ("_early", "_on_early_use", "_write")

    def __init__(self, write: BufferedWrite, early: Fields, on_early_use: Callable[[str], None]) -> None:
        self._write = write
        self._early = early
        self._on_early_use = on_early_use

    def __getitem__(self, index: Any) -> Any:
        return (self._early if index in (_KEY, _CONTENT, _EXPLAIN, _STATE) else self._all())[index]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._all())

    def _all(self) -> Fields:
        if self._write.stored is not None:
            return self._write.stored._fields
        self._on_early_use(self._write.key)
        return self._early
