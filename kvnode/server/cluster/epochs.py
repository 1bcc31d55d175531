"""Epoch transitions: how a node learns of a newer ring, stores it, adopts it and passes it on.

A ring is used only once it is durable, and ring numbers only increase. Only a ring that Paxos has chosen is used or
passed on. A node learns of a ring from its own row of the Paxos decision, or from another node. Nodes send a new ring
immediately, and again whenever heartbeats reveal different epochs. A node may skip epochs. `rebalance.reconfiguration`
proposes new rings.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire.values import body_content, content_payload
from kvnode.config import Config, store_tables
from kvnode.core.membership import Epoch, describe, unpack
from kvnode.core.model.record import KeyState
from kvnode.core.store_record import Tables, differences
from kvnode.server import messages as m
from kvnode.server.cluster.identity import ProcessIdentity
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.cluster.view import EPOCH, RING_PREFIX
from kvnode.server.storage.engine import Engine, RowReader

META: Final = "ring"

_log: Final = logging.getLogger("kvnode")


def load_epoch(engine: RowReader) -> Epoch | None:
    """Return the epoch stored on disk, or None if the node is still in the initial epoch of its cluster file."""
    packed = engine.load_meta(META)
    return unpack(packed) if packed else None


def epoch_at_start(engine: RowReader, config: Config) -> Epoch | None:
    """Return the cluster membership (epoch) stored on disk, or None if there is none.

    The cluster's first epoch is normally not stored, except after a restore from a backup. In that case, the stored
    node addresses are replaced by the addresses in `config`.
    """
    epoch = load_epoch(engine)
    if epoch is None or epoch.number != EPOCH:
        return epoch
    listed = {node.id: (node.host, node.port) for node in config.nodes}
    return epoch._replace(addresses={name: listed.get(name, address) for name, address in epoch.addresses.items()})


def parse_decision(body: bytes) -> Epoch:
    """Return the epoch stored in `body`, the value that Paxos chose for a membership change (R39)."""
    return unpack(content_payload(body_content(body)))


class Epochs:
    """Moves one node to newer rings as it learns of them."""

    def __init__(
        self,
        peers: Peers,
        engine: Engine,
        own: ProcessIdentity,
        *,
        on_nodes: Callable[[], None],
        enter: Callable[[Callable[[], None]], None],
        on_epoch: Callable[[], None],
    ) -> None:
        """Create the object that switches this node to newer rings, starting from the epoch of `peers.view`.

        Each new ring triggers three callbacks, in this order:

        1. `on_nodes` is called as soon as the view has switched to the ring.
        2. `enter` is called with `on_epoch` as its argument, and must prepare this node for the ring.
        3. `enter` must call `on_epoch` once the node may take part in the ring.
        """
        self._peers = peers
        self._view = peers.view
        self._engine = engine
        self._own = own
        self._latest = self._view.epoch
        """Number of the newest epoch that is on disk or being written."""
        self._on_nodes = on_nodes
        self._enter = enter
        self._on_epoch = on_epoch

    def on_ring(self, link: Link, message: m.Ring) -> None:
        """Handle another node's ring: adopt it if it is newer, and reply with the local ring if it is older.

        Raises MessageError if the ring is malformed.
        """
        try:
            epoch = unpack(message.ring)
        except ValueError as error:
            raise m.MessageError(str(error)) from error
        if epoch.number < self._view.membership.number:
            self.send_ring(link)
        elif self._is_same_cluster(epoch):
            self.take(epoch)

    def _is_same_cluster(self, epoch: Epoch) -> bool:
        """Return whether `epoch` belongs to this node's cluster.

        Two clusters that share a name and a port by accident must not affect each other.
        """
        named = epoch.member(self._own.name)
        if named is not None:
            return named.node_id in (0, self._own.node_id)  # the first epoch has names but no ids (R44)
        # A ring without this name belongs to the same cluster if it may be the one that has removed this node.
        return self._own.node_id in epoch.former or self._view.membership.member(self._own.name) is not None

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Switch to the next ring if the changed `key` now holds a committed Paxos decision on that ring (R39)."""
        if key.startswith(RING_PREFIX) and after.committed_ballot and not after.committed.is_tombstone:
            self.take(parse_decision(after.committed.body))

    def take(self, epoch: Epoch) -> None:
        """Send an epoch that Paxos has chosen to the other nodes, store it, and switch to it once it is on disk.

        An old epoch is ignored.
        """
        if epoch.number <= self._latest:
            return
        self._latest = epoch.number
        packed = epoch.pack()
        for index in self._view.others:
            link = self._peers.nodes[index].link
            if link is not None:
                link.send(m.Ring(packed))
        # A node that used the ring before it is on disk could vote in the previous one again after a crash (R40).
        self._engine.put_meta(META, packed, sync=True, callback=partial(self._use, epoch))

    def _use(self, epoch: Epoch) -> None:
        if epoch.number <= self._view.membership.number:
            return
        touches_stores = bool(epoch.stores.fenced) or epoch.stores != self._view.membership.stores
        is_settings = touches_stores and not epoch.is_joint
        _log.info("ring %d: %s", epoch.number, "the store settings change" if is_settings else describe(epoch))
        before = self._settings()
        self._view.adopt(epoch)
        for change in differences(before, self._settings()):
            _log.info("ring %d: %s", epoch.number, change.describe())
        self._on_nodes()
        self._enter(self._on_epoch)

    def _settings(self) -> Tables:
        """Return the store settings in use, with the quorum sizes."""
        view = self._view
        return {
            store: {**table, **dict(zip(store_tables.RING_KEYS, view.membership.ring.quorums(store), strict=True))}
            for store, table in view.store_tables.items()
        }

    def send_ring(self, link: Link) -> None:
        """Send the current ring to the node on `link`, which is in another epoch.

        Whichever of the two nodes has the older ring then catches up.
        """
        link.send(m.Ring(self._view.membership.pack()))
