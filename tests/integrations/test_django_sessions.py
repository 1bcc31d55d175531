"""Tests the session engine where it differs from Django's own engine for caches."""

from __future__ import annotations

import asyncio
import pickle
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from support.applications import require, url_of
from support.real_clusters import RealCluster

import kvclient.sync
from kvnode.local.plan import free_ports

pytestmark = pytest.mark.extras


@pytest.fixture
def use_cache(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Gives the sessions a cache with a URL, overridden methods and options, and returns our `SessionStore`."""
    require("django")
    from django.conf import settings
    from django.test import override_settings

    from kvclient.integrations.django import KvnodeCache
    from kvclient.integrations.django_sessions import SessionStore

    if not settings.configured:
        settings.configure()
    overrides = []

    def use(url: str, methods: dict[str, Any] | None = None, **options: Any) -> Any:
        monkeypatch.setitem(globals(), "Subclass", type("Subclass", (KvnodeCache,), methods or {}))
        cache = {"BACKEND": f"{__name__}.Subclass", "LOCATION": url, "OPTIONS": options}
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


def set_with_a_marker(cache: Any, key: str, *arguments: Any) -> None:
    plain_set = super(type(cache), cache).set
    plain_set(key, *arguments)
    plain_set(f"{key}:saved", 1)


@pytest.mark.parametrize("methods", [{}, {"set": set_with_a_marker}], ids=["plain", "subclass"])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_save_does_not_undo_a_concurrent_logout(
    use_cache: Any, shared_cluster: RealCluster, is_async: bool, methods: Any
) -> None:
    from django.contrib.sessions.backends.base import UpdateError

    serializer = LogoutOnEncoding()
    ours = use_cache(url_of(shared_cluster), methods, serializer=serializer)
    session = ours()

    def save() -> None:
        asyncio.run(session.asave()) if is_async else session.save()

    for visits in (1, 2):
        session["visits"] = visits
        session.set_expiry(3600 * visits)
        save()
    key = session.session_key
    assert ours(key).get("visits") == 2
    assert session.exists(f"{key}:saved") == bool(methods)
    with kvclient.sync.connect(url_of(shared_cluster), consistency="strong") as kv:
        expires_at = kv.get(session._cache._key(session.cache_key, None)).expires_at
    assert 3600 < expires_at.timestamp() - time.time() < 7201

    serializer.interruption = ours(key).delete
    with pytest.raises(UpdateError):
        save()
    assert not session.exists(key)


def logged_in(store: Any) -> Any:
    """Return the session of a later request of a user who has logged in."""
    login = store()
    login["user"] = "ada"
    login.create()
    return store(login.session_key)


def test_a_subclass_that_bypasses_the_conditional_write_fails_visibly(use_cache: Any, shared_cluster: Any) -> None:
    from django.core.exceptions import ImproperlyConfigured

    methods = {"set": lambda cache, key, value, timeout: cache.set_many({key: value}, timeout)}
    with pytest.raises(ImproperlyConfigured, match=r"call super\(\).set"):
        logged_in(use_cache(url_of(shared_cluster), methods)).save()


def time_is_up(*_: Any, **__: Any) -> None:
    raise TimeoutError


def test_the_applications_time_limit_is_no_missing_session(use_cache: Any, shared_cluster: Any) -> None:
    session = logged_in(use_cache(url_of(shared_cluster)))
    session._cache._kv = SimpleNamespace(get=time_is_up)
    with pytest.raises(TimeoutError):
        session.get("user")
    assert session.session_key is not None


@pytest.mark.parametrize("is_async", [False, True])
def test_a_logout_deletes_a_session_whose_decoding_failed(use_cache: Any, shared_cluster: Any, is_async: bool) -> None:
    session = logged_in(use_cache(url_of(shared_cluster), serializer=SimpleNamespace(dumps=repr, loads=time_is_up)))
    key = session.session_key
    assert (asyncio.run(session.aget("user")) if is_async else session.get("user")) is None
    asyncio.run(session.aflush()) if is_async else session.flush()
    assert not session.exists(key)


@pytest.mark.parametrize("option", ["max_age=60", "consistency=eventual", "consistency=session"])
def test_stale_reads_are_refused_in_the_caches_url_and_not_inherited(
    use_cache: Any, shared_cluster: RealCluster, monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    from django.core.exceptions import ImproperlyConfigured

    with pytest.raises(ImproperlyConfigured, match="could stay valid"):
        use_cache(f"{url_of(shared_cluster)}?{option}")()
    monkeypatch.setenv("KVNODE_URL", f"{url_of(shared_cluster)}?{option}")
    ours = use_cache("kvnode:///")
    session = logged_in(ours)
    assert session.get("user") == "ada"
    with kvclient.sync.connect(url_of(shared_cluster)) as other_worker:
        other_worker.delete(session._cache._key(session.cache_key, None))
    assert ours(session.session_key).get("user") is None
