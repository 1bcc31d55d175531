"""`Item`: a key's value with its version and timestamps.

Values and times are decoded lazily, because a client that writes ten thousand items a second inspects few of them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NoReturn, TypeVar

from kvclient import content as contents
from kvclient.base_errors import KvError, ResultUnavailable, SeveralSiblings
from kvclient.wire.crdt import TAG_SIBLINGS, decode, written_ms
from kvclient.wire.values import (
    BODY_HEADER_BYTES,
    EMPTY_CRDT,
    TAG_BYTES,
    TAG_JSON,
    VERSION_BYTES,
    Version,
    body_is_absent,
    body_times,
    content_pack,
    format_etag,
)

V = TypeVar("V", default=Any)

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
UNDECODED: Final = object()

Times = tuple[int, int] | bytes
"""An item's expiry and creation times: a tuple of Unix milliseconds, or bytes that have not been decoded yet."""
Fields = tuple[str, Version, bytes | None, Times, Mapping[str, Any] | None, bytes]
"""An item's key, version, content, times, explanation and CRDT state, in one tuple that is cheap to assign.

The content is None if the item was created with its value, which is then `bytes`. That saves a copy of the value.
"""
_KEY: Final = 0
_VERSION: Final = 1
_CONTENT: Final = 2
_TIMES: Final = 3
_EXPLAIN: Final = 4
_STATE: Final = 5


class Item[V = Any]:
    """One value of a key with its version and timestamps, as returned by reads and writes.

    Items are immutable, and are equal if their keys and versions are equal. Only the client creates them. `value` is
    decoded on first access and cached, so do not modify a returned list or dict in place.
    """

    __slots__ = ("_fields", "_value")

    def __init__(
        self,
        key: str,
        version: Version,
        content: bytes,
        expires_ms: int,
        created_ms: int,
        explain: Mapping[str, Any] | None = None,
        state: bytes = b"",
    ) -> None:
        """Create an item. For a CRDT, `state` is the encoded state and `content` is the value derived from it."""
        self._fields: Fields = key, version, content, (expires_ms, created_ms), explain, state
        self._value: Any = UNDECODED

    @property
    def key(self) -> str:
        """The key, without the store name."""
        return self._fields[_KEY]

    @property
    def value(self) -> V:
        """The stored value: `bytes`, the decoded JSON, or an instance of the store's `model`.

        It is None for an item from `scan(values=False)`.

        Raises:
            SeveralSiblings: The key has several `siblings`, and the store's handle has no `merge` function.
            ResultUnavailable: The item is from the retry of an `update` whose result is no longer stored.
            KvError: Another client stored content that cannot be decoded. It may still be available as `raw`.
        """
        if self._value is UNDECODED:
            content = self._fields[_CONTENT]
            self._value = self._decoded(content) if content else None
        value: V = self._value
        return value

    def _decoded(self, content: bytes) -> Any:
        return content[1:] if content[0] == TAG_BYTES else contents.decode(content)

    @property
    def _content(self) -> bytes:
        return item_content(self)

    def _times(self) -> tuple[int, int]:
        times = self._fields[_TIMES]
        return body_times(times) if isinstance(times, bytes) else times

    @property
    def state(self) -> bytes:
        """The encoded CRDT state of a counter, a set or siblings. Empty for other values."""
        return self._fields[_STATE]

    def showing(self, content: bytes) -> Item:
        """Internal: return a copy of this item with a different value, such as one sibling or their merged value.

        Args:
            content: The new value, encoded by `kvclient.content.encode`.

        Returns:
            An item with the same key, version and timestamps.
        """
        key, version, _, _, explain, state = self._fields
        return Item(key, version, content, *self._times(), explain, state)

    @property
    def siblings(self) -> list[Any]:
        """The concurrently written values of a key in a siblings store, latest last; usually there is one.

        For other stores, a list that contains only `value`. Without a `merge` function, `text` and `raw` are those of
        the latest sibling.
        """
        return [each.value for each in self.apart()]

    def apart(self) -> list[Item]:
        """Split this item into one item per sibling, which gives access to the `text` and `raw` of each.

        Returns:
            The items, in the order of `siblings`. For other stores, a list that contains only this item.
        """
        if not self.state or self.state[0] != TAG_SIBLINGS:
            return [self]
        return [self.showing(content) for content in decode(self.state).value]

    @property
    def text(self) -> str | None:
        """The JSON text exactly as stored (see `RawJson`), or None if the value is `bytes`."""
        content = self._fields[_CONTENT]
        return contents.json_text(content) if content else None

    @property
    def is_json(self) -> bool:
        """True if the value is JSON. False for `bytes`, and for an item from `scan(values=False)`."""
        content = self._fields[_CONTENT]
        return contents.is_json(content) if content else False

    @property
    def raw(self) -> bytes:
        """The undecoded value: the `bytes`, or the JSON text in UTF-8. Empty for `scan(values=False)`."""
        content = self._fields[_CONTENT]
        if content is None:
            value: bytes = self._value
            return value
        return contents.payload(content) if content else b""

    @property
    def etag(self) -> str:
        """The version as an opaque, URL-safe string. Pass it to `put(etag=...)` for a compare-and-swap."""
        return format_etag(self._fields[_VERSION])

    @property
    def version(self) -> Version:
        """The 44-byte version. Of two values of one key, the later has the greater version.

        Once a deleted or expired key has been purged, an eventual write or `get_or_compute` can give it a smaller one.
        """
        return self._fields[_VERSION]

    @property
    def expires_at(self) -> datetime | None:
        """The time (UTC) at which the key expires, or None if it never does."""
        return _datetime(self._times()[0])

    @property
    def created_at(self) -> datetime | None:
        """The server time (UTC) at which this value was written. None for an item from `scan(values=False)`."""
        return _datetime(self._times()[1])

    @property
    def explain(self) -> Mapping[str, Any] | None:
        """The report of `get(explain=True)`, which says which replicas replied and what was repaired; otherwise None.

        The item from an eventual write has the report `{"superseded": True}` if a newer value superseded it
        immediately.
        """
        return self._fields[_EXPLAIN]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Item):
            return NotImplemented
        return self._fields[:_CONTENT] == other._fields[:_CONTENT]

    def __hash__(self) -> int:
        return hash(self._fields[:_CONTENT])

    def __reduce__(self) -> tuple[Any, ...]:
        key, version, _, _, explain, state = self._fields
        return Item, (key, version, self._content, *self._times(), None if explain is None else dict(explain), state)

    def __repr__(self) -> str:
        return f"Item(key={self.key!r}, value={self.value!r:.200}, etag={self.etag!r})"


