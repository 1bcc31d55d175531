"""Helpers that run a real gateway for a real cluster, in a thread or as a separate process."""

from __future__ import annotations

import asyncio
import json as jsons
import pickle
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import httpx

from kvnode.dapr import gateway as process
from kvnode.dapr.settings import DaprStore, GatewaySettings
from support.real_clusters import RealCluster

STORES = {
    "statestore": DaprStore("statestore", "default"),
    "strong": DaprStore("strong", "default", "strong||", consistency="strong"),
    "short": DaprStore("short", "default", "short||", ttl_s=1000),
}


@dataclass(frozen=True)
class Gateway:
    """A running gateway."""

    address: str
    grpc_address: str
    settings: GatewaySettings

    @property
    def url(self) -> str:
        """The base URL of the HTTP API."""
        return f"{'https' if self.settings.tls else 'http'}://{self.address}"

    @property
    def trust(self) -> ssl.SSLContext:
        """An SSL context that verifies the gateway strictly, using the CA file next to its certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if self.settings.tls:
            context.load_verify_locations(self.settings.tls[0].with_name("ca.pem"))
        return context

    def dial(self) -> socket.socket:
        """Open a TCP connection to the HTTP port."""
        return socket.create_connection(("127.0.0.1", int(self.address.rpartition(":")[2])), timeout=30)


def make_settings(cluster: RealCluster, **changes: Any) -> GatewaySettings:
    """Return the settings of a test gateway for `cluster`, listening on free ports."""
    settings = GatewaySettings(tuple(cluster.addresses), cluster.config.cluster_name, STORES, "app")
    return replace(settings, http_port=0, grpc_port=0, **changes)


@contextmanager
def run_gateway(settings: GatewaySettings) -> Iterator[Gateway]:
    """Run a gateway in a thread for the duration of the block. It shuts down as it would on SIGTERM."""
    loop = asyncio.new_event_loop()
    stopped = asyncio.Event()
    served: list[tuple[str, str]] = []
    is_served = threading.Event()

    def announce(http: str, grpc: str) -> None:
        served.append((http, grpc))
        is_served.set()

    def run() -> None:
        try:
            loop.run_until_complete(process.serve(settings, stopped, announce))
        finally:
            is_served.set()

    thread = threading.Thread(target=run, name="gateway")
    thread.start()
    try:
        assert is_served.wait(30)
        assert served, "the gateway exited before it was ready"
        yield Gateway(*served[0], settings)
    finally:
        loop.call_soon_threadsafe(stopped.set)
        thread.join()
        loop.close()


class Http(httpx.Client):
    """A client of one gateway."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__(base_url=gateway.url, timeout=30, verify=gateway.trust)

    def save(self, *items: Any, store: str = "statestore", **options: Any) -> httpx.Response:
        """Save items."""
        return self.post(f"/v1.0/state/{store}", content=jsons.dumps(items), **options)

    def read(self, key: str, store: str = "statestore", **options: Any) -> httpx.Response:
        """Get a key. The key is inserted into the path without escaping."""
        return self.get(f"/v1.0/state/{store}/{key}", **options)


def code(response: httpx.Response) -> tuple[int, str]:
    """Return the status and `errorCode` of an error response."""
    assert response.headers["content-type"] == "application/json"
    return response.status_code, response.json()["errorCode"]


PROGRAM = """
import asyncio, importlib, pickle, signal, sys
signal.signal(signal.SIGINT, signal.SIG_DFL)
name, settings = pickle.load(sys.stdin.buffer)
asyncio.run(importlib.import_module(name).run(settings))
"""


@contextmanager
def run_process(module: str, settings: Any) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Run a module of `kvnode.dapr` as a separate process. Yield the process and the line that it prints when ready.

    The child restores the default SIGINT handler, because a shell starts background jobs with SIGINT ignored. It does
    that itself: a `preexec_fn` would fork this process while gRPC's threads are running, which can crash the child.
    """
    started = subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert started.stdin is not None
        assert started.stdout is not None
        pickle.dump((module, settings), started.stdin)
        started.stdin.close()
        yield started, started.stdout.readline().decode()
    finally:
        started.kill()
        started.wait()


@contextmanager
def run_gateway_process(settings: GatewaySettings) -> Iterator[Gateway]:
    """Run a gateway as a separate process for the duration of the block."""
    with run_process("kvnode.dapr.gateway", settings) as (_, line):
        words = line.split()
        yield Gateway(words[5], words[-1], settings)
