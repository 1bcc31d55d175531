"""Pages of other sites are turned away; programs, the gateway's own page and those behind a known name are not."""

from __future__ import annotations

import pytest

from kvnode.dapr.http.origin_check import Browsers

HERE = "localhost:3500"


def complaint(browsers: Browsers, method: str = "POST", **headers: str) -> str:
    """Return what is said to a request with these headers."""
    return browsers.complaint(
        method, {name.replace("_", "-").encode(): text.encode() for name, text in headers.items()}
    )


@pytest.mark.parametrize(
    "host",
    [
        "", "localhost", HERE, "LocalHost:1", "localhost.", "127.0.0.1:3500", "127.9.9.9", "[::1]:3500", "10.0.0.7:1",
        "gateway:3500", "app.localhost:3500", "host.docker.internal:3500", "shop.example", "shop.example:8443",
        "dev.example:5173",
    ],
)  # fmt: skip
def test_a_program_calls_by_any_name_that_no_stranger_can_give_this_machine(host: str) -> None:
    browsers = Browsers("127.0.0.1", ["shop.example", "dev.example:5173"])
    for _ in range(2):
        assert not complaint(browsers, host=host)


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:3500", "localhost.evil.example", "dev.example:1", "a.b c", "[", "x:y"]
)
def test_a_page_whose_name_has_come_to_mean_this_machine_is_refused(host: str) -> None:
    """DNS rebinding: for the browser it is the same origin."""
    browsers = Browsers("127.0.0.1", ["dev.example:5173"])
    assert not complaint(browsers, host=HERE)
    for method in ("GET", "POST"):
        said = complaint(browsers, method, host=host, sec_fetch_site="same-origin")
        assert "is no name of this gateway" in said
        assert "allowed_hosts" in said


def test_where_others_reach_it_the_token_counts_and_not_its_name() -> None:
    assert not complaint(Browsers("0.0.0.0", is_local=False), host="state.shop.example")


@pytest.mark.parametrize("site", ["cross-site", "same-site", "", "x"])
def test_what_another_site_sends_is_refused_however_simple_it_is(site: str) -> None:
    browsers = Browsers("127.0.0.1")
    for method, mode, dest in (
        ("POST", "no-cors", "empty"), ("POST", "navigate", "document"), ("GET", "no-cors", "image"),
        ("GET", "no-cors", "script"), ("GET", "navigate", "iframe"), ("OPTIONS", "cors", "empty"),
    ):  # fmt: skip
        said = complaint(browsers, method, host=HERE, sec_fetch_site=site, sec_fetch_mode=mode, sec_fetch_dest=dest)
        assert "a web page of another site may not use this gateway" in said


def test_who_follows_a_link_sees_the_page() -> None:
    headers = {"host": HERE, "sec_fetch_site": "cross-site", "sec_fetch_mode": "navigate"}
    assert not complaint(Browsers("127.0.0.1"), "GET", **headers, sec_fetch_dest="document")
    assert not complaint(Browsers("127.0.0.1"), "GET", **headers)


@pytest.mark.parametrize(
    ("origin", "host"),
    [
        ("http://localhost:3500", HERE), ("http://LOCALHOST:3500", HERE), ("http://localhost", "localhost"),
        ("https://localhost", "localhost"), ("https://localhost", "localhost:443"), ("http://[::1]:3500", "[::1]:3500"),
        ("https://shop.example", "127.0.0.1:3500"), ("http://dev.example:5173", HERE),
    ],
)  # fmt: skip
def test_the_gateways_own_page_and_those_behind_a_known_proxy_may_write(origin: str, host: str) -> None:
    browsers = Browsers("127.0.0.1", ["shop.example", "dev.example:5173"])
    assert not complaint(browsers, host=host, origin=origin, sec_fetch_site="same-origin")


@pytest.mark.parametrize(
    "origin",
    [
        "https://evil.example", "http://localhost:8080", "http://localhost", "null", "", "file://", "ftp://localhost:3500",
        "http://dev.example", "http://localhost:3500.evil.example", "http://[", "localhost:3500",
    ],
)  # fmt: skip
def test_a_page_of_another_origin_is_refused_also_by_browsers_that_say_no_more(origin: str) -> None:
    said = complaint(Browsers("127.0.0.1", ["dev.example:5173"]), host=HERE, origin=origin)
    assert f"a web page of {origin!r} may not use this gateway" in said
    assert "allowed_hosts" in said
