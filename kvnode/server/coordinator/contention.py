"""Sends the clients of several zones back to a key's primary while they compete for that key (R127).

A client with a zone uses the replica in its zone as the coordinator (R126). Coordinators of the same key preempt each
other's Paxos rounds, whereas one coordinator runs the operations of all clients in shared rounds. A node therefore
marks a key as *contended* when another coordinator gets in its way, and says so with every reply for that key.

This affects only speed. Nothing is recorded while no client with a zone is connected.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvnode.core.model.operation import Result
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
    """The contended keys of one node, and the zones of its clients."""

    def __init__(self, peers: Peers, clock: Clock) -> None:
        self._peers, self._clock = peers, clock
        self.clients: dict[Link, str] = {}
        """The zone of each client connection that has one. While it is empty, callers skip this class."""
        self._keys: dict[bytes, tuple[float, str | None]] = {}
        """For each contended row key, the time at which the contention ends and its latest request's zone; oldest
        first.
        """
        self._epoch = 0
        self._zones: dict[int, str] = {}

    def handlers(self) -> dict[type[m.Message], Callable[[Any, Any], None]]:
        """Return the handler for `Contended`, by which another node reports competition for a transaction's key."""
        return {m.Contended: self._on_contended}

    def _on_contended(self, link: Link, notice: m.Contended) -> None:
        try:
            self.mark(self._peers.view.of(notice.name).prefix + notice.name)
        except BadName as error:
            raise m.MessageError(str(error)) from error

    def mark(self, key: bytes, zone: str | None = None) -> None:
        """Record a sign of competition for `key`. `zone` is that of its latest request, if it is known."""
        if self.clients:
            keys = self._keys
            if keys.pop(key, None) is None and len(keys) >= KEYS_MAX:
                del keys[next(iter(keys))]
            keys[key] = self._clock.monotonic_s() + CONTENDED_S, zone

    def _is_contended(self, key: bytes) -> bool:
        return key in self._keys and self._keys[key][0] > self._clock.monotonic_s()

    def advising(self, link: Link, key: bytes, callback: Callback) -> Callback:
        """Wrap `callback` so that the client on `link` is first told whether `key` is contended."""
        return partial(self._advise_and_call, link, key, callback)

    def _advise_and_call(self, link: Link, key: bytes, callback: Callback, result: Result) -> None:
        self.advise(link, key)
        callback(result)

    def advise(self, link: Link, key: bytes) -> None:
        """If coordinators are competing for `key`, tell a request's sender, so that it uses the key's first replica.

        Call this before replying, because the sender may not wait for anything after the reply.

        A request from another zone than the previous one also counts as competition. Otherwise the clients would
        periodically return to the replicas in their own zones, whose Paxos rounds would preempt each other again.
        """
        if not self._is_contended(key):
            return
        peers, index = self._peers, link.index
        zone = self.clients.get(link, "") if index < 0 else self._zone_of(index)
        if zone != self._keys[key][1]:
            self.mark(key, zone)
        is_peer = index >= 0 and index != peers.view.local
        if link in self.clients or is_peer:
            link.send(m.Contended(key[2:]))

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
