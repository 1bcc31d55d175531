"""Tests the cachelib backend by itself, and in a Flask application under gunicorn."""

from __future__ import annotations

import re
from collections import Counter
from datetime import timedelta

import pytest
import requests
from support.applications import APPS, WAIT_S, Load, gunicorn, require, url_of
from support.real_clusters import ROOT, RealCluster

import kvclient.sync

pytestmark = pytest.mark.extras


def test_the_settings_of_the_guide_follow_the_variable(
    shared_cluster: RealCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    require("cachelib", "limits")
    url = url_of(shared_cluster)
    monkeypatch.setenv("KVNODE_URL", f"{url}?zone=zone1")
    page = (ROOT / "docs/how-to/use-django.md").read_text()
    settings = {}
    for program in re.findall(r"```python\n(# config.py.*?)```", page, re.DOTALL):
        exec(program, settings)
    assert settings["CACHE_KVNODE_URL"] == "kvnode:///cache"
    assert settings["RATELIMIT_STORAGE_URI"] == "kvnode:///limits"
    settings["SESSION_CACHELIB"].set("from the guide", 1)
    with kvclient.sync.connect(f"{url}/logins") as kv:
        assert kv.count(match="*from the guide", complete=True) == 1


@pytest.mark.parametrize(("workers", "node"), [("sync", "n1"), ("gevent", "n2")])
def test_a_preloaded_application_survives_a_dead_node(cluster: RealCluster, workers: str, node: str) -> None:
    require("flask_caching", "flask_limiter", "flask_session", "gevent", "gunicorn")
    pages, statuses = [], Counter()
    with gunicorn(APPS, "--worker-class", workers, "flask_site:app", SITE_KVNODE=url_of(cluster)) as site:

        def visitor():
            http, own = requests.Session(), []

            def visit() -> None:
                own.append(http.get(site, timeout=WAIT_S).json())
                assert own[-1]["visits"] == len(own)
                pages.append(own[-1])

            return visit

        def hit_the_limit() -> None:
            statuses[requests.get(f"{site}/limited", timeout=WAIT_S).status_code] += 1

        with Load(*(visitor() for _ in range(6)), hit_the_limit) as load:
            load.advance(3)
            cluster.control("kill", node)
            load.advance(15)
    assert sorted(page["total"] for page in pages) == list(range(1, len(pages) + 1))
    assert len({page["token"] for page in pages}) == 1
    assert statuses == {200: 5, 429: statuses.total() - 5}


def test_the_cache_follows_the_contract_of_cachelib(shared_cluster: RealCluster) -> None:
    require("cachelib")
    from cachelib.serializers import JSONSerializer

    from kvclient.integrations.cachelib import KvnodeCache

    url = url_of(shared_cluster)
    cache, other = KvnodeCache(url, key_prefix="one/"), KvnodeCache(url, key_prefix="two/")
    assert cache.set_many({"a": {1}, "b": False}) == ["a", "b"]
    assert cache.get_many("b", "missing", "a", "b") == [False, None, {1}, False]
    assert (cache.add("a", 1), cache.add("forever", 1, 0), cache.set("day", 1, timedelta(1))) == (False, True, True)
    assert (cache.inc("n", 5), cache.dec("n"), cache.get("n")) == (5, 4, 4)
    with kvclient.sync.connect(url, consistency="strong") as kv:
        items = [kv.get(f"cachelib:one/{key}") for key in ("a", "day", "forever")]
    ttls_s = [item.expires_at and round((item.expires_at - item.created_at).total_seconds(), -1) for item in items]
    assert ttls_s == [300, 86_400, None]
    assert (cache.set("day", 1, -1), cache.has("day")) == (True, False)
    assert (cache.delete("a"), cache.delete("a"), cache.delete_many("a", "b")) == (True, False, ["a", "b"])
    other.serializer = JSONSerializer()
    other.set("n", (1, 2))
    with pytest.raises(kvclient.InvalidRequest, match="cannot serialize a set"):
        other.set("n", {1})
    assert cache.clear()
    assert (cache.get("n"), other.get("n")) == (None, [1, 2])


def test_a_cache_option_of_redis_is_ignored_with_a_warning() -> None:
    require("cachelib")
    from kvclient.integrations.flask_caching import cache

    with pytest.warns(UserWarning, match="ignores the cache options socket_timeout"):
        assert cache(None, {}, [], {"socket_timeout": 3, "default_timeout": 7}).default_timeout == 7


def test_naming_the_class_as_the_cache_type_is_refused_because_its_url_would_be_ignored() -> None:
    require("flask_caching")
    from flask import Flask
    from flask_caching import Cache

    config = {"CACHE_TYPE": "kvclient.integrations.cachelib.KvnodeCache", "CACHE_KVNODE_URL": "kvnode:///cache"}
    with pytest.raises(kvclient.InvalidRequest, match=r"kvclient\.integrations\.flask_caching\.cache"):
        Cache(Flask("site"), config=config)
    Cache(Flask("site"), config={"CACHE_TYPE": "kvclient.integrations.flask_caching.cache", "CACHE_KVNODE_URL": ""})
