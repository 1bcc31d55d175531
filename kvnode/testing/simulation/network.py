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

from kvnode.testing.simulation.loop import SimLoop
from kvnode.testing.simulation.processes import SimProcess
from kvnode.testing.simulation.transport import Flow, OnBytes, SimTransport, Wire

SOCKET_BYTES = 128 * 1024
SYN_RETRY_S = 0.5
"""Mean interval at which an unanswered connection request is retransmitted, until the caller gives up."""

Address = tuple[str, int]
Factory = Callable[[], asyncio.BaseProtocol]


class SimServer:
    """A simulated listening socket, with the subset of `asyncio.Server` that kvnode uses."""

    def __init__(self, network: SimNetwork, process: SimProcess, factory: Factory, address: Address) -> None:
        self._network = network
        self.process = process
        self.factory = factory
        self.address = address

    @property
    def sockets(self) -> tuple[SimServer, ...]:
        return (self,)

    def getsockname(self) -> Address:
        return self.address

    def close(self) -> None:
        self._network.remove_listener(self)

    def is_serving(self) -> bool:
        return self._network.is_listening(self)


class SimNetwork:
    """The simulated network: the wires between hosts, the listeners and the open connections."""

    def __init__(self, loop: SimLoop, rng: Random, names: dict[Address, str]) -> None:
        self.latency_s = 0.0002
        """Initial latency of each new link between two hosts, in seconds."""
        self.jitter_s = 0.0002
        """Initial mean of the random extra delay on each new link between two hosts, in seconds."""
        self.socket_bytes = SOCKET_BYTES
        """Size of the kernel socket buffer: how many bytes a writer can be ahead of the reader."""
        self.cluster = ""
        """The cluster name in the hosts' simulated certificates."""
        self.on_bytes: OnBytes | None = None
        """Called for each delivery with the source, the target, the connection number and the bytes."""
        self._loop = loop
        self._rng = rng
        self._names = names
        self._wires: dict[tuple[str, str], Wire] = {}
        self._listeners: dict[Address, SimServer] = {}
        self._transports: dict[SimProcess, list[SimTransport]] = {}
        self._powered_off: dict[str, list[SimTransport]] = {}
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

    def black_hole(self, one: str, other: str) -> None:
        """Silently black-hole every existing connection between two hosts, like a middlebox that has lost its state."""
        for flow in self._between(one, other):
            flow.is_lost = True

    def reset_at_next_packet(self, source: str, target: str) -> None:
        """Reset each existing connection when `source` next sends on it, like a middlebox that has lost its state."""
        back = {flow.number: flow for flow in self.wire(target, source).flows}
        for flow in self.wire(source, target).flows:
            flow.resets = back.get(flow.number)

    def _between(self, one: str, other: str) -> list[Flow]:
        return [*self.wire(one, other).flows, *self.wire(other, one).flows]

    # -- process start and exit

    def on_process_exit(self, process: SimProcess, *, silently: bool) -> None:
        """Close the listeners and connections of a process that has exited.

        The kernel closes or resets each connection. With `silently`, the machine is powered off and peers receive
        nothing.
        """
        for server in [server for server in self._listeners.values() if server.process is process]:
            self.remove_listener(server)
        transports = self._transports.pop(process, [])
        if silently:
            self._powered_off.setdefault(process.name, []).extend(transports)
        for transport in transports:
            transport.die(silently=silently)

    def on_process_start(self, process: SimProcess) -> None:
        """Mark the host of `process` as powered on, so that it responds to packets again."""
        for transport in self._powered_off.pop(process.name, []):
            transport.power_on()

    # -- called by the event loop

    def listen(self, process: SimProcess, factory: Factory, address: Address) -> SimServer:
        """Start listening on `address`. Raises OSError if the address is in use."""
        if address in self._listeners:
            raise OSError(errno.EADDRINUSE, "address already in use")
        server = self._listeners[address] = SimServer(self, process, factory, address)
        return server

    def remove_listener(self, server: SimServer) -> None:
        """Remove `server` from the listeners."""
        if self.is_listening(server):
            del self._listeners[server.address]

    def is_listening(self, server: SimServer) -> bool:
        """Return whether `server` still accepts connections."""
        return self._listeners.get(server.address) is server

    async def connect(self, process: SimProcess, factory: Factory, address: Address) -> tuple[SimTransport, Any]:
        """Connect to `address` or raise ConnectionRefusedError. Waits indefinitely while the host is unreachable."""
        waiter: asyncio.Future[tuple[SimTransport, Any]] = self._loop.create_future()
        self._send_syn(process, factory, address, waiter)
        return await waiter

    def _send_syn(self, process: SimProcess, factory: Factory, address: Address, waiter: asyncio.Future[Any]) -> None:
        target = self._names.get(address, "")
        forward = self.wire(process.name, target)
        back = self.wire(target, process.name)

        def arrive() -> None:
            if waiter.done() or process.is_dead:
                return
            if forward.is_blocked or back.is_blocked or target in self._powered_off:
                loop.post(loop.kernel, loop.now_s + SYN_RETRY_S * (0.5 + self._rng.random()), arrive)
                return
            server = self._listeners.get(address)
            if server is None or forward.is_refused:
                back.signal(loop, self._rng, process, lambda: refuse(waiter))
            else:
                self._accept(process, factory, server, waiter)

        loop = self._loop
        forward.signal(loop, self._rng, loop.kernel, arrive)

    def _accept(self, process: SimProcess, factory: Factory, server: SimServer, waiter: asyncio.Future[Any]) -> None:
        loop = self._loop
        forward = self.wire(process.name, server.process.name)
        back = self.wire(server.process.name, process.name)
        self._connections = number = self._connections + 1
        out = Flow(forward, self._rng, number, self.on_bytes)
        into = Flow(back, self._rng, number, self.on_bytes)
        dialler = SimTransport(loop, process, into, out, self.socket_bytes)
        accepted = SimTransport(loop, server.process, out, into, self.socket_bytes)
        for flow, transport in ((out, dialler), (into, accepted)):
            self._remember(flow, transport)

        def establish() -> None:
            if waiter.done():
                dialler.abort()
            else:
                waiter.set_result((dialler, dialler.begin(factory)))

        loop.post(server.process, 0.0, accepted.begin, server.factory)
        back.signal(loop, self._rng, process, establish)

    def _remember(self, flow: Flow, transport: SimTransport) -> None:
        wire = flow.wire
        process = transport.process
        wire.flows = {other: None for other in wire.flows if not other.is_over}
        wire.flows[flow] = None
        transports = self._transports.get(process, [])
        self._transports[process] = [other for other in transports if not other.is_over] + [transport]


def refuse(waiter: asyncio.Future[Any]) -> None:
    """Fail a pending connection attempt with ConnectionRefusedError."""
    if not waiter.done():
        waiter.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, "connection refused"))
