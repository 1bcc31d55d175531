"""Django's cache backend, which also holds the sessions of `django_sessions`; see docs/how-to/use-django.md."""

from __future__ import annotations

import logging
import math
import pickle
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from kvclient import runtime
from kvclient.errors import AccessDenied, KvError, OperationRefused, StoreFull
from kvclient.integrations._common import (
    DJANGO_NAMESPACE,
    check_option_names,
    chosen_options,
    connect,
    fit_key,
    has_passed,
    in_thread,
    is_outage,
    to_seconds,
    to_ttl,
)
from kvclient.integrations._objects import Codec, ObjectCache

NAMESPACE: Final = DJANGO_NAMESPACE
OPTIONS: Final = ("serializer", "ALLOW_PICKLE", "IGNORE_EXCEPTIONS")
LOG_INTERVAL_S: Final = 60.0
"""Minimum time between two log messages about ignored errors, because every request causes some during an outage."""

P = ParamSpec("P")
T = TypeVar("T")

_log = logging.getLogger(__name__)
_logged_at_s = -math.inf


@dataclass
class SessionCall:
    """A `get` or `set` of the session engine. It reaches `KvnodeCache` as `session_call`, through any subclass."""

    key: str
    is_answered: bool = False
    """Whether the cluster has answered the `get`, so that a later error concerns the value."""
    is_replaced: bool | None = None
    """Whether the `set` has found the session and replaced it, or None if `KvnodeCache.set` has not been called."""


session_call: Final[ContextVar[SessionCall | None]] = ContextVar("the session engine's call", default=None)


def _session_call(key: Any) -> SessionCall | None:
    """Return the session engine's call if it is about `key`. A subclass may add a prefix, or use other keys too."""
    call = session_call.get()
    return call if call is not None and str(key).endswith(call.key) else None


