"""The gateway's admission limits on in-flight requests, request bodies and unread responses."""

from __future__ import annotations

import select
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import grpc
import httpx
import pytest
from support.gateways import Gateway
from support.raw_http import STORE, connect, head

from kvnode.dapr.settings import Bounds

pytestmark = pytest.mark.slow

MIB = 1 << 20


def check_overloaded(status: int, headers: Any, body: Any, code: str) -> None:
    assert (status, body["errorCode"]) == (503, code), body
    assert (headers["x-outcome"], headers["retry-after"]) == ("not-applied", "1")
    assert headers["content-type"] == "application/json"


def until_refused(http: httpx.Client, path: str, more: Callable[[], object]) -> httpx.Response:
    """Call `more` to consume capacity and request `path`, repeating until the gateway responds with 503."""
    while True:
        more()
        time.sleep(0.01)
        if (response := http.get(path)).status_code == 503:
            return response


def until_served(http: httpx.Client) -> None:
    """Repeat a request until the gateway has capacity for it again."""
    while http.get(f"{STORE}/nothing").status_code != 204:
        time.sleep(0.01)


# -- requests


@pytest.fixture
def saturated(new_gateway: Any) -> Iterator[tuple[Gateway, httpx.Client]]:
    """A gateway at its limit of three in-flight requests, each of which is waiting for its body."""
    with (
        new_gateway(bounds=Bounds(requests_in_flight_max=3)) as gateway,
        httpx.Client(base_url=gateway.url, timeout=30) as http,
        ExitStack() as opened,
    ):
        until_refused(http, f"{STORE}/nothing", lambda: opened.enter_context(closing(connect(gateway, head(10)))))
        yield gateway, http
        opened.close()
        until_served(http)


def test_requests_beyond_the_limit_are_rejected_and_write_nothing(saturated: Any, key: str) -> None:
    _, http = saturated
    operation = {"operation": "upsert", "request": {"key": key, "value": 1}}
    octets = {"content-type": "application/octet-stream"}
    for code, refused in (
        ("ERR_STATE_SAVE", http.post(STORE, json=[{"key": key, "value": 1}])),
        ("ERR_STATE_SAVE", http.put(f"{STORE}/{key}", content=b"x", headers=octets)),
        ("ERR_STATE_TRANSACTION", http.post(f"{STORE}/transaction", json={"operations": [operation]})),
        ("ERR_STATE_DELETE", http.delete(f"{STORE}/{key}")),
        ("ERR_STATE_GET", http.get(f"{STORE}/{key}")),
        ("ERR_STATE_BULK_GET", http.post(f"{STORE}/bulk", json={"keys": [key]})),
        ("ERR_STATE_LIST", http.get(STORE)),
        ("ERR_STATE", http.put("/v1.0/metadata/a", content="b")),
    ):
        check_overloaded(refused.status_code, refused.headers, refused.json(), code)
        assert "3 requests are in flight" in refused.json()["message"]


def test_http_and_grpc_share_the_in_flight_limit(saturated: Any) -> None:
    gateway, _ = saturated
    with grpc.insecure_channel(gateway.grpc_address) as channel, pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary("/dapr.proto.runtime.v1.Dapr/GetMetadata")(b"", timeout=20)
    error: Any = caught.value
    assert error.code() is grpc.StatusCode.UNAVAILABLE
    assert "3 requests are in flight" in error.details()


def test_health_checks_are_served_under_overload(saturated: Any) -> None:
    _, http = saturated
    for path in ("/v1.0/healthz", "/v1.0/healthz/outbound"):
        assert http.get(path).status_code == 204


def test_rejected_and_abandoned_requests_release_their_slots(saturated: Any, key: str) -> None:
    gateway, http = saturated
    for _ in range(20):
        assert http.post(STORE, json=[{"key": key, "value": 1}]).status_code == 503
    assert http.get(f"{gateway.url}/v1.0/metadata").status_code == 503  # Only the three waiting requests still count.


# -- bodies


