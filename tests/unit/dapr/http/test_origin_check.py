"""Cross-site requests are rejected. Non-browser clients, the gateway's own page and allowed hosts are accepted."""

from __future__ import annotations

import pytest

from kvnode.dapr.http.origin_check import OriginCheck

HERE = "localhost:3500"


def rejection_reason(origin_check: OriginCheck, method: str = "POST", **headers: str) -> str:
    """Return the rejection reason for a request with these headers, or "" if it is allowed."""
    return origin_check.rejection_reason(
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
def test_a_host_that_an_attacker_cannot_rebind_is_accepted(host: str) -> None:
    origin_check = OriginCheck("127.0.0.1", ["shop.example", "dev.example:5173"])
    for _ in range(2):
        assert not rejection_reason(origin_check, host=host)


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:3500", "localhost.evil.example", "dev.example:1", "a.b c", "[", "x:y"]
)
def test_a_rebound_host_name_is_rejected(host: str) -> None:
    """With DNS rebinding, the browser considers the request same-origin."""
    origin_check = OriginCheck("127.0.0.1", ["dev.example:5173"])
    assert not rejection_reason(origin_check, host=HERE)
    for method in ("GET", "POST"):
        reason = rejection_reason(origin_check, method, host=host, sec_fetch_site="same-origin")
        assert "is not allowed (DNS rebinding protection)" in reason
        assert "allowed_hosts" in reason


def test_a_public_gateway_does_not_check_the_host() -> None:
    assert not rejection_reason(OriginCheck("0.0.0.0", is_local=False), host="state.shop.example")


@pytest.mark.parametrize("site", ["cross-site", "same-site", "", "x"])
def test_even_a_simple_cross_site_request_is_rejected(site: str) -> None:
    origin_check = OriginCheck("127.0.0.1")
    for method, mode, dest in (
        ("POST", "no-cors", "empty"), ("POST", "navigate", "document"), ("GET", "no-cors", "image"),
        ("GET", "no-cors", "script"), ("GET", "navigate", "iframe"), ("OPTIONS", "cors", "empty"),
    ):  # fmt: skip
        reason = rejection_reason(
            origin_check, method, host=HERE, sec_fetch_site=site, sec_fetch_mode=mode, sec_fetch_dest=dest
        )
        assert "cross-site request rejected" in reason


def test_a_top_level_navigation_from_another_site_is_allowed() -> None:
    headers = {"host": HERE, "sec_fetch_site": "cross-site", "sec_fetch_mode": "navigate"}
    assert not rejection_reason(OriginCheck("127.0.0.1"), "GET", **headers, sec_fetch_dest="document")
    assert not rejection_reason(OriginCheck("127.0.0.1"), "GET", **headers)


@pytest.mark.parametrize(
    ("origin", "host"),
    [
        ("http://localhost:3500", HERE), ("http://LOCALHOST:3500", HERE), ("http://localhost", "localhost"),
        ("https://localhost", "localhost"), ("https://localhost", "localhost:443"), ("http://[::1]:3500", "[::1]:3500"),
        ("https://shop.example", "127.0.0.1:3500"), ("http://dev.example:5173", HERE),
    ],
)  # fmt: skip
def test_the_gateways_own_origin_and_allowed_proxies_may_write(origin: str, host: str) -> None:
    origin_check = OriginCheck("127.0.0.1", ["shop.example", "dev.example:5173"])
    assert not rejection_reason(origin_check, host=host, origin=origin, sec_fetch_site="same-origin")


@pytest.mark.parametrize(
    "origin",
    [
        "https://evil.example", "http://localhost:8080", "http://localhost", "null", "", "file://", "ftp://localhost:3500",
        "http://dev.example", "http://localhost:3500.evil.example", "http://[", "localhost:3500",
    ],
)  # fmt: skip
def test_another_origin_is_rejected_without_sec_fetch_headers(origin: str) -> None:
    reason = rejection_reason(OriginCheck("127.0.0.1", ["dev.example:5173"]), host=HERE, origin=origin)
    assert f"cross-origin request rejected: Origin {origin!r}" in reason
    assert "allowed_hosts" in reason