def _if_errors_ignored(
    answer: Callable[..., Any] = lambda *_, **__: None,
) -> Callable[[Callable[Concatenate[Any, P], T]], Callable[Concatenate[Any, P], T]]:
    """Return a decorator for cache methods that implements the option `IGNORE_EXCEPTIONS`.

    With that option, a decorated method does not raise if the cluster is unavailable or the store is full. It calls
    `answer` with the same arguments instead, and returns that result.
    """

    def decorate(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
        @wraps(method)
        def call(self: KvnodeCache, /, *arguments: P.args, **options: P.kwargs) -> Any:
            global _logged_at_s  # noqa: PLW0603
            try:
                return method(self, *arguments, **options)
            except KvError as error:
                is_locked_out = isinstance(error.__cause__, AccessDenied)
                if not (self.ignores_outages and (is_outage(error) or is_locked_out or isinstance(error, StoreFull))):
                    raise
                if runtime.monotonic_s() >= _logged_at_s + LOG_INTERVAL_S:
                    _logged_at_s = runtime.monotonic_s()
                    _log.warning("the cache is unavailable, and IGNORE_EXCEPTIONS hides its errors: %s", error)
                return answer(*arguments, **options)

        return call

    return decorate


def _flag(options: Mapping[str, Any], name: str, *, default: bool) -> bool:
    if (value := options.get(name)) is None:
        return default
    if value not in (True, False):  # "False" from an environment variable would count as true
        raise ImproperlyConfigured(f"the cache option {name} must be True or False, not {value!r:.80}")
    return bool(value)


def _codec(options: Mapping[str, Any]) -> Codec:
    """Create the serializer from a dotted path, a class or an instance, as Django's Redis backend does."""
    given = options.get("serializer")
    try:
        serializer = pickle if given is None else import_string(given) if isinstance(given, str) else given
        serializer = serializer() if callable(serializer) else serializer
        _ = serializer.dumps, serializer.loads
    except (ImportError, TypeError, AttributeError) as error:
        raise ImproperlyConfigured(
            f"the cache option serializer is {given!r:.80}, which is unusable ({error}): give an object with the"
            " methods dumps and loads, its class, or a dotted path to either"
        ) from error
    allow_pickle = _flag(options, "ALLOW_PICKLE", default=serializer is pickle)
    if serializer is pickle and not allow_pickle:
        raise ImproperlyConfigured("the cache option ALLOW_PICKLE is False, so the option serializer must name another")
    return Codec(serializer, allow_pickle, replaces_pickle=serializer is not pickle)


class KvnodeCache(BaseCache):
    """A Django cache backend for kvnode, whose `LOCATION` is a connection URL.

    A value is visible to all processes as soon as it is set. A key without a timeout stays until it is deleted, or
    evicted by a store with `when_full = "evict"`. `set_many`, `delete_many` and `clear` are not atomic. `clear` deletes
    the keys of all Django caches in the URL's store, and no others.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._kv = connect(location)
        options = params.get("OPTIONS") or {}
        check_option_names(options, OPTIONS, "cache option", ImproperlyConfigured)
        self._objects = ObjectCache(self._kv, _codec(options))
        self.ignores_outages = _flag(options, "IGNORE_EXCEPTIONS", default=False)
        chosen = chosen_options(location)
        self.reads_stale_values = bool(chosen.get("max_age")) or chosen.get("consistency") in ("eventual", "session")

    @property
    def _blocking(self) -> KvnodeCache:
        """The cache whose blocking methods the async methods call in a thread.

        It is `self`, so the async methods also use a subclass's overrides.
        """
        return self

    def _key(self, key: Any, version: int | None) -> str:
        return fit_key(NAMESPACE + self.make_and_validate_key(key, version=version))

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the seconds until a key expires, or None if it never does."""
        return to_seconds(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)

    @_if_errors_ignored(lambda key, default=None, version=None: default)
    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of `key`, or `default`."""
        item = self._kv.get(self._key(key, version))
        if (call := session_call.get()) is not None:
            call.is_answered = True
        return self._objects.decode(item, default)

    @_if_errors_ignored(lambda *_, **__: {})
    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        given = {self._key(key, version): key for key in keys}
        return {given[key]: value for key, value in self._objects.get_many(given).items()}

    @_if_errors_ignored()
    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether `key` exists."""
        return self._kv.exists(self._key(key, version))

    @_if_errors_ignored()
    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Store a value."""
        name = self._key(key, version)
        timeout_s = self.get_backend_timeout(timeout)
        if (call := _session_call(key)) is None:
            self._objects.set(name, value, timeout_s)
        else:  # a plain write would undo a concurrent logout
            call.is_replaced = False  # it stays so if a subclass swallows the next line's error
            call.is_replaced = self._objects.replace(name, value, timeout_s)

    @_if_errors_ignored(lambda data, *_, **__: list(data))
    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store several values, and return a list of the keys that failed.

        The list is normally empty. It contains all keys if the option `IGNORE_EXCEPTIONS` has suppressed an error.
        """
        values = {self._key(key, version): value for key, value in data.items()}
        self._objects.set_many(values, self.get_backend_timeout(timeout))
        return []

    @_if_errors_ignored()
    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Store a value if `key` does not exist. Of several concurrent callers, exactly one gets True."""
        return self._objects.add(self._key(key, version), value, self.get_backend_timeout(timeout))

    @_if_errors_ignored()
    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set the expiry of `key`, and return whether it exists."""
        name = self._key(key, version)
        timeout_s = self.get_backend_timeout(timeout)
        return self._objects.delete(name) if has_passed(timeout_s) else self._kv.touch(name, to_ttl(timeout_s))

    @_if_errors_ignored()
    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Atomically add to an integer and keep its expiry.

        Raises:
            ValueError: The key does not exist.
            TypeError: The value is not a 64-bit integer.
            OverflowError: The sum does not fit in 64 bits.
        """
        try:
            return self._kv.incr(self._key(key, version), delta, create=False).value
        except OperationRefused as error:
            if error.current is None:
                raise ValueError(f"Key '{key}' not found") from error
            if error.current.is_json and type(error.current.value) is int:
                raise OverflowError(f"cannot increment the key '{key}': {error}") from error
            raise TypeError(f"the value of the key '{key}' is not a 64-bit integer: set it to one first") from error

    @_if_errors_ignored()
    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete `key`. Of several concurrent callers, exactly one gets True if it existed."""
        return self._objects.delete(self._key(key, version))

    @_if_errors_ignored()
    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete several keys."""
        self._kv.delete_many([self._key(key, version) for key in keys])

    @_if_errors_ignored()
    def clear(self) -> None:
        """Delete the keys of all Django caches in this store, whatever their `KEY_PREFIX`."""
        self._kv.delete_prefix(NAMESPACE)

    # The inherited methods would share one thread, handle batches key by key, and increment without atomicity.
    aget = in_thread(get)
    aget_many = in_thread(get_many)
    ahas_key = in_thread(has_key)
    aset = in_thread(set)  # noqa: A003
    aset_many = in_thread(set_many)
    aadd = in_thread(add)
    atouch = in_thread(touch)
    aincr = in_thread(incr)
    adelete = in_thread(delete)
    adelete_many = in_thread(delete_many)
    aclear = in_thread(clear)
