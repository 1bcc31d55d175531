"""Tests the store for py-key-value. That project's own tests are run with apps/key_value_suite.py."""

import asyncio
import math
import re
from datetime import date

import pytest
from support.applications import require, url_of
from support.real_clusters import ROOT

pytestmark = pytest.mark.extras


@pytest.fixture
def store(shared_cluster, request):
    """A store in a kvnode store that is named after the test."""
    require("key_value")
    from kvclient.integrations.key_value import KvnodeStore

    return KvnodeStore(f"{url_of(shared_cluster)}/{request.node.name}")


def test_the_program_of_the_page_runs(store, shared_cluster, capsys, monkeypatch):
    (program,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/use-py-key-value.md").read_text(), re.DOTALL)
    monkeypatch.setenv("KVNODE_URL", url_of(shared_cluster))
    exec(program, {})
    assert capsys.readouterr().out == "{'theme': 'dark'}\n"


def test_values_are_kept_exactly_from_one_loop_to_the_next(store):
    from key_value.aio.errors import SerializationError

    value = {"null": None, "large": 10**30, "float": 1.0, "infinite": math.inf, "text": "清\0\ud800", "list": [{}]}
    asyncio.run(store.put("k", value))
    assert asyncio.run(store.ttl("k")) == (value, None)
    with pytest.raises(SerializationError):
        asyncio.run(store.put_many(["k", "other"], [{}, {"date": date.min}]))
    assert asyncio.run(store.get_many(["k", "other", "k"])) == [value, None, value]


async def test_collections_and_keys_with_any_names_stay_apart(store):
    names = ["a", "a/", "a/b", "a0", "a::b", "{a}", "b", "é" * 2000, "é" * 2001, "a\x1flock-queue"]
    async with store:
        for collection in names:
            await store.put_many(names, [{"in": collection, "as": key} for key in names], collection=collection)
        assert await store.destroy_collection("a")
        assert not await store.destroy_collection("a")
        assert sorted(await store.collections()) == sorted(names[1:])
        for collection in names[1:]:
            assert sorted(await store.keys(collection)) == sorted(names)
            assert await store.get_many(names, collection=collection) == [{"in": collection, "as": k} for k in names]
        assert (len(await store.keys("b", limit=2)), len(await store.collections(limit=3))) == (2, 3)
        store._kv.put("foreign", 1)
        assert await store.destroy()
        assert [item.key for item in store._kv.scan()] == ["foreign"]


async def test_of_concurrent_deletes_exactly_one_finds_each_key(store):
    await store.put_many(["a", "b", "c"], [{}] * 3)
    assert sum(await asyncio.gather(*(store.delete("a") for _ in range(8)))) == 1
    assert await store.delete_many(["a", "b", "b", "c", "d"]) == 2


async def test_the_cluster_removes_an_expired_entry(store):
    await store.put("long", {}, ttl=3600)
    await store.put("short", {}, ttl=1e-6)
    await store.put_many(["many"], [{}], ttl=0.05)
    for _ in range(1000):
        if (keys := await store.keys()) == ["long"]:
            break
        await asyncio.sleep(0.05)
    assert keys == ["long"]
    assert 3000 < (await store.ttl("long"))[1] <= 3600
