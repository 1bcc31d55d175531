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
from django.core.cache.backends.base import InvalidCacheKey
from django.core.exceptions import ImproperlyConfigured

from kvclient.errors import InvalidRequest, KvError
from kvclient.integrations.django import KvnodeCache, SessionCall, session_call


class SessionStore(cache.SessionStore):
    """A session in the cache `SESSION_CACHE_ALIAS`. It raises a `KvError` if the cluster cannot be read."""

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        self._is_kvnode = isinstance(self._cache, KvnodeCache)
        self._undecoded_key: str | None = None
        """The key of a session that counts as missing because of an error, and that a logout must still delete."""
        if self._is_kvnode and self._cache.ignores_outages:
            raise ImproperlyConfigured(
                "the cache of the sessions has IGNORE_EXCEPTIONS, which would hide a failed logout: set"
                " SESSION_CACHE_ALIAS to a cache without that option"
            )
        if self._is_kvnode and self._cache.reads_stale_values:
            raise ImproperlyConfigured(
                "the URL of the sessions' cache has max_age or a weak consistency, so a cookie could stay valid after"
                " its logout: set SESSION_CACHE_ALIAS to a cache without those options"
            )

    def load(self) -> Any:
        """Return the session's data, which is empty if the session does not exist."""
        data = None
        with self._loading(key := self.cache_key):
            data = self._cache.get(key)
        return self._or_new(data)

    async def aload(self) -> Any:
        """Return the session's data, as `load` does."""
        data = None
        with self._loading(key := await self.acache_key()):
            data = await self._cache.aget(key)
        return self._or_new(data)

    def save(self, must_create: bool = False) -> None:
        """Store the session. Raise `UpdateError` if it has ended, as Django's database sessions do."""
        if must_create or self.session_key is None or not self._is_kvnode:
            super().save(must_create)
            return
        data = self._get_session()  # this clears the key of a session that has ended
        if self.session_key is None:
            raise UpdateError
        with self._replacing(key := self.cache_key):
            self._cache.set(key, data, self.get_expiry_age())

    async def asave(self, must_create: bool = False) -> None:
        """Store the session, as `save` does."""
        if must_create or self.session_key is None or not self._is_kvnode:
            await super().asave(must_create)
            return
        data = await self._aget_session()
        if self.session_key is None:
            raise UpdateError
        with self._replacing(key := await self.acache_key()):
            await self._cache.aset(key, data, await self.aget_expiry_age())

    def flush(self) -> None:
        """End the session, as a logout does."""
        if self._undecoded_key is not None:
            self.delete(self._undecoded_key)
        super().flush()

    async def aflush(self) -> None:
        """End the session, as `flush` does."""
        if self._undecoded_key is not None:
            await self.adelete(self._undecoded_key)
        await super().aflush()

    @contextmanager
    def _loading(self, key: str) -> Iterator[None]:
        """Suppress the error of a cookie that is no valid key, or of a value that cannot be decoded, as Django does.

        Any other error propagates, such as that of the application's own time limit.
        """
        with _calling(key) as call:
            try:
                yield
            except InvalidRequest, InvalidCacheKey:
                pass
            except Exception as error:  # each serializer has its own exceptions
                if isinstance(error, KvError) or (self._is_kvnode and not call.is_answered):
                    raise
                self._undecoded_key = self.session_key  # a time limit can also interrupt the decoding

    @contextmanager
    def _replacing(self, key: str) -> Iterator[None]:
        """Make the block's `set` of `key` write only if the session still exists, and raise `UpdateError` otherwise."""
        with _calling(key) as call:
            yield
        if call.is_replaced is None:
            raise ImproperlyConfigured(
                f"{type(self._cache).__name__}.set has not passed the session's key to KvnodeCache.set, so a save could"
                " undo a logout: call super().set, and change keys in make_key, or set SESSION_CACHE_ALIAS to a plain"
                " KvnodeCache"
            )
        if not call.is_replaced:
            raise UpdateError

    def _or_new(self, data: Any) -> Any:
        if data is not None:
            return data
        self._session_key = None  # a visitor must not choose the key of a new session
        return {}


@contextmanager
def _calling(key: str) -> Iterator[SessionCall]:
    call = SessionCall(key)
    with session_call.set(call):
        yield call
