"""The live page in headless Chromium, if it and Playwright are installed. Most tests share a browser and a cluster."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest
import pytest_asyncio
from support.live_pages import TOKEN, caller, proxied, read_state
from support.real_clusters import RealCluster
from support.reverse_proxy import reverse_proxy

import kvclient
import kvclient.sync
from kvclient.internal import program_named
from kvnode import config as configuration
from kvnode.config.security import Rule, SecurityConfig, UserConfig
from kvnode.local import daemon, plan, statefile
from kvnode.tools.admin.replica_versions import CATCH_UP_S
from kvnode.util.sanitize import sanitize_line

with suppress(ImportError):  # The `browser` fixture skips the tests that need Playwright.
    from playwright.async_api import Browser, Dialog, Locator, Page, Request, Route, async_playwright, expect

pytestmark = [pytest.mark.extras, pytest.mark.asyncio(loop_scope="module")]

MARKUP = "<img src=x onerror=alert(1)>"
ANY_TEXT = re.compile(".")
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
PHONE = {"width": 390, "height": 660}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed")
    pytest.importorskip("playwright.async_api", reason="Playwright is not installed (see .ci/requirements.lock)")
    expect.set_options(timeout=60_000)
    async with async_playwright() as playwright, await playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        yield browser


@pytest.fixture(scope="module")
def playground(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    with proxied(tmp_path_factory.mktemp("live"), 3) as running:
        yield running


@pytest.fixture(scope="module")
def lagging(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """A cluster without background repair, whose n3 has missed the last write of each key."""
    stores = {"default": configuration.StoreConfig(), "dynamo": configuration.StoreConfig(w=1, r=3)}
    with proxied(tmp_path_factory.mktemp("lagging"), 3, "--hold-repair", stores=stores) as cluster:
        with kvclient.sync.connect(cluster.addresses, timeout=30) as kv:

            def write(value: str, w: int) -> None:
                kv.put_many({"app||chosen": value, "app||large": value * 20_000}, w=w, raise_errors=True)
                kv.store("dynamo").put("app||tea", value, w=w)

            write("assam", w=3)
            cluster.control("kill", "n3")
            write("sencha", w=2)
            cluster.control("restart", "n3")
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def tab(browser: Browser) -> AsyncIterator[Page]:
    """An empty tab. The test fails if a page throws an error, or requests anything from another origin."""
    wrong = list[object]()
    async with await browser.new_context(http_credentials={"username": "anybody", "password": TOKEN}) as context:
        tab = await context.new_page()

        def check_origin(request: Request) -> None:
            if not request.is_navigation_request() and urlsplit(request.url).netloc != urlsplit(tab.url).netloc:
                wrong.append(request)

        tab.on("pageerror", lambda error: wrong.append(error))
        tab.on("request", check_origin)
        yield tab
    assert wrong == []


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab: Page, playground: RealCluster) -> AsyncIterator[Page]:
    """The live page of the healthy playground. Processes that the test leaves down are restarted."""
    await tab.goto(playground.config.gateway.url)
    await expect(tab.locator("#headline")).to_have_text("Healthy")
    yield tab
    state = statefile.running(playground.directory)
    down = [child.id for child in (*state.nodes, state.gateway) if child.state == "down"]
    await control(playground, "restart", *down)


async def control(cluster: RealCluster, what: str, *names: str) -> None:
    for name in names:
        await asyncio.to_thread(cluster.control, what, name)


async def put(cluster: RealCluster, values: dict[str, object], **options: Any) -> None:
    """Write keys of the gateway's application, by default to all three replicas."""
    async with kvclient.connect(cluster.addresses, timeout=30) as kv:
        await kv.put_many({f"app||{key}": value for key, value in values.items()}, **({"w": 3} | options))


async def search(page: Page, text: str, button: str = "Search") -> None:
    await page.get_by_label("Prefix or key").fill(text)
    await page.get_by_role("button", name=button, exact=True).click()


@asynccontextmanager
async def reading(kv: kvclient.Kv, key: str) -> AsyncIterator[None]:
    """Read a key about twenty times a second during the block."""

    async def read() -> None:
        while True:
            await kv.get(key)
            await asyncio.sleep(0.05)

    await kv.get(key)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(read())
        yield
        task.cancel()


