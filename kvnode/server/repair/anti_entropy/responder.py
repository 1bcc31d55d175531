"""The responding side of anti-entropy, which answers the three queries of a session that a peer has started (R32).

    TreeRoots    Which ranges have other Merkle roots here?
    TreeNodes    Which of these tree nodes differ here?
    TreeKeys     Here are my keys under the nodes that differ. Send your newer records, and name those that you need.

`initiator` describes the session, and `transfer` carries the records.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from kvclient.wire import codes
from kvnode.core.merkle import children, item_hash, key_position, shorten
from kvnode.core.model.crdt import is_crdt
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import partition_prefix, prefix_of
from kvnode.core.paxos.register import visible_body
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import RpcTable, Steps, Waiting, sleep
from kvnode.server.repair.anti_entropy import codec
from kvnode.server.repair.anti_entropy.transfer import Delivery, RecordTransfer
from kvnode.server.repair.anti_entropy.trees import Trees
from kvnode.server.replica.acceptor import Acceptor, make_repair_record
from kvnode.server.runtime import Clock

_SESSION_IDLE_S = 5.0
"""How long a peer's anti-entropy session with this node may be idle before another peer may start one."""


class Responder:
    """Replies to a peer's queries about this node's Merkle trees, and sends it the records that it lacks."""

    def __init__(
        self, rpcs: RpcTable, trees: Trees, acceptor: Acceptor, transfer: RecordTransfer, clock: Clock
    ) -> None:
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._trees = trees
        self._acceptor = acceptor
        self._transfer = transfer
        self._clock = clock
        self._listing: set[int] = set()
        """Indexes of the nodes whose key lists are being processed."""
        self._initiator = -1
        self._initiator_until_s = 0.0
        """The monotonic time until which no other peer may start an anti-entropy repair of this node.

        Only one peer repairs the node at a time, because two would send the same records.
        """

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers of this component, by message type."""
        return {m.TreeRoots: self.on_roots, m.TreeNodes: self.on_nodes, m.TreeKeys: self.on_list}

    def on_roots(self, link: Link, message: m.TreeRoots) -> None:
        """Reply with the ranges whose local roots differ from the initiator's."""
        number = message.number
        roots = codec.unpack_roots(message.roots)
        if not self._acceptor.takes(link, number, message.epoch):
            return
        differing = []
        for at, (copies, partition, root) in enumerate(roots):
            tree = self._trees.get(copies, partition)
            if tree is not None and tree.root != root:
                differing.append(at)
        now_s = self._clock.monotonic_s()
        if differing and link.index != self._initiator and now_s < self._initiator_until_s:
            link.send(m.Refused(number, codes.BUSY, "this node is in an anti-entropy session with another node"))
            return
        if differing:
            self._initiator = link.index
            self._initiator_until_s = now_s + _SESSION_IDLE_S
        elif link.index == self._initiator:
            self._initiator_until_s = 0.0
        bits = self._trees.bits if self._trees.is_ready else 0
        self._transfer.send_reply(link, m.TreeDiff(number, bits, codec.pack_numbers(differing)))

    def on_nodes(self, link: Link, walk: m.TreeNodes) -> None:
        """Reply with the descendants of the given tree nodes whose local hashes differ from the initiator's."""
        level = walk.level
        below = walk.below
        parents = codec.unpack_numbers(walk.numbers)
        shortened = codec.unpack_nodes(walk.shortened)
        if not self._acceptor.takes(link, walk.number, walk.epoch):
            return
        tree = self._trees.get(walk.copies, walk.partition)
        if link.index == self._initiator:
            self._initiator_until_s = self._clock.monotonic_s() + _SESSION_IDLE_S
        numbers: list[int] = []
        if tree is not None:
            if not 0 <= level < below <= tree.bits or len(shortened) != len(parents) << (below - level):
                raise m.MessageError(f"invalid tree query from level {level} to {below} with {len(shortened)} nodes")
            if any(parent >> level for parent in parents):
                raise m.MessageError(f"tree query for a node that does not exist at level {level}")
            numbers = tree.differing(below, children(level, below, parents), shortened, walk.salt)
        self._transfer.send_reply(link, m.TreeDiff(walk.number, self._trees.bits, codec.pack_numbers(numbers)))

    def on_list(self, link: Link, message: m.TreeKeys) -> None:
        """Compare the initiator's key list with the local keys, and send the records that the initiator lacks.

        The reply lists the keys that this node needs in return.
        """
        number = message.number
        partition = message.partition
        level = message.level
        # Malformed lists must raise MessageError now, while that still closes the sender's link.
        codec.unpack_numbers(message.numbers)
        codec.unpack_keys(message.keys)
        if not self._acceptor.takes(link, number, message.epoch):
            return
        if not 0 <= level <= 16 or not 0 <= partition < self._view.partitions:
            raise m.MessageError(f"invalid key list for partition {partition} at level {level}")
        if any(bound and prefix_of(bound) != partition_prefix(partition) for bound in (message.after, message.last)):
            raise m.MessageError(f"the bounds of a key list are not in its partition {partition}")
        if link.index in self._listing or link.index < 0:
            link.send(m.Refused(number, codes.BUSY, "a key list from the same node is already being processed"))
            return
        self._listing.add(link.index)
        rpc = self._rpcs.begin()
        rpc.run(self._handle_list(Delivery(rpc, link.index), link, message))

    def _handle_list(self, delivery: Delivery, link: Link, message: m.TreeKeys) -> Steps:
        yield from sleep(0.0)
        try:
            if not (yield from self._compare_list(delivery, link, message)):
                text = "the initiating node did not acknowledge the records"
                link.send(m.Refused(message.number, codes.NOT_CONNECTED, text))
        finally:
            self._listing.discard(link.index)

    def _compare_list(self, delivery: Delivery, link: Link, message: m.TreeKeys) -> Waiting[bool]:
        """Send the records that the initiator lacks, and reply. Return False if it has not acknowledged them."""
        salt = message.salt
        sends_all = message.sends
        tree_nodes = frozenset(codec.unpack_numbers(message.numbers))
        theirs = codec.unpack_keys(message.keys)
        lacked: list[int] = []
        batch: list[list[bytes]] = []
        read_s = self._clock.monotonic_s()
        delivery.removals = max(m.UNKNOWN_REMOVALS, message.removals)
        bounds = (message.after, message.last)
        for rows in self.read(message.copies, message.partition, message.level, tree_nodes, message.store, bounds):
            if isinstance(rows, float):
                yield from sleep(rows)
                continue
            for key, position, key_state in rows:
                should_send, should_fetch = _sync_directions(
                    item_hash(key, key_state), key_state, theirs.pop(position, None), salt, sends_all
                )
                if should_send:
                    batch.append(make_repair_record(key, key_state))
                if should_fetch:
                    lacked.append(position)
            if self._transfer.is_full(batch):
                full, batch = batch, []
                if not (yield from self._transfer.send(delivery, full, read_s)):
                    return False
                read_s = self._clock.monotonic_s()
        if not (yield from self._transfer.send(delivery, batch, read_s)):
            return False
        lacked.extend(theirs)  # this node has no row for the keys that remain
        packed = codec.pack_positions(lacked)
        self._transfer.send_reply(
            link, m.TreeKeysReply(message.number, delivery.sent, delivery.changed, packed, self._transfer.removals)
        )
        return True

    def read(
        self,
        copies: int,
        partition: int,
        level: int,
        tree_nodes: frozenset[int],
        store: str,
        bounds: tuple[bytes, bytes],
    ) -> Generator[float | list[tuple[bytes, int, KeyState]]]:
        """Yield the keys under the given Merkle tree nodes, as lists of (key, position, state).

        The tree is the one for `partition` and the replication factor `copies`. Only keys with
        `after < key <= last` are read, where `bounds` is `(after, last)` and an empty bound means no limit. Between two
        lists, the generator yields a number of seconds for which the caller must pause.
        """
        trees = self._trees
        prefix = partition_prefix(partition)
        store_prefix = prefix + store.encode() + b"\0" if store else b""
        after, last = bounds
        after = after or prefix
        is_last = False
        shift = 64 - level
        while not is_last:
            rows, is_last = trees.slice(prefix, after, durable_only=True, last=last)
            found = []
            for key, key_state in rows:
                position = key_position(key)
                if (
                    position >> shift in tree_nodes
                    and trees.replication_factor(key) == copies
                    and key.startswith(store_prefix)
                ):
                    found.append((key, position, key_state))
            yield found
            if not is_last:
                after = rows[-1][0]
                yield trees.pause_s()


def _sync_directions(
    item: int, key_state: KeyState, theirs: codec.KeySummary | None, salt: int, sends_all: int
) -> tuple[bool, bool]:
    """Compare a key with the peer's summary of it, and return two flags: (send its record, fetch its record)."""
    if theirs is None:
        return bool(item), False
    times = codec.version_times(key_state)
    ignores_times = bool(sends_all) or is_crdt(visible_body(key_state))  # with a CRDT, each side may lack updates
    if not item:  # do not fetch a settled tombstone again, but fetch any later write (R38)
        return False, not key_state.settled or ignores_times or times != theirs.times
    if shorten(item, salt) == theirs.item:
        return False, False
    return ignores_times or times >= theirs.times, ignores_times or times <= theirs.times
