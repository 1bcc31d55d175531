"""The network of a cluster on this machine: a proxy for every ordered pair of nodes, and what hurts them.

Decides: which links are cut, slow or reset on request, and through which address each node reaches each other.  Leaves
to others: what that does to bytes (`proxy`), and who asks (`supervisor`).

Only links between nodes lead through proxies; clients reach every node directly, also one that is cut off.  A node that
joins later gets proxies before it starts: the others read where they reach it when the ring changes.  They stay when it
leaves, for it may come again.

A cut and a slowness are two things, each set as a whole: a new partition replaces the one before and leaves slow links
slow.  `heal` ends both.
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
from kvnode.local.partition import Pair
from kvnode.local.proxy import CLEAR, Condition, Link, Proxy
from kvnode.local.statefile import LocalError
from kvnode.util import files

NODES_MAX = 12
"""Every ordered pair has a listener and about four sockets: beyond this a process may run out of descriptors."""
PEERS_FILE = "peers.json"
"""Where each node reaches each other, in the data directory."""


class Network:
    """Every proxy of a cluster.  Enter it before the first node starts, leave it after the last one has gone."""

    def __init__(self, config: Config) -> None:
        self._check(len(config.nodes))
        self._file = config.data_dir / PEERS_FILE
        self._targets = {node.id: (node.host, node.port) for node in config.nodes}
        self._rng = random.Random()
        self.links = {pair: Link(self._rng) for pair in permutations(self._targets, 2)}
        self._proxies: dict[Pair, Proxy] = {}
        self._stack = AsyncExitStack()
        self._tasks: asyncio.TaskGroup

    async def __aenter__(self) -> Network:
        self._tasks = await self._stack.enter_async_context(asyncio.TaskGroup())
        await self._complete()
        return self

    async def add(self, name: str, target: tuple[str, int]) -> None:
        """Let a node that joins have proxies, too, and listen at `target`.  Raises LocalError if they are too many."""
        self._check(len({*self._targets, name}))
        self._targets[name] = target
        for (_, other), proxy in self._proxies.items():
            if other == name:
                proxy.target = target
        self.links = {pair: self.links.get(pair) or Link(self._rng) for pair in permutations(self._targets, 2)}
        await self._complete()

    async def _complete(self) -> None:
        """Start the proxies that are missing, and write down where all are."""
        for (source, target), link in self.links.items():
            if (source, target) not in self._proxies:
                proxy = Proxy(link, self.links[target, source], self._targets[target], self._tasks)
                self._proxies[source, target] = proxy
                await proxy.start()
        peers: dict[str, dict[str, list[Any]]] = {name: {} for name in self._targets}
        for (source, target), proxy in self._proxies.items():
            peers[source][target] = [proxy.host, proxy.port]
        files.replace(self._file, json.dumps(peers).encode())

    @staticmethod
    def _check(count: int) -> None:
        if count > NODES_MAX:
            raise LocalError(f"{count} nodes are too many for --proxied; the maximum is {NODES_MAX}")

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for proxy in self._proxies.values():
            proxy.close()
        await self._stack.aclose()

    def variables(self) -> dict[str, str]:
        """Return the environment variable that tells nodes where they reach each other."""
        from kvnode.server.process import (
            PEERS_VARIABLE,  # with the storage engine behind it: only if there is a network
        )

        return {PEERS_VARIABLE: str(self._file)}

    @property
    def cuts(self) -> list[Pair]:
        """The links that are cut."""
        return [pair for pair, link in self.links.items() if link.condition.is_cut]

    def handle(self, request: Mapping[str, Any]) -> None:
        """Do what a control request says.  Raises LocalError, or KeyError and its like if it makes no sense.

        Exactly the links that it names are cut, or slow, from now on.  A reset breaks the connections that were dialled
        along them; both ends are told, and may dial again.
        """
        pairs = self._known((str(source), str(target)) for source, target, *_ in request.get("links", ()))
        match request["do"]:
            case "cut":
                for pair, link in self.links.items():
                    link.set(replace(link.condition, is_cut=pair in pairs))
            case "slow":
                slow = Condition(
                    False, request["delay_ms"] / 1e3, request["jitter_ms"] / 1e3, int(request["bytes_per_s"])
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