async def edited_states(tab: Page, cluster: RealCluster) -> Callable[..., None]:
    """Send the tab one state of the cluster over and over. The returned function replaces fields of that state."""
    with caller(cluster) as http:
        state = read_state(http)

    async def send(route: Route) -> None:
        await route.fulfill(
            body=f"retry: 100\nevent: state\ndata: {json.dumps(state)}\n\n", content_type="text/event-stream"
        )

    await tab.route("**/live/events?*", send)
    return state.update


async def move_clock(page: Page, seconds: float) -> None:
    """Put the page's clock ahead of the real one, without firing its timers."""
    await page.clock.set_system_time(time.time() + seconds)


# -- keys and faults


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
    await expect(page.locator("#open-key > bdi")).to_have_text(key)
    await expect(page.locator("#hot")).not_to_contain_text("other")
    await expect(page.locator("#usage tr", has_text="default").locator("td").nth(1)).to_have_text(re.compile("^[1-9]"))
    await expect(page.locator("#copies table")).to_contain_text(MARKUP[:20])
    await expect(page.locator("img")).to_have_count(0)
    for width in (400, 800, 1600):
        await page.set_viewport_size({"width": width, "height": 900})
        await page.evaluate("new Promise(requestAnimationFrame)")
        assert await page.evaluate("document.documentElement.scrollWidth") <= width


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
        await value.fill("[2]")  # a value without an edit may be read again
        await kv.put(name, "concurrent")
        await save("[2]", "has changed")
        await expect(value).to_have_value("[2]")
        page.on("dialog", lambda dialog: dialog.accept())
        await page.get_by_role("button", name="Reload").click()
        await expect(value).to_have_value('"concurrent"')
        async with page.expect_event("dialog") as asked:
            await page.get_by_role("button", name="Delete").click()
        assert re.search(r"of the cluster \S+ at \S+:\d+\?$", (await asked.value).message)
        await expect(rows).to_have_count(1)
        assert await kv.get(name) is None


async def test_a_key_can_be_created_in_a_folder_and_opened_by_its_link(page: Page, playground: RealCluster) -> None:
    note, value, rows = page.locator("#key-note"), page.locator("#value"), page.locator("#keys tbody button")
    key, stored = "0/a:b &#%\u202e", '{"n":12345678901234567890,"s":" {a, \\"b\\": 1} ","e":[],"f":[1.0]}'

    async def create(text: str, expected: str) -> None:
        await page.get_by_role("button", name="New key").click()
        await page.get_by_label("Name").fill(key)
        await value.fill(text)
        await page.get_by_role("button", name="Create").click()
        await expect(note).to_contain_text(expected)

    page.on("dialog", lambda dialog: dialog.accept())  # a value that was refused is an unsaved edit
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
        "replied": 3,
        "replicas": 3,
    }
    await page.route("**/live/key?*", lambda route: route.fulfill(json=denied))
    await page.get_by_role("button", name="Reload").click()
    await expect(page.locator("#editor button:visible")).to_have_text(["Reload"])

    characters = "".join(map(chr, (*range(0x2100), 0xFEFF, 0x1F600)))
    escape = "async (text) => (await import('/live/common.js')).escaped(text)"
    assert await page.evaluate(escape, characters) == sanitize_line(characters)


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


def cells(page: Page, node: str) -> Locator:
    """Return the cells of a replica's row: its name, state, version and value."""
    return page.locator("#copies tr", has_text=node).locator("td")


async def test_the_first_screen_shows_a_stale_replica_until_a_read_repairs_it(tab: Page, lagging: RealCluster) -> None:
    await tab.goto(f"{lagging.config.gateway.url}/#store=dynamo&key=tea")
    for _ in range(2):  # the second visit would show a repair by the first
        await tab.reload()
        await expect(tab.locator("#value")).to_have_value('"sencha"')
        await expect(tab.locator("#keys")).to_contain_text("sencha")
        await expect(cells(tab, "n3")).to_have_text(["n3", "stale", ANY_TEXT, '"assam"'])
    await expect(tab.locator("#sizes b")).to_have_text(["N=3", "W=1", "R=3"])
    for part in (tab.locator("#sizes"), tab.locator("#copies table")):
        await expect(part).to_be_in_viewport(ratio=1)
    async with kvclient.connect(lagging.addresses, timeout=30) as kv:
        await kv.store("dynamo").get("app||tea")
    await expect(cells(tab, "n3")).to_have_text(["n3", "current", ANY_TEXT, '"sencha"'])


