"""An in-process test cluster with a manual clock, and with links that a test can cut, hold and drain.

The nodes are complete `kvnode.server.node.node.Node` objects except for sockets and disks. Messages pass through the
real codec and wait in one queue per directed link. Rows are stored in a `MemoryEngine`, so a crash loses unsynced
writes.

    world = World(3)
    call = world.put("k", b"1")          # sent to the key's first replica
    world.run()                          # until no work is left
    assert call.kind is m.Applied
"""

from __future__ import annotations

import itertools
import logging
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgpack  # type: ignore[import-untyped]

from kvclient.wire.frames import pack
from kvclient.wire.handshake import VERSION
from kvclient.wire.status import NodeStatus
from kvclient.wire.values import body_content, body_pack, body_version, format_etag
from kvnode.config import Config, Limits, NodeConfig, StoreConfig, local
from kvnode.core.membership import Epoch
from kvnode.core.paxos.register import Register
from kvnode.server import messages as m
from kvnode.server.cluster.identity import ProcessIdentity
from kvnode.server.cluster.view import EPOCH, initial_epoch
from kvnode.server.node.lifecycle import NodeState, ProcessHooks
from kvnode.server.node.node import Node
from kvnode.server.runtime import Runtime
from kvnode.server.storage.memory import MemoryDisk, MemoryEngine
from kvnode.testing.simulation.plaintext import PlaintextCredentials
from support.world_time import Scheduler, WorldClock, WorldTimers

SERIES = b"session1"
_read = m.reader(m.BETWEEN_NODES, m.CLIENT_REQUESTS, m.CLIENT_REPLIES)
_sequences = itertools.count(1)

_log = logging.getLogger("kvnode")
_HOOKS = ProcessHooks(
    on_listening=lambda: None,
    on_serving=lambda: None,
    on_ring=lambda: None,
    on_waiting=_log.warning,
    on_refusal=_log.error,
    on_left=_log.info,
    stats=NodeStatus,
)


def unpack(packed: bytes) -> Any:
    """Decode one packed message, as its receiver would."""
    return _read(b"\x91" + packed)[0]


def received(message: m.Message) -> Any:
    return unpack(pack(message))


class WorldLink:
    """A directed in-memory link from one node to another."""

    def __init__(self, world: World, source: int, target: int) -> None:
        self.world = world
        self.source = source
        self.index = target
        self.connection = world.connection(source, target)
        self.requests = 0

    @property
    def is_open(self) -> bool:
        return self.connection == self.world.connection(self.source, self.index)

    def send(self, message: Any) -> bool:
        """Queue a message, unless this link's connection has closed. A message never moves to a later connection."""
        return self.is_open and self.world.post(self.source, self.index, message)

    send_short = send


@dataclass(eq=False)
class Call:
    """A client request and, once it has arrived, its reply. Also serves as the client's link."""

    number: int
    reply: Any = None
    index: int = -1
    requests: int = 0
    is_open: bool = True
    user: Any = None
    address: str = "127.0.0.1"

    def send(self, message: Any) -> bool:
        assert self.reply is None, "a request got two replies"
        self.reply = received(message)
        return True

    @property
    def kind(self) -> type[m.Message] | None:
        return None if self.reply is None else type(self.reply)

    @property
    def code(self) -> str:
        assert self.reply is not None
        return self.reply.code if type(self.reply) is m.Failed else ""

    @property
    def outcome(self) -> str:
        assert self.reply is not None
        return self.reply.outcome if type(self.reply) is m.Failed else "applied"

    @property
    def refusal(self) -> tuple[str, str, int]:
        """The error code, the outcome, and whether the outcome is final for all attempts."""
        return self.reply.code, self.reply.outcome, self.reply.is_final

    @property
    def value(self) -> bytes | None:
        """The value in a get or conflict reply, without its content tag; None if the key is absent."""
        assert self.reply is not None
        assert isinstance(self.reply, m.ItemReply | m.Conflict), self.reply
        content = body_content(self.reply.body)
        return content[1:] if content else None

    @property
    def etag(self) -> str:
        assert self.reply is not None
        version = self.reply.version if type(self.reply) is m.Applied else body_version(self.reply.body)
        return format_etag(version)


