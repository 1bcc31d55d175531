"""The gateway's startup and shutdown, its health and metadata APIs, and its reporting of quorums and outcomes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import signal
import socket
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from support.gateways import code, make_settings, run_gateway, run_process
from support.real_clusters import run_cluster

from kvnode.dapr import gateway as process
from kvnode.dapr.listen import AddressError, listen
from kvnode.dapr.metadata import CAPABILITIES
from kvnode.dapr.settings import GatewaySettings
from kvnode.local.plan import free_ports

# -- health and metadata


def test_a_gateway_is_healthy(http: Any) -> None:
    for path in ("/v1.0/healthz", "/v1.0/healthz?appid=app", "/v1.0/healthz/outbound"):
        response = http.get(path)
        assert (response.status_code, response.content) == (204, b"")
    assert code(http.get("/v1.0/healthz?appid=other")) == (500, "ERR_HEALTH_APPID_NOT_MATCH")


def test_metadata_lists_the_stores_and_accepts_attributes(http: Any) -> None:
    metadata = http.get("/v1.0/metadata").json()
    assert metadata["id"] == "app"
    assert [component["name"] for component in metadata["components"]] == ["statestore", "strong", "short"]
    component = {"name": "strong", "type": "state.kvnode", "version": "v1", "capabilities": list(CAPABILITIES)}
    assert component in metadata["components"]
    assert metadata["actorRuntime"]["runtimeStatus"] == "DISABLED"
    assert metadata["extended"]["daprRuntimeVersion"]
    assert http.put("/v1.0/metadata/a%2Fb", content="é").status_code == 204
    assert http.get("/v1.0/metadata").json()["extended"]["a/b"] == "é"
    assert http.put("/v1.0/metadata/daprRuntimeVersion", content="0").status_code == 204
    assert http.get("/v1.0/metadata").json()["extended"]["daprRuntimeVersion"] != "0"


def test_attributes_are_bounded(new_gateway: Any) -> None:
    with new_gateway() as gateway, httpx.Client(base_url=gateway.url) as http:
        for text in ("x" * 5000, "é" * 2048):
            refused = http.put("/v1.0/metadata/big", content=text)
            assert code(refused) == (400, "ERR_MALFORMED_REQUEST")
            assert "name and value are limited to 4096 bytes" in refused.json()["message"]
        assert code(http.put("/v1.0/metadata/bad", content=b"\xff")) == (400, "ERR_MALFORMED_REQUEST")
        statuses = [http.put(f"/v1.0/metadata/a{n}", content="x").status_code for n in range(65)]
        assert statuses == [204] * 64 + [400]
        assert "the limit of 64 attributes is reached" in http.put("/v1.0/metadata/more", content="x").json()["message"]
        assert http.put("/v1.0/metadata/a1", content="y").status_code == 204


def test_the_token_is_required_for_everything_except_health(new_gateway: Any) -> None:
    with new_gateway(token="secret") as gateway, httpx.Client(base_url=gateway.url) as http:
        for path in ("/v1.0/state/statestore/k", "/v1.0/metadata", "/v1.0/nothing"):
            for headers in ({}, {"dapr-api-token": "wrong"}, {"dapr-api-token": ""}):
                refused = http.get(path, headers=headers)
                assert (refused.status_code, refused.text) == (401, "invalid api token")
                assert refused.headers["content-type"].startswith("text/plain")
        assert http.get("/v1.0/metadata", headers={"dapr-api-token": "secret"}).status_code == 200
        assert http.post("/v1.0/shutdown").status_code == 401
        for path in ("/v1.0/healthz", "/v1.0/healthz/outbound"):
            assert http.get(path).status_code == 204


# -- startup and shutdown


def test_a_shutdown_request_is_forbidden_unless_enabled(http: Any, new_gateway: Any) -> None:
    assert code(http.post("/v1.0/shutdown")) == (403, "ERR_SHUTDOWN_NOT_ALLOWED")
    assert "--allow-shutdown" in http.post("/v1.0/shutdown").text
    with new_gateway(allow_shutdown=True) as gateway:
        assert httpx.post(f"{gateway.url}/v1.0/shutdown").status_code == 204
        wait_until_gone(gateway.url)


def test_the_gateway_is_not_ready_until_it_connects_to_the_cluster(settings: Any) -> None:
    (port,) = free_ports(1)
    stopped = asyncio.Event()
    changed = {"seeds": ("127.0.0.1:1",), "http_port": port}

    async def run() -> None:
        serving = asyncio.ensure_future(process.serve(replace(settings, **changed), stopped, lambda *addresses: None))
        async with httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", transport=httpx.AsyncHTTPTransport(retries=5)
        ) as http:
            assert code(await http.get("/v1.0/healthz")) == (500, "ERR_HEALTH_NOT_READY")
            assert code(await http.get("/v1.0/healthz/outbound")) == (500, "ERR_OUTBOUND_HEALTH_NOT_READY")
            assert (await http.get("/v1.0/metadata")).status_code == 200
            refused = await http.post("/v1.0/state/statestore", json=[{"key": "k"}])
            assert (refused.status_code, refused.headers["x-outcome"]) == (503, "not-applied")
            assert refused.headers["retry-after"] == "1"
        stopped.set()
        await serving

    asyncio.run(run())


def test_an_unusable_host_gives_a_one_line_error(settings: Any) -> None:
    for host in ("192.0.2.1", "no.such.host.invalid", "a" * 300):
        with pytest.raises(AddressError, match=f"cannot listen on {host}:0: .*; choose another host$"):
            asyncio.run(process.serve(replace(settings, host=host), asyncio.Event(), lambda *addresses: None))


@pytest.mark.parametrize("families", [{socket.AF_INET}, {socket.AF_INET, socket.AF_INET6}])
def test_a_wildcard_covers_the_families_that_the_machine_has(
    families: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def create_server(address: Any, family: int, backlog: int) -> Mock:
        if family not in families:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return Mock(family=family)

    monkeypatch.setattr(socket, "create_server", create_server)
    assert {each.family for each in listen("0.0.0.0", 3500, "http_port")} == families


def test_accepted_connections_have_tcp_nodelay() -> None:
    with (
        listen("127.0.0.1", 0, "http_port")[0] as listening,
        socket.create_connection(listening.getsockname()),
        listening.accept()[0] as connection,
    ):
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.slow
def test_a_signal_stops_the_process_after_in_flight_requests(
    settings: GatewaySettings, key: str, number: signal.Signals
) -> None:
    with run_process("kvnode.dapr.gateway", settings) as (started, line):
        assert line.startswith("kvnode gateway serves HTTP on 127.0.0.1:")
        address = line.split()[5]
        host, port = address.split(":")
        body = f'[{{"key":"{key}","value":1}}]'.encode()
        with socket.create_connection((host, int(port)), timeout=30) as connection:
            head = f"POST /v1.0/state/statestore HTTP/1.1\r\nhost: x\r\ncontent-length: {len(body)}\r\n\r\n"
            connection.sendall(head.encode() + body[:5])
            # The partial request has now arrived too.
            assert httpx.get(f"http://{address}/v1.0/healthz").status_code == 204
            started.send_signal(number)
            wait_until_gone(f"http://{address}")
            connection.sendall(body[5:])
            assert connection.recv(1000).startswith(b"HTTP/1.1 204")
        assert started.wait(30) == 0
        assert started.stdout is not None
        assert started.stdout.read() == b""


# -- quorums and outcomes


@pytest.mark.slow
def test_health_and_outcomes_reflect_the_loss_of_quorum(tmp_path: Path) -> None:
    with (
        run_cluster(tmp_path / "cluster") as cluster,
        run_gateway(make_settings(cluster)) as gateway,
        httpx.Client(base_url=gateway.url, timeout=30) as http,
    ):
        assert http.post("/v1.0/state/strong", json=[{"key": "k", "value": 1}]).status_code == 204
        cluster.control("kill", "n3")
        wait_until(http, 204)
        assert http.post("/v1.0/state/strong", json=[{"key": "k", "value": 2}]).status_code == 204
        cluster.control("kill", "n2")
        wait_until(http, 500)
        refused = http.get("/v1.0/healthz/quorum")
        assert "no quorum" in refused.json()["message"]
        assert http.get("/v1.0/healthz").status_code == 204  # The gateway itself is still healthy.
        assert http.get("/v1.0/healthz/outbound").status_code == 204  # New SDK clients wait for this.
        refused = http.post("/v1.0/state/strong", json=[{"key": "k", "value": 3}])
        assert (*code(refused), refused.headers["x-outcome"]) == (503, "ERR_STATE_SAVE", "not-applied")
        cluster.control("restart", "n2")
        wait_until(http, 204)
        assert http.get("/v1.0/state/strong/k").json() == 2


def wait_until_gone(url: str) -> None:
    """Wait until the gateway at `url` no longer accepts connections."""
    with contextlib.suppress(httpx.TransportError):
        while True:
            httpx.get(f"{url}/v1.0/healthz")
            time.sleep(0.02)


def wait_until(http: httpx.Client, status: int) -> None:
    """Wait until the quorum health check returns `status`."""
    while http.get("/v1.0/healthz/quorum").status_code != status:
        time.sleep(0.05)


@pytest.mark.slow
def test_the_gateway_survives_a_cluster_restart_and_stops_without_losing_writes(tmp_path: Path) -> None:
    writers = Writers()
    with run_cluster(tmp_path / "cluster") as cluster:
        with run_gateway(make_settings(cluster)) as gateway, httpx.Client(base_url=gateway.url, timeout=30) as http:
            for node in ("n1", "n2", "n3"):
                cluster.control("kill", node)
            refused = http.post("/v1.0/state/strong", json=[{"key": "k", "value": 1}])
            assert (*code(refused), refused.headers["x-outcome"]) == (503, "ERR_STATE_SAVE", "not-applied")
            for node in ("n1", "n2", "n3"):
                cluster.control("restart", node)
            wait_until(http, 204)
            writers.start(gateway.url)
        writers.join()  # The gateway has stopped while they were writing.
        with run_gateway(make_settings(cluster)) as gateway, httpx.Client(base_url=gateway.url, timeout=30) as http:
            for last_saved, refused_ones in zip(writers.last_saved, writers.refused, strict=True):
                assert http.get(f"/v1.0/state/strong/{last_saved}").status_code == 200
                for key in refused_ones:
                    assert http.get(f"/v1.0/state/strong/{key}").status_code == 204


class Writers:
    """Threads that each save a sequence of keys until the gateway becomes unreachable."""

    def __init__(self) -> None:
        self.last_saved: list[str] = [""] * 8
        """The last key that each thread saved successfully."""
        self.refused: list[list[str]] = [[] for _ in range(8)]
        """For each thread, the keys whose connection was refused, so that they never reached the gateway."""
        self._threads: list[threading.Thread] = []

    def start(self, url: str) -> None:
        """Start the threads, and wait until each has saved a few keys."""
        self._threads = [threading.Thread(target=self._write, args=(url, number)) for number in range(8)]
        for thread in self._threads:
            thread.start()
        deadline_s = time.monotonic() + 60
        while not all(key > f"{number}-0003" for number, key in enumerate(self.last_saved)):
            assert time.monotonic() < deadline_s, self.last_saved
            time.sleep(0.01)

    def join(self) -> None:
        """Wait until every thread has stopped."""
        for thread in self._threads:
            thread.join()

    def _write(self, url: str, number: int) -> None:
        with httpx.Client(base_url=url, timeout=30) as http:
            for count in range(10_000):
                key = f"{number}-{count:04}"
                try:
                    assert http.post("/v1.0/state/strong", json=[{"key": key, "value": 1}]).status_code == 204
                except httpx.ConnectError:
                    self.refused[number].append(key)
                    return
                except httpx.TransportError:  # The connection closed during the request, so the outcome is unknown.
                    return
                self.last_saved[number] = key
