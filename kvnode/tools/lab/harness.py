"""The environment of an experiment: a temporary cluster, named clients, fault injection and message diagrams.

The harness waits until the cluster is ready, and removes its processes and files afterwards.
"""

from __future__ import annotations

import asyncio
import random
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

from kvclient import DeadlineExceeded, Kv, KvError, OutcomeUnknown, QuorumUnreachable, Store
from kvclient.internal import Address, ConnectionPool, Options, Partitions, parse_seeds
from kvclient.net.addressing.credentials import Credentials
from kvclient.wire.client_messages import Kinds
from kvnode import config as configuration
from kvnode.config import StoreConfig
from kvnode.faults.partition import describe, links_to_cut, parse_sides
from kvnode.local import fault_cluster, plan
from kvnode.server.process import message_trace
from kvnode.server.process.process import TRACE_VARIABLE
from kvnode.tools.lab.message_flow import DEFAULT_KINDS, Arrow, parse_trace
from kvnode.tools.lab.narrator import ClaimError, Narrator, Reader

WAIT_TIMEOUT_S = 60.0
"""Timeout for events that are certain to happen. It is long enough for a heavily loaded machine."""
POLL_S = 0.05
STRAGGLERS_S = 0.5
"""How long a diagram waits for messages that are still in flight."""
UNAVAILABLE = (QuorumUnreachable, DeadlineExceeded, OutcomeUnknown)
"""The errors that a call can raise when its coordinator cannot reach enough replicas."""

T = TypeVar("T")


@dataclass(frozen=True)
class Setup:
    """Cluster settings for an experiment: the node count, additional stores, and overrides for `config.Limits`.

    The nodes are named n1, n2 and so on.
    """

    nodes: int = 3
    stores: Sequence[StoreConfig] = ()
    limits: Mapping[str, Any] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    """Environment variables for the nodes."""


class _PinnedPool(ConnectionPool):
    """A client connection pool that connects only to its seed nodes and ignores the other nodes that it discovers."""

    def _maintain(self, address: Address) -> None:
        if address in self.seeds.addresses:
            super()._maintain(address)


