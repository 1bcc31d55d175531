"""Three-node clusters of kvnode and etcd in which one node can be impaired, for `degraded`.

In kvnode the impaired node is n3; all nodes are alike. In etcd it is the leader. The etcd clients connect only to the
two followers, which is the best case for etcd: no request is sent to the impaired member directly.

The network faults affect only the links between nodes, which then pass through a proxy. kvnode's syncs are delayed by
its own fault injection, and etcd's by attaching `strace`, which needs the permission to trace the process.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import multiprocessing
import signal
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import uvloop

import kvclient
from kvclient.net.addressing.addresses import Address
from kvnode import config as configuration
from kvnode.local import daemon, plan
from kvnode.local.fault_cluster import FAULTS, FaultCluster
from kvnode.server.process.process import FAULTS_VARIABLE
from kvnode.tools.admin.target import Target
from kvnode.tools.cli.status_query import fetch_status
from scripts.benchmarks.other_stores import COPIES, HOST, find, when_ready

TIMEOUT_S: Final = 5.0
VALUE: Final = b"v" * 100
COUNTER_ADD: Final = "counter add"
_VICTIM: Final = "n3"
_STOPPED_S, _RUNNING_S = 0.27, 0.03


class Impairment(NamedTuple):
    """What is wrong with one node."""

    title: str
    sync_s: float = 0.0
    is_starved: bool = False
    delay_s: float = 0.0
    """Added to everything that the node sends to other nodes."""
    is_cut: bool = False

    @property
    def needs_proxy(self) -> bool:
        """Whether the impairment is in the network."""
        return bool(self.delay_s or self.is_cut)


IMPAIRMENTS: Final = {
    "sync-200ms": Impairment("syncs take 200 ms", sync_s=0.2),
    "sync-2s": Impairment("syncs take 2 s", sync_s=2.0),
    "sync-hangs": Impairment("syncs hang", sync_s=60.0),
    "starved": Impairment("a tenth of the CPU time", is_starved=True),
    "delay-100ms": Impairment("100 ms of network delay", delay_s=0.1),
    "cut-off": Impairment("cut off from its peers", is_cut=True),
}


class Subject(NamedTuple):
    """A running cluster with connected clients."""

    requests: Mapping[str, Callable[[str], Awaitable[object]]]
    """For each kind of request, a function that makes one on a key."""
    publish: Callable[[int], Awaitable[object]]
    watch: Callable[[], AsyncIterator[int]]
    """Yields the numbers that `publish` writes."""
    locks: Sequence[Callable[[], AbstractAsyncContextManager[object]]]
    """The same lock, through two clients."""
    impaired: Callable[[], AbstractAsyncContextManager[None]]
    diagnose: Callable[[], Awaitable[str]] | None = None
    """Returns the cause with which the store's status command names the impaired node, or ""."""


@asynccontextmanager
async def _starved(pid: int) -> AsyncIterator[None]:
    """Let a process run for only a tenth of the time."""
    process = psutil.Process(pid)

    async def stutter() -> None:
        while True:
            process.send_signal(signal.SIGSTOP)
            await asyncio.sleep(_STOPPED_S)
            process.send_signal(signal.SIGCONT)
            await asyncio.sleep(_RUNNING_S)

    task = asyncio.create_task(stutter())
    try:
        yield
    finally:
        task.cancel()
        process.send_signal(signal.SIGCONT)


# -- kvnode


def kvnode_requests(kv: kvclient.Kv) -> dict[str, Callable[[str], Awaitable[object]]]:
    """Return a function for each kind of request."""
    counters, session, put = kv.store("counters"), kv.store("default", consistency="session"), kvclient.Put(VALUE)
    return {
        "strong put": lambda key: kv.put(f"s{key}", VALUE, consistency="strong"),
        "strong get": lambda key: kv.get(f"s{key}", consistency="strong"),
        "session get": lambda key: session.get(f"s{key}"),
        "eventual put": lambda key: kv.put(f"e{key}", VALUE, w=1),
        "eventual get": lambda key: kv.get(f"e{key}"),
        "add": lambda key: kv.add(f"a{key}", 1),
        COUNTER_ADD: lambda key: counters.add(key, 1),
        "transaction": lambda key: kv.transact({f"t{key}": put, f"u{key}": put}),
    }


