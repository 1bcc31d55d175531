"""Subclasses of built-in types work as arguments, and an argument that cannot be sent fails only its own call."""

import asyncio
from dataclasses import dataclass, replace
from datetime import datetime

import pytest

import kvclient
from kvclient.testing import Simulator
from kvclient.wire import client_messages as m
from kvnode.config import StoreConfig, local


class Text(str):
    def __str__(self):
        return self  # as Django's SafeString does


class Number(float):
    pass


class Time(datetime):
    pass


@dataclass
class Reading:
    place: str
    value: float
    at: datetime


def test_subclasses_work_wherever_their_base_does():
    async def scenario(sim):
        async with kvclient.connect(Text(sim.address), zone=Text("a")) as kv:
            store, key, prefix = kv.store(Text("s"), timeout=Number(5)), Text("a/1"), Text("a/")
            item = await store.put(key, 1, ttl=Number(60), consistency=Text("strong"))
            item = await store.put(key, 2, etag=Text(item.etag))
            await store.transact({key: kvclient.Put(3, etag=Text(item.etag)), Text("b"): kvclient.Put(1)})
            assert [item.value async for item in store.scan(prefix, after=prefix, before=Text("b"))] == [3]
            assert (await anext(store.watch_prefix(prefix)))[0] == key
            assert "s" in (await kv.usage(Text("s")))["stores"]
            assert await store.count(prefix) == await store.delete_prefix(prefix) == 1
            await kv.store("tags").add(key, Text("x"))
            assert list((await kv.store("tags").get(key)).value) == ["x"]
            reading = Reading(Text("x"), Number(1.5), Time(2024, 1, 1))
            assert (await kv.store("typed", model=Reading).put(key, reading)).value == reading

    config = replace(local(1), partitions=4)
    Simulator(replace(config, stores={**config.stores, "tags": StoreConfig("tags", type="set")}))(scenario, seeds=1)


@pytest.mark.parametrize("argument", [object(), 2**64, "\ud800"], ids=["type", "size", "surrogate"])
async def test_a_request_that_cannot_be_encoded_leaves_the_others_of_its_frame(kv, argument):
    link = kv._pool.links["n1"]
    requests = [m.Get(0, b"default\0k", 0, r, 5000, 0) for r in (1, 1, argument, 1)]
    replies = await asyncio.gather(*(link.send_request(request, link.loop.time() + 30) for request in requests))
    assert [type(reply) for reply in replies] == [m.ItemReply, m.ItemReply, m.Failed, m.ItemReply]
    assert replies[2].code == kvclient.InvalidRequest.code
