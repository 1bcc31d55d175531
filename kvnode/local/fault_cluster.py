"""A local cluster of real processes with programmable process, network, clock and disk faults.

It runs `kvnode up --proxied`. Every fault can be undone.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from kvnode.config import Config
from kvnode.faults.partition import Pair
from kvnode.local import daemon, statefile
from kvnode.server.process.process import FAULTS_VARIABLE
from kvnode.util import files

REQUEST_TIMEOUT_S = 90.0
FAULTS = ".faults"
"""The subdirectory of the data directory from which nodes read their injected clock and disk faults."""


class FaultCluster:
    """Injects faults into a running local cluster. Create one with `running`."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.directory = config.data_dir
        self.names = [node.id for node in config.nodes]
        """The nodes in the ring, including those that are joining or leaving."""
        self._addresses = {node.id: node.address for node in config.nodes}
        """Addresses of all current and former nodes."""
        self._faults = config.data_dir / FAULTS
        self._offsets_ms: dict[str, int] = {}
        self._disks: dict[str, dict[str, Any]] = {}

    @property
    def addresses(self) -> list[str]:
        """The addresses of all current nodes."""
        return [self._addresses[name] for name in self.names]

    def address(self, name: str) -> str:
        """Return the address of a current or former node."""
        return self._addresses[name]

    # -- processes

    async def _request(self, **request: Any) -> dict[str, Any]:
        return await asyncio.to_thread(statefile.send_request, self.directory, REQUEST_TIMEOUT_S, **request)

    async def control(self, what: str, *names: str) -> None:
        """Apply the action `what` ("kill", "pause" or "resume") to the named nodes concurrently.

        A node that is already down stays down.
        """
        await asyncio.gather(*(self._request(do=what, node=name) for name in names), return_exceptions=True)

    async def restart(self, *names: str) -> None:
        """Restart nodes, draining any that are running. Raises LocalError with the log tail if one fails to start."""
        await asyncio.gather(*(self._request(do="restart", node=name) for name in names))

    async def status(self, name: str) -> str:
        """Return a node's state, such as "serving", "down" or "paused", or "gone" if it has left the cluster."""
        reply = await self._request(do="status")
        return str(next((node["state"] for node in reply["nodes"] if node["id"] == name), "gone"))

    # -- network

    async def cut(self, pairs: Iterable[Pair]) -> None:
        """Block traffic for each (sender, receiver) pair of nodes in `pairs`, and unblock all other pairs."""
        await self._request(do="cut", links=sorted(pairs))

    async def slow(self, pairs: Iterable[Pair], delay_ms: int, jitter_ms: int = 0, bytes_per_s: int = 0) -> None:
        """Delay or throttle traffic for each (sender, receiver) pair of nodes, and restore full speed for the rest."""
        await self._request(
            do="slow", links=sorted(pairs), delay_ms=delay_ms, jitter_ms=jitter_ms, bytes_per_s=bytes_per_s
        )

    async def reset(self, pairs: Iterable[Pair]) -> None:
        """For each (source, target) pair of nodes, reset the TCP connections that the source opened to the target."""
        await self._request(do="reset", links=sorted(pairs))

    async def heal(self) -> None:
        """Remove all cuts, delays and bandwidth limits."""
        await self._request(do="heal")

    # -- clocks and disks

    def set_clock(self, name: str, offset_ms: int = 0) -> None:
        """Offset a node's clock by `offset_ms`. An offset of 0 removes the fault."""
        self._offsets_ms[name] = offset_ms
        self._write(name)

    def set_disk(self, name: str, **stats: Any) -> None:
        """Replace a node's disk faults with the given ones. Without keyword arguments, the disk is healthy."""
        self._disks[name] = stats
        self._write(name)

    def _write(self, name: str) -> None:
        stats = {"clock_offset_ms": self._offsets_ms.get(name, 0), **self._disks.get(name, {})}
        files.replace(self._faults / f"{name}.json", json.dumps(stats).encode())

    # -- cleanup

    async def restore(self) -> None:
        """Remove all network, disk and clock faults, and bring every node back to serving."""
        await self.heal()
        for name in self.names:
            self.set_clock(name)
            self.set_disk(name)
        for name in self.names:
            state = await self.status(name)
            if state == "paused":
                await self.control("resume", name)
            elif state != "serving":
                await self.restart(name)


@contextmanager
def running(config: Config, variables: Mapping[str, str] | None = None) -> Iterator[FaultCluster]:
    """Run a cluster until the block ends, with `variables` added to its processes' environment.

    Raises LocalError, with the nodes' log tails, unless every node starts serving.
    """
    faults = config.data_dir.absolute() / FAULTS
    with daemon.cluster(config, "--proxied", variables={FAULTS_VARIABLE: str(faults), **(variables or {})}):
        faults.mkdir(exist_ok=True)
        yield FaultCluster(config)
