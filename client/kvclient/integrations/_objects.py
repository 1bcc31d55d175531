"""What the caches of Django and cachelib share: the conversion of Python objects, and the calls that store them."""

from __future__ import annotations

import pickle
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from kvclient import sync
from kvclient.errors import EtagMismatch, InvalidRequest
from kvclient.integrations._common import has_passed, read_many, to_ttl
from kvclient.item import Item
from kvclient.tracing import expecting
from kvclient.wire.integers import INTEGER_MAX, INTEGER_MIN

_MISS: Final = object()
_PICKLE_HEADERS: Final = tuple(pickle.PROTO + bytes([number]) for number in range(2, pickle.HIGHEST_PROTOCOL + 1))
_FORBID: Final = "set ALLOW_PICKLE (Django) or allow_pickle (cachelib) to False to forbid pickle"


@dataclass(frozen=True, slots=True)
class Codec:
    """Converts objects to stored values and back. Integers are stored as JSON, so that the nodes can increment them."""

    serializer: Any
    allow_pickle: bool
    """Whether the codec may read old pickled values, and may pickle objects that the serializer rejects."""
    replaces_pickle: bool
    """Whether the serializer comes from Django's option, or from a subclass of cachelib's cache, in place of pickle.

    Releases up to 0.12 stored the serializer's output of such a cache as a JSON value whenever it was valid JSON, so
    `decode` passes JSON values to the serializer too.
    """

    def encode(self, value: Any) -> Any:
        """Serialize an object for the store. A 64-bit integer is returned unchanged."""
        if type(value) is int and INTEGER_MIN <= value <= INTEGER_MAX:
            return value
        if self.serializer is pickle:
            if not self.allow_pickle:
                raise InvalidRequest("allow_pickle is False, but the cache has no other serializer: set one")
            return pickle.dumps(value)
        try:
            return self._serialize(value)
        except Exception:  # each serializer has its own exceptions
            if not self.allow_pickle:
                raise
        name = type(value).__name__
        warnings.warn(f"the cache's serializer cannot serialize a {name}, so it is pickled; {_FORBID}", stacklevel=2)
        return pickle.dumps(value)

    def _serialize(self, value: Any) -> Any:
        data = self.serializer.dumps(value)
        if data is None:  # this is how cachelib's serializers report a failure
            raise InvalidRequest(f"the cache's serializer cannot serialize a {type(value).__name__}")
        if not self.replaces_pickle and data is value and not isinstance(data, bytes):
            return data  # the serializer leaves the conversion to the client
        if isinstance(data, str | int | float):  # as redis-py does
            data = str(data).encode()
        if self.allow_pickle and _is_pickle(data):
            return pickle.dumps(value)  # `decode` would unpickle the data, which may be a user's bytes
        return data

    def decode(self, item: Item, default: Any) -> Any:
        """Return the object in `item`, or `default` if it is a pickle that must not be read."""
        if item.is_json and (not self.replaces_pickle or _is_integer(item.raw)):
            return item.value
        if self.serializer is pickle:
            return pickle.loads(item.raw) if self.allow_pickle else default  # noqa: S301
        if not _is_pickle(item.raw):
            return self.serializer.loads(item.raw)
        if self.allow_pickle:
            warnings.warn(f"a cached value is read with pickle, not the cache's serializer; {_FORBID}", stacklevel=2)
            return pickle.loads(item.raw)  # noqa: S301
        try:
            return self.serializer.loads(item.raw)  # its own format may look like this
        except Exception:
            return default


def _is_integer(data: object) -> bool:
    return isinstance(data, bytes) and data.removeprefix(b"-").isdigit()


def _is_pickle(data: object) -> bool:
    return isinstance(data, bytes) and data.startswith(_PICKLE_HEADERS) and data.endswith(pickle.STOP)


class ObjectCache:
    """Stores and reads Python objects. A timeout of None means no expiry, and 0 or less means immediate expiry."""

    def __init__(self, kv: sync.Store, codec: Codec) -> None:
        self._kv = kv
        self._codec = codec

    def get(self, key: str, default: Any = None) -> Any:
        """Return the object under `key`, or `default`."""
        return self.decode(self._kv.get(key), default)

    def decode(self, item: Item | None, default: Any) -> Any:
        """Return the object in the result of a read, or `default`."""
        return default if item is None else self._codec.decode(item, default)

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the objects of the keys that exist."""
        found = {key: self._codec.decode(item, _MISS) for key, item in read_many(self._kv, keys).items() if item}
        return {key: value for key, value in found.items() if value is not _MISS}

    def set(self, key: str, value: Any, timeout_s: float | None) -> None:
        """Store an object."""
        if has_passed(timeout_s):
            self._kv.delete(key)
        else:
            self._kv.put(key, self._codec.encode(value), ttl=to_ttl(timeout_s))

    def set_many(self, values: dict[str, Any], timeout_s: float | None) -> None:
        """Store objects concurrently, and raise the first error."""
        if has_passed(timeout_s):
            self._kv.delete_many(values)
        else:
            encoded = {key: self._codec.encode(value) for key, value in values.items()}
            self._kv.put_many(encoded, ttl=to_ttl(timeout_s))

    def add(self, key: str, value: Any, timeout_s: float | None) -> bool:
        """Store an object if `key` does not exist, and return whether the key was missing."""
        if has_passed(timeout_s):
            return not self._kv.exists(key)
        try:
            with expecting(EtagMismatch):
                self._kv.put(key, self._codec.encode(value), create=True, ttl=to_ttl(timeout_s))
        except EtagMismatch:
            return False
        return True

    def replace(self, key: str, value: Any, timeout_s: float | None) -> bool:
        """Store an object if `key` exists, in one atomic step, and return whether it existed."""
        if has_passed(timeout_s):
            return self.delete(key)
        encoded = self._codec.encode(value)

        def replaced(current: object) -> Any:
            if current is None:
                raise KeyError(key)
            return encoded

        try:
            self._kv.update(key, replaced, ttl=to_ttl(timeout_s))
        except KeyError:
            return False
        return True

    def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""
        if self._kv.pop(key) is not None:
            return True
        # `pop` writes nothing for a key that it reads as absent, so an earlier write that the read has missed could
        # still appear, and undo a logout.
        self._kv.delete(key)
        return False
