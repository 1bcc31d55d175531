"""Django's cache sessions, changed so that a logout is final; see docs/how-to/use-django.md.

Django's own engine treats a failed read as a missing session, and forgets the session's key. A logout then deletes
nothing, and the cookie works again after the outage. It also saves a session with a read and then a write, and so
undoes a logout between the two. Both engines store the same keys and values.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.contrib.sessions.backends import cache
from django.contrib.sessions.backends.base import UpdateError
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

    def save(self, must_create: bool = False) -> None:
        """Store the session. Raise `UpdateError` if it has ended, as Django's database sessions do."""
        if must_create or not self._can_replace:
            super().save(must_create)
            return
        data = self._get_session()  # this clears the key of a session that has ended
        if self.session_key is None or not self._cache._replace(self.cache_key, data, self.get_expiry_age()):
            raise UpdateError

    async def asave(self, must_create: bool = False) -> None:
        """Store the session, as `save` does."""
        if must_create or not self._can_replace:
            await super().asave(must_create)
            return
        data = await self._aget_session()
        if self.session_key is None:
            raise UpdateError
        if not await self._cache._areplace(await self.acache_key(), data, await self.aget_expiry_age()):
            raise UpdateError

    @property
    def _can_replace(self) -> bool:
        """Whether the session has a key, in a cache of ours. A subclass with its own `set` must see every value."""
        return self.session_key is not None and type(self._cache).set is KvnodeCache.set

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
