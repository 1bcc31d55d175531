"""Connection URLs and lazy clients."""

from __future__ import annotations

import asyncio
import inspect
import logging
import traceback
from typing import Any

import pytest

import kvclient
import kvclient.sync
from kvclient.integrations._common import connect as connect_backend
from kvclient.lazy import LazyKv, LazyStore
from kvclient.net.addressing.addresses import Address
from kvclient.net.addressing.url import parse_url
from kvnode.server import messages as m

SECRET = "s3cr3t"


def test_a_url_has_hosts_with_a_default_port_a_store_and_options() -> None:
    url = parse_url("kvnode://:a%40b/c@db1,db2:7402,[::1]/my%2Fusers?consistency=strong&w=any&ttl=1.5&exactly_once=0")
    assert url.addresses == (Address("db1", 7401), Address("db2", 7402), Address("::1", 7401))
    assert url.store == "my/users"
    assert url.options == {"token": "a@b/c", "consistency": "strong", "w": "any", "ttl": 1.5, "exactly_once": False}
    assert "a@b" not in repr(url)


@pytest.mark.parametrize("option", ["timeout=3", "ttl=1h", "w=any", "cache_bytes_max=1MiB", "tracing=true"])
def test_a_store_that_is_appended_after_an_option_is_refused(option: str) -> None:
    with pytest.raises(kvclient.InvalidRequest, match="a store must come before the"):
        parse_url(f"kvnode://db?{option}/cache")


def test_a_url_can_set_every_option_of_connect() -> None:
    with pytest.raises(kvclient.InvalidRequest, match="unknown option") as refused:
        parse_url("kvnode://db?lazy=1")
    listed = str(refused.value).partition("the options are ")[2].partition(")")[0].split(", ")
    assert {*listed, "where", "lazy"} == set(inspect.signature(kvclient.connect).parameters)


