"""A simulated cluster with its clients, on virtual time. One seed controls scheduling, network, disks and clocks.

    world = SimWorld(7, config)
    for index in range(3):
        world.start(index)

    async def main() -> None:
        await world.serving()
        async with kvclient.connect(world.addresses) as kv:
            await kv.put("k", 1, consistency="strong")

    world.run(main())
    world.close()

`kvnode.server.node.node.Node` and `kvclient` run unmodified, including their connection handling. Only three things are
replaced: the runtime (`clocks`), the event loop with its transports (`loop`, `network`), and the storage engine
(`disks`). `SimHost` does the work of `kvnode.server.process.process` and `kvnode.server.storage.data_dir`: it keeps the
node's identity, incarnation and cluster binding, refuses to start after data loss, and ends the process after a fatal
error.

All code runs inside a simulated process. `run` uses one named "world", from which the caller injects faults and starts
nodes; `spawn` runs a client on a separate host. A node is expected to exit after a failed write, on a corrupt or
unreadable row, or when its peers reject an old copy of its data directory; `SimHost.death` gives the reason. Any
other exception that reaches the loop is a bug and ends the run with SimUnhandledError.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from threading import get_ident
from typing import Any, NamedTuple, TypeVar, cast
from unittest.mock import patch

import kvclient
from kvclient.internal import runtime as client_runtime
from kvclient.wire.status import NodeStatus
from kvnode.config import Config
from kvnode.core.membership import Epoch
from kvnode.server.cluster.identity import ProcessIdentity
from kvnode.server.cluster.view import EPOCH
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.node.lifecycle import NodeState, ProcessHooks
from kvnode.server.node.node import Node
from kvnode.server.security.credentials import Credentials
from kvnode.server.storage.errors import StorageError
from kvnode.testing.simulation.clocks import SimClock, sim_runtime
from kvnode.testing.simulation.disks import OnRow, SimDisk, SimEngine
from kvnode.testing.simulation.loop import EPOCH_S, SimError, SimLoop
from kvnode.testing.simulation.network import SOCKET_BYTES, SimNetwork
from kvnode.testing.simulation.plaintext import PlaintextCredentials
from kvnode.testing.simulation.processes import SimProcess, SimTask

T = TypeVar("T")

MAIN = "world"
"""The name of the host on which `SimWorld.run` runs its coroutine."""

STEPS_S = (2e-6, 1e-5, 1e-5, 1e-4)
"""Choices for the virtual time that one callback takes; each simulation draws one.

A longer time models a slower machine, on which crashes more often interrupt an operation.
"""

SOCKETS_BYTES = (1024, 16 * 1024, SOCKET_BYTES)
"""The socket buffer sizes from which each simulation picks one at random. A smaller buffer pauses writers sooner."""


class Backup(NamedTuple):
    """A copy of a node's data directory."""

    rows: dict[bytes, bytes]
    incarnation: int
    is_bound: bool


