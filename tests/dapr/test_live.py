"""The live page on real clusters (S15), over HTTP. `test_live_in_a_browser` tests the page itself."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from support.gateways import make_settings
from support.live_pages import caller, proxied, read_state
from support.real_clusters import RealCluster

import kvclient
import kvclient.sync
from kvnode import config as configuration
from kvnode.config.security import Rule, SecurityConfig, UserConfig
from kvnode.dapr import gateway as process
from kvnode.dapr.settings import Bounds, DaprStore, GatewaySettings
from kvnode.local import daemon, plan, statefile
from kvnode.tools.cli.dashboard import DashboardBackend

ADMIN = UserConfig(may=(Rule("admin"),))


@pytest.fixture(scope="module")
def playground(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    with proxied(tmp_path_factory.mktemp("live"), 3) as running:
        yield running


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path"),
    [
        *(("GET", path) for path in ("/", "/live/events", "/live/explain", "/live/stores", "/live/keys", "/live/key")),
        *(("GET", path) for path in ("/live/top", "/live/download", "/live/versions")),
        ("POST", "/live/get"),
        ("PUT", "/live/key"),
        ("DELETE", "/live/key"),
        ("POST", "/live/faults/heal"),
    ],
)
def test_nothing_is_served_without_the_token_or_to_other_sites(playground: RealCluster, method: str, path: str) -> None:
    with caller(playground) as http:
        assert http.request(method, path, headers={"dapr-api-token": "guess"}).status_code == 401
        assert http.request(method, path, headers={"origin": "https://evil.example"}).status_code == 403


@pytest.mark.parametrize(
    ("method", "path", "status", "words"),
    [
        ("GET", "explain?store=secret&key=k", 400, "secret is not found"),
        ("GET", "explain?store=default&key=other||k", 400, "||"),
        ("GET", "explain?store=default", 400, "required"),
        ("GET", "keys?store=secret", 400, "secret is not found"),
        ("GET", "keys?store=default&token=*", 400, "invalid page_token"),
        ("GET", "key?store=default&key=other||k", 400, "||"),
        ("GET", "download?store=secret&key=k", 400, "secret is not found"),
        ("GET", "download?store=default&key=other||k", 400, "||"),
        ("GET", "download?store=default&key=absent", 404, "has this key"),
        ("GET", "versions?store=default&key=other||k", 400, "||"),
        ("POST", "get?store=default&key=other||k&at=n1", 400, "||"),
        ("POST", "get?store=default&key=k&at=n9", 400, "not a replica"),
        ("POST", "get?store=default&key=k&r=many", 400, "number of replicas"),
        ("DELETE", "key?store=default&key=k", 400, "needs the key's ETag"),
        ("DELETE", "key?store=default&key=k&etag=old", 409, "no longer exists"),
        ("PUT", "key?store=default&key=k&kind=text", 400, "needs the key's ETag"),
        ("PUT", "key?store=default&key=k&etag=old&kind=json", 400, "not valid JSON"),
        ("PUT", "key?store=default&key=k&etag=old&kind=text&ttl=soon", 400, "number of seconds"),
        ("PUT", "key?store=default&key=k&etag=old&kind=text&ttl=nan", 400, "ttl"),
        ("PUT", "key?store=counters&key=k&etag=old&kind=json", 400, "with a client"),
        ("GET", "faults/kill?node=n1", 404, ""),  # A GET must have no side effects.
        ("POST", "faults/down?node=n1", 400, "unknown fault 'down'"),
        ("POST", "faults/kill?node=gateway", 400, "the nodes are n1, n2, n3"),
    ],
)
@pytest.mark.slow
def test_invalid_requests_are_rejected(
    playground: RealCluster, method: str, path: str, status: int, words: str
) -> None:
    with caller(playground) as http:
        response = http.request(method, f"/live/{path}")
    assert response.status_code == status
    assert words in response.json()["message"]


@pytest.mark.slow
async def test_folders_are_listed_once_across_pages(playground: RealCluster) -> None:
    """The long folder is too long for a cursor behind it, and the hidden one has only another application's keys."""
    long = "t/l" + "o" * 1013 + "/"
    folders = [*(f"t/{number:02}{'/:'[number % 2]}" for number in range(19)), long, "t/z/"]
    names = ["t/", "t/m", "t/hidden/||k", *(folder + name for folder in folders for name in ("", "a", "b"))]
    async with kvclient.connect(playground.addresses) as kv:
        await kv.put_many({f"app||{name}": 1 for name in names}, w=3)
    query, pages = {"store": "default", "prefix": "t/", "folders": "true", "token": ""}, []
    with caller(playground) as http:
        while query["token"] or not pages:
            page = http.get("/live/keys", params=query).json()
            pages.append([row.get("folder") or (row["key"],) for row in page["keys"]])
            query["token"] = page["token"]
    assert pages == [[("t/",), *folders[:19]], [long, ("t/m",), "t/z/"]]


