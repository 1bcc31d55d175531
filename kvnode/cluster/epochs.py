"""From one ring to the next: how a node comes by a later one, and what it does with it.

Decides: that a ring is used only once it is durable, that rings follow each other upwards, and who is told.  Leaves to
others: which ring follows (`repair.ring_change`), and what each room makes of it (`node`).

Only a ring that is chosen is ever used or passed on.  A node hears of it from the row under which it was decided, or
from whoever has it already: at once, or when heartbeats tell that the two go by different ones.  It may leave out some.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire import messages as m
from kvclient.wire.values import body_content
from kvnode.cluster.identity import ProcessIdentity
from kvnode.cluster.peers import Link, Peers
from kvnode.cluster.view import RING_PREFIX
from kvnode.core.membership import Epoch, describe, unpack
from kvnode.core.model.record import KeyState
from kvnode.storage.engine import Engine

_META: Final = "ring"

_log: Final = logging.getLogger("kvnode")


def load_epoch(engine: Engine) -> Epoch | None:
    """Return the epoch that a node went by when it ended; None: the first."""
    packed = engine.load_meta(_META)
    return unpack(packed) if packed else None


def parse_decision(body: bytes) -> Epoch:
    """Return the ring that the record of a decision holds (R39)."""
    return unpack(body_content(body)[1:])


class Epochs:
    """The rings of one node."""

    def __init__(self, peers: Peers, engine: Engine, own: ProcessIdentity) -> None:
        self._peers = peers
        self._view = peers.view
        self._engine = engine
        self._own = own
        self._latest = self._view.epoch
        """On disk, or on its way there."""
        self.on_nodes: Callable[[], None] = lambda: None
        """Called as soon as the view goes by another ring."""
        self.enter: Callable[[Callable[[], None]], None] = lambda then: then()
        """Calls back once this node may take part in it."""
        self.on_epoch: Callable[[], None] = lambda: None
        """Called then."""

    def on_ring(self, link: Link, message: m.Ring) -> None:
        """Another node has another ring: take a later one, and answer an earlier one with this.  Raises
        MessageError."""
        try:
            epoch = unpack(message.ring)
        except ValueError as error:
            raise m.MessageError(str(error)) from error
        if epoch.number < self._view.membership.number:
            self.send_ring(link)
        elif self._concerns(epoch):
            self.take(epoch)

    def _concerns(self, epoch: Epoch) -> bool:
        """Return whether a ring is of this node's cluster: two that share a name and a port by accident must leave each
        other alone."""
        named = epoch.member(self._own.name)
        if named is not None:
            return named.node_id in (0, self._own.node_id)
        return self._own.node_id in epoch.former or self._view.membership.member(self._own.name) is not None

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """A key has changed: perhaps it is decided there which ring follows (R39)."""
        if key.startswith(RING_PREFIX) and after.committed_ballot and not after.committed.is_tombstone:
            self.take(parse_decision(after.committed.body))

    def take(self, epoch: Epoch) -> None:
        """Go by a ring that is chosen, once it is on disk, and pass it on."""
        if epoch.number <= self._latest:
            return
        self._latest = epoch.number
        packed = epoch.pack()
        for index in self._view.others:
            link = self._peers.nodes[index].link
            if link is not None:
                link.send(m.Ring(packed))
        self._engine.put_meta(_META, packed, sync=True, callback=partial(self._use, epoch))

    def _use(self, epoch: Epoch) -> None:
        if epoch.number <= self._view.membership.number:
            return
        _log.info("ring %d: %s", epoch.number, describe(epoch))
        self._view.adopt(epoch)
        self.on_nodes()
        self.enter(self.on_epoch)

    def send_ring(self, link: Link) -> None:
        """Send the present ring to a node that goes by another: whoever has the earlier one gets the later."""
        link.send(m.Ring(self._view.membership.pack()))