async def test_a_stale_read_and_its_repair_can_be_chosen_although_reads_are_strong(
    tab: Page, lagging: RealCluster
) -> None:
    async def get(level: str, result: str) -> None:
        await tab.get_by_label("Kind of read").select_option(label=level)
        await tab.get_by_role("button", name="Get").click()
        await expect(tab.locator("#got")).to_contain_text(f"get ({level}) returned {result}")

    await tab.goto(f"{lagging.config.gateway.url}/#store=default&key=chosen")
    await expect(tab.locator("#copies")).to_contain_text("get (strong)")
    await get("R=1, from n1", '"sencha"')
    await get("R=1, from n3", '"assam"')
    await expect(cells(tab, "n3")).to_have_text(["n3", "stale", ANY_TEXT, '"assam"'])
    await get("R=3", '"sencha"')
    await expect(cells(tab, "n3")).to_have_text(["n3", "current", ANY_TEXT, '"sencha"'])
    await get("R=1, from n3", '"sencha"')
    await get("strong", '"sencha"')


async def test_the_cards_follow_a_large_key_without_polling_its_value(tab: Page, lagging: RealCluster) -> None:
    value, paths = tab.locator("#value"), list[str]()
    await tab.goto(f"{lagging.config.gateway.url}/#store=default&prefix=large&key=large")
    await expect(cells(tab, "n3").nth(1)).to_have_text("stale")
    async with kvclient.connect(lagging.addresses, timeout=30) as kv:
        await kv.get("app||large", r=3)
        await expect(tab.locator("#copies .state")).to_have_text(["current"] * 3, timeout=25_000)
        await kv.put("app||large", b"oolong" * 20_000)
        await expect(cells(tab, "n3").last).to_contain_text("oolong", timeout=25_000)
        await expect(value).to_have_value(re.compile("^oolong"))
        await expect(tab.locator("#keys")).to_contain_text("oolong")

        await expect(tab.locator("#replicas-origin")).to_contain_text("3 of 3 confirmed these versions")
        tab.on("request", lambda request: paths.append(urlsplit(request.url).path))
        for _ in range(2):  # a second check would come after any read that the first has caused
            async with tab.expect_response("**/live/versions?*"):
                await kv.put("other||k", 1)
        assert not {"/live/explain", "/live/key"} & set(paths)

        await kv.delete("app||large")
        await expect(cells(tab, "n3").last).to_have_text(re.compile("deleted|absent"))
        await expect(tab.locator("#key-note")).to_have_text("This key does not exist.")


async def test_a_value_in_use_stays_but_is_marked_as_outdated(page: Page, playground: RealCluster) -> None:
    value, outdated = page.locator("#value"), page.locator("#outdated")
    await put(playground, {"in use": 1})
    await search(page, "in use", "Open")
    await expect(value).to_have_value("1")
    await value.focus()
    await put(playground, {"in use": 2})
    await expect(outdated).to_be_visible()
    await expect(value).to_have_value("1")
    await value.blur()
    await expect(value).to_have_value("2")
    await expect(outdated).to_be_hidden()


async def test_a_loop_of_puts_is_a_write_in_progress_and_makes_no_replica_stale(
    page: Page, playground: RealCluster
) -> None:
    states, longest_s = Counter[str](), 0.0

    async def write(kv: kvclient.Kv) -> None:
        nonlocal longest_s
        for number in count():
            began_s = time.monotonic()
            await kv.put("app||busy", number, consistency="strong", w=3)
            longest_s = max(longest_s, time.monotonic() - began_s)

    # Only some answers catch a write. A click can take a second on a busy machine, so ask the gateway directly.
    async with kvclient.connect(playground.addresses, timeout=30) as kv, asyncio.TaskGroup() as tasks:
        await kv.put("app||busy", 0, w=3)
        writer, caught = tasks.create_task(write(kv)), None
        give_up_s = time.monotonic() + 120
        with caller(playground) as http:
            while not (caught and states.total() >= 30) and time.monotonic() < give_up_s:
                reply = await asyncio.to_thread(http.get, "/live/explain", params={"store": "default", "key": "busy"})
                shown = [row[1] for row in reply.json()["rows"]]
                states.update(shown)
                if "writing" in shown and set(shown) <= {"writing", "current"}:
                    caught = reply.json()
        writer.cancel()
    assert caught, states
    assert not states["stale"] or longest_s > CATCH_UP_S / 2, "each put has reached all replicas quickly"

    async with await page.route("**/live/explain?*", lambda route: route.fulfill(json=caught)):
        await search(page, "busy", "Open")
        await expect(page.locator("#copies")).to_contain_text("a write in progress")
    await page.get_by_role("button", name="Reload").click()
    await expect(page.locator("#copies .state")).to_have_text(["current"] * 3)


