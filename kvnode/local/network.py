"""The fault-injectable network of a local cluster: one TCP proxy for each ordered pair of nodes.

Only node-to-node connections use proxies. Clients connect directly, even to a partitioned node. A joining node gets its
proxies before it starts, and the other nodes read the new addresses when the ring changes. The proxies remain after a
node leaves, because it may rejoin.

The set of cut links and the set of slow links are independent, and each is replaced as a whole: a new partition
replaces the previous one and leaves slow links slow. `heal` clears both.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import permutations
from types import TracebackType
from typing import Any

from kvnode.config import Config
from kvnode.faults.partition import Pair
from kvnode.local.proxy import CLEAR, Condition, NetworkPath, Proxy
from kvnode.local.statefile import LocalError
from kvnode.util import files
from kvnode.util.accounts import AccountCheck

NODES_MAX = 12
"""Maximum number of nodes in a cluster with proxies.

Each ordered pair needs a listener and about four sockets, so more nodes may exhaust the file descriptors.
"""
PEERS_FILE = "peers.json"
"""The file in the data directory that lists the proxy address for each pair of nodes."""


class Network:
    """A context manager that runs the proxies between all nodes of a local cluster.

    Enter it before the first node starts, and exit it after the last node stops.
    """

    def __init__(self, config: Config) -> None:
        self._check_size(len(config.nodes))
        self._file = config.data_dir / PEERS_FILE
        self._targets = {node.id: (node.host, node.port) for node in config.nodes}
        self._accounts = AccountCheck.for_this_system() if config.security.clients == "local" else None
        self._rng = random.Random()
        self.links = {pair: NetworkPath(self._rng) for pair in permutations(self._targets, 2)}
        self._proxies: dict[Pair, Proxy] = {}
        self._stack = AsyncExitStack()
        self._tasks: asyncio.TaskGroup

    async def __aenter__(self) -> Network:
        self._tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        await self._start_missing_proxies()
        return self

    async def add(self, name: str, target: tuple[str, int]) -> None:
        """Create proxies for a joining node that listens at `target`. Raises LocalError if there are too many nodes."""
        self._check_size(len({*self._targets, name}))
        self._targets[name] = target
        for (_, other), proxy in self._proxies.items():
            if other == name:
                proxy.target = target
        self.links = {pair: self.links.get(pair) or NetworkPath(self._rng) for pair in permutations(self._targets, 2)}
        await self._start_missing_proxies()

    async def _start_missing_proxies(self) -> None:
        """Start a proxy for each pair of nodes that lacks one, and rewrite the file that lists the proxy addresses."""
        for (source, target), link in self.links.items():
            if (source, target) not in self._proxies:
                proxy = Proxy(link, self.links[target, source], self._targets[target], self._tasks, self._accounts)
                self._proxies[source, target] = proxy
                await proxy.start()
        peers: dict[str, dict[str, list[Any]]] = {name: {} for name in self._targets}
        for (source, target), proxy in self._proxies.items():
            peers[source][target] = [proxy.host, proxy.port]
        files.replace(self._file, json.dumps(peers).encode())

    @staticmethod
    def _check_size(count: int) -> None:
        if count > NODES_MAX:
            raise LocalError(f"{count} nodes are too many for --proxied; the maximum is {NODES_MAX}")

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for proxy in self._proxies.values():
            proxy.close()
        await self._stack.aclose()

    def variables(self) -> dict[str, str]:
        """Return the environment variable that tells nodes where to find the file of proxy addresses."""
        # Imported lazily because it loads the storage engine.
        from kvnode.server.process.process import PEERS_VARIABLE

        return {PEERS_VARIABLE: str(self._file)}

    @property
    def cuts(self) -> list[Pair]:
        """The links that are currently cut."""
        return [pair for pair, link in self.links.items() if link.condition.is_cut]

    @property
    def delays(self) -> list[dict[str, Any]]:
        """The links that are currently delayed, each as its "link" and its "delay_ms"."""
        return [
            {"link": pair, "delay_ms": round(link.condition.delay_s * 1e3, 6)}
            for pair, link in self.links.items()
            if link.condition.delay_s
        ]

    def handle(self, request: Mapping[str, Any]) -> None:
        """Apply a "cut", "slow", "reset" or "heal" control request.

        "cut" and "slow" replace the set of affected links with those in the request. "reset" aborts the connections
        that were opened over the links; both ends see the reset and may reconnect.

        Raises LocalError for an unknown link, and KeyError, TypeError or ValueError for a malformed request.
        """
        pairs = self._known((str(source), str(target)) for source, target, *_ in request.get("links", ()))
        match request["do"]:
            case "cut":
                for pair, link in self.links.items():
                    link.set(replace(link.condition, is_cut=pair in pairs))
            case "slow":
                slow = Condition(
                    delay_s=request["delay_ms"] / 1e3,
                    jitter_s=request["jitter_ms"] / 1e3,
                    bytes_per_s=int(request["bytes_per_s"]),
                )
                for pair, link in self.links.items():
                    link.set(replace(slow if pair in pairs else CLEAR, is_cut=link.condition.is_cut))
            case "reset":
                for pair in pairs:
                    self._proxies[pair].reset()
            case "heal":
                for link in self.links.values():
                    link.set(CLEAR)

    def _known(self, pairs: Iterable[Pair]) -> set[Pair]:
        known = set(pairs)
        for pair in known - set(self.links):
            raise LocalError(f"there is no link from {pair[0]} to {pair[1]}")
        return known
