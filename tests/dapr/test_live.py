"""The live page on real clusters (S15): over HTTP, and in headless Chromium if it and Playwright are installed."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import httpx
import pytest
from support.gateways import make_settings
from support.real_clusters import RealCluster

import kvclient
import kvclient.sync
from kvnode import config as configuration
from kvnode.config.security import Rule, SecurityConfig, UserConfig
from kvnode.dapr import gateway as process
from kvnode.dapr.settings import Bounds, DaprStore, GatewaySettings
from kvnode.local import daemon, plan, statefile
from kvnode.tools.cli.dashboard import DashboardBackend
from kvnode.util.sanitize import sanitize_line

with suppress(ImportError):  # The `page` fixture skips the tests that need Playwright.
    from playwright.async_api import Page, async_playwright, expect

TOKEN = "sesame"
MARKUP = "<img src=x onerror=alert(1)>"
ANY_TEXT = re.compile(".")
ADMIN = UserConfig(may=(Rule("admin"),))
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)


@contextmanager
def proxied(directory: Path, nodes: int, *options: str, **changes: Any) -> Iterator[RealCluster]:
    config = plan.on_free_ports(configuration.local(nodes, directory / "cluster"))
    config = replace(config, gateway=replace(config.gateway, app_id="app"), **changes)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DAPR_API_TOKEN", TOKEN)
        with daemon.cluster(config, "--proxied", *options, with_gateway=True):
            patch.undo()
            yield RealCluster(config)


@pytest.fixture(scope="module")
def playground(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    with proxied(tmp_path_factory.mktemp("live"), 3) as running:
        yield running


def caller(cluster: RealCluster) -> httpx.Client:
    return httpx.Client(base_url=cluster.config.gateway.url, headers={"dapr-api-token": TOKEN}, timeout=30)


def read_state(http: httpx.Client) -> Any:
    with http.stream("GET", "/live/events") as stream:
        _history, state = islice((line for line in stream.iter_lines() if line.startswith("data:")), 2)
        return json.loads(state.removeprefix("data:"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path"),
    [
        *(("GET", path) for path in ("/", "/live/events", "/live/explain", "/live/stores", "/live/keys", "/live/key")),
        ("GET", "/live/top"),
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
        ("bytes", "61 0d", False),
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


# -- in a browser


@pytest.fixture
async def page(playground: RealCluster) -> AsyncIterator[Page]:
    """The live page, open in Chromium. The test fails if the page throws an error or contacts another host."""
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed")
    pytest.importorskip("playwright.async_api", reason="Playwright is not installed (see .ci/requirements.lock)")
    url, wrong = playground.config.gateway.url, list[object]()
    expect.set_options(timeout=60_000)
    async with async_playwright() as playwright, await playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = await browser.new_page(http_credentials={"username": "anybody", "password": TOKEN})
        page.on("pageerror", lambda error: wrong.append(error))
        page.on("request", lambda request: None if request.url.startswith(url) else wrong.append(request))
        await page.goto(url)
        await expect(page.locator("#headline")).to_have_text("Healthy")
        yield page
    assert wrong == []


@pytest.mark.extras
async def test_a_hot_key_links_to_its_replicas_and_markup_is_escaped(page: Page, playground: RealCluster) -> None:
    key = MARKUP + "k" * 200
    hot = page.locator("#hot button", has_text="k" * 200)  # the keys of earlier tests may still be listed
    async with kvclient.connect(playground.addresses) as kv, asyncio.timeout(60):
        await kv.put(f"app||{key}", MARKUP, consistency="strong")
        while not (await hot.count() and await page.locator("#p99 polyline").count()):
            await asyncio.gather(
                *(kv.get(name) for name in [f"app||{key}"] * 50 + ["other||k"] * 99), asyncio.sleep(0.1)
            )
    await hot.press("Enter")
    await expect(hot.locator("bdi").first).to_have_text(key)
    await expect(page.locator("#hot")).not_to_contain_text("other")
    await expect(page.locator("#usage tr", has_text="default").locator("td").nth(1)).to_have_text(re.compile("^[1-9]"))
    await expect(page.locator("#copies table")).to_contain_text(MARKUP[:20])
    await expect(page.locator("img")).to_have_count(0)
    for width in (400, 800, 1600):
        await page.set_viewport_size({"width": width, "height": 900})
        await page.evaluate("new Promise(requestAnimationFrame)")
        assert await page.evaluate("document.documentElement.scrollWidth") <= width


@pytest.mark.extras
async def test_keys_can_be_found_edited_and_deleted_by_their_etags(page: Page, playground: RealCluster) -> None:
    rows, note, value = page.locator("#keys tbody tr"), page.locator("#key-note"), page.locator("#value")
    async with kvclient.connect(playground.addresses, consistency="strong") as kv:
        await kv.put_many({f"app||page:{number:02}": number for number in range(21)} | {"other||page:": 0})
        name = f"app||page:{MARKUP}"
        first = await kv.put(name, MARKUP, ttl=1000)
        await page.get_by_label("Prefix or key").fill("page:")
        await page.get_by_label("Prefix or key").press("Enter")
        await expect(rows.last.locator("button")).to_have_text("19")
        await page.get_by_role("button", name="Next").click()
        await expect(rows.locator("button")).to_have_text(["20", MARKUP])
        await expect(rows.last.locator("td")).to_have_text([MARKUP, f'"{MARKUP}"', "16 min", ANY_TEXT])
        await expect(rows.last.locator(".etag")).to_have_attribute("title", first.etag)
        await rows.last.locator("button").press("Enter")
        await expect(value).to_have_value(f'"{MARKUP}"')
        await expect(page.locator("img")).to_have_count(0)

        async def save(text: str, expected: str) -> None:
            await value.fill(text)
            await page.get_by_role("button", name="Save").click()
            await expect(note).to_contain_text(expected)

        await save("{oops", "not valid JSON")
        await save("[1]", "Saved")
        saved = await kv.get(name)
        assert (saved.value, saved.expires_at) == ([1], first.expires_at)
        await expect(page.locator("#ttl")).to_have_value(ANY_TEXT)
        await kv.put(name, "concurrent")
        await save("[2]", "has changed")
        await expect(value).to_have_value("[2]")
        await page.get_by_role("button", name="Reload").click()
        await expect(value).to_have_value('"concurrent"')
        page.once("dialog", lambda dialog: asyncio.ensure_future(dialog.accept()))
        async with page.expect_event("dialog") as asked:
            await page.get_by_role("button", name="Delete").click()
        assert re.search(r"of the cluster \S+ at \S+:\d+\?$", (await asked.value).message)
        await expect(rows).to_have_count(1)
        assert await kv.get(name) is None


@pytest.mark.extras
async def test_a_key_can_be_created_in_a_folder_and_opened_by_its_link(page: Page, playground: RealCluster) -> None:
    note, value, rows = page.locator("#key-note"), page.locator("#value"), page.locator("#keys tbody button")
    key, stored = "0/a:b &#%\u202e", '{"n":12345678901234567890,"s":" {a, \\"b\\": 1} ","e":[],"f":[1.0]}'

    async def create(text: str, expected: str) -> None:
        await page.get_by_role("button", name="New key").click()
        await page.get_by_label("Name").fill(key)
        await value.fill(text)
        await page.get_by_role("button", name="Create").click()
        await expect(note).to_contain_text(expected)

    await create("[1 2]", "not valid JSON")
    await create(stored.replace(',"', ',\n "'), "Created")
    link = await page.get_by_role("link", name="Link").evaluate("link => link.href")
    await create("0", "already exists")
    async with kvclient.connect(playground.addresses, consistency="strong") as kv:
        assert (await kv.get(f"app||{key}")).raw == stored.encode()
        await kv.put(f"app||{key}", kvclient.RawJson(stored), w=3)  # the list may read any replica
    await page.get_by_label("Folders").uncheck()
    await expect(rows.first).to_have_text(sanitize_line(key))
    await page.get_by_label("Folders").check()
    for folder in ("0/", "a:"):
        await page.get_by_role("button", name=folder, exact=True).click()
    await expect(rows).to_have_text(["b &#%\\u202e"])
    await page.go_back()
    await expect(rows).to_have_text(["a:"])

    await page.goto("about:blank")
    await page.goto(link)
    await expect(page.locator("#open-key > bdi")).to_have_text(sanitize_line(key))
    await expect(value).to_have_value(json.dumps(json.loads(stored), indent=2))
    await page.get_by_label("Formatted").uncheck()
    await expect(value).to_have_value(stored)
    await page.route("**/live/key?*", lambda route: route.abort())
    await page.get_by_role("button", name="Save").click()
    await expect(note).to_contain_text("may or may not have been made")

    denied = {
        "key": "k",
        "preview": "1",
        "ttl_s": None,
        "etag": "e",
        "value": "1",
        "kind": "json",
        "bytes": 1,
        "read_only": "No.",
        "may_delete": False,
    }
    await page.route("**/live/key?*", lambda route: route.fulfill(json=denied))
    await page.get_by_role("button", name="Reload").click()
    await expect(page.locator("#editor button:visible")).to_have_text(["Reload"])

    characters = "".join(map(chr, (*range(0x2100), 0xFEFF, 0x1F600)))
    escape = "async (text) => (await import('/live/common.js')).escaped(text)"
    assert await page.evaluate(escape, characters) == sanitize_line(characters)


@pytest.mark.extras
async def test_spaces_are_shown_exactly_and_links_show_their_keys(page: Page, playground: RealCluster) -> None:
    names, rows = ["  a", "a", "a  b", "a b  "], page.locator("#keys tbody button")
    async with kvclient.connect(playground.addresses) as kv:
        await kv.put_many({f"app||spaces/{name}": 1 for name in names}, w=3)
    await page.set_viewport_size({"width": 500, "height": 600})
    await page.goto("about:blank")
    await page.goto(f"{playground.config.gateway.url}/#store=default&prefix=spaces%2F")
    await expect(rows).to_have_count(len(names))
    await expect(rows.last).to_be_in_viewport()
    assert await rows.all_inner_texts() == names
    assert await page.locator("#keys .spaces").all_inner_texts() == ["  ", "  "]

    await rows.last.click()
    await expect(page.locator("#value")).to_have_value("1")
    assert await page.locator("#open-key > bdi").inner_text() == "spaces/a b  "
    link = await page.get_by_role("link", name="Link").evaluate("link => link.href")
    await page.goto("about:blank")
    await page.goto(link)
    await expect(page.locator('#keys [aria-current="true"] button')).to_have_text("a b")
    await expect(page.locator("#copies table")).to_be_in_viewport()

    await page.locator("#usage a", has_text="default").click()
    await expect(page.locator("#path a")).to_have_count(1)
    await expect(rows.first).to_be_in_viewport()


@pytest.mark.extras
async def test_faults_can_be_injected_and_removed_by_keyboard(page: Page, playground: RealCluster) -> None:
    headline = page.locator("#headline")
    await page.get_by_label("Kill n3").press("Enter")
    await expect(page.locator("#problems li")).to_have_text([re.compile("^n3 is down")])
    await expect(headline).to_have_text("Needs attention")
    await expect(page.get_by_label("Restart n3")).to_be_focused()
    await page.keyboard.press("Shift+Tab")  # Moves to the button that isolates n2.
    await page.keyboard.press("Enter")
    await expect(headline).to_have_text("Quorum lost")
    await expect(page.locator("#ring line.broken")).to_have_count(1)
    await expect(page.locator("#nodes .cause").nth(1)).to_contain_text("majority")
    await expect(page.locator("#events")).to_contain_text("n3 is unreachable")
    await expect(page.locator("#errors .marker.bad").first).to_be_attached()
    for name in ("Heal the network", "Restart n3", "Pause n1", "Resume n1"):
        await page.get_by_role("button", name=name).press("Enter")
        await expect(page.locator("#outcome")).to_contain_text(f"{name}: done")
    await expect(headline).to_have_text("Healthy")


@pytest.mark.extras
async def test_the_page_reports_a_lost_gateway_and_reconnects(page: Page, playground: RealCluster) -> None:
    playground.control("kill", "gateway")
    await expect(page.locator("#headline")).to_have_text("Disconnected")
    playground.control("restart", "gateway")
    await expect(page.locator("#headline")).to_have_text("Healthy")


@pytest.mark.extras
@pytest.mark.slow
async def test_the_first_screen_shows_a_stale_replica_until_a_read_repairs_it(page: Page, tmp_path: Path) -> None:
    stores = {"default": configuration.StoreConfig(replicas=2, w=1, r=2)}
    with proxied(tmp_path, 2, "--hold-repair", stores=stores) as cluster:
        async with kvclient.connect(cluster.addresses, timeout=30) as kv:
            await kv.put("app||tea", "assam", w=2)
            cluster.control("kill", "n2")
            await kv.put("app||tea", "sencha")
            cluster.control("restart", "n2")
            tab = await page.context.browser.new_page(http_credentials={"username": "", "password": TOKEN})
            await tab.goto(f"{cluster.config.gateway.url}/#store=default&key=tea")
            row = tab.locator("#copies tr", has_text="n2")
            for _ in range(2):  # the second visit would show a repair by the first
                await tab.reload()
                await expect(tab.locator("#value")).to_have_value('"sencha"')
                await expect(tab.locator("#keys")).to_contain_text("sencha")
                await expect(row.locator("td")).to_have_text(["n2", "stale", ANY_TEXT, '"assam"'])
            await expect(tab.locator("#sizes b")).to_have_text(["N=2", "W=1", "R=2"])
            for part in (tab.locator("#sizes"), row):
                await expect(part).to_be_in_viewport(ratio=1)
            await kv.get("app||tea")
            await expect(row.locator("td")).to_have_text(["n2", "current", ANY_TEXT, '"sencha"'])


@pytest.mark.extras
async def test_a_short_list_follows_writes_that_keep_the_number_of_keys(page: Page, tmp_path: Path) -> None:
    with proxied(tmp_path, 1, stores={"default": configuration.StoreConfig(replicas=1)}) as cluster:
        async with kvclient.connect(cluster.addresses, timeout=30) as kv:
            await kv.put_many({"app||ada": "watched", "app||tea": "assam"}, raise_errors=True)
            tab = await page.context.browser.new_page(http_credentials={"username": "", "password": TOKEN})
            await tab.goto(f"{cluster.config.gateway.url}/#store=default")
            await expect(tab.locator("#usage tr", has_text="default").locator("td").nth(1)).to_have_text("2")
            await expect(tab.locator("#keys")).to_contain_text("assam")
            await kv.put("app||tea", "sencha")
            await expect(tab.locator("#keys")).to_contain_text("sencha", timeout=20_000)