class SimHost:
    """The simulated machine of one node: its disk, clock and identity, and the node's process if one is running."""

    def __init__(self, world: SimWorld, index: int, config: Config) -> None:
        """Create host number `index`. `config` is the content of its cluster file."""
        self.world = world
        self.index = index
        self.config = config
        self.name = config.nodes[index].id
        self.rng = world.stream(f"host {self.name}")
        self.replica = index
        """A number that identifies this host's disk within the simulation. A replacement disk gets a new number."""
        self.disk = SimDisk(index, world.stream(f"disk {self.name}"))
        self.has_run = self.has_left = False
        """`has_run` is true once the node has started. `has_left` is true once it has left the cluster and exited."""
        self.node_id = self.rng.getrandbits(64) or 1
        self.incarnation = 0
        self.is_bound = False
        """True once the node has served, which binds its data directory to the cluster."""
        self.since = 0
        """The number (incarnation) of the node's first start after its most recent unclean shutdown.

        Earlier processes may have lost CRDT operations, so the node must not continue their operation numbers (R85).
        """
        self.first: Epoch | None = None
        """The initial ring that is saved in the data directory, or None if the node takes it from the cluster file."""
        self.is_clean = True
        """True unless the last process is still running, or has ended without a graceful stop."""
        self.is_restored = False
        """True once the data directory has been replaced by an old copy."""
        self.has_lost = False
        """True if a crash may have lost acknowledged writes, because `durability = "os"` skips syncs (R48)."""
        self._has_unsynced_store = False
        self.has_missed = False
        """True if the node could not store a write that it coordinated. Recorded only in runs without anti-entropy."""
        self.hints: list[Hints] = []
        """The hinted handoff queues of this host's past and current processes.

        They let tests detect dropped hints, and are recorded only in simulations without anti-entropy.
        """
        self.ends_s: list[float] = []
        """The virtual times at which processes on this host ended, for any reason."""
        self.death: BaseException | None = None
        """The error that ended the last process, or None if it was killed or stopped."""
        self.clock = SimClock(world.loop)
        self.process: SimProcess | None = None
        self.node: Node
        """The `Node` of the current process, or of the last one if none is running."""
        self.engine: SimEngine
        """The storage engine of the current process, or of the last one if none is running."""
        self.served: asyncio.Future[None] = world.loop.create_future()
        """A future that completes when the current process starts serving, or when it exits without having served."""
        self.ended: asyncio.Future[None] = world.loop.create_future()
        """Completes when the current process ends, for any reason."""
        self._stopping: asyncio.Future[None]

    @property
    def is_up(self) -> bool:
        """Whether a node process is running on this host."""
        return self.process is not None

    @property
    def is_serving(self) -> bool:
        """Whether a node process is running and serving requests."""
        return self.process is not None and self.node.lifecycle.state is NodeState.SERVING

    def start(self, *, accept_data_loss: bool) -> None:
        """Start a node process from the data on the disk.

        Raises StorageError if the disk may have lost acknowledged rows and `accept_data_loss` is false (R48).
        """
        assert self.process is None, f"{self.name} is already running"
        if self.has_lost and not accept_data_loss:
            raise StorageError(
                f'{self.name} may have lost acknowledged writes to a store with durability "os"; '
                "pass accept_data_loss=True to start it anyway"
            )
        self.has_lost = False
        self.has_run = True
        self.incarnation += 1
        self.death = None
        loop = self.world.loop
        self.process = process = loop.new_process(self.name, self.rng, self.on_error)
        self.world.network.on_process_start(process)
        if self.served.done():
            self.served = loop.create_future()
        self.ended = loop.create_future()
        self._stopping = loop.create_future()
        try:
            self._build(process)
        except StorageError as error:
            self.on_error(process, error)
            return
        task = loop.start_task(process, self._serve_until_stopped(self.node), f"node {self.name}")
        task.add_done_callback(lambda task: self._on_end(process, task), context=loop.kernel.context)

    def replace_disk(self) -> None:
        """Replace the disk with an empty one, so that the next process has a new node id. The node must be down."""
        assert self.process is None, f"{self.name} is running; stop it first"
        world = self.world
        before = self.disk
        if world.on_disk_lost is not None:
            world.on_disk_lost(self.replica)
        self.replica = world.replicas
        world.replicas += 1
        self.disk = SimDisk(self.replica, before.rng)
        self.disk.on_durable = before.on_durable
        self.disk.on_written = before.on_written
        self.node_id = self.rng.getrandbits(64) or 1
        self.incarnation = self.since = 0
        self.is_bound = False
        self.is_clean = True
        self.first = None

    def backup(self) -> Backup:
        """Return a copy of the data directory in its current state."""
        return Backup(dict(self.disk.rows), self.incarnation, self.is_bound)

    def restore(self, backup: Backup) -> None:
        """Replace the data directory with `backup`. The node must be down."""
        assert self.process is None, f"{self.name} is running; stop it first"
        self.disk.rows = dict(backup.rows)
        self.disk.keys = sorted(backup.rows)
        self.incarnation = backup.incarnation
        self.is_bound = backup.is_bound
        self.is_restored = True

    def _build(self, process: SimProcess) -> None:
        """Construct the engine and the node, as `kvnode.server.process.process.run` does before it serves."""
        loop = self.world.loop
        self.engine = SimEngine(loop, process, self.disk, partial(self._die, process))
        identity = ProcessIdentity(self.name, self.node_id, self.incarnation, self.rng.getrandbits(63))
        runtime = sim_runtime(loop, process, self.clock)
        if not (self.is_clean and self.since):
            self.since = self.incarnation
        self.is_clean = False
        credentials = cast(Credentials, PlaintextCredentials())
        hooks = ProcessHooks(
            on_listening=lambda: None,
            on_serving=partial(self._on_serving, process),
            on_ring=self._note_durability,
            on_waiting=logging.getLogger("kvnode").warning,
            on_refusal=partial(self._on_refusal, process),
            on_left=lambda text: self._on_left(process),
            stats=NodeStatus,
            read_file=lambda: self.config,
            on_write=self.world.note_write if self.world.notes_writers else None,
        )
        self.node = Node(
            self.config, identity, self.engine, runtime, credentials, hooks,
            is_new=not self.is_bound, since=self.since, first=self.first, is_repair_held=self.world.is_repair_held,
        )  # fmt: skip
        self.node.rpcs.errors.on_internal_error = _reraise
        self._has_unsynced_store = bool(self.node.view.unsynced)

    def _note_durability(self) -> None:
        self._has_unsynced_store |= bool(self.node.view.unsynced)

    async def _serve_until_stopped(self, node: Node) -> None:
        await node.lifecycle.start()
        await self._stopping
        await node.lifecycle.stop()
        self.is_clean = True

    def _on_serving(self, process: SimProcess) -> None:
        if not process.is_dead:
            self.is_bound = True
            if self.node.view.membership.number == EPOCH:
                self.first = self.node.view.membership
            self._resolve_served()

    def _on_left(self, process: SimProcess) -> None:
        if not process.is_dead and not self._stopping.done():
            self.has_left = True
            self._stopping.set_result(None)

    def _resolve_served(self) -> None:
        if not self.served.done():
            self.served.set_result(None)

    def _on_end(self, process: SimProcess, task: asyncio.Task[None]) -> None:
        """End the process when the node's main task returns or raises. Do nothing if the process was killed."""
        if process.is_dead:
            return
        error = task.exception()
        if error is not None:
            self.on_error(process, error)
        else:
            self.disk.sync()
            self._end(process, silently=False)

    def on_error(self, process: SimProcess, error: BaseException) -> None:
        """End a process that raised an unhandled exception, as a real node would exit (R45-R47).

        The simulation fails too, unless an injected disk fault explains the exception.
        """
        if not (isinstance(error, StorageError) and self.disk.is_damaged):
            self.world.loop.fail(process, error)
        self._die(process, error)

    def _on_refusal(self, process: SimProcess, text: str) -> None:
        """End a process that the other nodes have rejected, for example because its data directory is outdated (R1).

        This is expected only after the host was restored from a backup. In any other case the simulation fails.
        """
        error = SimError(f"{self.name} was rejected by the cluster: {text}")
        if not self.is_restored:
            self.world.loop.fail(process, error)
        self._die(process, error)

    def _die(self, process: SimProcess, error: BaseException) -> None:
        """End the process immediately and record `error` as the cause."""
        if not process.is_dead:
            self.death = error
            self.world.emit_event("died", self.name, str(error))
            self.kill(None, silently=False)

    def kill(self, keep_unsynced: int | None, *, silently: bool) -> None:
        """Kill the node's process, if one is running.

        Of the write batches since the last sync, only the first `keep_unsynced` survive. None keeps them all. With
        `silently`, the machine is powered off, so peers receive no close or reset.
        """
        if self.process is not None:
            self.world.loop.before_kill(self.process)
        if self.process is not None:  # `before_kill` may have found an exception that ended the process
            self.has_lost |= self.engine.crash_disk(keep_unsynced) and self._has_unsynced_store
            self._end(self.process, silently=silently)

    def _end(self, process: SimProcess, *, silently: bool) -> None:
        self.ends_s.append(self.world.loop.now_s)
        self.world.loop.kill(process)
        self.world.network.on_process_exit(process, silently=silently)
        self.process = None
        self._resolve_served()
        self.ended.set_result(None)

    async def stop(self) -> None:
        """Shut the process down gracefully, like SIGTERM, and wait until it has ended."""
        if self.process is None:
            return
        if not self._stopping.done():
            self._stopping.set_result(None)
        await asyncio.wait((self.ended,))


