"""A real cluster that a program can hurt: `kvnode up --proxied`, with clocks and disks that go wrong on request.

Decides: how each thing is done to a node, and that everything can be undone.  Leaves to others: what to do when.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from kvnode.config import Config
from kvnode.local import daemon, statefile
from kvnode.local.partition import Pair
from kvnode.server.process import FAULTS_VARIABLE
from kvnode.util import files

REQUEST_TIMEOUT_S = 90.0
FAULTS = ".faults"
"""The folder, in the data directory, from which nodes read what is wrong with them."""


class FaultCluster:
    """A running cluster and its faults; made by `running`."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.directory = config.data_dir
        self.names = [node.id for node in config.nodes]
        """The nodes of the ring, those that just come or go among them."""
        self._addresses = {node.id: node.address for node in config.nodes}
        """Of all nodes that there ever were."""
        self._faults = config.data_dir / FAULTS
        self._offsets_ms: dict[str, int] = {}
        self._disks: dict[str, dict[str, Any]] = {}

    @property
    def addresses(self) -> list[str]:
        """Where all nodes listen."""
        return [self._addresses[name] for name in self.names]

    def address(self, name: str) -> str:
        """Where a node listens, or has listened."""
        return self._addresses[name]

    # -- processes

    async def _request(self, **request: Any) -> dict[str, Any]:
        return await asyncio.to_thread(statefile.send_request, self.directory, REQUEST_TIMEOUT_S, **request)

    async def control(self, what: str, *names: str) -> None:
        """Kill, pause or resume nodes, all at once; one that is down already stays down."""
        await asyncio.gather(*(self._request(do=what, node=name) for name in names), return_exceptions=True)

    async def restart(self, *names: str) -> None:
        """Start nodes again, after draining them if they run.  Raises LocalError, with what the node said."""
        await asyncio.gather(*(self._request(do="restart", node=name) for name in names))

    async def status(self, name: str) -> str:
        """Return how a node is: serving, down, paused, ...; "gone" if it has left."""
        reply = await self._request(do="status")
        return str(next((node["state"] for node in reply["nodes"] if node["id"] == name), "gone"))

    # -- network

    async def cut(self, pairs: Iterable[Pair]) -> None:
        """Cut exactly these links."""
        await self._request(do="cut", links=sorted(pairs))

    async def slow(self, pairs: Iterable[Pair], delay_ms: int, jitter_ms: int = 0, bytes_per_s: int = 0) -> None:
        """Make exactly these links slow."""
        await self._request(
            do="slow", links=sorted(pairs), delay_ms=delay_ms, jitter_ms=jitter_ms, bytes_per_s=bytes_per_s
        )

    async def reset(self, pairs: Iterable[Pair]) -> None:
        """Break the connections dialled along these links."""
        await self._request(do="reset", links=sorted(pairs))

    async def heal(self) -> None:
        """Mend every link: none is cut, none is slow."""
        await self._request(do="heal")

    # -- clocks and disks

    def set_clock(self, name: str, offset_ms: int = 0) -> None:
        """Make a node's clock wrong by so much; 0: right."""
        self._offsets_ms[name] = offset_ms
        self._write(name)

    def set_disk(self, name: str, **stats: Any) -> None:
        """Make a node's disk go wrong in exactly this way; without facts it is healthy."""
        self._disks[name] = stats
        self._write(name)

    def _write(self, name: str) -> None:
        stats = {"clock_offset_ms": self._offsets_ms.get(name, 0), **self._disks.get(name, {})}
        files.replace(self._faults / f"{name}.json", json.dumps(stats).encode())

    # -- afterwards

    async def restore(self) -> None:
        """Undo everything: every link mended, every disk and clock healthy, every node serving."""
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
    """Run a cluster until the block ends; its processes get these environment variables too.

    Raises LocalError, with the last words of the nodes, unless every node serves.
    """
    faults = config.data_dir.absolute() / FAULTS
    with daemon.cluster(config, "--proxied", variables={FAULTS_VARIABLE: str(faults), **(variables or {})}):
        faults.mkdir(exist_ok=True)
        yield FaultCluster(config)