@pytest.mark.parametrize("is_admin", [True, False])
@pytest.mark.slow
def test_the_page_has_the_permissions_of_the_gateways_user(tmp_path: Path, is_admin: bool) -> None:
    limited = UserConfig(may=(Rule("write", "default", "app||a"), Rule("read", "default", "app||r")))
    users = {"admin": ADMIN, "gateway": ADMIN if is_admin else limited}
    with proxied(tmp_path, 1, security=SecurityConfig("users"), users=users) as cluster, caller(cluster) as http:
        assert read_state(http)["has_faults"] is is_admin
        admin = dict(zip(("cert", "key"), cluster.config.pair("admin"), strict=True), ca=cluster.config.ca)
        with kvclient.sync.connect(cluster.addresses, **admin) as kv:
            assert kv.status()["n1"]["refusals"]["denied"] == 0, "opening the page must not cause errors"
            kv.put_many({"app||a": 1, "app||r": 2}, consistency="strong")
        assert http.get("/live/explain?store=default&key=a").status_code == 200
        clients = http.get("/live/top").json()["clients"]
        assert {row["user"] for row in clients} == ({"admin", "gateway"} if is_admin else {"gateway"})
        assert "kvnode gateway" in {row["program"] for row in clients}
        assert {row["key"] for row in clients} <= {"a", "r", "", None}, "keys must have the page's names"
        assert http.get("/live/explain?store=default&key=b").status_code == (200 if is_admin else 403)
        for method, path in (("GET", "download"), ("GET", "versions"), ("POST", "get")):
            assert (http.request(method, f"/live/{path}?store=default&key=b&at=n1").status_code == 403) is not is_admin
        assert http.get("/live/keys?store=default&prefix=a").status_code == 200
        assert http.get("/live/keys?store=default").status_code == (200 if is_admin else 403)
        assert http.delete("/live/key?store=default&key=b&etag=old").status_code == (409 if is_admin else 403)
        may_create = [http.get(f"/live/keys?store=default&prefix={name}").json()["may_create"] for name in "ar"]
        assert may_create == [True, is_admin]
        items = [http.get(f"/live/key?store=default&key={name}").json() for name in "ar"]
        assert [(not item["read_only"], item["may_delete"]) for item in items] == [(True, True), (is_admin, is_admin)]
        assert http.post("/live/faults/kill?node=n1").status_code == (204 if is_admin else 403)
        assert read_state(http)["nodes"][0]["state"] == ("down" if is_admin else "serving")
        # Also when no node is left to check the permission.
        assert http.post("/live/faults/heal").status_code == (204 if is_admin else 403)


@pytest.mark.slow
async def test_faults_need_proxies_and_a_local_gateway(real_cluster: RealCluster, playground: RealCluster) -> None:
    public = replace(playground.config, gateway=replace(playground.config.gateway, host="192.0.2.1"))
    for config in (real_cluster.config, public):
        async with kvclient.connect(config.nodes[0].address) as kv:
            assert not (await DashboardBackend(config).describe(kv, list((await kv.status()).values()), {}))[
                "has_faults"
            ]
            with pytest.raises(kvclient.AccessDenied, match="--proxied"):
                await DashboardBackend(config).inject_fault(kv, "resume", "n1")


@pytest.mark.parametrize("padding", [0, 16 << 20], ids=["read", "more-than-sockets-hold"])
@pytest.mark.slow
async def test_streams_are_limited_and_do_not_delay_a_drain(
    real_cluster: RealCluster, settings: GatewaySettings, caplog: pytest.LogCaptureFixture, padding: int
) -> None:
    stores = {"s" + "s" * padding: settings.stores["statestore"]}  # Every state event contains the store names.
    settings = replace(settings, stores=stores, bounds=Bounds(live_pages_max=1))
    stopped, served = asyncio.Event(), asyncio.Queue[str]()
    async with asyncio.TaskGroup() as group, httpx.AsyncClient(timeout=30) as http:
        console = DashboardBackend(real_cluster.config)
        group.create_task(process.serve(settings, stopped, lambda at, _: served.put_nowait(at), console))
        url = httpx.URL(f"http://{await served.get()}/live/events")
        reader, writer = await asyncio.open_connection(url.host, url.port)
        writer.write(b"GET /live/events HTTP/1.1\r\nhost: localhost\r\n\r\n")
        await reader.readuntil(b"event: state")
        assert "live_pages_max" in (await http.get(url)).json()["message"]
        stopped.set()
    writer.close()
    assert "timeout graceful shutdown exceeded" not in caplog.text