async def test_hot_keys_keep_their_order_under_the_focus_but_not_their_rates(
    tab: Page, playground: RealCluster
) -> None:
    rows = tab.locator("#hot button")
    edit = await edited_states(tab, playground)

    def hot(**rates: int) -> list[dict[str, Any]]:
        return [{"store": "default", "key": key, "per_s": per_s} for key, per_s in rates.items()]

    edit(hot=hot(tea=90, milk=20))
    await tab.goto(playground.config.gateway.url)
    await expect(rows.locator("b")).to_have_text(["90", "20"])
    await rows.first.focus()
    await tab.keyboard.press("Tab")
    edit(hot=hot(rum=70, milk=50))
    await expect(rows).to_have_text(["teadefaultnot hot", "milkdefault50", "rumdefault70"])
    await expect(rows.nth(1)).to_be_focused()
    await rows.nth(1).blur()
    await expect(rows).to_have_text(["rumdefault70", "milkdefault50"])


@pytest.mark.parametrize(
    ("key", "stored", "name"),
    [
        ("../blob.exe", bytes(range(256)) * 4, "_blob_exe.bin"),
        ('page"\n.html', MARKUP.encode() * 40_000, "page_html.txt"),
    ],
    ids=["binary", "text"],
)
async def test_a_whole_value_is_saved_as_a_file_and_never_rendered(
    page: Page, playground: RealCluster, key: str, stored: bytes, name: str
) -> None:
    await put(playground, {key: stored})
    await page.goto(f"{playground.config.gateway.url}/#{urlencode({'store': 'default', 'key': key})}")
    link = page.get_by_role("link", name="Download")
    async with page.expect_download() as clicked:
        await link.click()
    async with page.expect_download() as visited:  # as if someone had sent the link
        await link.evaluate("link => { location.href = link.href }")
    for download in (await clicked.value, await visited.value):
        assert (download.suggested_filename, (await download.path()).read_bytes()) == (name, stored)
    await expect(page.locator("#headline")).to_be_visible()


async def test_the_page_works_behind_a_token_and_a_reverse_proxy(
    browser: Browser, tab: Page, playground: RealCluster
) -> None:
    await put(playground, {"proxied": 1})
    async with reverse_proxy(playground.config.gateway.url, keeps_host=True) as url:
        async with await browser.new_context(http_credentials={"username": "a", "password": "guess"}) as stranger:
            assert (await stranger.request.get(url)).status == 401
        await tab.goto(f"{url}#store=default&prefix=proxied&key=proxied")
        await expect(tab.locator("#headline")).to_have_text("Healthy")
        await expect(tab.locator("#copies .state")).to_have_text(["current"] * 3)
        async with tab.expect_download() as download:
            await tab.get_by_role("link", name="Download").click()
        assert (await (await download.value).path()).read_bytes() == b"1"
        await tab.locator("#value").fill("2")
        await tab.get_by_role("button", name="Save").click()
        await expect(tab.locator("#key-note")).to_have_text("Saved.")
        await tab.close()


async def test_the_page_says_why_it_does_not_start_behind_a_proxy_that_hides_its_host(
    tab: Page, playground: RealCluster
) -> None:
    async with reverse_proxy(playground.config.gateway.url, keeps_host=False) as url:
        await tab.goto(url)
        await expect(tab.get_by_text("[gateway] allowed_hosts")).to_be_visible()
        await tab.close()


async def test_a_short_list_follows_writes_that_keep_the_number_of_keys(tab: Page, tmp_path: Path) -> None:
    with proxied(tmp_path, 1, stores={"default": configuration.StoreConfig(replicas=1)}) as cluster:
        async with kvclient.connect(cluster.addresses, timeout=30) as kv:
            await kv.put_many({"app||ada": "watched", "app||tea": "assam"}, raise_errors=True)
            await tab.goto(f"{cluster.config.gateway.url}/#store=default")
            await expect(tab.locator("#usage tr", has_text="default").locator("td").nth(1)).to_have_text("2")
            await expect(tab.locator("#keys")).to_contain_text("assam")
            await kv.put("app||tea", "sencha")
            await expect(tab.locator("#keys")).to_contain_text("sencha", timeout=20_000)


