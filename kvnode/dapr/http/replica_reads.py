"""The live page's reads of chosen replicas: one that shows a stale read, and a cheap check for a changed version.

A replica serves an eventual read with R = 1 from its own copy, and repairs nothing.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256

import kvclient
from kvclient.internal import Partitions, item_from_body, key_bytes, store_prefix
from kvclient.wire import codes
from kvclient.wire.client_messages import GET_HEADER, Failed, Get, ItemReply

TIMEOUT_S = 2.0


class ReplicaReads:
    """Reads the copies of one key."""

    def __init__(self, kv: kvclient.Kv, store: str, key: str) -> None:
        self._partitions = Partitions(kv)
        self._key = key
        self._name = store_prefix(store) + key_bytes(key)
        table = self._partitions.table
        preference = table.preference[table.partition(self._name)]
        self._replicas = [table.names[index] for index in preference[: table.settings(store).replicas]]

    async def get(self, node: str) -> kvclient.Item | None:
        """Return the item that `node` has. Raises InvalidRequest if it is no replica, and NotConnected if it fails."""
        if node not in self._replicas:
            raise kvclient.InvalidRequest(f"{node!r:.80} is not a replica; choose one of {', '.join(self._replicas)}")
        body = await self._body(node, flags=0)
        if body is None:
            raise kvclient.NotConnected(f"{node} did not serve the read; choose another replica")
        return item_from_body(self._key, body)

    async def fingerprint(self) -> str:
        """Return a text that changes with any replica's version, and with the replicas that reply. No value is sent."""
        headers = await asyncio.gather(*(self._body(node, flags=GET_HEADER) for node in self._replicas))
        return sha256(repr([self._replicas, headers]).encode()).hexdigest()

    async def _body(self, node: str, *, flags: int) -> bytes | None:
        link = self._partitions.connections.get(node)
        if link is None:
            return None
        get = Get(number=0, name=self._name, strong=0, r=1, timeout_ms=int(TIMEOUT_S * 1000), explain=flags)
        reply = await link.send_request(get, asyncio.get_running_loop().time() + TIMEOUT_S)
        if isinstance(reply, Failed) and reply.code == codes.DENIED:
            raise kvclient.AccessDenied(reply.text)
        return reply.body if isinstance(reply, ItemReply) else None