class TypedItem(Item):
    """An item that a store's `model` or `merge` function has converted. The callback `decode` builds its value."""

    __slots__ = ("_decode",)

    def __init__(self, item: Item, decode: Callable[[str, bytes], Any]) -> None:
        has_content = item._fields[_CONTENT] is not None
        self._fields = (item if has_content else item.showing(item._content))._fields
        self._value = UNDECODED
        self._decode = decode

    def _decoded(self, content: bytes) -> Any:
        return self._decode(self.key, content)

    def __reduce__(self) -> tuple[Any, ...]:
        return super().__reduce__() if not self._content else (*super().__reduce__(), (None, {"_value": self.value}))

    def __repr__(self) -> str:
        try:
            return super().__repr__()
        except KvError:  # the value does not fit the model
            return f"Item(key={self.key!r}, raw={self.raw!r:.200}, etag={self.etag!r})"


class UnmergedItem(Item):
    """An item with several siblings. It has no `value`, because a change of one would drop the others (R282)."""

    __slots__ = ()

    def _decoded(self, content: bytes) -> NoReturn:
        raise SeveralSiblings(
            f"{self.key!r:.80} has {len(self.apart())} siblings, and so no single value: combine them with"
            " kv.store(name, merge=function), or read item.siblings"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return UnmergedItem, super().__reduce__()[1]

    def __repr__(self) -> str:
        return f"Item(key={self.key!r}, siblings={self.siblings!r:.200}, etag={self.etag!r})"


class ValuelessItem(Item):
    """The item of an update that was applied, for a retry that cannot learn what its function returned (R283)."""

    __slots__ = ()

    def _raise(self) -> NoReturn:
        raise ResultUnavailable(
            f"an earlier call has applied this update of {self.key!r:.80}, and its result is no longer stored: read the"
            " key for its current value, or let the function keep its result in the value"
        )

    value = text = raw = property(_raise)

    def __reduce__(self) -> tuple[Any, ...]:
        return ValuelessItem, super().__reduce__()[1]

    def __repr__(self) -> str:
        return f"Item(key={self.key!r}, value=<unavailable>, etag={self.etag!r})"


TypedItem.__name__ = UnmergedItem.__name__ = ValuelessItem.__name__ = "Item"  # errors name only public classes


def _datetime(time_ms: int) -> datetime | None:
    return _EPOCH + _MS * time_ms if time_ms else None


def item_content(item: Item | None) -> bytes:
    """Return the item's stored content, including its tag byte; empty if `item` is None."""
    if item is None:
        return b""
    content = item._fields[_CONTENT]
    return content_pack(TAG_BYTES, item._value) if content is None else content


def item_expires_ms(item: Item) -> int:
    """Return the item's expiry in milliseconds since 1970; 0 means never."""
    return item._times()[0]


def item_from_body(key: str, body: bytes, explain: Mapping[str, Any] | None = None) -> Item | None:
    """Build an item from an encoded `body` (version, times and value). Return None if it is empty or a tombstone."""
    if len(body) <= BODY_HEADER_BYTES or body[BODY_HEADER_BYTES] > TAG_JSON:
        return None if body_is_absent(body) else merged_item(key, body, explain)
    expires_ms, created_ms = body_times(body)
    return Item(key, Version(body[:VERSION_BYTES]), body[BODY_HEADER_BYTES:], expires_ms, created_ms, explain)


def merged_item(key: str, body: bytes, explain: Mapping[str, Any] | None = None) -> Item:
    """Build an item from a CRDT's `body` (version, times and state). An empty CRDT gives 0 or no elements."""
    state = body[BODY_HEADER_BYTES:]
    decoded = decode(state)
    version = Version(body[:VERSION_BYTES])
    value = decoded.value
    is_one_of_many = state[0] & ~EMPTY_CRDT == TAG_SIBLINGS
    content = b"".join(value[-1:]) if is_one_of_many else contents.encode(value)
    expires_ms, expiry_set_ms = body_times(body)
    kind = UnmergedItem if is_one_of_many and len(value) > 1 else Item
    return kind(key, version, content, expires_ms, written_ms(decoded.seen, version, expiry_set_ms), explain, state)
