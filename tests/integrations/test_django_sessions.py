"""Tests the session engine where it differs from Django's own engine for caches."""

from __future__ import annotations

import asyncio
import pickle
import time
from collections.abc import Iterator
from typing import Any

import pytest
from support.applications import require, url_of
from support.real_clusters import RealCluster

import kvclient.sync
from kvnode.local.plan import free_ports

pytestmark = pytest.mark.extras


@pytest.fixture
def use_cache() -> Iterator[Any]:
    """A function that gives the sessions a cache with a URL and options, and returns our `SessionStore`."""
    require("django")
    from django.conf import settings
    from django.test import override_settings

    from kvclient.integrations.django_sessions import SessionStore

    if not settings.configured:
        settings.configure()
    overrides = []

    def use(url: str, **options: Any) -> Any:
        cache = {"BACKEND": "kvclient.integrations.django.KvnodeCache", "LOCATION": url, "OPTIONS": options}
        overrides.append(override_settings(CACHES={"default": cache}))
        overrides[-1].enable()
        return SessionStore

    yield use
    for override in reversed(overrides):
        override.disable()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_session_raises_during_an_outage_and_keeps_its_key(use_cache: Any, is_async: bool) -> None:
    session = use_cache(f"kvnode://127.0.0.1:{free_ports(1)[0]}?timeout=0.1&connect_timeout=0.1")("k" * 32)
    with pytest.raises(kvclient.NotConnected):
        asyncio.run(session.aget("user")) if is_async else session.get("user")
    assert session.session_key == "k" * 32


def test_a_session_of_djangos_engine_stays_valid_until_the_logout(use_cache: Any, shared_cluster: RealCluster) -> None:
    from django.contrib.sessions.backends import cache

    ours = use_cache(url_of(shared_cluster))
    login = cache.SessionStore()
    login["user"] = "ada"
    login.save()
    assert (ours(login.session_key).get("user"), asyncio.run(ours(login.session_key).aget("user"))) == ("ada", "ada")
    ours(login.session_key).flush()
    assert ours(login.session_key).get("user") is None


@pytest.mark.filterwarnings("ignore:Cache key")
@pytest.mark.parametrize("cookie", ["k" * 32, "k" * 32 + "\ud800", "k" * 5000], ids=["unknown", "invalid", "long"])
def test_a_cookie_without_a_session_gets_a_new_key(use_cache: Any, shared_cluster: RealCluster, cookie: str) -> None:
    session = use_cache(url_of(shared_cluster))(cookie)
    assert (session.load(), session.session_key) == ({}, None)


def test_a_cache_that_hides_outages_is_refused(use_cache: Any, shared_cluster: RealCluster) -> None:
    from django.core.exceptions import ImproperlyConfigured

    with pytest.raises(ImproperlyConfigured, match="IGNORE_EXCEPTIONS"):
        use_cache(url_of(shared_cluster), IGNORE_EXCEPTIONS=True)()


class LogoutOnEncoding:
    """A serializer that runs `interruption` once, between the check and the write of Django's own `save`."""

    interruption = None
    loads = staticmethod(pickle.loads)

    def dumps(self, value: Any) -> bytes:
        interruption, self.interruption = self.interruption, None
        if interruption:
            interruption()
        return pickle.dumps(value)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_save_does_not_undo_a_concurrent_logout(use_cache: Any, shared_cluster: RealCluster, is_async: bool) -> None:
    from django.contrib.sessions.backends.base import UpdateError

    serializer = LogoutOnEncoding()
    ours = use_cache(url_of(shared_cluster), serializer=serializer)
    session = ours()

    def save() -> None:
        asyncio.run(session.asave()) if is_async else session.save()

    for visits in (1, 2):
        session["visits"] = visits
        session.set_expiry(3600 * visits)
        save()
    key = session.session_key
    assert ours(key).get("visits") == 2
    with kvclient.sync.connect(url_of(shared_cluster), consistency="strong") as kv:
        expires_at = kv.get(session._cache._key(session.cache_key, None)).expires_at
    assert 3600 < expires_at.timestamp() - time.time() < 7201

    serializer.interruption = ours(key).delete
    with pytest.raises(UpdateError):
        save()
    assert not session.exists(key)