@asynccontextmanager
async def kvnode(directory: Path, impairment: Impairment) -> AsyncIterator[Subject]:
    """Run three nodes with default settings. The watched key and the lock have the impaired node as their primary."""
    config = plan.on_free_ports(configuration.local(COPIES, directory))
    faults, cluster = config.data_dir.absolute() / FAULTS, FaultCluster(config)
    options = ["--proxied"] if impairment.needs_proxy else []
    variables = {FAULTS_VARIABLE: str(faults)} if impairment.sync_s else {}
    outbound = [(_VICTIM, name) for name in cluster.names if name != _VICTIM]
    target = Target(tuple(Address(node.host, node.port) for node in config.nodes), tuple(cluster.names), "")

    @asynccontextmanager
    async def impaired() -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            if impairment.sync_s:
                faults.mkdir(exist_ok=True)
                cluster.set_disk(_VICTIM, sync_delay_s=impairment.sync_s)
                stack.callback(cluster.set_disk, _VICTIM)
            elif impairment.is_starved:
                await stack.enter_async_context(_starved(next(one.pid for one in state.nodes if one.id == _VICTIM)))
            else:
                stack.push_async_callback(cluster.heal)
                if impairment.is_cut:
                    await cluster.cut([*outbound, *((other, one) for one, other in outbound)])
                else:
                    await cluster.slow(outbound, round(impairment.delay_s * 1000))
            yield

    async def diagnose() -> str:
        return str(json.loads((await fetch_status(target)).as_json())["degraded"].get(_VICTIM, ""))

    async def watch() -> AsyncIterator[int]:
        async for item in other.watch(watched):
            yield item.value if item else 0

    with daemon.cluster(config, *options, variables=variables) as state:
        connect = partial(kvclient.connect, cluster.addresses, timeout=TIMEOUT_S)
        async with connect() as kv, connect() as other:
            names = [f"k{number}" for number in range(60)]
            watched, lock, *_ = [name for name in names if (await kv.explain(name))["preference"][0] == _VICTIM]
            locks = [partial(client.lock, lock, ttl=60) for client in (kv, other)]
            publish = partial(kv.put, watched, consistency="strong")
            yield Subject(kvnode_requests(kv), publish, watch, locks, impaired, diagnose)


# -- etcd


def _deliver(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not writer.is_closing():
        writer.write(data)


def _relay(routes: Sequence[tuple[int, int]], pids: Any, victim: Any, impairment: Impairment) -> None:
    """Forward each member's advertised peer port to its real one, and impair the links of member `victim.value`.

    All members dial the same address for a peer, so the sender is identified by the owner of the source port.
    """

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: int, target: int) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                if impairment.is_cut and victim.value in (source, target):
                    continue
                if victim.value == source:
                    loop.call_later(impairment.delay_s, _deliver, writer, data)
                else:
                    _deliver(writer, data)
        writer.close()

    def member_at(port: int) -> int:
        for number, pid in enumerate(pids):
            if pid and any(each.laddr.port == port for each in psutil.Process(pid).net_connections("tcp4")):
                return number
        return -2

    async def accept(target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, psutil.Error):
            source = member_at(writer.get_extra_info("peername")[1])
            far_reader, far_writer = await asyncio.open_connection(HOST, routes[target][1])
            await asyncio.gather(pump(reader, far_writer, source, target), pump(far_reader, writer, target, source))
        writer.close()

    async def serve() -> None:
        for target, (port, _) in enumerate(routes):
            await asyncio.start_server(partial(accept, target), HOST, port)
        await asyncio.Event().wait()

    uvloop.run(serve())


