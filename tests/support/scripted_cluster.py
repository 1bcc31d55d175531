"""A scripted cluster with real sockets and the real wire format, whose replies a test can override.

By default, requests are served by the real nodes of a `World`, so a test specifies only what goes wrong. A node's
`rule` is called first for each request. It returns a reply, `HOLD` (do not reply), `DROP` (abort the connection) or
None (reply normally). The nodes' clocks are frozen, except for changes to `clock_ahead_ms`.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any

import pytest

import kvclient
import kvclient.sync
from kvclient.wire import frames
from kvclient.wire.handshake import PURPOSE_EXTRA
from kvclient.wire.stores import MAJORITY
from kvclient.wire.values import Version, body_version
from kvnode.config import Limits, StoreConfig
from kvnode.local.plan import free_ports
from kvnode.server import messages as m
from support.fixed_schedules import finished
from support.world import Call, World, received

HOLD = "hold"
DROP = "drop"
FRAME_BYTES_MAX = 64 << 20
READ = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REQUESTS)

Rule = Callable[[Any], Any]


def set_hedging(kv: kvclient.Kv | kvclient.sync.Kv, *, is_allowed: bool) -> None:
    """Allow or forbid a client's hedged requests. No public option does that."""
    client = kv._shared.here().kv if isinstance(kv, kvclient.sync.Kv) else kv
    client._pool.router.hedging._budget = math.inf if is_allowed else -math.inf


class Node:
    """One node of the scripted cluster."""

    HOLD, DROP = HOLD, DROP

    def __init__(self, cluster: ScriptedCluster, index: int) -> None:
        self.cluster = cluster
        self.index = index
        self.name = f"n{index + 1}"
        self.port = 0
        self.requests: list[Any] = []
        self.extra_requests: list[Any] = []
        """The requests that arrived on an extra connection, such as a sync client's direct one."""
        self.hellos: list[dict[str, Any]] = []
        self.rule: Rule | None = None
        self.welcome_changes: dict[str, Any] = {}
        self.answers_pings = True
        self.denies = False
        """Whether the node rejects the credentials of each new connection."""
        self.held: list[tuple[Peer, m.Message]] = []
        self.peers: set[Peer] = set()
        self._server: asyncio.Server | None = None
        self._arrived = asyncio.Event()

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self.port = self.port or free_ports(1)[0]  # with port 0, another socket could take it while the node is down
        self._server = await loop.create_server(lambda: Peer(self), "127.0.0.1", self.port)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        for peer in list(self.peers):
            peer.transport.abort()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def kinds(self, *kinds: type[m.Message]) -> list[Any]:
        """Return the received requests of these types (all if none are given), in arrival order."""
        return [request for request in self.requests if type(request) in kinds or not kinds]

    def welcome(self) -> dict[str, Any]:
        stats = self.cluster.stats | {
            "cluster": "test",
            "name": self.name,
            "node_id": self.index + 1,
            "time_ms": self.cluster.now_ms(),
            "nodes": [[node.name, "127.0.0.1", node.port] for node in self.cluster.nodes],
        }
        return {**stats, **self.welcome_changes}

    def take(self, peer: Peer, message: m.Message) -> None:
        if type(message) is m.Hello:
            self.hellos.append(message.fields)
            peer.is_extra = message.fields.get("purpose") == PURPOSE_EXTRA
            peer.send(m.Goodbye("denied", "unknown token") if self.denies else m.Welcome(self.welcome()))
        elif type(message) is m.Ping:
            if self.answers_pings:
                peer.send(m.Pong(message.sent_ns, self.cluster.now_ms()))
        elif type(message) is not m.Goodbye:
            self.requests.append(message)
            if peer.is_extra:
                self.extra_requests.append(message)
            self._reply(peer, message)
            self._arrived.set()

    def _reply(self, peer: Peer, message: m.Message) -> None:
        reply = self.rule(message) if self.rule is not None else None
        if reply is None:
            reply = self.cluster.answer(message, self.index)
        if reply == DROP:
            peer.transport.abort()
        elif reply == HOLD:
            self.held.append((peer, message))
        else:
            peer.send(reply)

    def release(self) -> None:
        """Remove the rule and reply normally to all held requests."""
        self.rule = None
        held, self.held = self.held, []
        for peer, message in held:
            peer.send(self.cluster.answer(message))

    async def received(self, count: int, *kinds: type[m.Message]) -> None:
        """Wait until `count` requests of these types (any if none are given) have arrived."""
        async with asyncio.timeout(10):
            while len(self.kinds(*kinds)) < count:
                self._arrived.clear()
                await self._arrived.wait()

    @staticmethod
    def failed(
        message: Any, code: str, outcome: str = "not applied", settled: int = 0, text: str = "scripted"
    ) -> m.Failed:
        return m.Failed(message.number, code, outcome, settled, text)


class Peer(asyncio.Protocol):
    """One client's connection to a scripted node."""

    transport: asyncio.Transport

    def __init__(self, node: Node) -> None:
        self.node = node
        self.is_extra = False
        self.decoder = frames.Decoder(FRAME_BYTES_MAX, READ)

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.node.peers.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.node.peers.discard(self)

    def data_received(self, data: bytes) -> None:
        for batch in self.decoder.feed(data):
            for message in batch:
                self.node.take(self, message)

    def send(self, message: m.Message) -> None:
        self.transport.write(frames.encode([message], FRAME_BYTES_MAX))


