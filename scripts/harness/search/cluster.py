"""A simulated cluster with the product's own timeouts, which has reached a start state and has connected clients."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Final

import kvclient
from kvclient.net.connections.hedging import CHECK_S, SAMPLES_MIN
from kvnode.config import Config, Limits, NodeConfig, StoreConfig
from kvnode.core.model.record import KeyState
from kvnode.server.cluster.timings import TICK_S
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS, SimTimers
from kvnode.testing.simulation.loop import STEP_S
from kvnode.testing.simulation.network import SOCKET_BYTES
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.search.script import Start
from scripts.harness.search.values import stored
from scripts.harness.simulator.compiled import PassiveOracle, has_oracle
from scripts.harness.simulator.oracle import Oracle
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.witness import follow_placement, witness, witness_acknowledgements

CLIENT_KINDS: Final = ("zone", "only", "reader")
"""Each node has three clients. `zone-n1` is in the zone of n1, and the other two reach no other node.

`reader-n1` never writes, so its memory of its own writes cannot hide a stale reply.
"""
PLAIN_CLIENT: Final = "plain"
"""A client with the default routing."""
FAR_CLIENT: Final = "far"
"""Another one, which is 40 ms from all nodes. Only a `wide` start has it."""
FIRST_VALUES: Final = {"a": 10_000, "b": 20_000, "B": 20_000}
_LATENCY_S, _ZONES_S, _FAR_S = 0.0001, 0.001, 0.04
GRACE_S: Final = 60
_LARGE_BYTES: Final = 1024
_BUDGET_BYTES: Final = 6 * _LARGE_BYTES
_PARTITIONS_APART: Final = 3
"""With this number, the keys happen to have different replicas in every cluster of the search."""
_STARTUP_S: Final = 11
"""Time after which the nodes no longer treat themselves as newly started."""
_CONNECTED_S: Final = 3
"""How long the clients have been connected when a scenario begins."""
_LEAD_S: Final = 0.02
"""How long before an expiry or a batch of the purge a scenario begins."""
_SLOW_TICK_S: Final = 0.5
_WARM_UP_S_MAX: Final = 400
"""A faulty purge may never reach the start state."""


class Cluster:
    """The nodes and clients of a start state. Each scenario runs in a forked copy."""

    def __init__(self, start: Start) -> None:
        self.start = start
        self.replicas_max = start.n
        """The greatest N that a step has asked for."""
        self.store = "default" if start.type == "value" else "crdt"
        self.names = [f"n{number + 1}" for number in range(start.nodes + start.spares)]
        nodes = [NodeConfig(name, "127.0.0.1", 7401 + at, zone=name) for at, name in enumerate(self.names)]
        limits = Limits(tree_leaves_max=4096)
        if not start.cached:
            limits = replace(limits, registers_max=1, cached_promises_max=0)
        partitions = _PARTITIONS_APART if start.apart else 1
        config = Config("sim", tuple(nodes[: start.nodes]), Path(), partitions, self._stores(), limits)
        self.world = world = SimWorld(1, config, spares=start.spares, fifo=True)
        world.loop.step_s, world.network.jitter_s, world.network.socket_bytes = STEP_S, 0.0, SOCKET_BYTES
        self.oracle = (Oracle if has_oracle() else PassiveOracle)(
            start.q2 or start.n // 2 + 1,
            replicas=start.n,
            now_ms=lambda: WALL_EPOCH_MS + world.now_ms,
            grace_ms=1000 * (GRACE_S - 1),  # the clocks may differ a little
        )
        world.watch(on_durable=self.oracle.on_durable, on_written=self.oracle.on_written)
        follow_placement(world, self.oracle)
        self.clients: dict[str, kvclient.Kv] = {}
        self.items: dict[str, kvclient.Item] = {}
        """The keys that exist at the start."""
        self.row_keys: dict[str, bytes] = {}
        self.saved_id: kvclient.OperationId
        """An id from the cluster's first moments, as a resumable job would save it."""
        end_s, world.loop.end_s = world.loop.end_s, world.loop.now_s + _WARM_UP_S_MAX
        world.run(self._warm_up())
        world.loop.end_s = end_s

    def start_node(self, host: SimHost) -> None:
        """Start a node under the eyes of the oracle, unless it is running or has left."""
        if host.has_left or host.is_up:
            return
        self.world.start(host.index)
        if host.process is not None and has_oracle():  # a node with a broken disk may have stopped at once
            witness(host, self.oracle)
            witness_acknowledgements(host, self.oracle)

    def latency_s(self, one: str, other: str) -> float:
        """Return how long a message takes between two nodes or clients. A client with a node's name is beside it."""
        if FAR_CLIENT in (one, other):
            return _FAR_S
        is_same_zone = PLAIN_CLIENT in (one, other) or one.rpartition("-")[2] == other.rpartition("-")[2]
        return _ZONES_S if self.start.wide and not is_same_zone else _LATENCY_S

    def owners(self, key: str = "a") -> list[SimHost]:
        """Return the replicas of `key` in the newest ring."""
        return self.world.owners(self._name(key))

    def acting_replicas(self, key: str) -> set[str]:
        """Return the serving nodes that are replicas of `key` in their own ring, which may be outdated."""
        serving = (host for host in self.world.hosts if host.is_serving)
        return {host.name for host in serving if host.node.view.of_key(self.row_keys[key]).is_local}

    def rows(self, key: str) -> dict[str, KeyState]:
        """Return the durable state of `key` on each running replica that can read its disk."""
        hosts = [host for host in self.owners(key) if host.is_up and not host.disk.is_unreadable]
        return {host.name: host.node.registers.durable(self.row_keys[key]) for host in hosts}

    def evict_rows(self) -> None:
        """Let the nodes drop idle rows from memory. They would otherwise do so only when they load another key."""
        for host in self.world.hosts:
            if host.process is not None:
                for _ in self.row_keys:  # one pass examines only a few rows, and gives each a second chance
                    self.world.loop.post(host.process, 0, host.node.registers._evict)

    def _name(self, key: str) -> bytes:
        return f"{self.store}\0{key}".encode()

    def _stores(self) -> dict[str, StoreConfig]:
        start = self.start
        default = StoreConfig(replicas=start.n, q1=start.q1, q2=start.q2, w=start.w, r=start.r, gc_grace_s=GRACE_S)
        store = replace(default, name=self.store, type=start.type)
        if start.evicts:
            store = replace(store, bytes_max=_BUDGET_BYTES, when_full="evict")
        return {"default": default, self.store: store}

    def _first_value(self, key: str) -> object:
        number = FIRST_VALUES[key]
        return str(number).ljust(_LARGE_BYTES) if self.start.large else stored(self.start.type, number)

    async def _warm_up(self) -> None:
        world, start = self.world, self.start
        for host in world.members:
            self.start_node(host)
        await world.serving()
        for key in (*start.keys, "c", "neighbour"):
            self.row_keys[key] = world.hosts[0].node.view.of(self._name(key)).prefix + self._name(key)
        async with kvclient.connect(world.addresses) as kv:
            self.saved_id = kv.new_operation_id(timeout=3000)
        await _idle(_STARTUP_S)
        for host in world.hosts[start.nodes :]:
            self.start_node(host)
        until_s = world.loop.now_s + _CONNECTED_S
        async with kvclient.connect(world.addresses) as kv:
            store = kv.store(self.store, consistency=start.level)
            self.items[start.other] = await store.put(
                start.other, self._first_value(start.other), consistency="strong", ttl=start.ttl
            )
            if start.state != "absent":
                ttl = _CONNECTED_S if start.state == "expiring" else start.ttl
                self.items[start.key] = await store.put(start.key, self._first_value("a"), ttl=ttl)
            if start.state not in ("absent", "value", "expiring"):
                await store.delete(self.items.pop(start.key).key)
        if start.state in ("settling", "purged"):
            until_s = await self._approach_purge()
        names = [PLAIN_CLIENT, *(f"{kind}-{node.id}" for node in world.config.nodes for kind in CLIENT_KINDS)]
        await asyncio.gather(*map(self._connect, names + [FAR_CLIENT] * start.wide))
        await asyncio.sleep(until_s - _LEAD_S - world.loop.now_s)

    async def _approach_purge(self) -> float:
        """Wait until shortly before the start state, and return its time."""
        primary, loop, state = self.owners(self.start.key)[0].node, self.world.loop, self.start.state
        key = self.row_keys[self.start.key]
        await asyncio.sleep(3)  # an eventual delete first gets a round
        due_ms = primary.background.purge.reminders.due_ms(primary.view.of_key(key).store, primary.registers.known(key))
        taken_ms = (due_ms // 1000 + 1) * 1000
        until_s = loop.now_s + (taken_ms - primary.clock.wall_ms()) / 1000 + (state == "purged")
        await _idle(until_s - _CONNECTED_S - loop.now_s)
        return until_s

    async def _connect(self, name: str) -> None:
        kind, _, node = name.partition("-")
        for other in self.names:
            wire = self.world.network.wire(name, other)
            wire.is_refused = kind in ("only", "reader") and other != node
            if self.start.wide:
                wire.latency_s = self.world.network.wire(other, name).latency_s = self.latency_s(name, other)

        async def connect() -> kvclient.Kv:
            kv = await kvclient.connect(self.world.addresses, zone=node if kind == "zone" else "")
            if self.start.wide and kind in (PLAIN_CLIENT, "zone"):  # a client hedges early once it knows the latency
                for _ in range(SAMPLES_MIN):
                    await kv.put(name, name, consistency="strong")
                    await asyncio.sleep(3 * CHECK_S)  # only the first request after a pause is measured
                    await kv.get(name)
                    await asyncio.sleep(3 * CHECK_S)
            return kv

        self.clients[name] = await self.world.spawn(name, connect)


async def _idle(duration_s: float) -> None:
    """Let time pass with fewer ticks, which are most of the cost of an idle cluster."""
    call_later = SimTimers.call_later
    with Patcher() as patch:
        patch.setattr(
            SimTimers, "call_later", lambda timers, s, fn: call_later(timers, _SLOW_TICK_S if s == TICK_S else s, fn)
        )
        await asyncio.sleep(duration_s)
