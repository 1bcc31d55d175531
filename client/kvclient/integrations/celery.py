"""Celery's result backend for `kvnode://` URLs, registered by an entry point; see docs/how-to/use-celery.md."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendStoreError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from kvclient.errors import InvalidRequest, KvError
from kvclient.integrations._common import connect, fit_key, read_many, resolve, to_ttl
from kvclient.net.url import is_url, parse_url


class KvnodeBackend(KeyValueStoreBackend):
    """Stores task results, groups and chord counters, which expire after `result_expires`.

    A chord's counter is incremented exactly once for each finished task, also if a node fails. Unlike the Redis
    backend, this one polls for results, so `get` takes no `on_message`, and it does not support `add_to_chord`.
    """

    implements_incr = True
    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=resolve(url), **options)
        self._kv = connect(self.url)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL for the worker's banner, without the token, which may also be one of the options."""
        if include_password or not is_url(self.url):
            return str(self.url)
        url = parse_url(self.url)
        return f"kvnode://{','.join(map(str, url.addresses))}/{url.store}"

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Tell `result_backend_always_retry` which errors may pass. Celery repeats only idempotent operations."""
        return isinstance(exc, KvError) and exc.retryable

    def get(self, key: bytes | str) -> bytes | None:
        """Return the value of `key`, or None."""
        item = self._kv.get(_key(key))
        return None if item is None else item.raw

    def mget(self, keys: Iterable[bytes | str]) -> list[bytes | None]:
        """Return the value of each key, or None."""
        names = [_key(key) for key in keys]
        return [None if item is None else item.raw for item in map(read_many(self._kv, names).get, names)]

    def set(self, key: bytes | str, value: bytes | str) -> None:
        """Store a value until `result_expires`."""
        self._put(key, value, self.expires)

    def _set_with_state(self, key: bytes | str, value: bytes | str, state: str) -> None:
        expires = self.app.conf.get("result_failure_expires") if state == states.FAILURE else None
        self._put(key, value, self.expires if expires is None else self.prepare_expires(expires))

    def _put(self, key: bytes | str, value: bytes | str, expires_s: float | None) -> None:
        try:
            self._kv.put(_key(key), ensure_bytes(value), ttl=to_ttl(expires_s or None))
        except InvalidRequest as error:
            raise BackendStoreError(f"kvnode cannot store the result: {error}") from error

    def delete(self, key: bytes | str) -> None:
        """Delete `key`."""
        self._kv.delete(_key(key))

    def incr(self, key: bytes | str) -> int:
        """Count one finished task of a chord, and return the count."""
        return self._kv.incr(_key(key), ttl=to_ttl(self.expires or None)).value

    def expire(self, key: bytes | str, value: float | None) -> None:
        """Let `key` expire in `value` seconds, or never if that is 0 or None."""
        self._kv.touch(_key(key), to_ttl(value or None))


def _key(key: bytes | str) -> str:
    return fit_key(bytes_to_str(key))
