"""Direct clients in different zones to one coordinator while they compete for the same key (R127).

A client with a zone normally uses the replica in its zone as the coordinator (R126). Several coordinators of one key
preempt each other's Paxos rounds, whereas a single coordinator runs the operations of all clients in shared rounds. A
node therefore marks a key as *contended* when it detects another coordinator. Every reply for a contended key tells the
client so, and the client then uses the key's first replica.

This affects only speed. Nothing is recorded while no client with a zone is connected.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvnode.core.model.operation import Result
from kvnode.core.model.row_key import name_of
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.cluster.view import BadName
from kvnode.server.runtime import Clock

Callback = Callable[[Result], None]

CONTENDED_S: Final = 10.0
"""How long a key stays contended after the last sign of competition."""
KEYS_MAX: Final = 4096
"""Maximum number of keys remembered as contended between coordinators. The least recently contended is dropped."""


class Contention:
    """Tracks the keys for which several coordinators compete, and advises clients to use one coordinator for each."""

    def __init__(self, peers: Peers, clock: Clock) -> None:
        self._peers = peers
        self._clock = clock
        self.clients: dict[Link, str] = {}
        """Maps each client connection to its zone. Clients without a zone are left out.

        While the map is empty, callers skip contention tracking.
        """
        self._keys: dict[bytes, tuple[float, str | None]] = {}
        """Maps each contended row key to a tuple of an expiry time and a zone.

        The key counts as contended until that monotonic time. The zone is where the key's latest request came from. The
        least recently marked key comes first.
        """
        self._epoch = 0
        self._zones: dict[int, str] = {}

    def handlers(self) -> dict[type[m.Message], Callable[[Any, Any], None]]:
        """Return the message handlers, by message type.

        The only message is `Contended`. Another node sends it when coordinators compete for a key of a transaction.
        """
        return {m.Contended: self._on_contended}

    def _on_contended(self, link: Link, notice: m.Contended) -> None:
        try:
            self.mark(self._peers.view.of(notice.name).prefix + notice.name)
        except BadName as error:
            raise m.MessageError(str(error)) from error

    def mark(self, key: bytes, zone: str | None = None) -> None:
        """Mark `key` as contended between coordinators for the next `CONTENDED_S` seconds.

        `zone` is the zone from which the key's latest request came, or None if that is unknown.
        """
        if self.clients:
            keys = self._keys
            if keys.pop(key, None) is None and len(keys) >= KEYS_MAX:
                del keys[next(iter(keys))]
            keys[key] = self._clock.monotonic_s() + CONTENDED_S, zone

    def _is_contended(self, key: bytes) -> bool:
        if key not in self._keys:
            return False
        until_s, _ = self._keys[key]
        return until_s > self._clock.monotonic_s()

    def advising(self, link: Link, key: bytes, callback: Callback) -> Callback:
        """Wrap `callback` so that it first tells the client on `link` when coordinators are competing for `key`."""
        return partial(self._advise_and_call, link, key, callback)

    def _advise_and_call(self, link: Link, key: bytes, callback: Callback, result: Result) -> None:
        self.advise(link, key)
        callback(result)

    def advise(self, link: Link, key: bytes) -> None:
        """Tell the sender on `link` to use the first replica of `key`, if coordinators are competing for that key.

        Call this before replying to the request, because the sender may stop listening after the reply.

        A key stays contended while its requests come from different zones. Otherwise the clients would periodically
        return to the replicas in their own zones, and those replicas would preempt each other's Paxos rounds again.
        """
        if not self._is_contended(key):
            return
        peers = self._peers
        index = link.index
        zone = self.clients.get(link, "") if index < 0 else self._zone_of(index)
        _, previous_zone = self._keys[key]
        if zone != previous_zone:
            self.mark(key, zone)
        is_peer = index >= 0 and index != peers.view.local
        if link in self.clients or is_peer:
            link.send(m.Contended(name_of(key)))

    def own_zone_first(self, key: bytes, owners: tuple[int, ...]) -> tuple[int, ...]:
        """Return the replicas `owners` with those in this node's zone first, unless coordinators compete for `key`."""
        if self._is_contended(key):
            return owners
        own = self._zone_of(self._peers.view.local)
        return tuple(sorted(owners, key=lambda index: self._zone_of(index) != own))

    def _zone_of(self, index: int) -> str:
        view = self._peers.view
        if self._epoch != view.membership.number:
            self._epoch = view.membership.number
            self._zones = {view.names.index(node.id): node.zone for node in view.membership.live_nodes}
        return self._zones.get(index, "")