class Lab(Narrator):
    """One run of an experiment, with methods to create clients, inject faults and draw diagrams.

    The attribute `random` is a seeded random number generator. The attribute `cluster` can inject further faults, such
    as `cluster.slow`, but diagrams do not mention those faults.
    """

    cluster: fault_cluster.FaultCluster

    def __init__(self, reader: Reader, seed: int) -> None:
        super().__init__(reader)
        self.random = random.Random(seed)
        self._clients = AsyncExitStack()
        self._client_nodes: dict[str, Sequence[str]] = {}
        self._dead: set[str] = set()
        self._cut = ""

    def perform(self, run: Callable[[Lab], Awaitable[None]], setup: Setup) -> None:
        """Start a temporary cluster, run an experiment on it, and remove the cluster.

        Raises ClaimError if a claim of the experiment is false, LocalError if the cluster cannot be controlled, and
        KvError if a call fails unexpectedly.
        """

        async def run_with_clients() -> None:
            async with self._clients:
                self._observer = await self.client("lab")
                await self.ready()
                try:
                    await run(self)
                except ExceptionGroup as group:  # from a TaskGroup, where the first error cancelled the other tasks
                    raise group.exceptions[0] from group

        with tempfile.TemporaryDirectory(prefix="kvnode-lab-") as directory:
            self._trace_path = Path(directory, "trace")
            config = configuration.local(setup.nodes, Path(directory, "cluster"))
            stores = {**config.stores, **{store.name: store for store in setup.stores}}
            limits: dict[str, Any] = {
                "timeout_s": 20.0,
                "drain_timeout_s": 0.2,
                "reconnect_max_s": 0.25,
                **setup.limits,
            }
            config = plan.on_free_ports(replace(config, stores=stores, limits=replace(config.limits, **limits)))
            with fault_cluster.running(
                config, {**setup.variables, TRACE_VARIABLE: str(self._trace_path)}
            ) as self.cluster:
                asyncio.run(run_with_clients())

    async def client(self, name: str, *nodes: str, **options: Any) -> Kv:
        """Return a client that appears as `name` in diagrams and connects only to `nodes` (all nodes if none are
        given).

        `options` are the defaults for its calls, as in `kvclient.connect`. The lab closes the client. A client named
        "lab" is omitted from diagrams.
        """

        class Named(Credentials):
            @property
            def hello_fields(self) -> dict[str, str]:
                return {"name": name}

        self._client_nodes[name] = nodes = nodes or tuple(self.cluster.names)
        pool = await _PinnedPool.open(parse_seeds(map(self.cluster.address, nodes)), WAIT_TIMEOUT_S, Named())
        return await self._clients.enter_async_context(Kv(pool, Options(**options)))

    # -- reading and waiting

    @staticmethod
    async def value(store: Store, key: str, **options: Any) -> Any:
        """Return the value of `key`, or None if the key does not exist."""
        item = await store.get(key, **options)
        return None if item is None else item.value

    @staticmethod
    async def attempt(call: Awaitable[T], expected: tuple[type[KvError], ...] = UNAVAILABLE) -> T | KvError:
        """Await a call and return its result, or its exception if that is of an `expected` type.

        Other exceptions propagate, so that an unrelated failure cannot satisfy an experiment's claim.
        """
        try:
            return await call
        except expected as error:
            return error

    def keys_at(self, nodes: Sequence[str], count: int, prefix: str, store: str = "default") -> list[str]:
        """Return `count` key names whose preference lists begin with the given `nodes`, in any order.

        If only one node is given, it is therefore the primary of every key.
        """
        table = Partitions(self._observer).table
        firsts = [{table.names[index] for index in order[: len(nodes)]} for order in table.preference]
        keys = (f"{prefix}-{number}" for number in range(100 * count * table.partitions))
        fitting = (key for key in keys if firsts[table.partition(f"{store}\0{key}".encode())] == set(nodes))
        return list(islice(fitting, count))

    async def until(self, condition: Callable[[], Awaitable[T]], what: str) -> T:
        """Poll `condition()` and return its first truthy result. A KvError counts as a falsy result.

        Raises ClaimError if there is no such result within `WAIT_TIMEOUT_S`. `what` describes the condition in that
        error.
        """
        deadline_s = time.monotonic() + WAIT_TIMEOUT_S
        while isinstance(found := await self.attempt(condition(), (KvError,)), KvError) or not found:
            if time.monotonic() > deadline_s:
                raise ClaimError(
                    f"timed out after {WAIT_TIMEOUT_S:g} s waiting until {what}; the last result was {found!r}"
                )
            await asyncio.sleep(POLL_S)
        return found

    async def ready(self) -> None:
        """Wait until all nodes that were not killed are serving and connected to each other."""

        async def are_linked() -> bool:
            stats = await self._observer.status()
            alive = set(self.cluster.names) - self._dead
            return all(
                stats[node]["state"] == "serving" and all(stats[node]["peers"][peer] == "up" for peer in alive - {node})
                for node in alive
            )

        await self.until(are_linked, "the nodes are connected to each other")

    async def converged(self, key: str, store: str = "default") -> None:
        """Wait until all replicas of a key hold the same state."""

        async def agree() -> object:
            return (await self._observer.store(store).explain(key))["agree"]

        await self.until(agree, f"all replicas of {key} have converged")

    async def caught_up(self, node: str) -> None:
        """Wait until a node has received the writes that it missed, and reports no other problem.

        Experiments need to wait for this because, until then, the node checks its reads with the other replicas (R113).
        """

        async def is_healthy() -> bool:
            status = (await self._observer.status()).get(node)
            return status is not None and not status["degraded"]

        await self.until(is_healthy, f"{node} has caught up")

    # -- faults; each one adds a note to the diagram being recorded

    async def partition(self, sides: str) -> None:
        """Partition the nodes into `sides`, such as "n3" or "n1,n2/n3".

        Messages between the sides are held back, not dropped. Client connections are not affected.
        """
        apart = parse_sides(sides, self.cluster.names)
        await self.cluster.cut(links_to_cut(apart))
        self._cut = "network partition: " + " / ".join(sorted(", ".join(sorted(side)) for side in apart))
        if sum(map(len, apart)) > len(self.cluster.names):  # a node is on more than one side
            self._cut = "link cut between " + describe(links_to_cut(apart)).replace("|", "and")
        self.note(self._cut)

    async def heal(self) -> None:
        """Remove all network faults and wait until the nodes have reconnected."""
        self._cut = ""
        self.note("the partition is healed")
        await self.cluster.heal()
        await self.ready()

    async def kill(self, *nodes: str) -> None:
        """Kill nodes with SIGKILL."""
        await self.cluster.control("kill", *nodes)
        self._dead.update(nodes)
        self.note(f"killed: {', '.join(nodes)}")

    async def restart(self, *nodes: str) -> None:
        """Restart nodes. Unless the network is partitioned, wait until the other nodes have reconnected to them."""
        self.note(f"restarted: {', '.join(nodes)}")
        await self.cluster.restart(*nodes)
        self._dead.difference_update(nodes)
        if not self._cut:
            await self.ready()

    def set_clock(self, node: str, offset_ms: int) -> None:
        """Shift a node's clock by `offset_ms`.

        The shift takes effect after a short delay. To wait for it, poll the field `clock_offset_ms` of the node's
        status.
        """
        self.cluster.set_clock(node, offset_ms)
        self.note(f"the clock of {node} is off by {offset_ms:+} ms")

    # -- diagrams

    def note(self, text: str) -> None:
        """Add a note to the diagram being recorded, if there is one."""
        message_trace.append(
            self._trace_path, message_trace.TraceRecord(source="", target="", has_arrived=True, payload=text.encode())
        )

    @asynccontextmanager
    async def diagram(
        self, title: str, kinds: Kinds = DEFAULT_KINDS, *, rows_max: int = 36
    ) -> AsyncIterator[list[Arrow]]:
        """An async context manager that records the messages sent in its block, and then draws a sequence diagram.

        The diagram shows the requests of the types in `kinds` and their replies, in at most about `rows_max` rows. The
        context manager yields a list, which it fills on exit with all arrows, even those that did not fit. Blocks
        cannot be nested.
        """
        arrows: list[Arrow] = []
        self._trace_path.touch(exist_ok=False)
        try:
            if self._cut:
                self.note(self._cut)
            yield arrows
            deadline_s = time.monotonic() + STRAGGLERS_S
            while True:
                await asyncio.sleep(POLL_S)
                sent = parse_trace(self._trace_path.read_bytes(), self.cluster.names, kinds)
                arrows[:] = [arrow for arrow in sent if "lab" not in (arrow.source, arrow.target)]
                if all(arrow.has_arrived for arrow in arrows) or time.monotonic() > deadline_s:
                    break
        finally:
            self._trace_path.unlink()
        visible = arrows
        half = rows_max // 2
        if len(arrows) > rows_max:
            visible = [*arrows[:half], Arrow("", "", f"{len(arrows) - 2 * half:,} rows omitted"), *arrows[-half:]]
        self.draw(title, self._lanes(visible), visible)

    def _lanes(self, arrows: list[Arrow]) -> list[str]:
        """Return a diagram's participants from left to right.

        The clients of the first node come first, then the nodes, and then the other clients.
        """
        nodes = self.cluster.names
        clients = sorted({end for arrow in arrows for end in (arrow.source, arrow.target)} - {"", *nodes})
        left = [name for name in clients if nodes[0] in self._client_nodes.get(name, nodes)]
        return [*left, *nodes, *(name for name in clients if name not in left)]
