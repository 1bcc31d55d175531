"""Tests what the caches of Django and cachelib have in common: serializers, deletes, spans and outages."""

from __future__ import annotations

import json
import pickle
from decimal import Decimal
from typing import Any

import pytest
from support.applications import require, url_of
from support.real_clusters import RealCluster

import kvclient.sync
from kvnode.local.plan import free_ports

pytestmark = pytest.mark.extras


class Json:
    dumps, loads = staticmethod(json.dumps), staticmethod(json.loads)


class Verbatim:
    dumps = loads = staticmethod(bytes)


@pytest.fixture
def url(shared_cluster: RealCluster) -> str:
    require("django", "cachelib")
    return url_of(shared_cluster)


@pytest.fixture(params=["django", "cachelib"])
def new_cache(request: pytest.FixtureRequest, url: str) -> Any:
    """A function that creates a cache with a serializer, through an option or a subclass."""
    from kvclient.integrations import cachelib, django

    def create(serializer: type | None = None, *, allow_pickle: bool | None = None) -> Any:
        if request.param == "django":
            options = {"serializer": serializer, "ALLOW_PICKLE": allow_pickle}
            return django.KvnodeCache(url, {"OPTIONS": options, "KEY_PREFIX": request.node.name})
        subclass = type("Cache", (cachelib.KvnodeCache,), {"serializer": serializer()} if serializer else {})
        return subclass(url, key_prefix=request.node.name, allow_pickle=allow_pickle)

    return create


def test_a_chosen_serializer_is_used(new_cache: Any) -> None:
    new_cache(Json).set_many({"cart": ("tea", 1.5), "huge": 2**70, "count": -1})
    for cache in (new_cache(Json), new_cache(Json, allow_pickle=True)):
        assert [cache.get(key) for key in ("cart", "huge", "count")] == [["tea", 1.5], 2**70, -1]


def test_output_that_was_stored_as_a_json_value_is_read_by_the_serializer(new_cache: Any, monkeypatch: Any) -> None:
    """Releases 0.4 to 0.12 stored it in that form."""
    with monkeypatch.context() as patch:
        patch.setattr("kvclient.integrations._objects.Codec._serialize", lambda *_: kvclient.RawJson('["tea"]'))
        new_cache(Verbatim).set("cart", None)
    assert new_cache(Verbatim).get("cart") == b'["tea"]'


def test_pickle_is_a_fallback_only_if_it_is_allowed(new_cache: Any) -> None:
    lenient, strict = new_cache(Json, allow_pickle=True), new_cache(Json)
    new_cache().set("old", (1, 2))
    with pytest.warns(UserWarning, match="cannot serialize a set, so it is pickled"):
        lenient.set("new", {1})
    with pytest.warns(UserWarning, match="is read with pickle"):
        assert (lenient.get("old"), lenient.get("new")) == ((1, 2), {1})
    assert (strict.get("old"), strict.get("new")) == (None, None)
    with pytest.raises(TypeError):
        strict.set("new", {1})


@pytest.mark.filterwarnings("ignore:a cached value")
def test_bytes_that_look_like_a_pickle_are_not_unpickled(new_cache: Any) -> None:
    for cache in (new_cache(Verbatim), new_cache(Verbatim, allow_pickle=True)):
        cache.set("upload", pickle.dumps("code"))
        assert cache.get("upload") == pickle.dumps("code")


def test_digits_from_a_serializer_do_not_become_an_integer(new_cache: Any) -> None:
    cache = new_cache(Verbatim)
    cache.set("code", b"1234")
    assert cache.get("code") == b"1234"


def test_pickle_cannot_be_forbidden_without_another_serializer(new_cache: Any) -> None:
    from django.core.exceptions import ImproperlyConfigured

    with pytest.raises((ImproperlyConfigured, kvclient.InvalidRequest), match="serializer"):
        new_cache(allow_pickle=False).set("key", "value")


@pytest.mark.parametrize(
    "options",
    [
        {"serializer": "json.missing"},
        {"serializer": ""},
        {"serializer": object},
        {"SERIALIZER": Json},
        {"ALLOW_PICKLE": "False"},
        {"IGNORE_EXCEPTIONS": "True"},
    ],
)
def test_an_invalid_option_of_djangos_cache_is_refused(url: str, options: dict[str, Any]) -> None:
    from django.core.exceptions import ImproperlyConfigured

    from kvclient.integrations.django import KvnodeCache

    with pytest.raises(ImproperlyConfigured, match=next(iter(options))):
        KvnodeCache(url, {"OPTIONS": options})


def test_an_assigned_serializer_never_falls_back_to_pickle_by_default(url: str) -> None:
    from kvclient.integrations.cachelib import KvnodeCache

    cache = KvnodeCache(url)
    cache.set("assigned", (1, 2))
    cache.serializer = Json
    assert cache.get("assigned") is None


