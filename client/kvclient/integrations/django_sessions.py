"""Django's cache sessions, changed to raise during an outage; see docs/how-to/use-django.md.

Django's own engine treats a failed read as a missing session, and forgets the session's key. A logout then deletes
nothing, and the cookie works again after the outage. Both engines store the same keys and values.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.contrib.sessions.backends import cache
from django.core.exceptions import ImproperlyConfigured

from kvclient.errors import InvalidRequest, KvError
from kvclient.integrations.django import KvnodeCache


class SessionStore(cache.SessionStore):
    """A session in the cache `SESSION_CACHE_ALIAS`. It raises a `KvError` if the cluster cannot be read."""

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        if isinstance(self._cache, KvnodeCache) and self._cache.ignores_outages:
            raise ImproperlyConfigured(
                "the cache of the sessions has IGNORE_EXCEPTIONS, which would hide a failed logout: set"
                " SESSION_CACHE_ALIAS to a cache without that option"
            )

    def load(self) -> Any:
        """Return the session's data, which is empty if the session does not exist."""
        data = None
        with _unusable_as_missing():
            data = self._cache.get(self.cache_key)
        return self._or_new(data)

    async def aload(self) -> Any:
        """Return the session's data, as `load` does."""
        data = None
        with _unusable_as_missing():
            data = await self._cache.aget(await self.acache_key())
        return self._or_new(data)

    def _or_new(self, data: Any) -> Any:
        if data is not None:
            return data
        self._session_key = None  # a visitor must not choose the key of a new session
        return {}


@contextmanager
def _unusable_as_missing() -> Iterator[None]:
    """Suppress the error of a cookie that is no valid key, or of a value that cannot be decoded, as Django does."""
    try:
        yield
    except Exception as error:  # each serializer has its own exceptions
        if isinstance(error, KvError) and not isinstance(error, InvalidRequest):
            raise
