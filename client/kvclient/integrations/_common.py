"""What the backends share: one client for each URL, and the mapping of a framework's keys, values and timeouts."""

from __future__ import annotations

import asyncio
import hashlib
import pickle
from collections.abc import Callable, Coroutine, Iterable
from functools import lru_cache, wraps
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, cast

from kvclient import sync
from kvclient.errors import EtagMismatch, InvalidRequest
from kvclient.item import Item
from kvclient.net.url import DEFAULT_ADDRESS, FORM, from_environment, is_url, parse_url
from kvclient.ops.lock_keys import is_queue_key
from kvclient.options import Ttl
from kvclient.wire.integers import INTEGER_MAX, INTEGER_MIN
from kvclient.wire.values import TTL_MS_MAX

CLIENTS_MAX: Final = 64
"""The number of URLs whose clients are kept. Beyond it, a client closes when its last backend is gone."""
PLAIN_KEY_BYTES: Final = 900
"""A key of this size or more is shortened with a hash."""

P = ParamSpec("P")
T = TypeVar("T")


def resolve(url: str | None) -> str:
    """Return `url`, or the default of `connect` if it is empty or only the scheme. Raises InvalidRequest."""
    if not isinstance(url, str | None):
        raise InvalidRequest(f"a backend takes one URL with all hosts, not a {type(url).__name__}; the form is {FORM}")
    return url if url and url != "kvnode://" else from_environment() or DEFAULT_ADDRESS


def connect(url: str | None) -> sync.Kv:
    """Return the lazy client for `url`, which is strongly consistent unless the URL names another level.

    The client is shared, because Django and Celery create a backend for each thread or greenlet.
    """
    return _connect(resolve(url))


@lru_cache(maxsize=CLIENTS_MAX)
def _connect(url: str) -> sync.Kv:
    has_level = is_url(url) and "consistency" in parse_url(url).options
    return sync.connect(url, consistency=None if has_level else "strong", concurrency="last-write", lazy=True)


def fit_key(key: str) -> str:
    """Return `key`, or its start and its hash if it is long or looks like the internal key of a lock.

    A long key keeps at least `PLAIN_KEY_BYTES`, so the result never equals a key that was left as it is.
    """
    raw = key.encode(errors="surrogatepass")
    if len(raw) < PLAIN_KEY_BYTES and not is_queue_key(key):
        return key
    return raw[: PLAIN_KEY_BYTES + 3].decode(errors="ignore") + hashlib.sha256(raw).hexdigest()


def to_ttl(timeout_s: float | None) -> Ttl:
    """Return the TTL for a positive timeout, or for None, which means no expiry."""
    return "never" if timeout_s is None else min(timeout_s, TTL_MS_MAX // 1000)


def has_passed(timeout_s: float | None) -> bool:
    """Return whether a value with this timeout expires at once."""
    return timeout_s is not None and timeout_s <= 0


def read_many(kv: sync.Store, keys: Iterable[str]) -> dict[str, Item | None]:
    """Read keys concurrently, and raise the first error."""
    return cast("dict[str, Item | None]", kv.get_many(keys, raise_errors=True))


class ObjectCache:
    """Writes and reads Python objects for the caches. A timeout of None never expires, and 0 or less does at once.

    Integers are stored as JSON, so that the nodes can increment them. Everything else is serialized to bytes.
    """

    def __init__(self, kv: sync.Store, serializer: Any = pickle) -> None:
        self._kv = kv
        self.serializer = serializer

    def get(self, key: str, default: Any = None) -> Any:
        """Return the object under `key`, or `default`."""
        item = self._kv.get(key)
        return default if item is None else self._decode(item)

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the objects of the keys that exist."""
        return {key: self._decode(item) for key, item in read_many(self._kv, keys).items() if item is not None}

    def set(self, key: str, value: Any, timeout_s: float | None) -> None:
        """Store an object."""
        if has_passed(timeout_s):
            self._kv.delete(key)
        else:
            self._kv.put(key, self._encode(value), ttl=to_ttl(timeout_s))

    def set_many(self, values: dict[str, Any], timeout_s: float | None) -> None:
        """Store objects concurrently, and raise the first error."""
        if has_passed(timeout_s):
            self._kv.delete_many(values)
        else:
            encoded = {key: self._encode(value) for key, value in values.items()}
            self._kv.put_many(encoded, ttl=to_ttl(timeout_s), raise_errors=True)

    def add(self, key: str, value: Any, timeout_s: float | None) -> bool:
        """Store an object if `key` does not exist, and return whether it did not."""
        if has_passed(timeout_s):
            return not self._kv.exists(key)
        try:
            self._kv.put(key, self._encode(value), create=True, ttl=to_ttl(timeout_s))
        except EtagMismatch:
            return False
        return True

    def _encode(self, value: Any) -> Any:
        if type(value) is int and INTEGER_MIN <= value <= INTEGER_MAX:
            return value
        encoded = self.serializer.dumps(value)
        if encoded is None:  # this is how cachelib's serializers report a failure
            raise InvalidRequest(f"the cache's serializer cannot serialize a {type(value).__name__}")
        return encoded

    def _decode(self, item: Item) -> Any:
        return item.value if item.is_json else self.serializer.loads(item.raw)


def in_thread(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return an async method that runs the method of this name of `self._blocking` in the loop's default executor.

    An async client would be tied to one event loop, but Django and Flask run each async view of a WSGI application in
    a new loop, which would then have to connect again.
    """

    @wraps(method)
    async def call(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        return await asyncio.to_thread(getattr(self._blocking, method.__name__), *arguments, **options)

    return call