def count_only_idle_time(loop: Any) -> None:
    """Make the clock of asyncio's own event loop advance only while the loop waits, and by 10 µs for each iteration.

    A short timeout then runs out only when nothing else can happen, however slow or busy the machine is. A test
    that needs slow work calls `loop.skip_time(seconds)`.
    """
    if not isinstance(loop, asyncio.SelectorEventLoop) or "time" in vars(loop):
        return
    now_s, select = loop.time(), loop._selector.select

    def timed_select(timeout_s: float | None) -> Any:
        nonlocal now_s
        began_s = time.monotonic()
        events = select(0)
        if not events and timeout_s != 0:
            events = select(timeout_s)
            now_s += min(time.monotonic() - began_s, math.inf if timeout_s is None else timeout_s)
        now_s += 1e-5
        return events

    def skip_time(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds

    loop.time, loop.skip_time, loop._selector.select = lambda: now_s, skip_time, timed_select


class ScriptedCluster:
    """Scripted nodes, backed by a `World` of real nodes that serve every request that no rule handles."""

    def __init__(self, nodes: int = 3, merging: tuple[str, ...] = (), w: int | str = MAJORITY) -> None:
        self.nodes = [Node(self, index) for index in range(nodes)]
        store = StoreConfig("default", replicas=min(3, nodes), w=w)
        self.world = World(nodes, store=store, limits=Limits(commit_delay_s=0.0), merging=merging)
        self.stats = self.world.hosts[0].node.clients.welcome(None)
        self.preference = self.stats["preference"]
        self.stores, self.limits = self.stats["stores"], self.stats["limits"]
        self.limits["value_bytes_max"] = 1 << 20
        self.began_ms = int(time.time() * 1000)
        self.clock_ahead_ms = 0
        self.versions: set[bytes] = set()
        self.clients: list[kvclient.Kv] = []
        self.snapshot_links: dict[int, Call] = {}
        """By node index, one link for all snapshot requests. Each other request has its own, so it cannot keep one."""
        self._set_clocks()  # done up front, because a node logs a clock jump this large

    async def start(self) -> None:
        count_only_idle_time(asyncio.get_running_loop())
        for node in self.nodes:
            await node.start()

    async def connect(self, *, hedges: bool = False, **options: Any) -> kvclient.Kv:
        """Connect a client. Unless it `hedges`, its hedging budget is empty, so a held request stays on its node."""
        kv = await kvclient.connect([node.address for node in self.nodes if node.port], **options)
        if not hedges:
            set_hedging(kv, is_allowed=False)
        self.clients.append(kv)
        return kv

    async def stop(self, kv: kvclient.Kv) -> None:
        """Stop every node, and wait until the client `kv` has noticed."""
        for node in self.nodes:
            await node.stop()
        while kv._pool.links:
            await kv._pool.wait_for_change(5)

    async def close(self) -> None:
        for kv in self.clients:
            await kv.close()
        for node in self.nodes:
            await node.stop()

    def now_ms(self) -> int:
        return self.began_ms + self.clock_ahead_ms

    def everywhere(self, rule: Rule | None) -> None:
        for node in self.nodes:
            node.rule = rule

    def partition(self, store: str, key: str) -> int:
        return int.from_bytes(self.world.hosts[0].node.view.of(f"{store}\0{key}".encode()).prefix, "big")

    def primary(self, key: str, store: str = "default") -> Node:
        return self.nodes[self.preference[self.partition(store, key)][0]]

    def requests(self, *kinds: type[m.Message]) -> list[Any]:
        return [request for node in self.nodes for request in node.kinds(*kinds)]

    # -- replies from the real nodes

    def answer(self, message: Any, at: int = 0) -> Any:
        """Run a request on the real node with index `at` and return its reply."""
        self._set_clocks()
        call = Call(message.number)
        if isinstance(message, m.TakeSnapshot | m.KeepSnapshot | m.ReadSnapshot | m.ListChanges | m.LookUpRows):
            call = self.snapshot_links.get(at, call)
            call.reply = None
        self.world.hosts[at].node.on_batch(call, [received(message)])
        reply = finished(self.world, call).reply
        if type(reply) is m.Applied:
            self.versions.add(reply.version)
        return reply

    def _set_clocks(self) -> None:
        for index, host in enumerate(self.world.hosts):
            self.world.set_clock(index, host.clock.offset_ms + self.now_ms() - self.world.now_ms(index))

    def body(self, name: bytes) -> bytes:
        """Return a key's current body, as an `ItemReply` carries it."""
        return bytes(self.answer(m.Get(0, name, 1, 1, 5000, 0)).body)

    def version(self, name: bytes) -> Version:
        """Return a key's current version, which may be that of a tombstone."""
        return body_version(self.body(name))

    @property
    def changes(self) -> int:
        """The number of distinct writes that were acknowledged."""
        return len(self.versions)


@pytest.fixture
async def cluster(make_cluster: Any) -> AsyncIterator[ScriptedCluster]:
    scripted = make_cluster()
    await scripted.start()
    yield scripted
    await scripted.close()


@pytest.fixture
async def kv(cluster: ScriptedCluster) -> kvclient.Kv:
    return await cluster.connect()


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest) -> Callable[..., ScriptedCluster]:
    return partial(ScriptedCluster, w=getattr(request, "param", MAJORITY))


with_w_1 = pytest.mark.parametrize("make_cluster", [1], indirect=True, ids=["w=1"])
"""Gives the test's default store `w = 1`, so that its puts and deletes are eventual writes (R256)."""


@pytest.fixture
def served(make_cluster: Any) -> Iterator[Any]:
    """A scripted cluster that runs on its own thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def run(work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    async def made() -> Any:
        return make_cluster()

    cluster = run(made())
    cluster.loop = loop
    run(cluster.start())
    yield cluster
    run(cluster.close())
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