# -- in an outage


async def test_a_large_key_shows_which_replicas_are_down_and_keeps_an_edit(page: Page, playground: RealCluster) -> None:
    await put(playground, {"large": b"x" * 70_000})
    await search(page, "large", "Open")
    await expect(page.locator("#copies .state")).to_have_text(["current"] * 3)
    await expect(page.locator("#key-origin")).to_contain_text("3 of 3 replicas answered")
    await page.locator("#value").fill("unsaved")
    await control(playground, "kill", "n1", "n2")
    await expect(page.locator("#copies tr.bad b")).to_have_count(2)
    await expect(page.locator("#copies")).to_contain_text("n1, n2 did not reply")
    for card in ("replicas", "key"):
        await expect(page.locator(f"#{card}-origin")).to_contain_text("1 of 3 replicas answered")
    await expect(page.locator("#value")).to_have_value("unsaved")


async def test_the_cards_name_a_node_with_hints_that_is_down_and_recover_from_a_stale_replica(
    page: Page, playground: RealCluster
) -> None:
    # n3 misses a write, for which the others keep a hint. They are killed before n3 returns, so only n3 answers.
    hints, origin = page.locator("#repair-totals dd").first, page.locator("#key-origin")
    await control(playground, "kill", "n3")
    await put(playground, {"missed": "tea"}, w=2)
    await expect(page.locator("#repair-notes")).to_contain_text("queued for n3")
    await control(playground, "kill", "n1", "n2")
    await expect(page.locator("#rate-now")).to_have_text("\N{EN DASH}")  # no node can say that there are no requests
    await control(playground, "restart", "n3")
    await expect(page.locator("#repair-notes")).to_contain_text("The hints and repairs of n1, n2 are missing")
    await expect(hints).to_have_text("≥ 0")
    for card in await page.locator("main section:visible:not(#keys-card, #key-card, #replicas-card)").all():
        await expect(card.locator(".origin")).to_have_text(re.compile("^1 of 3 nodes answered .*; n1, n2 are missing"))

    await search(page, "missed")
    await search(page, "missed", "Open")
    await expect(origin).to_contain_text("1 of 3 replicas answered")
    await expect(page.locator("#key-note")).to_contain_text("but the others may")
    await control(playground, "restart", "n1", "n2")
    await expect(page.locator("#value")).to_have_value('"tea"')
    await expect(origin).to_contain_text("3 of 3 replicas answered")
    await expect(page.locator("#keys")).to_contain_text("tea")
    await expect(page.locator("#keys-origin")).to_contain_text("Names from 1 of 3 replicas and values from 3")
    await expect(hints).to_have_text("0")


async def test_the_page_reports_a_lost_gateway_and_its_cards_recover(page: Page, playground: RealCluster) -> None:
    await put(playground, {f"lost/{number:02}": number for number in range(21)})
    await control(playground, "kill", "gateway")
    await expect(page.locator("#headline")).to_have_text("Disconnected")
    await search(page, "lost/")
    await search(page, "lost/07", "Open")
    for part in ("#keys-note", "#key-note", "#copies"):
        await expect(page.locator(part)).to_have_text("the gateway is not responding")
    await move_clock(page, 600)
    await expect(page.locator("#nodes-card .origin")).to_contain_text("nodes answered 10 min ago")
    await move_clock(page, -600)  # only the gateway's return can now make the cards read again
    await control(playground, "restart", "gateway")
    await expect(page.locator("#headline")).to_have_text("Healthy")
    await expect(page.locator("#keys tbody tr")).to_have_count(20)
    await expect(page.locator("#value")).to_have_value("7")
    await expect(page.locator("#copies .state")).to_have_text(["current"] * 3)
    await expect(page.locator("main")).not_to_contain_text("not responding")


async def test_the_headline_says_that_a_node_is_catching_up(tab: Page, playground: RealCluster) -> None:
    """A real node catches up too soon to be seen, so the page gets an edited state."""
    edit = await edited_states(tab, playground)
    edit(well="", problems=["n3 is catching up"], is_only_catching_up=True)
    await tab.goto(playground.config.gateway.url)
    await expect(tab.locator("#status")).to_contain_text(re.compile(r"Catching up\s+n3 is catching up"))
    await expect(tab.locator("#nodes")).to_contain_text("p99, last 10 s")