def test_a_key_that_reads_as_absent_is_deleted_all_the_same(new_cache: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = new_cache()
    cache.set("session", "ada")
    monkeypatch.setattr(kvclient.sync.Store, "pop", lambda *_: None)
    assert (cache.delete("session"), cache.get("session")) == (False, None)


def test_the_cache_needs_nothing_that_cachelib_0_13_lacks(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from kvclient.integrations.cachelib import KvnodeCache

    def initialize(cache: Any, default_timeout: int = 300) -> None:
        cache.default_timeout = default_timeout

    monkeypatch.setattr("cachelib.BaseCache.__init__", initialize)
    cache = KvnodeCache(url)
    assert (cache.set("older", "tea"), cache.get("older")) == (True, "tea")


def test_a_function_as_key_prefix_is_called_for_each_use(url: str) -> None:
    from kvclient.integrations.flask_caching import cache as create

    tenant = ["tea/"]
    cache = create(None, {"CACHE_KVNODE_URL": url, "CACHE_KEY_PREFIX": lambda: tenant[-1]}, [], {})
    cache.set("page", "of tea")
    tenant.append("milk/")
    assert (cache.get("page"), cache.add("page", "of milk"), cache.clear(), cache.has("page")) == (
        None,
        True,
        True,
        False,
    )
    tenant.pop()
    assert cache.get("page") == "of tea"


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"db": 1, "pool_class": "x"}, "ignores the cache options db, pool_class"),
        ({"MAX_ENTRIES": 10}, "ignores the cache options MAX_ENTRIES"),
    ],
)
def test_a_django_option_that_has_no_effect_causes_a_warning(url: str, options: dict[str, Any], text: str) -> None:
    from kvclient.integrations.django import KvnodeCache

    with pytest.warns(UserWarning, match=text):
        KvnodeCache(url, {"OPTIONS": options})


def test_an_outage_is_raised_unless_django_ignores_it(url: str) -> None:
    from kvclient.integrations import cachelib, django

    dead = f"kvnode://127.0.0.1:{free_ports(1)[0]}?timeout=0.05"
    with pytest.raises(RuntimeError, match="could not connect"):
        cachelib.KvnodeCache(dead, check_connection=True)
    with pytest.raises(kvclient.NotConnected):
        django.KvnodeCache(dead, {}).get("key")
    ignoring = {"OPTIONS": {"IGNORE_EXCEPTIONS": True}}
    cache = django.KvnodeCache(dead, ignoring)
    assert (cache.get("a", 1), cache.get("a", default=2), cache.get_or_set("a", 3), cache.get_many("a")) == (
        1,
        2,
        3,
        {},
    )
    assert cache.set_many({"a": 1}) == ["a"]
    answers = cache.add("a", 1), cache.incr("a"), cache.touch("a"), cache.delete("a"), cache.has_key("a"), cache.clear()
    assert set(answers) == {None}
    with pytest.raises(kvclient.InvalidRequest):
        django.KvnodeCache(url, ignoring).set("large", bytes(9 << 20))


def test_a_full_store_is_an_error_unless_exceptions_are_ignored(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    require("django")
    from kvclient.integrations.django import KvnodeCache

    def refuse(*arguments: object, **options: object) -> None:
        raise kvclient.StoreFull("full")

    monkeypatch.setattr(kvclient.sync.Store, "put", refuse)
    with pytest.raises(kvclient.StoreFull):
        KvnodeCache(url, {}).set("a", 1)
    assert KvnodeCache(url, {"OPTIONS": {"IGNORE_EXCEPTIONS": True}}).set("a", 1) is None


def test_a_refused_add_and_a_rejected_hit_are_not_errors_in_traces(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    require("limits", "opentelemetry.sdk")
    import limits
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from kvclient.integrations.cachelib import KvnodeCache
    from kvclient.integrations.limits import KvnodeStorage

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr("opentelemetry.trace.get_tracer", provider.get_tracer)
    url += "/traced?tracing=true"
    assert [KvnodeCache(url).add("key", "text") for _ in range(2)] == [True, False]
    for strategy in limits.strategies.STRATEGIES.values():
        assert not strategy(KvnodeStorage(url)).hit(limits.parse("1/day"), cost=2)
    with pytest.raises(kvclient.OperationRefused):
        KvnodeCache(url).inc("key")
    *answers, failed = exporter.get_finished_spans()
    assert all(span.status.is_ok and "error.type" not in span.attributes for span in answers)
    assert [span.attributes.get("kvnode.outcome") for span in answers].count("not applied") == 3
    assert not failed.status.is_ok


@pytest.mark.parametrize("timeout", ["300", Decimal(300)])
def test_django_takes_the_timeouts_that_its_redis_backend_takes(url: str, timeout: Any) -> None:
    from kvclient.integrations.django import KvnodeCache

    cache = KvnodeCache(url, {})
    cache.set("motto", "onward", timeout)
    with kvclient.sync.connect(url, consistency="strong") as kv:
        item = kv.get("django::1:motto")
    assert round((item.expires_at - item.created_at).total_seconds()) == 300
    with pytest.raises(kvclient.InvalidRequest, match="timeout must be a number of seconds or None, not 'soon'"):
        cache.touch("motto", "soon")