async def test_only_the_gateway_of_up_shows_every_store_and_edits_only_text(
    real_cluster: RealCluster, settings: GatewaySettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {
        "lock-tokens": 1,
        "binary": b"\xff\0",
        "large": b"x" * 300_000,
        "lines": b"a\r\nb",
        "mixed lines": b"a\r\nb\n",
        "other||text": "é".encode(),
    }
    settings = replace(settings, stores={"default": DaprStore("default", "default")})
    stopped, served = asyncio.Event(), asyncio.Queue[str]()
    async with asyncio.TaskGroup() as group, kvclient.connect(real_cluster.addresses) as kv:
        await kv.store("undeclared").put_many(values, consistency="strong")
        console = DashboardBackend(real_cluster.config)
        assert not console.is_open
        supervisor = statefile.load(real_cluster.config.data_dir)
        assert supervisor is not None
        monkeypatch.setattr(os, "getppid", lambda: supervisor.pid)
        group.create_task(process.serve(settings, stopped, lambda at, _: served.put_nowait(at), console))
        async with httpx.AsyncClient(base_url=f"http://{await served.get()}/live", timeout=30) as http:
            stores = (await http.get("/stores")).json()
            shown = [(await http.get("/key", params={"store": "undeclared", "key": key})).json() for key in values]
            for value in (1, 2):
                await kv.store("siblings").put("several", value, beside=True)
            several = (await http.get("/key", params={"store": "siblings", "key": "several"})).json()
            assert "the latest of 2 siblings" in several["read_only"]
            assert not several["may_delete"]
            counter = {"store": "undeclared", "key": "lock-tokens", "etag": shown[0]["etag"], "kind": "json"}
            for method in ("DELETE", "PUT"):
                refused = await http.request(method, "/key", params=counter, content=b"0")
                assert refused.status_code == 400
                assert "fencing tokens" in refused.text
            http.headers["X-Forwarded-For"] = "192.0.2.1"
            assert (await http.get("/stores")).json() == ["default"]
            for path in ("/keys", "/key", "/explain"):
                assert (await http.get(path, params={"store": "undeclared", "key": "lines"})).status_code == 400
        stopped.set()
    assert {"default", "undeclared"} <= set(stores)
    assert [(item["kind"], item["value"][:5], not item["read_only"]) for item in shown] == [
        ("json", "1", False),
        ("bytes", "ff 00", False),
        ("text", "xxxxx", False),
        ("text", "a\r\nb", True),
        ("text", "a\r\nb\n", False),
        ("text", "é", True),
    ]


@pytest.mark.parametrize(
    ("shown_as", "direct", "through_proxy"),
    [("default", ["default", "users"], ["default"]), ("renamed", ["renamed"], ["renamed"])],
)
@pytest.mark.slow
async def test_a_full_store_is_named_only_to_viewers_that_may_see_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shown_as: str, direct: list[str], through_proxy: list[str]
) -> None:
    def full_stores(url: str, **headers: str) -> list[str]:
        with httpx.Client(base_url=url, headers=headers, timeout=30) as http:
            states = (read_state(http) for _ in range(30))  # a poll that times out has no budgets
            state = next((state for state in states if state["nodes"][0]["state"] == "serving"), None)
        assert state is not None
        (quorums,) = state["quorums"]
        assert quorums.startswith("N=1, W=1, R=1" if shown_as == "default" else "store 'renamed': N=1")
        return re.findall(r"store '(\w+)' is full", "\n".join(state["problems"]))

    stores = {name: configuration.StoreConfig(name, 1, bytes_max=10_000) for name in ("default", "users")}
    cluster = RealCluster(replace(plan.on_free_ports(configuration.local(1, tmp_path / "cluster")), stores=stores))
    with daemon.cluster(cluster.config) as supervisor:
        settings = make_settings(cluster, stores={shown_as: DaprStore(shown_as, "default")})
        stopped, served = asyncio.Event(), asyncio.Queue[str]()
        async with asyncio.TaskGroup() as group, kvclient.connect(cluster.addresses) as kv:
            for store in stores:
                with suppress(kvclient.StoreFull):
                    for number in range(1000):
                        await kv.store(store).put(f"k{number}", bytes(1000), consistency="strong")
            monkeypatch.setattr(os, "getppid", lambda: supervisor.pid)
            console = DashboardBackend(cluster.config)
            group.create_task(process.serve(settings, stopped, lambda at, _: served.put_nowait(at), console))
            url = f"http://{await served.get()}"
            named = await asyncio.gather(
                asyncio.to_thread(full_stores, url), asyncio.to_thread(full_stores, url, via="1.1 proxy")
            )
            stopped.set()
    assert named == [direct, through_proxy]