class _LogForwarder(logging.Handler):
    """A logging handler that forwards node log records to the world as events."""

    def __init__(self, world: SimWorld) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        self._world.emit_event("log", self._world.loop.current.name, record.getMessage())


class SimWorld:
    """One simulation run: the event loop, the network, the node hosts and the clients."""

    def __init__(self, seed: int, config: Config, *, spares: int = 0, fifo: bool = False) -> None:
        """Create the simulated cluster with all nodes stopped.

        `spares` is the number of extra hosts that can join later. Only their own configuration lists them. With `fifo`,
        each process runs its callbacks in asyncio's order instead of in random order.
        """
        self.seed = seed
        self.config = config
        self.is_repair_held = False
        """Whether the nodes that start from now on hold background repair (R182)."""
        self.notes_writers = False
        """Whether clients get ids, and the nodes that start from now on fill `last_writes_s`, for `kvnode.History`."""
        self.last_writes_s: dict[str, float] = {}
        self._client_numbers = count(1)
        self.rng = self.stream("world")
        # the methods that it does not implement raise
        self.loop = SimLoop(self.stream("loop"), fifo=fifo)  # type: ignore[abstract]
        self.loop.step_s = self.rng.choice(STEPS_S)
        last = config.nodes[-1]
        spare_nodes = tuple(
            replace(last, id=f"n{len(config.nodes) + 1 + i}", port=last.port + 1 + i, zone=f"spare{i}")
            for i in range(spares)
        )
        with_spares = replace(config, nodes=(*config.nodes, *spare_nodes))
        names = {(node.host, node.port): node.id for node in with_spares.nodes}
        self.network = self.loop.network = SimNetwork(self.loop, self.stream("network"), names)
        self.network.cluster = config.cluster_name
        self.network.socket_bytes = self.rng.choice(SOCKETS_BYTES)
        self._initial_node_count = len(config.nodes)
        self.hosts = [
            SimHost(self, index, config if index < len(config.nodes) else with_spares)
            for index in range(len(with_spares.nodes))
        ]
        self.replicas = len(self.hosts)
        """Number of simulated disks created so far, including replaced ones. It is the next disk's `replica` number."""
        self.clients: dict[str, SimProcess] = {}
        self.on_disk_lost: Callable[[int], None] | None = None
        """Called when a disk is permanently lost, with the number that identifies it (`SimHost.replica`)."""
        self.on_event: Callable[..., None] | None = None
        """Called for each event, for display, with its kind, its time and its details, all as strings."""
        self._process = self.loop.new_process(MAIN, self.rng)

    def stream(self, purpose: str) -> Random:
        """Return a separate seeded random generator for `purpose`, so that draws for one purpose do not
        affect another.
        """
        return Random(f"{self.seed}/{purpose}")

    @property
    def addresses(self) -> str:
        """The members' addresses, in the form that `kvclient.connect` takes."""
        return ",".join(self.hosts[-1].config.nodes[host.index].address for host in self.members)

    @property
    def members(self) -> list[SimHost]:
        """The hosts that are expected to serve. Excludes those that have left, and extra hosts that never started."""
        return [
            host for host in self.hosts if not host.has_left and (host.has_run or host.index < self._initial_node_count)
        ]

    def owners(self, name: bytes) -> list[SimHost]:
        """Return the hosts that replicate a key in the newest ring. `name` is the store, a zero byte and the key."""
        view = max((host.node.view for host in self.members if host.has_run), key=lambda view: view.membership.number)
        return [self.host(view.names[index]) for index in view.of(name).owners]

    def live_replica_count(self, key: bytes, after_epoch: int = 0) -> int:
        """Return how many replicas of the storage key `key` have not been declared dead.

        Nodes may disagree during a membership change, so this is the lowest count of any serving node whose epoch is
        later than `after_epoch`.
        """
        views = [host.node.view for host in self.members if host.is_serving and host.node.view.epoch > after_epoch]
        return min([view.of_key(key).voters.members.bit_count() for view in views], default=0)

    def host(self, name: str) -> SimHost:
        """Return the host of the node with id `name`."""
        return next(host for host in self.hosts if host.name == name)

    @property
    def now_ms(self) -> float:
        """Virtual time since the start of the run, in milliseconds."""
        return (self.loop.now_s - EPOCH_S) * 1000

    def watch(self, *, on_durable: OnRow | None = None, on_written: OnRow | None = None) -> None:
        """Set the callbacks for each row that any disk syncs (`on_durable`) or writes (`on_written`).

        They receive the disk's number, the row's storage key and the key's new state.
        """
        for host in self.hosts:
            host.disk.on_durable = on_durable
            host.disk.on_written = on_written

    def note_write(self, client: str) -> None:
        """Record that a node has got a write from the client with this id."""
        self.last_writes_s[client] = self.loop.now_s

    def emit_event(self, kind: str, *details: str) -> None:
        """Report an event to `on_event`, if it is set."""
        if self.on_event is not None:
            self.on_event(kind, f"{self.now_ms:.3f}", *details)

    # -- running

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the simulation until `coroutine` finishes, and return its result. May be called repeatedly.

        Raises:
            SimStuck: The run is deadlocked or has exceeded its limits.
            SimUnhandledError: A process raised an unexpected exception.
        """
        __tracebackhide__ = True  # hide this frame from pytest tracebacks
        with self._patch_client_runtime(), self._capture_logs():
            return self.loop.run(self._process, coroutine)

    @contextmanager
    def _patch_client_runtime(self) -> Generator[None]:
        """Patch `kvclient` to use virtual time and the current simulated process's seeded random generator.

        Other threads, such as that of a `kvclient.sync` client, keep real time and real randomness.
        """
        loop = self.loop
        thread = get_ident()

        def on_this_thread(real: Callable[..., T], virtual: Callable[..., T]) -> Callable[..., T]:
            return lambda *arguments: virtual(*arguments) if get_ident() == thread else real(*arguments)

        def fraction() -> float:
            return loop.current.rng.random()

        def random_bytes(count: int) -> bytes:
            return loop.current.rng.randbytes(count)

        def new_client_id() -> str:
            return f"{next(self._client_numbers):016x}" if self.notes_writers else ""

        with (
            patch.object(client_runtime, "new_client_id", on_this_thread(client_runtime.new_client_id, new_client_id)),
            # The process's id and name do not follow from the seed.
            patch.object(client_runtime, "process", on_this_thread(client_runtime.process, lambda: None)),
            patch.object(client_runtime, "fraction", on_this_thread(client_runtime.fraction, fraction)),
            patch.object(client_runtime, "random_bytes", on_this_thread(client_runtime.random_bytes, random_bytes)),
            patch.object(client_runtime, "now_s", on_this_thread(client_runtime.now_s, loop.time)),
            patch.object(client_runtime, "slept_s", on_this_thread(client_runtime.slept_s, lambda: 0.0)),
            # The time of a garbage collection does not follow from the seed.
            patch.object(
                client_runtime, "when_collected", on_this_thread(client_runtime.when_collected, lambda *_: None)
            ),
        ):
            yield

    @contextmanager
    def _capture_logs(self) -> Generator[None]:
        """Redirect the "kvnode" logger to `on_event` and suppress its other output."""
        log = logging.getLogger("kvnode")
        handler = _LogForwarder(self)
        level = log.level
        propagate = log.propagate
        log.setLevel(logging.INFO if self.on_event is not None else logging.CRITICAL + 1)
        log.propagate = False
        log.addHandler(handler)
        try:
            yield
        finally:
            log.removeHandler(handler)
            log.propagate = propagate
            log.setLevel(level)

    def close(self) -> None:
        """End the run and close all remaining coroutines. No further events are reported."""
        self.on_event = None
        self.watch()
        with self._patch_client_runtime(), self._capture_logs():
            self.loop.dispose()

    # -- nodes

    def start(self, index: int, *, offset_ms: int | None = None, accept_data_loss: bool = False) -> None:
        """Start a stopped node; use `serving` to wait for it. `offset_ms` sets an error on its host's wall clock.

        Raises StorageError if the node may have lost acknowledged rows and `accept_data_loss` is false (R48).
        """
        if offset_ms is not None:
            self.hosts[index].clock.offset_ms = offset_ms
        self.hosts[index].start(accept_data_loss=accept_data_loss)
        self.emit_event("start", self.hosts[index].name)

    async def serving(self, *indexes: int) -> None:
        """Wait until each given node is serving or has exited. Without arguments, wait for all running nodes."""
        for index in indexes or range(len(self.hosts)):
            if self.hosts[index].is_up:
                await asyncio.wait((self.hosts[index].served,))

    def crash(self, index: int, *, keep_unsynced: int | None = None, silently: bool = False) -> None:
        """Kill a node immediately.

        Args:
            index: The node to kill.
            keep_unsynced: Simulate a power failure that keeps only this many of the write batches since the last sync.
                None simulates a process kill, which loses no written data.
            silently: Power the machine off, so that peers receive nothing. Otherwise the kernel closes or resets the
                connections.
        """
        self.emit_event("crash", self.hosts[index].name)
        self.hosts[index].kill(keep_unsynced, silently=silently)

    async def stop(self, index: int) -> None:
        """Shut a node down gracefully, like SIGTERM, and wait until its process has ended."""
        self.emit_event("stop", self.hosts[index].name)
        await self.hosts[index].stop()

    def pause(self, index: int) -> None:
        """Suspend a node's process, like SIGSTOP."""
        if (process := self.hosts[index].process) is not None:
            self.loop.pause(process)

    def resume(self, index: int) -> None:
        """Resume a paused node, like SIGCONT."""
        if (process := self.hosts[index].process) is not None:
            self.loop.resume(process)

    # -- clients

    def spawn(self, name: str, client: Callable[[], Coroutine[Any, Any, T]]) -> SimTask[T]:
        """Start `client` on a separate host called `name`, and return its task."""
        assert name not in self.clients, f"client {name} is already running"
        process = self.clients[name] = self.loop.new_process(name, self.stream(f"client {name}"))
        return self.loop.start_task(process, client(), name)

    async def run_client(self, name: str, work: Callable[[kvclient.Kv], Coroutine[Any, Any, None]]) -> None:
        """Connect a client on a separate host called `name`, run `work` with it, and wait for the result."""

        async def main() -> None:
            async with kvclient.connect(self.addresses) as kv:
                await work(kv)

        task = self.spawn(name, main)
        await asyncio.wait((task,))
        task.result()

    async def run_client_at(
        self, host: SimHost, name: str, work: Callable[[kvclient.Kv], Coroutine[Any, Any, None]]
    ) -> None:
        """Run `work` with a client on a separate host called `name`, which can connect only to the node on `host`."""
        for other in self.hosts:
            self.network.wire(name, other.name).is_refused = other is not host
        await self.run_client(name, work)

    def kill_client(self, name: str) -> None:
        """Kill a client process immediately. Its task never completes."""
        process = self.clients.pop(name)
        self.loop.before_kill(process)
        self.loop.kill(process)
        self.network.on_process_exit(process, silently=False)


def _reraise(error: Exception) -> None:
    """Raise `error`, so that a node's internal error fails the simulation. A real node would keep running."""
    raise error
