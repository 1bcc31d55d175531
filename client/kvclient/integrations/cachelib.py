"""A cachelib cache, which Flask-Session uses directly; see docs/how-to/use-django.md."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Final

from cachelib import BaseCache

from kvclient.errors import InvalidRequest, KvError
from kvclient.integrations._common import connect, fit_key, to_seconds
from kvclient.integrations._objects import Codec, ObjectCache

NAMESPACE: Final = "cachelib:"

Timeout = int | timedelta | None
"""Seconds until a key expires. 0 means never, and None the cache's default."""


class KvnodeCache(BaseCache):
    """A cachelib cache that is stored in a kvnode cluster. A value is visible to all processes as soon as it is set.

    A key with the timeout 0 stays until it is deleted, or evicted by a store with `when_full = "evict"`. `clear`
    deletes the cachelib keys with this `key_prefix`, and no others. Every method, including `delete_many`, raises a
    `KvError` if it fails.
    """

    serializer: Any = pickle
    """The object whose `dumps` and `loads` convert values other than integers. Set it in a subclass or on a cache."""

    def __init__(
        self,
        url: str = "",
        default_timeout: int | timedelta = 300,
        key_prefix: str | Callable[[], str] | None = "",
        *,
        ignore_delete_many_errors: bool | None = None,
        check_connection: bool = False,
        allow_pickle: bool | None = None,
    ) -> None:
        """Create the cache. The arguments are those of cachelib's `RedisCache`, except for `url` and `allow_pickle`.

        `allow_pickle` says whether a cache with a custom `serializer` may fall back to pickle. By default, it may not.
        """
        # Flask-Caching passes this option, but none of its settings, to a CACHE_TYPE that contains "cachelib".
        if url == "" and ignore_delete_many_errors is not None:
            raise InvalidRequest(
                "the cache has got no URL: in Flask-Caching, set CACHE_TYPE to"
                ' "kvclient.integrations.flask_caching.cache", and elsewhere pass a URL such as "kvnode://"'
            )
        super().__init__(default_timeout)
        # Older releases of cachelib lack this parameter.
        self.ignore_delete_many_errors = ignore_delete_many_errors is None or ignore_delete_many_errors
        if not isinstance(allow_pickle, bool | None):
            raise InvalidRequest(f"allow_pickle must be True, False or None, not {allow_pickle!r:.80}")
        self.key_prefix = key_prefix or ""
        self.check_connection = check_connection
        self._allow_pickle = allow_pickle
        self._kv = connect(url)
        if check_connection:
            try:
                self._kv.exists(NAMESPACE)
            except KvError as error:
                raise RuntimeError(f"could not connect to kvnode: {error}") from error

    @property
    def _objects(self) -> ObjectCache:
        """An `ObjectCache` that uses the current `serializer`.

        It is built on each access, because Flask-Caching assigns the serializer after the constructor has run.
        """
        replaces_pickle = type(self).serializer is not pickle
        allow_pickle = self.serializer is pickle if self._allow_pickle is None else self._allow_pickle
        return ObjectCache(self._kv, Codec(self.serializer, allow_pickle, replaces_pickle))

    def _prefix(self) -> str:
        return f"{NAMESPACE}{self.key_prefix() if callable(self.key_prefix) else self.key_prefix}"

    def _key(self, key: str) -> str:
        return fit_key(f"{self._prefix()}{key}")

    def _timeout_s(self, timeout: Timeout) -> float | None:
        return to_seconds(self._normalize_timeout(timeout)) or None

    def get(self, key: str) -> Any:
        """Return the value of `key`, or None."""
        return self._objects.get(self._key(key))

    def get_many(self, *keys: str) -> list[Any]:
        """Return a list of the values of `keys`, with None for each missing key."""
        names = [self._key(key) for key in keys]
        return list(map(self._objects.get_many(names).get, names))

    def has(self, key: str) -> bool:
        """Return whether `key` exists."""
        return self._kv.exists(self._key(key))

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Store a value, and return True."""
        self._objects.set(self._key(key), value, self._timeout_s(timeout))
        return True

    def set_many(self, mapping: Mapping[str, Any], timeout: Timeout = None) -> list[str]:
        """Store several values, and return their keys."""
        self._objects.set_many({self._key(key): value for key, value in mapping.items()}, self._timeout_s(timeout))
        return list(mapping)

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Store a value if `key` does not exist. Of several concurrent callers, exactly one gets True."""
        return self._objects.add(self._key(key), value, self._timeout_s(timeout))

    def inc(self, key: str, delta: int = 1) -> int:
        """Atomically add to an integer and keep its expiry. As with Redis, a new key starts at 0 and never expires."""
        return int(self._kv.add(self._key(key), delta, ttl="never").value)

    def dec(self, key: str, delta: int = 1) -> int:
        """Atomically subtract from an integer."""
        return self.inc(key, -delta)

    def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""
        return self._objects.delete(self._key(key))

    def delete_many(self, *keys: str) -> list[str]:
        """Delete several keys and return them. A missing key counts as deleted."""
        self._kv.delete_many(map(self._key, keys))
        return list(keys)

    def unlink(self, *keys: str) -> list[str]:
        """Delete several keys, as `delete_many` does."""
        return self.delete_many(*keys)

    def clear(self) -> bool:
        """Delete every key with this cache's `key_prefix`, and return True."""
        self._kv.delete_prefix(self._prefix())
        return True