@pytest.mark.parametrize(
    "template",
    [
        "redis://:{}@db", "kvnode:/:{}@db", ":{}@db:7401", "kvnode://{}@db", "kvnode://user:{}", "kvnode://:{}",
        "kvnode://:{}@", "kvnode://:a@{}@db", "kvnode://:{}@db:0", "kvnode://:{}@db/a/b", "kvnode://db?token=a&{}",
        "kvnode://db?token=a#{}", "kvnode://db?timeout={}", "kvnode://:{}@db?token=b", "kvnode://:{}@db",
        "kvnode://:{}@db?ca=missing.toml", "db?token={}",
    ],
)  # fmt: skip
@pytest.mark.parametrize("form", [str, str.encode, lambda text: [text], lambda text: [text.encode()]])
def test_no_error_reveals_the_token(template: str, form: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KVNODE_CA", raising=False)
    with pytest.raises(kvclient.KvError) as refused:
        kvclient.connect(form(template.format(SECRET)))
    assert SECRET not in "".join(traceback.format_exception(refused.value))


async def test_the_environment_names_the_cluster_and_arguments_override_it(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVNODE_URL", f"kvnode://{cluster.nodes[0].address}/users?consistency=strong&ttl=5")
    async with kvclient.connect(ttl="never") as kv:
        assert (kv.name, kv.session().name, kv.store("default").name) == ("users", "users", "default")
        assert (await kv.put("k", 1)).expires_at is None
    assert [request.name for request in cluster.requests(m.Mutate)] == [b"users\0k"]
    monkeypatch.delenv("KVNODE_URL")
    assert kvclient.connect()._seeds.addresses == (Address("127.0.0.1", 7401),)


@pytest.mark.parametrize(
    ("variable", "short", "whole"),
    [
        ("", "kvnode:///cache", "kvnode://127.0.0.1:7401/cache"),
        ("db1:1,db2:2", "kvnode:///cache?r=2", "kvnode://db1:1,db2:2/cache?r=2"),
        ("kvnode://:t@db/users?ca=a&r=2", "kvnode:///cache?r=3", "kvnode://:t@db/cache?ca=a&r=3"),
        ("kvnode://db/users?zone=east", "kvnode://?r=3", "kvnode://db/users?zone=east&r=3"),
        ("kvnode://db?ca=a&cert=c&key=k", "kvnode://:t@/cache", "kvnode://:t@db/cache?ca=a"),
        ("kvnode://:t@db?ca=a", "kvnode:///cache?cert=c&key=k", "kvnode://db/cache?ca=a&cert=c&key=k"),
    ],
)
def test_a_url_without_hosts_takes_the_rest_from_the_variable(
    variable: str, short: str, whole: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVNODE_URL", variable)
    assert parse_url(short) == parse_url(whole)


def test_a_url_with_hosts_takes_nothing_from_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVNODE_URL", "kvnode://:t@db/users?ca=a")
    url = parse_url("kvnode://other")
    assert (url.store, url.options) == ("", {})


@pytest.mark.parametrize("where", [None, "kvnode:///cache", "kvnode:///logins"])
def test_the_variable_itself_must_name_a_host(where: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVNODE_URL", "kvnode:///cache")
    with pytest.raises(kvclient.InvalidRequest, match="KVNODE_URL must name a host"):
        kvclient.connect(where)


def test_backends_share_a_client_for_a_url_without_hosts_only_while_the_variable_is_the_same(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KVNODE_URL", "kvnode://127.0.0.1:1")
    first = connect_backend("kvnode:///cache")
    assert connect_backend("kvnode:///cache") is first
    monkeypatch.setenv("KVNODE_URL", "kvnode://127.0.0.1:2")
    assert connect_backend("kvnode:///cache") is not first


async def test_a_lazy_client_connects_once_at_its_first_call(cluster: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "kvclient")
    kv = kvclient.connect(f"kvnode://{cluster.nodes[0].address}", lazy=True)
    users, session = kv.store("users", consistency="strong"), kv.session()
    await asyncio.sleep(0)
    assert not caplog.records
    with pytest.raises(kvclient.NotConnected, match="await kv"):
        _ = users.type
    async with kv:
        await asyncio.gather(users.put("a", 1), users.incr("b"), session.put("c", 1))
        assert sum(record.getMessage().startswith("connected to n1") for record in caplog.records) == 1
        assert ([item.key async for item in users.scan()], users.type) == (["a", "b"], "value")
        async with users.lock("l", ttl=5) as lease, users.keep_alive("alive", 1, 5):
            assert (lease.token, await users.exists("alive")) == (1, True)
        assert await kv.session(session.token).exists("c")
        assert (await kv.put("d", 1, operation_id=kv.new_operation_id())).value == 1
    with pytest.raises(kvclient.NotConnected, match="closed"):
        await users.get("a")


async def test_a_lazy_client_serves_one_event_loop_after_another(cluster: Any) -> None:
    kv = kvclient.connect(cluster.nodes[0].address, lazy=True)
    assert [(await asyncio.to_thread(asyncio.run, kv.incr("k"))).value for _ in range(2)] == [1, 2]
    await kv.close()


@pytest.mark.parametrize("is_sync", [False, True])
async def test_a_lazy_client_tries_again_after_it_failed_to_connect(cluster: Any, is_sync: bool) -> None:
    node = cluster.nodes[0]
    await node.stop()
    kv: Any = (kvclient.sync if is_sync else kvclient).connect(node.address, lazy=True, connect_timeout=0.05)
    store = kv.store("users")
    assert repr(store).endswith("Store('users')")

    async def call(method: Any, *arguments: Any) -> Any:
        return await (asyncio.to_thread(method, *arguments) if is_sync else method(*arguments))

    with pytest.raises(kvclient.NotConnected):
        await call(store.incr, "k")
    await node.start()
    for _ in range(100):  # a busy machine may need longer than `connect_timeout`
        try:
            await call(store.exists, "k")
            break
        except kvclient.NotConnected:
            continue
    assert (await call(store.incr, "k")).value == 1
    await call(kv.close)


async def test_no_thread_waits_for_the_first_connection_of_another(cluster: Any) -> None:
    node = cluster.nodes[0]
    await node.stop()
    with kvclient.sync.connect(node.address, lazy=True, connect_timeout=600) as kv:
        pending_incr = asyncio.ensure_future(asyncio.to_thread(kv.incr, "k"))
        for _ in range(2):
            with pytest.raises(kvclient.NotConnected, match="not connected to any node"):
                await asyncio.to_thread(kv.get, "k", timeout=0.05)
        assert not pending_incr.done()
        await node.start()
        assert (await pending_incr).value == 1


async def test_a_sync_client_that_fails_fast_before_it_has_connected_recovers(cluster: Any) -> None:
    node = cluster.nodes[0]
    await node.stop()
    with kvclient.sync.connect(node.address, lazy=True, connect_timeout=600, fail_fast_after=0.05) as kv:
        for _ in range(2):
            with pytest.raises(kvclient.NotConnected, match="fail_fast_after"):
                await asyncio.to_thread(kv.get, "k")
        await node.start()
        async with asyncio.timeout(60):
            while not await asyncio.to_thread(_is_connected, kv):
                await asyncio.sleep(0.01)
        assert (await asyncio.to_thread(kv.incr, "k")).value == 1


def _is_connected(kv: kvclient.sync.Kv) -> bool:
    return any(thread.connection.client for thread in kv._shared._threads.values())


def test_a_lazy_client_has_every_method() -> None:
    for real, lazy in ((kvclient.Store, LazyStore), (kvclient.Kv, LazyKv)):
        methods = {name for name, _ in inspect.getmembers(real, inspect.isfunction) if not name.startswith("_")}
        assert methods - set(dir(lazy)) <= {"new_operation_id"}
