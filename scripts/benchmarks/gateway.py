"""Benchmark the overhead of the Dapr state API (`bench.py gateway`).

Strong and eventual saves and gets run with 64 requests in flight over three interfaces: HTTP with 64 keep-alive
connections, gRPC, and kvclient directly. The baselines are a bare Starlette application and a grpc.aio server that echo
the request (`echo_server.py`). The store has `w = 1`, because an eventual save is otherwise a strong write too.

This process generates the same load for an API and its echo server, but behind the API three nodes compete for the same
cores. Two ratios are therefore reported. The throughput ratio shows what this machine achieves with everything running
on it. The ratio of server CPU time per request (echo divided by API) shows the API's cost relative to that of its
libraries.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import psutil
import uvloop

import kvclient
from kvnode.config import StoreConfig
from kvnode.dapr.protos import common_pb2, runtime_pb2
from kvnode.local import plan, statefile
from scripts.benchmarks import echo_server
from scripts.benchmarks.cluster import running
from scripts.benchmarks.command import LOAD, Report, options
from scripts.benchmarks.common import cpu_s, progress, quantile_ms
from scripts.benchmarks.load import Operation, closed_loop, fill

CHANNELS = 4
STORE = "statestore"
ECHO = Path(echo_server.__file__)
START_TIMEOUT_S = 30.0
HEADERS = (
    *("workload", "interface", "ops/s", "p50 ms", "p99 ms", "failed"),
    *("server CPU µs", "ops/s vs echo", "echo CPU / API CPU", "ops/s vs kvclient"),
)
SERVICE = "/dapr.proto.runtime.v1.Dapr/"
METHODS = {"get": "GetState", "save": "SaveState"}
WORKLOADS = ("save strong", "save eventual", "get strong", "get eventual")

_STRIDE = 7919
"""The difference between consecutive request numbers. A prime visits every key, in an order that defeats caches."""
OPTIONS = options(f"{LOAD} repeat")


class RequestFailed(Exception):
    """A server responded with an error, or a key was missing."""


class Result(NamedTuple):
    """The result of one measurement, or the median of several."""

    ops_per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    """Server CPU time per request; 0 when kvclient talks to the nodes directly."""
    failed: int


class Server(NamedTuple):
    """A server under test: its port, and the process whose CPU time is measured."""

    port: int
    process: psutil.Process


class Connection(asyncio.Protocol):
    """A minimal HTTP keep-alive connection with one request in flight at a time."""

    def __init__(self) -> None:
        self._buffer = b""
        self._response: asyncio.Future[int] | None = None
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = transport

    def send(self, request: bytes) -> asyncio.Future[int]:
        """Send a request and return a future for the response's status code."""
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return self._response

    def data_received(self, data: bytes) -> None:
        """Buffer response data, and resolve the pending future once the response is complete."""
        buffer = self._buffer + data if self._buffer else data
        end = buffer.find(b"\r\n\r\n")
        if end >= 0:
            at = buffer.find(b"content-length: ", 0, end)
            length = int(buffer[at + 16 : buffer.index(b"\r", at)]) if at >= 0 else 0
            if len(buffer) >= end + 4 + length:
                self._buffer = b""
                if self._response is not None and not self._response.done():
                    self._response.set_result(int(buffer[9:12]))
                return
        self._buffer = buffer

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the pending request, if any."""
        if self._response is not None and not self._response.done():
            self._response.set_exception(error or ConnectionResetError("the server closed the connection"))

    def close(self) -> None:
        """Close the connection."""
        self._transport.close()


class Interfaces:
    """Builds and runs the requests of each workload for HTTP, gRPC, their echo servers, and kvclient."""

    def __init__(self, arguments: argparse.Namespace, http_port: int, grpc_port: int, gateway: psutil.Process) -> None:
        self.arguments = arguments
        self._gateway = gateway
        self.value = b'"' + b"v" * (arguments.value_bytes - 2) + b'"'
        self._numbers = itertools.count(0, _STRIDE)
        self._ports = {"HTTP": http_port, "gRPC": grpc_port}

    def key(self, number: int, consistency: str) -> str:
        """Return the key for request `number`.

        Each consistency level has separate keys, because the first strong read after an eventual write is itself a
        write.
        """
        return f"{consistency[:2]}{number % int(self.arguments.keys):08}"

    def http_request(self, workload: str, number: int) -> bytes:
        """Return an encoded HTTP request for the gateway."""
        what, consistency = workload.split()
        if what == "get":
            path = f"/v1.0/state/{STORE}/{self.key(number, consistency)}?consistency={consistency}"
            return f"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode()
        head = (
            f'[{{"key":"{self.key(number, consistency)}","options":{{"consistency":"{consistency}"}},"value":'.encode()
        )
        return _post(f"/v1.0/state/{STORE}", head + self.value + b"}]")

    def http_echo(self, workload: str, number: int) -> bytes:
        """Return an equivalent HTTP request for the echo server."""
        if workload.startswith("get"):
            return f"GET /echo?{len(self.value)} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode()
        return _post("/echo", self.http_request(workload, number).partition(b"\r\n\r\n")[2])

    def grpc_request(self, workload: str, number: int) -> bytes:
        """Return a serialized gRPC request."""
        what, consistency = workload.split()
        level = f"CONSISTENCY_{consistency.upper()}"
        if what == "get":
            get = runtime_pb2.GetStateRequest(store_name=STORE, key=self.key(number, consistency), consistency=level)
            return get.SerializeToString()
        settings = common_pb2.StateOptions(consistency=level)
        item = common_pb2.StateItem(key=self.key(number, consistency), value=self.value, options=settings)
        return runtime_pb2.SaveStateRequest(store_name=STORE, states=[item]).SerializeToString()

    @asynccontextmanager
    async def http(self, port: int, request: Callable[[int], bytes]) -> AsyncIterator[list[Operation]]:
        """Open one HTTP connection per worker, and yield a request function for each."""
        loop = asyncio.get_running_loop()
        made = [await loop.create_connection(Connection, "127.0.0.1", port) for _ in range(self.arguments.concurrency)]

        async def once(connection: Connection, *_: object) -> None:
            if (status := await connection.send(request(next(self._numbers)))) >= 300:
                raise RequestFailed(status)

        try:
            yield [partial(once, connection) for _, connection in made]
        finally:
            for _, connection in made:
                connection.close()

    @asynccontextmanager
    async def grpc(self, port: int, method: str, request: Callable[[int], bytes]) -> AsyncIterator[list[Operation]]:
        """Yield one gRPC request function per worker. The workers share `CHANNELS` channels."""
        unshared = [("grpc.use_local_subchannel_pool", 1)]
        channels = [grpc.aio.insecure_channel(f"127.0.0.1:{port}", unshared) for _ in range(CHANNELS)]

        async def once(call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes], *_: object) -> None:
            await call(request(next(self._numbers)))

        try:
            yield [
                partial(once, channels[at % CHANNELS].unary_unary(method)) for at in range(self.arguments.concurrency)
            ]
        finally:
            for channel in channels:
                await channel.close()

    @asynccontextmanager
    async def direct(self, kv: kvclient.Kv, workload: str) -> AsyncIterator[list[Operation]]:
        """Yield one request function per worker that calls kvclient directly."""
        what, consistency = workload.split()
        level: Any = consistency
        store, value = kv.store(STORE), self.value

        async def put(*_: object) -> None:
            await store.put(self.key(next(self._numbers), level), value, consistency=level)

        async def get(*_: object) -> None:
            if await store.get(self.key(next(self._numbers), level), consistency=level) is None:
                raise RequestFailed("the key is missing")

        yield [put if what == "save" else get] * self.arguments.concurrency

    async def measure(self, kv: kvclient.Kv, echoes: dict[str, Server]) -> dict[tuple[str, str], Result]:
        """Measure every workload once over every interface."""
        found: dict[tuple[str, str], Result] = {}
        for workload in WORKLOADS:
            async with self.direct(kv, workload) as workers:
                found[workload, "kvclient"] = await self._run(workers, None)
            http = {
                "HTTP": (Server(self._ports["HTTP"], self._gateway), self.http_request),
                "HTTP echo": (echoes["http"], self.http_echo),
            }
            for interface, (server, make) in http.items():
                async with self.http(server.port, partial(make, workload)) as workers:
                    found[workload, interface] = await self._run(workers, server.process)
            calls = {
                "gRPC": (Server(self._ports["gRPC"], self._gateway), SERVICE + METHODS[workload.split()[0]]),
                "gRPC echo": (echoes["grpc"], echo_server.METHOD),
            }
            for interface, (server, method) in calls.items():
                async with self.grpc(server.port, method, partial(self.grpc_request, workload)) as workers:
                    found[workload, interface] = await self._run(workers, server.process)
        return found

    async def _run(self, workers: list[Operation], server: psutil.Process | None) -> Result:
        """Run the workers in a closed loop and return the result, excluding the warm-up."""
        meter, failures = partial(cpu_s, server) if server else None, (RequestFailed, grpc.aio.AioRpcError)
        done = await closed_loop(workers, self.arguments.seconds, tolerated=failures, meter=meter)
        p50_ms, p99_ms = (quantile_ms(done.latencies_s, part) for part in (0.5, 0.99))
        return Result(done.per_s, p50_ms, p99_ms, done.metered_us, done.errors.total())


def _post(path: str, body: bytes) -> bytes:
    head = f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {len(body)}"
    return head.encode() + b"\r\n\r\n" + body


@contextmanager
def echoes() -> Iterator[dict[str, Server]]:
    """Run the HTTP and gRPC echo servers for the duration of the block."""
    ports = dict(zip(("http", "grpc"), plan.free_ports(2), strict=True))
    started = [subprocess.Popen([sys.executable, str(ECHO), kind, str(port)]) for kind, port in ports.items()]
    try:
        give_up = time.monotonic() + START_TIMEOUT_S
        for port in ports.values():
            while not _is_taken(port):
                if time.monotonic() > give_up:
                    raise TimeoutError(f"the echo server on port {port} did not start within {START_TIMEOUT_S:g} s")
                time.sleep(0.05)
        processes = map(psutil.Process, (process.pid for process in started))
        yield dict(zip(ports, map(Server, ports.values(), processes, strict=True), strict=True))
    finally:
        for process in started:
            process.kill()
            process.wait()


def _is_taken(port: int) -> bool:
    try:
        plan.listen_once("127.0.0.1", port)
    except OSError:
        return True
    return False


async def measure(arguments: argparse.Namespace) -> dict[tuple[str, str], Result]:
    """Return the median result for each pair of workload and interface."""
    found: dict[tuple[str, str], list[Result]] = {}
    with echoes() as ports, running(3, StoreConfig(STORE, w=1), with_gateway=True) as cluster:
        child, settings = statefile.running(cluster.directory).gateway, cluster.config.gateway
        assert child is not None
        interfaces = Interfaces(arguments, settings.http_port, settings.grpc_port, psutil.Process(child.pid))
        async with cluster.connect(10) as kv:
            for level in ("strong", "eventual"):
                keys = (interfaces.key(at, level) for at in range(arguments.keys))
                await fill(keys, partial(kv.store(STORE).put, value=interfaces.value, consistency=level))
            for repetition in range(arguments.repeat):
                for name, result in (await interfaces.measure(kv, ports)).items():
                    found.setdefault(name, []).append(result)
                progress(f"{repetition + 1}/{arguments.repeat}")
    return {name: _median(results) for name, results in found.items()}


def _median(results: list[Result]) -> Result:
    ops_per_s, p50_ms, p99_ms, cpu_us = (
        statistics.median(column) for column in zip(*(result[:4] for result in results), strict=True)
    )
    return Result(ops_per_s, p50_ms, p99_ms, cpu_us, sum(result.failed for result in results))


def ratios(found: dict[tuple[str, str], Result], workload: str, interface: str) -> tuple[float | None, ...]:
    """Return an API's throughput and CPU ratios to its echo server, and its throughput ratio to kvclient.

    A ratio is None if there is nothing to compare with.
    """
    if interface not in ("HTTP", "gRPC"):
        return None, None, None
    ours, baseline = found[workload, interface], found[workload, f"{interface} echo"]
    by_cpu = baseline.cpu_us / ours.cpu_us if ours.cpu_us else None
    return ours.ops_per_s / baseline.ops_per_s, by_cpu, ours.ops_per_s / found[workload, "kvclient"].ops_per_s


def rows(found: dict[tuple[str, str], Result]) -> list[tuple[object, ...]]:
    """Return the rows of the result table."""
    made: list[tuple[object, ...]] = []
    for (workload, interface), result in found.items():
        parts = ("-" if part is None else f"{part:.2f}" for part in ratios(found, workload, interface))
        times = (f"{ms:.2f}" for ms in (result.p50_ms, result.p99_ms))
        cpu = f"{result.cpu_us:.0f}" if result.cpu_us else "-"
        made.append((workload, interface, f"{result.ops_per_s:,.0f}", *times, result.failed, cpu, *parts))
    return made


def json_report(found: dict[tuple[str, str], Result]) -> list[dict[str, Any]]:
    """Return the document that --json prints."""
    names = ("ratio_to_echo", "ratio_to_echo_by_cpu", "ratio_to_kvclient")
    made = []
    for (workload, interface), result in found.items():
        parts = dict(zip(names, ratios(found, workload, interface), strict=True))
        made.append({"workload": workload, "way": interface, **result._asdict(), **parts})
    return made


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    found = uvloop.run(measure(arguments))
    return Report(json_report(found), HEADERS, rows(found))
