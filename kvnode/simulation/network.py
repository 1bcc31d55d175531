"""The simulated network: listeners, connection setup, and the faults between each ordered pair of hosts.

A connection attempt is accepted, refused or never answered, depending on those faults. Established connections are
implemented in `transport`.

Hosts are identified by name: a node by its id, a client by the name it was spawned with. `wire(source, target)` holds
all faults for one direction.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from random import Random
from typing import Any

from kvnode.simulation.loop import SimLoop
from kvnode.simulation.processes import Life
from kvnode.simulation.transport import Flow, OnBytes, SimTransport, Wire

SOCKET_BYTES = 128 * 1024
SYN_AGAIN_S = 0.5
"""Mean interval at which an unanswered connection request is retransmitted, until the caller gives up."""

Address = tuple[str, int]
Factory = Callable[[], asyncio.BaseProtocol]


class SimServer:
    """A simulated listening socket, with the subset of `asyncio.Server` that kvnode uses."""

    def __init__(self, network: SimNetwork, life: Life, factory: Factory, address: Address) -> None:
        self._network = network
        self.life, self.factory, self.address = life, factory, address

    @property
    def sockets(self) -> tuple[SimServer, ...]:
        return (self,)

    def getsockname(self) -> Address:
        return self.address

    def close(self) -> None:
        self._network.forget(self)

    def is_serving(self) -> bool:
        return self._network.listens(self)


class SimNetwork:
    """The simulated network: the wires between hosts, the listeners and the open connections."""

    def __init__(self, loop: SimLoop, rng: Random, names: dict[Address, str]) -> None:
        self.latency_s = 0.0002
        self.jitter_s = 0.0002
        """Initial latency and jitter of each new wire, in seconds."""
        self.socket_bytes = SOCKET_BYTES
        """Size of the kernel socket buffer: how many bytes a writer can be ahead of the reader."""
        self.cluster = ""
        """The cluster name in the hosts' simulated certificates."""
        self.on_bytes: OnBytes | None = None
        """Called for each delivery with the source, the target, the connection number and the bytes."""
        self._loop, self._rng, self._names = loop, rng, names
        self._wires: dict[tuple[str, str], Wire] = {}
        self._listeners: dict[Address, SimServer] = {}
        self._transports: dict[Life, list[SimTransport]] = {}
        self._dark: dict[str, list[SimTransport]] = {}
        self._connections = 0

    # -- faults

    def wire(self, source: str, target: str) -> Wire:
        """Return the one-way link from `source` to `target`, creating it on first use."""
        wire = self._wires.get((source, target))
        if wire is None:
            wire = self._wires[source, target] = Wire(source, target, self.latency_s, self.jitter_s)
        return wire

    def reset(self, one: str, other: str) -> None:
        """Reset every connection between two hosts. Some of the bytes in flight are lost."""
        for flow in self._between(one, other):
            flow.cut()
            flow.reset()

    def strand(self, one: str, other: str) -> None:
        """Silently black-hole every existing connection between two hosts, like a middlebox that has lost its state."""
        for flow in self._between(one, other):
            flow.is_lost = True

    def _between(self, one: str, other: str) -> list[Flow]:
        return [*self.wire(one, other).flows, *self.wire(other, one).flows]

    # -- process start and exit

    def on_process_exit(self, life: Life, *, silently: bool) -> None:
        """Close the listeners and connections of a process that has exited.

        The kernel closes or resets each connection. With `silently`, the machine is powered off and peers receive
        nothing.
        """
        for server in [server for server in self._listeners.values() if server.life is life]:
            self.forget(server)
        transports = self._transports.pop(life, [])
        if silently:
            self._dark.setdefault(life.name, []).extend(transports)
        for transport in transports:
            transport.die(silently=silently)

    def on_birth(self, life: Life) -> None:
        """Mark the host of `process` as powered on, so that it responds to packets again."""
        for transport in self._dark.pop(life.name, []):
            transport.answer_again()

    # -- called by the event loop

    def listen(self, life: Life, factory: Factory, address: Address) -> SimServer:
        """Start listening on `address`. Raises OSError if the address is in use."""
        if address in self._listeners:
            raise OSError(errno.EADDRINUSE, "address already in use")
        server = self._listeners[address] = SimServer(self, life, factory, address)
        return server

    def forget(self, server: SimServer) -> None:
        """Remove `server` from the listeners."""
        if self.listens(server):
            del self._listeners[server.address]

    def listens(self, server: SimServer) -> bool:
        """Return whether `server` still accepts connections."""
        return self._listeners.get(server.address) is server

    async def connect(self, life: Life, factory: Factory, address: Address) -> tuple[SimTransport, Any]:
        """Connect to `address` or raise ConnectionRefusedError. Waits indefinitely while the host is unreachable."""
        waiter: asyncio.Future[tuple[SimTransport, Any]] = self._loop.create_future()
        self._ask(life, factory, address, waiter)
        return await waiter

    def _ask(self, life: Life, factory: Factory, address: Address, waiter: asyncio.Future[Any]) -> None:
        target = self._names.get(address, "")
        there, back = self.wire(life.name, target), self.wire(target, life.name)
        at_s = self._loop.now_s + there.delay_s(self._rng)

        def arrive() -> None:
            if waiter.done() or life.is_dead:
                return
            if there.is_blocked or back.is_blocked or target in self._dark:
                loop.post(loop.kernel, loop.now_s + SYN_AGAIN_S * (0.5 + self._rng.random()), arrive)
                return
            server = self._listeners.get(address)
            if server is None or there.is_refused:
                loop.post(life, loop.now_s + back.delay_s(self._rng), refuse, waiter)
            else:
                self._accept(life, factory, server, waiter)

        loop = self._loop
        loop.post(loop.kernel, at_s, arrive)

    def _accept(self, life: Life, factory: Factory, server: SimServer, waiter: asyncio.Future[Any]) -> None:
        loop, there, back = self._loop, self.wire(life.name, server.life.name), self.wire(server.life.name, life.name)
        self._connections = number = self._connections + 1
        out = Flow(there, self._rng, number, self.on_bytes)
        into = Flow(back, self._rng, number, self.on_bytes)
        dialler = SimTransport(loop, life, into, out, self.socket_bytes)
        accepted = SimTransport(loop, server.life, out, into, self.socket_bytes)
        for flow, transport in ((out, dialler), (into, accepted)):
            self._remember(flow, transport)

        def establish() -> None:
            if waiter.done():
                dialler.abort()
            else:
                waiter.set_result((dialler, dialler.begin(factory)))

        loop.post(server.life, 0.0, accepted.begin, server.factory)
        loop.post(life, loop.now_s + back.delay_s(self._rng), establish)

    def _remember(self, flow: Flow, transport: SimTransport) -> None:
        wire, life = flow.wire, transport.life
        wire.flows = {held: None for held in wire.flows if not held.is_over}
        wire.flows[flow] = None
        transports = self._transports.get(life, [])
        self._transports[life] = [held for held in transports if not held.is_over] + [transport]


def refuse(waiter: asyncio.Future[Any]) -> None:
    """Fail a pending connection attempt with ConnectionRefusedError."""
    if not waiter.done():
        waiter.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, "connection refused"))
