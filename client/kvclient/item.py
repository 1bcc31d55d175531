"""What a read, a write or a lost check gives back: one key's value with its version and times.

Decides: the fields that users see, and that decoding waits until somebody looks: a client that puts ten thousand items
a second looks at few of them.  Leaves to others: the layout (`wire.values`) and the meaning of content (`content`).
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from kvclient import content as contents
from kvclient.wire.crdt import TAG_SIBLINGS, decode
from kvclient.wire.values import (
    BODY_HEADER_BYTES,
    EMPTY_CRDT,
    TAG_JSON,
    VERSION_BYTES,
    Version,
    body_is_absent,
    body_times,
    format_etag,
)

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNDECODED: Final = object()


class Item:
    """One value of a key as it was read or written.  Frozen; two items are equal if key and version are.

    Made by this package only.  `value` is decoded at the first look and kept: do not change a list or dict in place.
    """

    __slots__ = ("_content", "_created_ms", "_expires_ms", "_explain", "_key", "_state", "_value", "_version")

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
        """`state`: what replicas hold of a value that merges; then `content` is what that shows."""
        self._state = state
        self._key = key
        self._version = version
        self._content = content
        self._expires_ms = expires_ms
        self._created_ms = created_ms
        self._explain = explain
        self._value: Any = _UNDECODED

    @property
    def key(self) -> str:
        """The key, without its store."""
        return self._key

    @property
    def value(self) -> Any:
        """What was stored: `bytes`, or the value of the JSON text.  None for an item of `scan(values=False)`.

        Raises KvError for a value that another client marked as JSON and that is none: see `raw`.
        """
        if self._value is _UNDECODED:
            self._value = contents.decode(self._content) if self._content else None
        return self._value

    @property
    def state(self) -> bytes:
        """What replicas hold of a value that merges (`wire.merged`); otherwise empty."""
        return self._state

    def showing(self, content: bytes) -> Item:
        """Return this item with another value: one that was made of its siblings."""
        times = self._expires_ms, self._created_ms
        return Item(self._key, self._version, content, *times, self._explain, self._state)

    @property
    def siblings(self) -> list[Any]:
        """The values that clients of a store of siblings have written at the same time, the latest last; usually one.
        Of other stores the value itself."""
        return [each.value for each in self.apart()]

    def apart(self) -> list[Item]:
        """Return an item for each of the `siblings`, with its text or bytes as they are stored; usually this one."""
        if not self._state or self._state[0] != TAG_SIBLINGS:
            return [self]
        return [self.showing(content) for content in decode(self._state).value]

    @property
    def text(self) -> str | None:
        """The JSON text exactly as it is stored (see `RawJson`), or None if `bytes` are stored."""
        return contents.json_text(self._content) if self._content else None

    @property
    def is_json(self) -> bool:
        """True if JSON is stored, False for `bytes`, and for an item of `scan(values=False)`."""
        return contents.is_json(self._content) if self._content else False

    @property
    def raw(self) -> bytes:
        """What is stored, undecoded: the `bytes`, or the JSON text in UTF-8.  Empty for `scan(values=False)`."""
        return contents.payload(self._content) if self._content else b""

    @property
    def etag(self) -> str:
        """The version as opaque, URL-safe text: give it to `put(etag=...)` to write only over this very value."""
        return format_etag(self._version)

    @property
    def version(self) -> Version:
        """The 44 bytes that order the values of one key: the later value has the greater version."""
        return self._version

    @property
    def expires_at(self) -> datetime | None:
        """The moment (UTC) from which the key counts as absent, or None if it never expires."""
        return _EPOCH + timedelta(milliseconds=self._expires_ms) if self._expires_ms else None

    @property
    def created_at(self) -> datetime | None:
        """The moment (UTC, server time) at which this value was written; None for an item of `scan(values=False)`."""
        return _EPOCH + timedelta(milliseconds=self._created_ms) if self._created_ms else None

    @property
    def explain(self) -> Mapping[str, Any] | None:
        """With `explain=True`: which replicas answered and what was repaired.  Otherwise None.

        An eventual write that lost against a later value at once carries `{"superseded": True}` here without being
        asked.
        """
        return self._explain

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Item):
            return NotImplemented
        return self._key == other._key and self._version == other._version

    def __hash__(self) -> int:
        return hash((self._key, self._version))

    def __reduce__(self) -> tuple[type[Item], tuple[Any, ...]]:
        explain = None if self._explain is None else dict(self._explain)
        times = self._expires_ms, self._created_ms
        return Item, (self._key, self._version, self._content, *times, explain, self._state)

    def __repr__(self) -> str:
        return f"Item(key={self.key!r}, value={self.value!r:.200}, etag={self.etag!r})"


def item_content(item: Item | None) -> bytes:
    """Return what is stored, with its tag; empty if the key is absent."""
    return b"" if item is None else item._content


def item_from_body(key: str, body: bytes, explain: Mapping[str, Any] | None = None) -> Item | None:
    """Return the item that a record's body holds; None for an empty body or a tombstone (an absent key)."""
    if body_is_absent(body):
        return None
    if body[BODY_HEADER_BYTES] > TAG_JSON:
        return merged_item(key, body, explain)
    expires_ms, created_ms = body_times(body)
    return Item(key, Version(body[:VERSION_BYTES]), body[BODY_HEADER_BYTES:], expires_ms, created_ms, explain)


def merged_item(key: str, body: bytes, explain: Mapping[str, Any] | None = None) -> Item:
    """Return the item of a value that merges, also if that shows nothing: then 0, or no elements."""
    state = body[BODY_HEADER_BYTES:]
    shown = decode(state).value
    is_one_of_many = state[0] & ~EMPTY_CRDT == TAG_SIBLINGS
    content = b"".join(shown[-1:]) if is_one_of_many else contents.encode(shown)
    return Item(key, Version(body[:VERSION_BYTES]), content, *body_times(body), explain, state)