async def test_a_card_does_not_pass_off_old_figures_as_those_of_the_last_update(
    tab: Page, playground: RealCluster
) -> None:
    edit = await edited_states(tab, playground)
    edit(usage={"stores": [], "note": "", "missing": ["n2"]})
    await tab.goto(playground.config.gateway.url)
    await expect(tab.locator("#usage-origin")).to_have_text("2 of 3 nodes answered just now; n2 is missing")
    edit(usage=None, epoch=99, point=[time.time() + 100, 7, 1, 0])
    await expect(tab.locator("#ring-summary")).to_contain_text("outdated, the nodes have epoch 99")
    await expect(tab.locator("#rate polyline")).to_have_count(2)  # nothing is known of the time between the points
    await move_clock(tab, 600)
    await expect(tab.locator("#usage-origin")).to_contain_text("10 min ago")
    await expect(tab.locator("#nodes-card .origin")).to_contain_text("just now")


async def test_a_tab_that_was_hidden_is_not_healthy_until_its_next_update(page: Page) -> None:
    show = """(hidden) => {
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
        return [document.getElementById("headline").textContent, document.querySelector("main").className];
    }"""
    await page.evaluate(show, True)
    assert await page.evaluate(show, False) == ["Connecting", "stale"]
    await expect(page.locator("#headline")).to_have_text("Healthy")


# -- clients


async def test_the_busiest_client_is_listed_first_and_its_name_stays_text(page: Page, playground: RealCluster) -> None:
    first = page.locator("#clients tbody tr").first
    cells = [f"{MARKUP}[{os.getpid()}]", *[ANY_TEXT] * 5, re.compile("get"), "default", MARKUP, ANY_TEXT, "127.0.0.1"]
    await put(playground, {MARKUP: bytes(50_000)})
    await page.set_viewport_size(PHONE)
    await page.locator("#clients-card").scroll_into_view_if_needed()
    with program_named(MARKUP):
        async with kvclient.connect(playground.addresses, timeout=30) as kv, reading(kv, f"app||{MARKUP}"):
            await expect(first.locator("td")).to_have_text(cells)
    await expect(page.locator("img")).to_have_count(0)
    assert await page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]


async def test_a_gateway_whose_user_is_no_admin_shows_only_that_users_clients(tab: Page, tmp_path: Path) -> None:
    users = {"admin": UserConfig(may=(Rule("admin"),)), "gateway": UserConfig(may=(Rule("read", "default"),))}
    with proxied(tmp_path, 1, security=SecurityConfig("users"), users=users) as cluster, program_named("secret.py"):
        cert, key = cluster.config.pair("admin")
        admin = {"cert": cert, "key": key, "ca": cluster.config.ca}
        async with kvclient.connect(cluster.addresses, timeout=30, **admin) as kv, reading(kv, "app||k"):
            await tab.goto(cluster.config.gateway.url)
            await tab.locator("#clients-card").scroll_into_view_if_needed()
            await expect(tab.locator("#clients")).to_contain_text("kvnode gateway")
            await expect(tab.locator("#clients-notes")).to_contain_text("Only the clients of the gateway's user")
            assert "secret.py" not in await tab.locator("#clients-card").inner_text()


# -- as time passes


async def test_a_ttl_counts_down_until_the_key_has_expired(page: Page, playground: RealCluster) -> None:
    ttl, listed = page.locator("#ttl"), page.locator("#keys td.ttl")
    await put(playground, {"brief": 1}, ttl=3 * 3600)
    await search(page, "brief")
    await page.locator("#keys button", has_text="brief").click()
    await expect(ttl).to_have_value(re.compile(r"^10\d{3}$"))
    may_read = asyncio.Event()

    async def hold(route: Route) -> None:  # a new answer would have the real TTL
        await may_read.wait()
        await route.continue_()

    await page.route(re.compile(r"/live/keys?\?"), hold)
    await move_clock(page, 2.5 * 3600)
    await expect(ttl).to_have_value(re.compile(r"^1\d{3}$"))
    await expect(listed).to_have_text(re.compile(r"^\d\d min$"))
    await expect(page.locator("#key-origin")).to_contain_text("replicas answered 2 h ago")
    may_read.set()
    await ttl.fill("1")
    await page.get_by_role("button", name="Save").click()
    await expect(page.locator("#key-note")).to_have_text("This key has expired.")
    await expect(page.locator("#editor")).to_be_hidden()