@dataclass
class _Host:
    node: Node
    engine: MemoryEngine
    clock: WorldClock
    timers: WorldTimers
    is_up: bool = True
    incarnation: int = 1


class World:
    """A cluster of `nodes` nodes in one process, with up to three replicas per key by default."""

    def __init__(
        self,
        nodes: int = 3,
        seed: int = 0,
        *,
        store: StoreConfig | None = None,
        limits: Limits | None = None,
        merging: tuple[str, ...] = (),
        other_stores: tuple[StoreConfig, ...] = (),
        members: int = 0,
        is_repair_held: bool = False,
    ):
        """Start and connect the nodes.

        `merging` lists CRDT types; each gets a store with the same name. `members` is the number of nodes in the
        initial ring, or 0 for all.
        """
        base = local(nodes)
        stores = {"default": store or StoreConfig("default", replicas=min(3, nodes))}
        stores |= {name: StoreConfig(name, type=name, replicas=min(3, nodes)) for name in merging}
        stores |= {other.name: other for other in other_stores}
        self.config = Config(
            base.cluster_name,
            tuple(NodeConfig(node.id, node.host, node.port) for node in base.nodes),
            base.data_dir,
            partitions=16,
            stores=stores,
            limits=limits or Limits(),
        )
        self._first = self._ring_of(members) if members else None
        self.is_repair_held = is_repair_held
        """Whether the nodes that start from now on hold background repair (R182)."""
        self.scheduler = Scheduler()
        self.rng = random.Random(seed)
        self.queues: dict[tuple[int, int], deque[bytes]] = {}
        self._connections: dict[tuple[int, int], int] = {}
        self.held: set[tuple[int, int]] = set()
        self.held_disks: dict[int, list[Callable[[], object]]] = {}
        self.disk_delays_s: dict[int, float] = {}
        self.cut_links: set[tuple[int, int]] = set()
        self.on_post: Callable[[int, int, Any], bool] = lambda source, target, message: True
        """Called for every message before it is queued. Returning False drops the message."""
        self._calls = itertools.count(1)
        self.hosts = [self._start(index, MemoryDisk(), 1) for index in range(nodes)]
        for index in range(nodes):
            self._join(index)
        self.run()

    def _ring_of(self, members: int) -> Epoch:
        """Return the initial epoch with only the first `members` nodes."""
        first = initial_epoch(self.config)
        nodes = tuple(node._replace(node_id=_id_of(at)) for at, node in enumerate(first.ring.nodes[:members]))
        addresses = {node.id: first.addresses[node.id] for node in nodes}
        return first._replace(ring=first.ring._replace(nodes=nodes), addresses=addresses)

    # -- node lifecycle

    def _start(self, index: int, disk: MemoryDisk, incarnation: int, offset_ms: int = 0) -> _Host:
        clock, timers = WorldClock(self.scheduler), WorldTimers(self.scheduler)
        clock.offset_ms = offset_ms
        engine = MemoryEngine(lambda callback: self._on_disk(index, timers, callback), _fail, disk)
        name, process = self.config.nodes[index].id, self.rng.getrandbits(32)
        identity = ProcessIdentity(name, _id_of(index), incarnation, process)
        runtime = Runtime(clock, self.rng, timers)
        node = Node(
            self.config, identity, engine, runtime, PlaintextCredentials(), _HOOKS,
            is_new=False, first=self._first, is_repair_held=self.is_repair_held,
        )  # fmt: skip
        node.rpcs.errors.on_internal_error = raise_again
        node._table[m.PurgeStep] = partial(_on_purge_step, node)
        host = _Host(node, engine, clock, timers, incarnation=incarnation)

        node.lifecycle.state, node.admission.is_serving = NodeState.SERVING, True
        node.background.streaming.enter(node.background.streaming.start)
        node._tick()
        return host

    def set_clock(self, index: int, offset_ms: int) -> None:
        """Set the offset of a node's wall clock, and make the node follow it as if it were a single-node cluster."""
        host = self.hosts[index]
        host.clock.offset_ms = offset_ms
        clock = host.node.clock
        clock._large_step_due_s = clock.monotonic_s()
        clock.on_offsets([], 1)
        clock._majority_ms = 0.0
        clock._evaluate()
        clock.take_jump()  # the node is not to ask its peers about it
        clock.end_doubt()

    def _on_disk(self, index: int, timers: WorldTimers, callback: Callable[[], object]) -> None:
        if index in self.held_disks:
            self.held_disks[index].append(lambda: timers.call_soon(callback))
        elif index in self.disk_delays_s:
            timers.call_later(self.disk_delays_s[index], callback)
        else:
            timers.call_soon(callback)

    def _join(self, index: int) -> None:
        for other in range(len(self.hosts)):
            if other != index and self.hosts[other].is_up:
                self._connect(index, other)
                self._connect(other, index)

    def _connect(self, source: int, target: int) -> None:
        if (source, target) in self.cut_links or (target, source) in self.cut_links:
            return
        link = WorldLink(self, source, target)
        self.hosts[source].node.peers.nodes[target].version = VERSION
        self.hosts[source].node.peers.on_up(target, link)
        self.hosts[target].node._readiness.on_linked(WorldLink(self, target, source))

    def crash(self, index: int, *, keep_unsynced: int = 0) -> None:
        """Crash a node.

        Its unsynced writes and the messages in flight are lost, and the other nodes see the links close.
        """
        host = self.hosts[index]
        host.is_up = False
        host.timers.is_dead = True
        self.held_disks.pop(index, None)
        host.engine.crash(keep_unsynced)
        for pair in [pair for pair in self.queues if index in pair]:
            self.queues.pop(pair)
        for other, remote in enumerate(self.hosts):
            self._disconnect(index, other)
            if other != index and remote.is_up:
                lose(remote.node, index)

    def restart(self, index: int, *, offset_ms: int = 0) -> None:
        """Restart a crashed node from its disk, as its next incarnation."""
        old = self.hosts[index]
        self.hosts[index] = self._start(index, old.engine.disk, old.incarnation + 1, offset_ms)
        self._join(index)
        self.run()

    def cut(self, one: int, other: int) -> None:
        """Cut the links between two nodes in both directions.

        Messages in flight are lost, and both nodes see the links close.
        """
        self._disconnect(one, other)
        for source, target in ((one, other), (other, one)):
            self.cut_links.add((source, target))
            self.queues.pop((source, target), None)
            if self.hosts[source].is_up:
                lose(self.hosts[source].node, target)

    def reconnect(self, one: int, other: int) -> None:
        """Reconnect two nodes after `cut`."""
        for source, target in ((one, other), (other, one)):
            self.cut_links.discard((source, target))
        for source, target in ((one, other), (other, one)):
            self._connect(source, target)

    def connection(self, one: int, other: int) -> int:
        """Return the sequence number of the current connection between two nodes. It increases with each disconnect."""
        return self._connections.get((min(one, other), max(one, other)), 0)

    def _disconnect(self, one: int, other: int) -> None:
        self._connections[min(one, other), max(one, other)] = self.connection(one, other) + 1

    # -- disks

    def hold_disk(self, index: int) -> None:
        """Stall a node's disk until `release_disk`. A crash loses the stalled writes."""
        self.held_disks.setdefault(index, [])

    def slow_disk(self, index: int, delay_s: float) -> None:
        """Make each further disk operation of a node take `delay_s` seconds."""
        self.disk_delays_s[index] = delay_s

    def release_disk(self, index: int) -> None:
        """Resume a disk that `hold_disk` stalled."""
        for callback in self.held_disks.pop(index, []):
            callback()

    # -- messages

    def post(self, source: int, target: int, message: Any) -> bool:
        if (source, target) in self.cut_links or not self.hosts[target].is_up or not self.hosts[source].is_up:
            return False
        if self.on_post(source, target, message):
            self.queues.setdefault((source, target), deque()).append(pack(message))
        return True

    def hold(self, source: int, target: int) -> None:
        """Delay the messages on a directed link until `release`."""
        self.held.add((source, target))

    def release(self, source: int, target: int) -> None:
        self.held.discard((source, target))

    @contextmanager
    def silenced(self, *indexes: int) -> Iterator[None]:
        """Delay all messages from or to the given nodes until the block ends, as if they were paused."""
        pairs = {(a, b) for a in range(len(self.hosts)) for b in range(len(self.hosts)) if a in indexes or b in indexes}
        before = set(self.held)
        self.held |= pairs
        yield
        self.held = before

    def deliver(self, source: int, target: int) -> Any:
        """Deliver and return the oldest message on a directed link, even a held one. Return None if there is none."""
        queue = self.queues.get((source, target))
        if not queue:
            return None
        message = unpack(queue.popleft())
        host = self.hosts[target]
        host.node.on_batch(WorldLink(self, target, source), [message])
        return message

    def _deliver_any(self) -> bool:
        pairs = [pair for pair, queue in self.queues.items() if queue and pair not in self.held]
        if not pairs:
            return False
        self.deliver(*self.rng.choice(pairs))
        return True

    def run(self, elapsed_s: float = 0.0, *, until: Callable[[], object] | None = None) -> None:
        """Deliver messages and run callbacks until none is left.

        Then advance time by `elapsed_s`, running timers as they fall due, or stop earlier once `until` is true. In the
        middle of a long wait, the nodes tick less often.
        """
        end_s = self.scheduler.now_s + elapsed_s
        if elapsed_s > 20.0:
            self.scheduler.slow_ticks_s = (self.scheduler.now_s + 10.0, end_s - 5.0)
        while True:
            while self.scheduler.turn() or self._deliver_any():
                pass
            if until is not None and until():
                self.scheduler.slow_ticks_s = (0.0, 0.0)
                return
            due = [entry[0] for entry in self.scheduler.later[:1] if entry[0] <= end_s]
            if not due:
                break
            self.scheduler.now_s = max(self.scheduler.now_s, due[0])
        self.scheduler.now_s = end_s

    # -- inspection

    def owners(self, key: str) -> tuple[int, ...]:
        """Return the indexes of a key's replicas, in preference order."""
        return self.hosts[0].node.view.of(name_of(key)).owners

    def row_key(self, key: str) -> bytes:
        return self.hosts[0].node.view.of(name_of(key)).prefix + name_of(key)

    def register(self, index: int, key: str) -> Register:
        return self.hosts[index].node.registers.get(self.row_key(key))

    def now_ms(self, index: int = 0) -> int:
        return self.hosts[index].clock.wall_ms()

    def invariants(self) -> None:
        """Check the invariants of every cached register on every running node."""
        for host in self.hosts:
            if host.is_up:
                for register in host.node.registers._cache.values():
                    register.invariants()

    # -- requests

    def request(self, index: int, kind: type[m.Message], *fields: Any, is_convertible: bool = False) -> Call:
        """Send a client request to node `index`, and return its `Call`."""
        number = next(self._calls)
        call = Call(-number if is_convertible else number)
        self.hosts[index].node.on_batch(call, [received(kind(call.number, *fields))])
        return call

    def put(self, key: str, value: bytes, at: int | None = None, **options: Any) -> Call:
        """Send a strong put. `options` are those of `mutate`."""
        return self.mutate(key, m.PUT, b"\0" + value, at, **options)

    def delete(self, key: str, at: int | None = None, **options: Any) -> Call:
        """Send a strong delete."""
        return self.mutate(key, m.DELETE, b"", at, **options)

    def mutate(
        self,
        key: str,
        action: int,
        content: bytes,
        at: int | None = None,
        *,
        etag: str | None = None,
        create: bool = False,
        sequence: int | None = None,
        series: bytes = SERIES,
        attempt: int = 1,
        mark: int = 1,  # `first_incomplete`; 0 would mean that the caller supplied the id
        ttl_ms: int = 0,
        w: int = 0,
        timeout_ms: int = 5000,
        issued_at_ms: int | None = None,
    ) -> Call:
        index = self.owners(key)[0] if at is None else at
        check = m.CHECK_ABSENT if create else m.CHECK_NONE if etag is None else m.CHECK_ETAG
        issued = self.now_ms(index) if issued_at_ms is None else issued_at_ms
        number = next(_sequences) if sequence is None else sequence
        return self.request(
            index, m.Mutate, name_of(key), series, number, attempt, mark, issued, issued + timeout_ms,
            action, check, etag or "", content, ttl_ms, w,
        )  # fmt: skip

    def transact(
        self,
        steps: dict[str, Any],
        at: int | None = None,
        *,
        store: str = "default",
        sequence: int | None = None,
        attempt: int = 1,
        since_ms: int = 0,
        w: int = 0,
        timeout_ms: int = 5000,
        issued_at_ms: int | None = None,
    ) -> Call:
        """Send a multi-key transaction whose primary is the first key of `steps`.

        Each key maps to a value to put, None to delete, or a list of steps in the TRANSACT format.
        """
        index = self.owners(next(iter(steps)))[0] if at is None else at
        issued = self.now_ms(index) if issued_at_ms is None else issued_at_ms
        number = next(_sequences) if sequence is None else sequence
        parts = [[name_of(key, store), 0, msgpack.packb(_steps_of(value))] for key, value in steps.items()]
        return self.request(
            index, m.Mutate, parts[0][0], SERIES, number, attempt, 0, issued, issued + timeout_ms,
            m.ATOMIC, m.CHECK_NONE, "", msgpack.packb([since_ms, parts]), 0, w,
        )  # fmt: skip

    def get(self, key: str, at: int | None = None, *, strong: bool = True, r: int = 1, timeout_ms: int = 5000) -> Call:
        index = self.owners(key)[0] if at is None else at
        return self.request(index, m.Get, name_of(key), int(strong), r, timeout_ms, 0)

    def write(
        self,
        key: str,
        value: bytes | None,
        at: int | None = None,
        *,
        w: int = 1,
        ttl_ms: int = 0,
        token: bytes = b"",
        stamp: bytes = b"",
        timeout_ms: int = 5000,
    ) -> Call:
        """Send an eventual put, or an eventual delete if `value` is None."""
        index = self.owners(key)[0] if at is None else at
        content = b"" if value is None else b"\0" + value
        return self.request(index, m.Write, name_of(key), w, timeout_ms, content, ttl_ms, token, stamp)

    def read(self, key: str, at: int | None = None, **options: Any) -> bytes | None:
        """Run a strong read to completion, and return the value."""
        call = self.get(key, at, **options)
        self.run()
        if call.reply is None:
            self.run(6.0)
        return call.value