@contextmanager
def _process(command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as file, subprocess.Popen(command, stdout=file, stderr=file, start_new_session=True) as process:
        try:
            yield process
        finally:
            process.kill()


@asynccontextmanager
async def _slow_syncs(pid: int, delay_s: float, log: Path) -> AsyncIterator[None]:
    calls = "fsync,fdatasync"
    inject = f"inject={calls}:delay_enter={round(delay_s * 1e6)}"
    with _process([find("strace"), "-f", "-p", str(pid), "-e", f"trace={calls}", "-e", inject], log) as tracer:
        yield
        if tracer.poll() is not None:
            reason = (await asyncio.to_thread(log.read_text))[-300:]
            raise SystemExit(f"strace could not delay the syncs of etcd; run as root: {reason}")


def _etcd_command(directory: Path, number: int, client: int, listen: int, advertised: Sequence[int]) -> list[str]:
    urls = [f"http://{HOST}:{port}" for port in advertised]
    return [
        *(find("etcd"), "--name", f"n{number}", "--data-dir", str(directory / f"n{number}")),
        *("--listen-client-urls", f"http://{HOST}:{client}", "--advertise-client-urls", f"http://{HOST}:{client}"),
        *("--listen-peer-urls", f"http://{HOST}:{listen}", "--initial-advertise-peer-urls", urls[number]),
        *("--initial-cluster", ",".join(f"n{other}={url}" for other, url in enumerate(urls))),
    ]


@asynccontextmanager
async def etcd(directory: Path, impairment: Impairment) -> AsyncIterator[Subject]:
    """Run three etcd members with default settings. It has no eventual writes or counters."""
    import aetcd

    ports = plan.free_ports(3 * COPIES)
    client_ports, peer_ports = ports[:COPIES], ports[COPIES : 2 * COPIES]
    advertised = ports[2 * COPIES :] if impairment.needs_proxy else peer_ports
    context = multiprocessing.get_context("spawn")
    pids, victim = context.Array("i", COPIES, lock=False), context.Value("i", -1, lock=False)

    async def find_leader() -> int:
        async with aetcd.Client(HOST, client_ports[0], timeout=TIMEOUT_S) as client:
            return int((await client.status()).leader.name[1:])

    @asynccontextmanager
    async def impaired() -> AsyncIterator[None]:
        if await find_leader() != leader:
            raise SystemExit("etcd changed its leader before the impairment; run the benchmark on a quieter machine")
        async with AsyncExitStack() as fault:
            if impairment.sync_s:
                await fault.enter_async_context(_slow_syncs(pids[leader], impairment.sync_s, directory / "strace"))
            elif impairment.is_starved:
                await fault.enter_async_context(_starved(pids[leader]))
            victim.value = leader
            yield

    async def watch() -> AsyncIterator[int]:
        async for event in await clients[1].watch(b"watched"):
            yield int(event.kv.value)

    def transact(key: str) -> Any:
        client = next(turns)
        puts = [client.transactions.put(f"{letter}{key}".encode(), VALUE) for letter in "tu"]
        return client.transaction([], puts, [])

    async with AsyncExitStack() as stack:
        if impairment.needs_proxy:
            routes = list(zip(advertised, peer_ports, strict=True))
            relay = context.Process(target=_relay, args=(routes, pids, victim, impairment), daemon=True)
            relay.start()
            stack.callback(relay.kill)
        for number in range(COPIES):
            command = _etcd_command(directory, number, client_ports[number], peer_ports[number], advertised)
            pids[number] = stack.enter_context(_process(command, directory / f"{number}.log")).pid
        leader = await when_ready(directory, find_leader)
        followers = [
            aetcd.Client(HOST, port, timeout=TIMEOUT_S) for port in client_ports if port != client_ports[leader]
        ]
        clients = [await stack.enter_async_context(client) for client in followers]
        for client in clients:
            await when_ready(directory, partial(client.put, b"ready", b""))
        turns = itertools.cycle(clients)
        requests = {
            "strong put": lambda key: next(turns).put(f"s{key}".encode(), VALUE),
            "strong get": lambda key: next(turns).get(f"s{key}".encode()),
            "transaction": transact,
        }
        locks = [partial(client.lock, b"lock", 60) for client in clients]
        yield Subject(requests, lambda number: clients[0].put(b"watched", b"%d" % number), watch, locks, impaired)
