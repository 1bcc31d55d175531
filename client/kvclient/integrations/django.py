"""Django's cache backend, which also holds cache sessions; see docs/how-to/use-django.md."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from kvclient.errors import OperationRefused
from kvclient.integrations._common import ObjectCache, connect, fit_key, has_passed, in_thread, to_ttl

NAMESPACE: Final = "django:"


class KvnodeCache(BaseCache):
    """A cache whose `LOCATION` is a connection URL. Any process reads a value as soon as it is set.

    Unlike Redis, kvnode evicts nothing, so a key without a timeout stays until it is deleted. `set_many`, `delete_many`
    and `clear` are not atomic. `clear` deletes the keys of all Django caches in the URL's store, and no others.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._kv = connect(location)
        self._objects = ObjectCache(self._kv)

    @property
    def _blocking(self) -> KvnodeCache:
        """The object that the async methods call, so they respect the overrides of a subclass."""
        return self

    def _key(self, key: Any, version: int | None) -> str:
        return fit_key(NAMESPACE + self.make_and_validate_key(key, version=version))

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the seconds until a key expires, or None if it never does."""
        timeout_s: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return timeout_s

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of `key`, or `default`."""
        return self._objects.get(self._key(key, version), default)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        given = {self._key(key, version): key for key in keys}
        return {given[key]: value for key, value in self._objects.get_many(given).items()}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether `key` exists."""
        return self._kv.exists(self._key(key, version))

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Store a value."""
        self._objects.set(self._key(key, version), value, self.get_backend_timeout(timeout))

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store several values. A failure raises an error, so the returned list of failed keys is empty."""
        values = {self._key(key, version): value for key, value in data.items()}
        self._objects.set_many(values, self.get_backend_timeout(timeout))
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Store a value if `key` does not exist. Of several concurrent callers, exactly one gets True."""
        return self._objects.add(self._key(key, version), value, self.get_backend_timeout(timeout))

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set the expiry of `key`, and return whether it exists."""
        name, timeout_s = self._key(key, version), self.get_backend_timeout(timeout)
        return self._kv.pop(name) is not None if has_passed(timeout_s) else self._kv.touch(name, to_ttl(timeout_s))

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

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete `key`. Of several concurrent callers, exactly one gets True if it existed."""
        return self._kv.pop(self._key(key, version)) is not None

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete several keys."""
        self._kv.delete_many([self._key(key, version) for key in keys])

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