async def test_new_stores_and_keys_appear_and_a_long_list_offers_to_read_again(tab: Page, tmp_path: Path) -> None:
    config = plan.on_free_ports(configuration.local(1, tmp_path / "cluster"))
    rows, note = tab.locator("#keys tbody button"), tab.locator("#keys-note")
    keys = tab.locator("#usage tr", has_text="default").locator("td").nth(1)
    with daemon.cluster(config, with_gateway=True):
        async with kvclient.connect(config.nodes[0].address, timeout=30) as kv:
            await tab.goto(config.gateway.url)
            await expect(note).to_contain_text("no keys")
            await expect(tab.locator("#usage")).to_be_visible()
            await kv.put_many({f"k{number:02}": number for number in range(30)})
            await kv.store("later").put("k", 1)
            await expect(tab.locator("#store")).to_contain_text("later")
            await expect(keys).to_have_text("30")
            await expect(rows).to_have_count(20)
            await kv.put("a", 1)
            await expect(keys).to_have_text("31")  # a later count would outdate the refreshed list again
            await expect(note).to_have_text("Page 1, and more follow. The number of keys has changed.")
            await tab.get_by_role("button", name="Refresh").click()
            await expect(rows.first).to_have_text("a")
            await expect(note).to_have_text("Page 1, and more follow.")
            await expect(tab.locator("#keys-origin")).to_contain_text("refresh to see later writes")
            await expect(tab.locator("#usage tr", has_text="later").locator("td").last).to_have_text("\N{EN DASH}")
            await expect(tab.locator("#usage-note")).to_contain_text("add a table [stores.NAME]")


# -- moving about


async def test_a_page_of_the_list_begins_at_its_top_and_survives_back_and_reload(
    page: Page, playground: RealCluster
) -> None:
    rows = page.locator("#keys tbody button")
    await put(playground, {f"paged/{number:02}": number for number in range(40)} | {"paged/last/k": 1})
    await search(page, "paged/")
    await expect(rows.last).to_have_text("19")
    await page.set_viewport_size({"width": 1280, "height": 400})
    await rows.last.scroll_into_view_if_needed()
    await expect(rows.first).not_to_be_in_viewport()
    await page.get_by_role("button", name="Next").click()
    await expect(rows.first).to_have_text("20")
    await expect(rows.first).to_be_in_viewport()
    await page.get_by_role("button", name="Next").click()
    await expect(rows).to_have_text(["last/"])
    await rows.click()
    await expect(rows).to_have_text(["k"])
    for move in (page.go_back, page.reload):
        await move()
        await expect(rows).to_have_text(["last/"])
        await expect(page.locator("#keys-note")).to_contain_text("Page 3")
    await page.get_by_role("button", name="Previous").click()
    await expect(rows.first).to_have_text("20")


async def test_every_row_of_a_page_shows_before_the_button_for_the_next(page: Page, playground: RealCluster) -> None:
    rows = page.locator("#keys tbody tr")
    await put(playground, {f"many/{number:03}": number for number in range(138)})
    await page.set_viewport_size({"width": 1280, "height": 800})
    await search(page, "many/")
    await expect(page.locator("#keys-note")).to_contain_text("Page 1, and more follow.")
    await expect(rows).to_have_count(20)
    await page.get_by_role("button", name="Next").evaluate("button => button.scrollIntoView(false)")
    for row in (rows.first, rows.last):
        await expect(row).to_be_in_viewport(ratio=0.9)


async def test_another_store_is_listed_whole_and_the_open_key_survives_a_search_and_a_reload(
    page: Page, playground: RealCluster
) -> None:
    rows = page.locator("#keys tbody button")
    await put(playground, {"tea": "open"})
    async with kvclient.connect(playground.addresses, timeout=30) as kv:
        await kv.store("counters").incr("app||visits")

    async def reload(listed: str) -> None:
        await expect(rows).to_have_text([listed])
        await page.reload()
        await expect(rows).to_have_text([listed])
        await expect(page.locator("#value")).to_have_value('"open"')

    await put(playground, {"else": 1})
    await search(page, "tea", "Open")
    await search(page, "else")
    await reload("else")
    await page.get_by_label("Store", exact=True).select_option("counters")
    await expect(page.get_by_label("Prefix or key")).to_have_value("")
    await reload("visits")
    await page.locator("#path a").click()  # its address has no key
    await reload("visits")


