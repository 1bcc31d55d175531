"""Dapr's lock and configuration APIs, over HTTP and with Dapr's Python SDK, against a real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import queue
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import httpx
import pytest
from dapr.clients import DaprClient
from dapr.clients.grpc._response import UnlockResponseStatus
from dapr.proto import api_service_v1, api_v1
from support.gateways import STORES, Gateway, Http, code, make_settings, run_gateway, run_gateway_process
from support.real_clusters import RealCluster, run_cluster

import kvclient
import kvclient.sync
from kvnode.config.security import Rule, UserConfig
from kvnode.dapr import configuration, locks
from kvnode.dapr.errors import Kind, StateError
from kvnode.dapr.settings import DaprStore
from kvnode.dapr.state import StateStore
from kvnode.server.security.authentication import hash_token

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("no_logged_errors"),
    pytest.mark.filterwarnings("ignore:The Distributed Lock API"),
]
WAIT_S = 60


@contextlib.contextmanager
def sdk(gateway: Gateway) -> Iterator[DaprClient]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DAPR_HTTP_PORT", gateway.address.rpartition(":")[2])
        patch.setenv("DAPR_GRPC_PORT", gateway.grpc_address.rpartition(":")[2])
        with DaprClient() as client:
            yield client


@contextlib.contextmanager
def subscribed(gateway: Gateway, store: str, *keys: str) -> Iterator[Any]:
    """Yield the stream of a subscription. Unlike the SDK's helper, it has no time limit of five seconds."""
    with grpc.insecure_channel(gateway.grpc_address) as channel:
        request = api_v1.SubscribeConfigurationRequest(store_name=store, keys=keys)
        yield api_service_v1.DaprStub(channel).SubscribeConfiguration(request, timeout=3 * WAIT_S)


def change(stream: Any) -> dict[str, str]:
    return {key: item.value for key, item in next(stream).items.items()}


def lock(http: Http, resource: str, owner: str = "a", expiry: Any = 600, store: str = "statestore") -> httpx.Response:
    body = {"resourceId": resource, "lockOwner": owner, "expiryInSeconds": expiry}
    return http.post(f"/v1.0-alpha1/lock/{store}", json=body)


def unlock(http: Http, resource: str, owner: str = "a", store: str = "statestore") -> int:
    return http.post(f"/v1.0-alpha1/unlock/{store}", json={"resource_id": resource, "lock_owner": owner}).json()[
        "status"
    ]


@pytest.fixture(scope="module")
def kv(real_cluster: RealCluster) -> Iterator[kvclient.sync.Kv]:
    with kvclient.sync.connect(real_cluster.addresses, consistency="strong", timeout=30) as client:
        yield client


# -- locks


def test_http_grpc_and_python_share_a_lock_and_its_tokens(
    gateway: Gateway, http: Http, kv: kvclient.sync.Kv, key: str
) -> None:
    """R81."""
    first = lock(http, key, store="strong")
    assert first.json() == {"success": True}
    assert lock(http, key, store="strong").json() == {"success": False}
    assert http.save({"key": key, "value": 1}, store="strong").status_code == 204
    with pytest.raises(kvclient.LockNotAcquired), kv.lock(f"lock||strong||{key}", ttl=600, wait=0):
        pass
    assert [unlock(http, key, owner, "strong") for owner in "baa"] == [2, 0, 1]
    with sdk(gateway) as client:
        with kv.lock(f"lock||strong||{key}", ttl=600, value="a") as lease:
            assert not client.try_lock("strong", key, "a", 600).success
            assert client.unlock("strong", key, "a").status is UnlockResponseStatus.lock_belongs_to_others
        with client.try_lock("strong", key, "a", 600) as last:
            assert int(first.headers["fencing-token"]) < lease.token < int(last.headers["fencing-token"][0])
    assert unlock(http, key, store="strong") == 1


def test_a_python_waiter_gets_a_lock_that_has_expired(http: Http, kv: kvclient.sync.Kv, key: str) -> None:
    token = int(lock(http, key, expiry=2).headers["fencing-token"])
    with kv.lock(f"lock||{key}", ttl=600, wait=WAIT_S) as lease:
        assert lease.token > token
        assert unlock(http, key) == 2


