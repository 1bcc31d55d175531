"""Read a store at every replica that the client can reach, in order to compare it with a backup (R203).

An acknowledged eventual write may exist on only one replica, which a strong read and a complete scan can both miss.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing
from typing import Final

from kvclient.errors import KvError
from kvclient.item import Item, item_from_body
from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.replies import UNSENT, Reply
from kvclient.net.routing.pool import ConnectionPool
from kvclient.ops.listings.node_listings import aligned, holdings
from kvclient.ops.listings.own_writes import Row
from kvclient.ops.listings.scan_reader import ScanReader, read_quorum
from kvclient.ops.requests.retry import make_error
from kvclient.wire.client_messages import SCAN_VALUES, Get, ItemReply
from kvclient.wire.values import VERSION_BYTES

REPLY_WAIT_S: Final = 10.0
"""Seconds after which a replica that has not answered a read counts as unreachable."""
_NO_BODY: Final = b""
Listings = dict[str, dict[str, bytes]]
"""The bodies that the nodes list for one range of keys, by node name and then by key."""
_log = logging.getLogger(__name__)


class AllReplicas:
    """Reads one store at all reachable replicas."""

    def __init__(self, pool: ConnectionPool, store: str, timeout_s: float) -> None:
        self._pool = pool
        self._store = store
        self._timeout_s = timeout_s
        self._table = self._pool.table
        self._replicas = self._table.settings(store).replicas
        self._quorum = read_quorum(self._pool, store)
        self._listed: dict[str, set[int]] = {}
        """The partitions that each node lists. A node is removed when its listing fails."""
        self.missed: set[str] = set()
        """The names of the replicas that were left out of some comparison."""
        self.failed: set[str] = set()
        """The names of the nodes whose listing has failed. A key that only they have may be in none of the `ranges`."""

    async def get(self, key: str) -> Item | None:
        """Return the newest item that any reachable replica has. Raises KvError unless one of them has a quorum.

        Each replica coordinates a strong read, which folds its own eventual write into the register (R111). A later
        conditional write therefore sees that write too.
        """
        table = self._pool.table
        name = f"{self._store}\0{key}".encode()
        links = self._pool.router.replicas(name)
        replies = await self._ask(links, name, strong=True)
        bodies = {link.name: reply.body for link, reply in replies if isinstance(reply, ItemReply)}
        if not bodies:
            raise make_error(*replies[0]) if replies else make_error(None, UNSENT)
        replies = await self._ask([link for link in links if link.name not in bodies], name, strong=False)
        bodies |= {link.name: reply.body for link, reply in replies if isinstance(reply, ItemReply)}
        self.missed |= set(table.replica_names(name)) - bodies.keys()
        return item_from_body(key, max(bodies.values(), key=lambda body: body[:VERSION_BYTES]))

    async def _ask(
        self, links: list[NodeConnection], name: bytes, *, strong: bool
    ) -> list[tuple[NodeConnection, Reply]]:
        wait_s = min(self._timeout_s, REPLY_WAIT_S)
        deadline_s = self._pool.loop.time() + wait_s
        wait_ms = max(1, round(wait_s * 1000))
        sent = [
            link.send_request(
                Get(number=0, name=name, strong=int(strong), r=1, timeout_ms=wait_ms, explain=0), deadline_s
            )
            for link in links
        ]
        return [(link, await reply) for link, reply in zip(links, sent, strict=True)]

    async def connect(self) -> None:
        """Wait briefly for the connections to all nodes, because a new client starts with only some of them."""
        pool = self._pool
        until_s = pool.loop.time() + min(self._timeout_s, 2.0)
        while any(name not in pool.links for name in pool.table.names) and pool.loop.time() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def ranges(self, prefix: str) -> AsyncGenerator[tuple[str | None, Listings]]:
        """Yield each range of keys under `prefix` as its last key and its listings. The final range ends in None."""
        shares = holdings(self._pool, self._store, prefix)
        self._listed = {node: set(partitions) for node, partitions in shares.items()}
        async with AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(aclosing(self._list(prefix, *share))) for share in shares.items()]
            async for by_node in await stack.enter_async_context(aclosing(aligned(nodes))):
                last = max(rows[-1][0] for rows in by_node if rows)
                yield last, {node: dict(rows) for node, rows in zip(shares, by_node, strict=True)}
        yield None, {node: {} for node in shares}

    async def _list(self, prefix: str, node: str, partitions: list[int]) -> AsyncGenerator[list[Row]]:
        reader = ScanReader(self._pool, self._store, prefix, SCAN_VALUES, None, self._timeout_s)
        reader.node = node
        reader.partitions = partitions
        try:
            while not reader.is_finished:
                yield await reader.next_rows()
        except KvError as error:
            del self._listed[node]
            self.failed.add(node)
            _log.warning("continuing without the listing of store %r from %s: %s", self._store, node, error)

    def has_listed_all(self, prefix: str) -> bool:
        """Return whether the finished `ranges` had a scan quorum for every partition, in a ring that did not change.

        Otherwise the listings may lack a key altogether.
        """
        table = self._table
        if self._pool.table.ring != table.ring:
            return False
        for partition in table.prefix_partitions(self._store, prefix) or range(table.partitions):
            owners = table.owner_names(partition, self._replicas)
            unlisted = [node for node in owners if partition not in self._listed.get(node, ())]
            if len(owners) - len(unlisted) < self._quorum:
                return False
        return True

    def agreed(self, listings: Listings, key: str) -> bytes | None:
        """Return the body on which the replicas' listings agree for `key`, or None if only `get` can tell.

        The body is empty if no replica has the key. `listings` must be the current result of `ranges`, and its range
        must contain the key.
        """
        if self._pool.table is not self._table and self._pool.table.ring != self._table.ring:
            return None
        bodies = [rows[key] for rows in listings.values() if key in rows]
        listers = self._replicas if len(bodies) >= self._replicas else self._listers_of(key)
        if listers is None:
            return None
        if not bodies:
            return _NO_BODY
        is_decided = bodies[0] != _NO_BODY  # a listing has no body for a key with an undecided proposal
        return bodies[0] if is_decided and bodies.count(bodies[0]) == listers else None

    def _listers_of(self, key: str) -> int | None:
        """Return how many of the key's replicas have listed its partition, or None if they may not speak for all."""
        partition = self._table.partition(f"{self._store}\0{key}".encode())
        owners = self._table.owner_names(partition, self._replicas)
        unlisted = [node for node in owners if partition not in self._listed.get(node, ())]
        listers = len(owners) - len(unlisted)
        if owners and not unlisted:
            return listers
        can_ask_another = any(link.name in unlisted for link in self._pool.router.owners(partition, self._replicas))
        if can_ask_another or listers < self._quorum:
            return None
        self.missed.update(unlisted)
        return listers