async def test_an_edit_is_discarded_only_after_a_question(page: Page, playground: RealCluster) -> None:
    value, rows = page.locator("#value"), page.locator("#keys tbody button")
    questions, answers = list[str](), [False, False, False, False, True]

    async def answer(dialog: Dialog) -> None:
        questions.append(dialog.message)
        await (dialog.accept() if answers.pop(0) else dialog.dismiss())

    page.on("dialog", answer)
    await put(playground, {"edited/a": {"n": 1}, "edited/b": 2})
    await search(page, "edited/")
    await expect(rows).to_have_text(["a", "b"])
    await rows.last.click()
    await rows.first.click()
    await expect(value).to_have_value('{\n  "n": 1\n}')
    await value.fill("3")
    await rows.last.click()
    await page.get_by_role("button", name="New key").click()
    await page.get_by_role("button", name="Reload").click()
    async with page.expect_event("dialog"):
        await page.evaluate("history.back()")
    await expect(page).to_have_url(re.compile("key=edited%2Fa$"))
    await expect(value).to_have_value("3")
    await rows.last.click()
    await expect(value).to_have_value("2")
    assert questions == ["Discard your unsaved changes to edited/a?"] * 5


@pytest.mark.parametrize("button", ["Save", "Create"])
async def test_what_is_typed_during_a_write_stays_an_edit(page: Page, playground: RealCluster, button: str) -> None:
    value, ttl, note = page.locator("#value"), page.locator("#ttl"), page.locator("#key-note")
    key, may_write = "slow/old" if button == "Save" else "slow/fresh", asyncio.Event()

    async def hold(route: Route) -> None:
        if route.request.method == "PUT":
            await may_write.wait()
        await route.continue_()

    await page.route("**/live/key?*", hold)
    if button == "Save":
        await put(playground, {key: 0})
        await search(page, key, "Open")
    else:
        await page.get_by_role("button", name="New key").click()
        await page.locator("#name").fill(key)
    await value.fill("1")
    await page.get_by_role("button", name=button).click()
    await expect(note).to_have_text("Writing…")
    await value.fill("12")
    await ttl.fill("5000")
    may_write.set()
    await expect(note).to_contain_text("What you have typed since then is not saved")
    assert (await value.input_value(), await ttl.input_value()) == ("12", "5000")
    await page.get_by_role("button", name="Save").click()
    await expect(note).to_have_text("Saved.")
    async with kvclient.connect(playground.addresses, consistency="strong", timeout=30) as kv:
        item = await kv.get(f"app||{key}")
    assert (item.raw, item.expires_at is not None) == (b"12", True)


async def test_text_keeps_its_crlf_and_binary_data_is_abridged(page: Page, playground: RealCluster) -> None:
    value = page.locator("#value")
    await put(playground, {"lines": b"a\r\nb\r\n", "binary": bytes(range(256))})
    await search(page, "lines", "Open")
    await expect(value).to_have_value("a\nb\n")
    await value.fill("a\nb\nc")
    await page.get_by_role("button", name="Save").click()
    await expect(page.locator("#key-note")).to_have_text("Saved.")
    async with kvclient.connect(playground.addresses, consistency="strong") as kv:
        assert (await kv.get("app||lines")).raw == b"a\r\nb\r\nc"

    await search(page, "binary", "Open")
    await expect(value).to_have_value(f"{bytes(range(64)).hex(' ')} … and 192 more")
    await expect(page.locator("#copies table")).to_contain_text("256 bytes")
    assert (await page.locator("#replicas-card").bounding_box())["height"] < 550


async def test_the_focus_and_the_view_move_to_a_folder_and_to_a_value(page: Page, playground: RealCluster) -> None:
    rows = page.locator("#keys tbody button")
    await put(playground, {"focus/a": 1, "focus/b/c": 2})
    await page.set_viewport_size(PHONE)
    await search(page, "focus/")
    await expect(rows).to_have_text(["a", "b/"])
    await rows.last.press("Enter")
    await expect(rows).to_have_text(["c"])
    await expect(rows).to_be_focused()
    await rows.click()
    await expect(page.locator("#value")).to_have_value("2")
    await expect(page.locator("#value")).to_be_in_viewport(ratio=1)
    await expect(page.locator("#open-key")).to_be_focused()
    await page.locator("#path a", has_text="focus/").press("Enter")
    await expect(rows).to_have_text(["a", "b/"])
    await expect(rows.first).to_be_focused()