async def test_a_claim_that_is_lost_before_it_has_a_token_does_not_acquire_the_lock(
    real_cluster: RealCluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with kvclient.connect(real_cluster.addresses) as client:
        store, add = StateStore(client, STORES["statestore"]), client.add

        class Overtaken:
            """A store in which another owner replaces the claim while its token is drawn."""

            def __getattr__(self, name: str) -> Any:
                return getattr(client, name)

            async def add(self, *arguments: Any, **options: Any) -> kvclient.Item:
                await client.delete(f"lock||{key}", consistency="strong")
                assert await locks.try_lock(StateStore(client, STORES["statestore"]), key, "b", 600)
                return await add(*arguments, **options)

        monkeypatch.setattr(store, "_store", Overtaken())
        with pytest.raises(StateError, match="the lock is not held"):
            await locks.try_lock(store, key, "a", 600)
        assert await locks.unlock(store, key, "b") is locks.Unlocked.SUCCESS


def test_an_invalid_lock_request_is_rejected(http: Http, kv: kvclient.sync.Kv, key: str) -> None:
    responses = [lock(http, ""), lock(http, key, ""), lock(http, f"strong||{key}"), lock(http, "a\x1flock-queue")]
    responses += [lock(http, key, expiry=expiry) for expiry in (0, -1, None, 1.5, 2**31)]
    responses += [http.post("/v1.0-alpha1/lock/statestore", content=body) for body in (b"", b"[1]", b"1", b"\xff")]
    assert {code(response) for response in responses} == {(400, "ERR_MALFORMED_REQUEST")}
    assert code(lock(http, key, store="other")) == (400, "ERR_LOCK_STORE_NOT_FOUND")
    kv.put(f"lock||{key}", "data")
    assert "holds data" in lock(http, key).json()["message"]


# -- configuration


def test_configuration_is_the_text_of_the_callers_own_state(new_gateway: Any, kv: kvclient.sync.Kv, key: str) -> None:
    values = {"text": "blue", "json": {"a": 1}, "bytes": "é".encode(), "binary": b"\xff", "other||hidden": 1}
    kv.put_many({f"{key}||{name}": value for name, value in values.items()})
    expected = {"text": "blue", "json": '{"a":1}', "bytes": "é", "binary": "/w=="}
    with new_gateway(stores={"c": DaprStore("c", "default", f"{key}||")}) as gateway, Http(gateway) as http:
        items = http.get("/v1.0/configuration/c").json()
        assert {name: item["value"] for name, item in items.items()} == expected
        assert items["binary"]["metadata"] == {"encoding": "base64"}
        assert items["text"]["version"] == kv.get(f"{key}||text").etag
        assert list(http.get("/v1.0/configuration/c?key=text&key=none&key=json").json()) == ["text", "json"]
        assert http.get("/v1.0/configuration/c?key=none").status_code == 204
        assert http.get("/v1.0/configuration/c?key=other||hidden").status_code == 400
        assert code(http.get("/v1.0/configuration/default")) == (400, "ERR_CONFIGURATION_STORE_NOT_FOUND")
        with sdk(gateway) as client:
            assert {name: item.value for name, item in client.get_configuration("c", []).items.items()} == expected


@pytest.mark.parametrize("keys", [(), ("a", "b")])
def test_a_subscription_reports_changes_until_it_ends(
    new_gateway: Any, kv: kvclient.sync.Kv, key: str, keys: tuple[str, ...]
) -> None:
    kv.put(f"{key}||a", "old")
    with (
        new_gateway(stores={"c": DaprStore("c", "default", f"{key}||")}) as gateway,
        subscribed(gateway, "c", *keys) as stream,
        sdk(gateway) as client,
    ):
        first = next(stream)
        assert not first.items
        kv.put(f"{key}||other||b", "hidden")
        kv.put(f"{key}||b", "new")
        assert change(stream) == {"b": "new"}
        kv.delete(f"{key}||a")
        assert change(stream) == {"a": ""}
        assert client.unsubscribe_configuration("c", first.id)
        assert list(stream) == []
        assert not client.unsubscribe_configuration("c", first.id)


def test_subscriptions_are_bounded_and_fail_at_shutdown(new_gateway: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(configuration, "SUBSCRIPTIONS_MAX", 1)
    with contextlib.ExitStack() as streams:
        with new_gateway() as gateway:
            stream = streams.enter_context(subscribed(gateway, "strong", "a"))
            next(stream)
            with subscribed(gateway, "strong", "a") as second, pytest.raises(grpc.RpcError, match="overloaded"):
                next(second)
        with pytest.raises(grpc.RpcError, match="shutting down"):
            next(stream)


# -- permissions and failures


@pytest.mark.parametrize("keys", [[], ["a"]])
async def test_an_announced_subscription_continues_after_its_watch_has_failed(
    real_cluster: RealCluster, key: str, keys: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, subscriptions = asyncio.Queue[Any](), configuration.Subscriptions()
    steps = iter([None, kvclient.QuorumUnreachable("an outage")])

    class Failing:
        """A watch that raises once, after its first result."""

        def __init__(self, watch: Any) -> None:
            self._watch, self.aclose = watch, watch.aclose

        def __aiter__(self) -> Failing:
            return self

        async def __anext__(self) -> Any:
            if error := next(steps, None):
                await client.put(f"{key}||a", "changed", consistency="strong")
                raise error
            return await anext(self._watch)

    async with kvclient.connect(real_cluster.addresses) as client, asyncio.timeout(WAIT_S):
        store = StateStore(client, DaprStore("c", "default", f"{key}||"))
        watches = SimpleNamespace(
            watch=lambda name: Failing(client.watch(name)), watch_prefix=lambda name: Failing(client.watch_prefix(name))
        )
        monkeypatch.setattr(store, "_store", watches)
        serving = asyncio.create_task(subscriptions.serve(store, keys, lambda *message: sent.put(message)))
        identifier, _ = await sent.get()
        assert (await sent.get())[1]["a"].value == "changed"
        assert subscriptions.end("c", identifier)
        await serving


async def test_the_permissions_of_the_gateways_user_apply(tmp_path: Path) -> None:
    rules = (
        Rule("write", "default", "app||"),
        Rule("write", "default", "lock||app||"),
        Rule("read", "default", "seen||"),
    )
    users = {"admin": UserConfig(may=(Rule("admin"),)), "app": UserConfig((hash_token("secret"),), rules)}

    async def send(*_: object) -> None:
        pytest.fail("a subscription without permission was announced")

    with run_cluster(tmp_path / "cluster", nodes=1, users=users) as cluster:
        async with kvclient.connect(cluster.addresses, token="secret", ca=cluster.config.ca) as client:
            own, seen, hidden = (StateStore(client, DaprStore("s", "default", f"{a}||")) for a in ("app", "seen", "no"))
            assert await locks.try_lock(own, "k", "a", 600)
            assert await configuration.get(seen, [], None, lambda *_: None) == {}
            calls = [locks.try_lock(seen, "k", "a", 600), locks.unlock(seen, "k", "a")]
            for keys in ([], ["k"]):
                calls.append(configuration.get(hidden, keys, None, lambda *_: None))
                calls.append(configuration.Subscriptions().serve(hidden, keys, send))
            assert [error.kind for error in await asyncio.gather(*calls, return_exceptions=True)] == [Kind.DENIED] * 6


def test_locks_and_subscriptions_outlive_a_gateway_and_nodes(cluster: RealCluster) -> None:
    settings, changes = make_settings(cluster), queue.Queue[str]()
    with run_gateway_process(settings) as killed, sdk(killed) as client:
        token = int(client.try_lock("strong", "job", "a", 600).headers["fencing-token"][0])
    with (
        run_gateway(settings) as gateway,
        sdk(gateway) as client,
        subscribed(gateway, "strong") as every_key,
        subscribed(gateway, "strong", "mode") as one_key,
    ):
        assert change(every_key) == change(one_key) == {}
        client.subscribe_configuration("strong", ["mode"], lambda _, sent: changes.put(sent.items["mode"].value))
        first, second, _ = (node.id for node in cluster.config.nodes)
        cluster.control("kill", first)
        assert not client.try_lock("strong", "job", "b", 600).success
        assert client.unlock("strong", "job", "a").status is UnlockResponseStatus.success
        assert int(client.try_lock("strong", "job", "b", 600).headers["fencing-token"][0]) > token
        cluster.control("kill", second)
        with Http(gateway) as http:
            assert lock(http, "other", store="strong").status_code in (503, 504)
            assert code(http.get("/v1.0/configuration/strong?key=mode")) == (503, "ERR_CONFIGURATION_GET")
        cluster.control("restart", first)
        with kvclient.sync.connect(cluster.addresses, consistency="strong") as kv, kv.lock("ready", ttl=60):
            kv.put("strong||mode", "back")
        assert change(every_key) == change(one_key) == {"mode": "back"}
        assert changes.get(timeout=WAIT_S) == "back"