def _on_purge_step(node: Node, link: Any, step: m.PurgeStep) -> None:
    """Give the node the majority time that a batch needs (R35), because these nodes exchange no heartbeats."""
    node.clock.learn(node.clock.wall_ms() - 1000)
    node.purge_steps.on_step(link, step)


def _steps_of(value: Any) -> list[Any]:
    if value is None:
        return [[m.DELETE, m.CHECK_NONE, "", b"", 0]]
    return [[m.PUT, m.CHECK_NONE, "", b"\0" + value, 0]] if isinstance(value, bytes) else list(value)


def put_over(etag: str, value: bytes) -> list[list[Any]]:
    """Return the transaction steps that put `value` if the key has this ETag, or if it is absent when `etag` is ""."""
    return [[m.PUT, m.CHECK_ETAG if etag else m.CHECK_ABSENT, etag, b"\0" + value, 0]]


def keep(etag: str) -> list[list[Any]]:
    """Return the transaction steps that only check the key's ETag, or its absence if `etag` is ""."""
    return [[m.KEEP, m.CHECK_ETAG if etag else m.CHECK_ABSENT, etag, b"", 0]]


def _id_of(index: int) -> int:
    return 1000 + index << 24


def lose(node: Node, index: int) -> None:
    """Notify `node` that its link to node `index` has closed."""
    node.peers.on_lost(index)
    node.rpcs.on_lost(index)


def name_of(key: str, store: str = "default") -> bytes:
    return f"{store}\0{key}".encode()


def body(version: bytes, value: bytes) -> bytes:
    return body_pack(version, 0, 0, b"\0" + value)  # type: ignore[arg-type]


def raise_again(error: Exception) -> None:
    """Re-raise an internal error, so that it fails the test instead of only the request."""
    raise error


def _fail(error: BaseException) -> None:
    raise AssertionError(f"the engine failed: {error}")


__all__ = ["EPOCH", "SERIES", "Call", "World", "body", "keep", "name_of", "put_over"]