def test_a_body_beyond_the_byte_limit_is_rejected_and_writes_nothing(new_gateway: Any, key: str) -> None:
    with (
        new_gateway(bounds=Bounds(bodies_bytes_max=MIB)) as gateway,
        httpx.Client(base_url=gateway.url, timeout=30) as http,
    ):
        small, large = [{"key": key, "value": "x" * 100_000}], [{"key": key, "value": "x" * (MIB - 100_000)}]
        assert http.post(STORE, json=large).status_code == 204
        with filled(gateway, http, large):
            refused = http.post(STORE, json=large)
            check_overloaded(refused.status_code, refused.headers, refused.json(), "ERR_STATE_SAVE")
            assert http.delete(f"{STORE}/{key}").status_code == 204  # A request without a body still fits.
            assert http.post(STORE, json=large).status_code == 503
            assert http.get(f"{STORE}/{key}").status_code == 204
            assert http.post(STORE, json=small).status_code == 204  # on the same connection
        while http.post(STORE, json=large).status_code != 204:  # Succeeds once the other client has disconnected.
            time.sleep(0.01)


@contextmanager
def filled(gateway: Gateway, http: httpx.Client, items: Any) -> Iterator[None]:
    """For the duration of the block, have another client hold so many bytes that saving `items` is rejected."""
    while True:
        with closing(connect(gateway, head(MIB) + b" " * 900_000)) as holding:
            # If it is readable, the holding request was itself rejected during a probe.
            while not select.select([holding], [], [], 0.01)[0]:
                if http.post(STORE, json=items).status_code == 503:
                    yield
                    return


def test_announced_but_unsent_bytes_do_not_block_other_clients(new_gateway: Any, key: str) -> None:
    with (
        new_gateway(bounds=Bounds(bodies_bytes_max=4 * MIB)) as gateway,
        httpx.Client(base_url=gateway.url, timeout=30) as http,
        ExitStack() as opened,
    ):
        for _ in range(20):
            opened.enter_context(closing(connect(gateway, head(4 * MIB) + b"[")))
        assert http.post(STORE, json=[{"key": key, "value": "x" * 3 * MIB}]).status_code == 204


# -- responses


@pytest.mark.parametrize("has_tls", [False, True])
def test_unread_responses_count_against_the_byte_limit(
    new_gateway: Any, key: str, certified: Any, has_tls: bool
) -> None:
    tls = certified.gateway_pair if has_tls else None
    with (
        new_gateway(bounds=Bounds(bodies_bytes_max=8 * MIB), tls=tls) as gateway,
        httpx.Client(base_url=gateway.url, timeout=30, verify=gateway.trust) as http,
        ExitStack() as opened,
    ):
        assert http.post(STORE, json=[{"key": key, "value": "x" * 3 * MIB}]).status_code == 204
        path = f"{STORE}/{key}"
        lazy = f"GET {path} HTTP/1.1\r\nhost: x\r\n\r\n".encode() * 3
        refused = until_refused(http, path, lambda: opened.enter_context(closing(connect(gateway, lazy))))
        check_overloaded(refused.status_code, refused.headers, refused.json(), "ERR_STATE_GET")
        opened.close()
        while http.get(path).status_code != 200:  # Succeeds once the slow clients have disconnected.
            time.sleep(0.01)


def test_an_unread_final_response_is_dropped_after_the_timeout(new_gateway: Any, key: str) -> None:
    """Closing a transport waits for its buffer to drain, so the gateway must abort the connection."""
    with (
        new_gateway(bounds=Bounds(bodies_bytes_max=8 * MIB, request_timeout_s=3)) as gateway,
        httpx.Client(base_url=gateway.url, timeout=30) as http,
        ExitStack() as opened,
    ):
        assert http.post(STORE, json=[{"key": key, "value": "x" * 3 * MIB}]).status_code == 204
        path = f"{STORE}/{key}"
        get = f"GET {path} HTTP/1.1\r\nhost: x\r\n"
        lazy = f"{get}\r\n{get}connection: close\r\n\r\n".encode()  # The first response fills the kernel's buffers.
        until_refused(http, path, lambda: opened.enter_context(closing(connect(gateway, lazy))))
        while http.get(path).status_code != 200:
            time.sleep(0.1)
