"""The responding side of anti-entropy, and the rate-limited transfer of records between replicas.

Records are sent in batches. Each is acknowledged before the next is sent, so a transfer has at most one batch in
flight. The receiver delays the acknowledgement while its rate limit for repair is exhausted or its disk is behind, so
it is never overrun.

Invariants:
- Only committed records and eventual writes are sent (R13), and only once they are visible (R6).
- Tombstones that are marked as final (*settled*) are sent only to the new replicas of a membership change (R38, R42).
- A record that has waited is read again before it is sent, because its key may have been purged meanwhile (R37).
- A row that fails its checksum is not sent, because reading it stops the node (R46).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import chain
from math import inf
from typing import Any

from kvclient.wire import codes
from kvclient.wire.frames import pack
from kvclient.wire.values import Ballot
from kvnode.config import Limits
from kvnode.core.merkle import children, item_hash, key_position, shorten
from kvnode.core.model.crdt import is_crdt
from kvnode.core.model.record import KeyState, Record
from kvnode.core.model.row_key import partition_prefix, prefix_of
from kvnode.core.paxos.register import visible_body
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import NEXT_REPLY, Fields, NoReply, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.validation import check_records
from kvnode.server.cluster.view import BadName
from kvnode.server.repair.anti_entropy import codec
from kvnode.server.repair.anti_entropy.trees import Trees
from kvnode.server.replica.acceptor import Acceptor, make_repair_record
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

REPLY_TIMEOUT_S = 120.0
"""Reply timeout. It is long because the peer may have to read a partition and wait for its repair budget."""
_PACED_RECORDS_MAX = 64
"""Maximum number of records per message if a repair rate limit is configured."""
_BATCH_BYTES = 64 * 1024
_LARGE_BATCH_BYTES = 1 << 20
"""Size limit of a batch of records while no repair rate is configured."""
_IN_FLIGHT_BYTES = 4 << 20
"""Backpressure threshold for the transfer of records.

A sender waits while it has more unacknowledged bytes than this for one node. A receiver delays the next batch while it
has more bytes than this to write to disk.
"""
_IN_FLIGHT_S = 0.005
_SESSION_IDLE_S = 5.0
"""How long a peer's anti-entropy session with this node may be idle before another peer may start one."""
_REREAD_AFTER_S = 0.5
"""A record that has waited longer than this to be sent is read again, in case its key was purged.

This must be far shorter than any `gc_grace`.
"""


class Delivery:
    """The state and counters of one transfer of records to node `index`."""

    __slots__ = ("changed", "index", "removals", "rpc", "sent")

    def __init__(self, rpc: Rpc, index: int) -> None:
        self.rpc = rpc
        self.index = index
        self.removals = m.UNKNOWN_REMOVALS
        """The receiver's count of purged tombstones, as this node knew it before reading the records to send.

        It is sent with the records, so that the receiver can detect keys that it has purged since then (R145).
        """
        self.sent = 0
        self.changed = 0


class Responder:
    """Replies to anti-entropy queries about this node's hash trees, and sends and receives records."""

    def __init__(
        self,
        rpcs: RpcTable,
        trees: Trees,
        acceptor: Acceptor,
        registers: Registers,
        budget: RepairBudget,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._trees = trees
        self._acceptor = acceptor
        self._registers = registers
        self._budget = budget
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._in_flight_bytes_max = min(_IN_FLIGHT_BYTES, limits.outbox_bytes_max // 4)
        self._in_flight_bytes: Counter[int] = Counter()
        self._listing: set[int] = set()
        """Indexes of the nodes whose key lists are being processed."""
        self._initiator = -1
        self._initiator_until_s = 0.0
        """The monotonic time until which no other peer may start an anti-entropy repair of this node.

        Only one peer repairs the node at a time, because two would send the same records.
        """
        self.sent = 0
        """Number of records delivered to peers."""
        self.repaired = 0
        """Number of received records that changed this node's state."""
        self.sent_bytes = self.sent_messages = 0
        """Number of bytes that this node has sent for anti-entropy."""

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers of this component, by message type."""
        return {m.TreeRoots: self.on_roots, m.TreeNodes: self.on_nodes, m.TreeKeys: self.on_list}

    @property
    def removals(self) -> int:
        """This replica's count of purged tombstones. Peers copy it into the messages in which they send records (R145).

        The replica uses the copy to detect records of keys that it has purged in the meantime.
        """
        return self._registers.removals.count

    # -- responding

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
        self._send_reply(link, m.TreeDiff(number, bits, codec.pack_numbers(differing)))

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
        self._send_reply(link, m.TreeDiff(walk.number, self._trees.bits, codec.pack_numbers(numbers)))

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
            if self._is_full(len(batch), sum(map(_size_bytes, batch))):
                full, batch = batch, []
                if not (yield from self.send(delivery, full, read_s)):
                    return False
                read_s = self._clock.monotonic_s()
        if not (yield from self.send(delivery, batch, read_s)):
            return False
        lacked.extend(theirs)  # this node has no row for the keys that remain
        packed = codec.pack_positions(lacked)
        self._send_reply(link, m.TreeKeysReply(message.number, delivery.sent, delivery.changed, packed, self.removals))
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

    # -- record transfer

    def send(self, delivery: Delivery, records: Iterable[list[bytes]], read_s: float) -> Waiting[bool]:
        """Send records in batches, paced by the repair budget. Returns False if the peer does not reply.

        `read_s` is the monotonic time at which the first record was read. Records that have waited too long are read
        again, in case their keys were purged.
        """
        for batch in self._in_batches(records):
            if not (yield from self._send_records(delivery, batch, read_s, are_settled=False)):
                return False
        return True

    def stream(self, delivery: Delivery, records: list[list[bytes]], *, are_settled: bool) -> Waiting[bool]:
        """Send records that the peer is known to lack, in batches, during a membership change (R42).

        Returns False if the peer does not reply.
        """
        for batch in self._in_batches(records):
            if not (yield from self._send_records(delivery, batch, inf, are_settled=are_settled)):
                return False
        return True

    def _in_batches(self, records: Iterable[list[bytes]]) -> Iterator[list[list[bytes]]]:
        records_max, bytes_max = self._batch_limits()
        batch: list[list[bytes]] = []
        batch_bytes = 0
        for record in records:
            batch.append(record)
            batch_bytes += len(record[0]) + len(record[2]) + len(record[3]) + len(record[4])
            if len(batch) >= records_max or batch_bytes >= bytes_max:
                yield batch
                batch = []
                batch_bytes = 0
        if batch:
            yield batch

    def _batch_limits(self) -> tuple[int, int]:
        """Return the limits of one batch, as a tuple of the maximum number of records and the maximum size in bytes."""
        if self._budget.is_configured:
            return _PACED_RECORDS_MAX, _BATCH_BYTES
        return m.RECORDS_MAX, min(_LARGE_BATCH_BYTES, self._in_flight_bytes_max)

    def _is_full(self, records: int, size_bytes: int) -> bool:
        records_max, bytes_max = self._batch_limits()
        return records >= records_max or size_bytes >= bytes_max

    def read_records(self, keys: list[bytes]) -> Iterator[list[bytes]]:
        """Yield the current record of each key, reading it lazily."""
        for key in keys:
            yield make_repair_record(key, self._registers.durable(key))

    def _send_records(
        self, delivery: Delivery, batch: list[list[bytes]], read_s: float, *, are_settled: bool
    ) -> Waiting[bool]:
        fields = list(chain.from_iterable(batch))
        size_bytes = _size_bytes(fields)
        yield from self.pace(size_bytes, len(batch))
        while self._in_flight_bytes[delivery.index] >= self._in_flight_bytes_max:
            yield from sleep(_IN_FLIGHT_S)
        if self._clock.monotonic_s() - read_s > _REREAD_AFTER_S:
            batch = self._reread(batch)
            fields = list(chain.from_iterable(batch))
        settled = codec.pack_numbers(list(range(len(batch)))) if are_settled else b""
        self._in_flight_bytes[delivery.index] += size_bytes
        reply = yield from self.request(delivery, m.Records, fields, settled, delivery.removals)
        self._in_flight_bytes[delivery.index] -= size_bytes
        if not isinstance(reply, m.RecordsReply):
            return False
        self.sent += len(batch)
        delivery.sent += len(batch)
        delivery.changed += reply.changed
        return True

    def _reread(self, batch: list[list[bytes]]) -> list[list[bytes]]:
        """Read a batch's records again, and return their current versions.

        If the records have grown too large for one batch, the last ones are left to the next anti-entropy session.
        """
        records: list[list[bytes]] = []
        room_bytes = sum(map(_size_bytes, batch)) + _BATCH_BYTES
        for record in self.read_records([record[0] for record in batch]):
            records.append(record)
            if (room_bytes := room_bytes - _size_bytes(record)) < 0:
                break
        return records

    def pace(self, size_bytes: int, operations: int) -> Steps:
        """Wait until the repair budget allows a request of this cost."""
        while not self._budget.take_transfer(size_bytes, operations):
            yield from sleep(self._budget.transfer_wait_s())

    def on_records(self, link: Link, message: m.Records) -> bool:
        """Apply received records (R12, R29) and acknowledge them. Returns False if the message is rejected."""
        began_s = self._clock.monotonic_s()
        records = check_records(message.fields)
        if not self._acceptor.takes_records(link, message.number, message.epoch, records):
            return False
        unsettled: list[list[bytes]] = []
        if self._view.membership.is_joint:
            self._take_settled([records[at] for at in codec.unpack_numbers(message.settled, len(records))])
            unsettled = self._known_as_unsettled(link, message, records)
        _, changed = self._acceptor.take(link, unsettled, self.removals, is_hint=False)
        if len(unsettled) < len(records):
            _, also_changed = self._acceptor.take(link, records, message.removals, is_hint=False)
            changed += also_changed
        self.repaired += changed
        self._budget.rest_after(began_s)
        reply = m.RecordsReply(message.number, changed)
        acknowledge = partial(self.reply, link, reply, _size_bytes(message.fields), len(records))
        if self._acceptor.disk.backlog_bytes > min(_IN_FLIGHT_BYTES, self._acceptor.disk.backlog_bytes_max // 4):
            self._registers.when_written(acknowledge)
        else:
            acknowledge()
        return True

    def _known_as_unsettled(self, link: Link, message: m.Records, records: list[list[bytes]]) -> list[list[bytes]]:
        """Return the streamed records that are certainly not tombstones marked as final (*settled*).

        This node may commit the returned records even if they are older than its purged tombstones. That is safe
        because nothing is purged during a membership change (R145).
        """
        return [] if message.settled or link.index < 0 else records

    def _take_settled(self, records: list[list[bytes]]) -> None:
        """Store streamed tombstones that are marked as final, if this node is a new replica of their keys (R42)."""
        for key, ballot, body, dedup_table, _ in records:
            record = Record(body, dedup_table)
            if not ballot or dedup_table or not record.is_tombstone:
                raise m.MessageError("a record that is marked as settled is not a tombstone")
            if self._is_owned(key) and self._is_new_replica(key):
                self._registers.commit_settled(key, Ballot(ballot), record)

    def _is_new_replica(self, key: bytes) -> bool:
        return bool(self._view.of_key(key).voters.joining_only & self._view.local_bit)

    def _is_owned(self, key: bytes) -> bool:
        """Return whether this node is a replica of `key`. Raises MessageError if the key is malformed."""
        try:
            placement = self._view.of_key(key)
        except BadName as error:
            raise m.MessageError(str(error)) from None
        return placement.prefix == prefix_of(key) and bool(placement.members & self._view.local_bit)

    def reply(self, link: Link, reply: m.Message, size_bytes: int, operations: int) -> None:
        """Charge a received batch to the repair budget, and send `reply` once the budget allows another batch."""
        self._budget.charge_transfer(size_bytes, operations)
        wait_s = self._budget.transfer_wait_s()
        if wait_s:
            self._timers.call_later(wait_s, lambda: self._send_reply(link, reply))
        else:
            self._send_reply(link, reply)

    # -- helpers

    def request(
        self, delivery: Delivery, kind: Callable[[int, int, *Fields], m.Message], *fields: *Fields
    ) -> Waiting[m.Message | NoReply]:
        """Send a request to the transfer's peer, count it as anti-entropy traffic, and return the reply."""
        if delivery.rpc.send((delivery.index,), self._clock.monotonic_s() + REPLY_TIMEOUT_S, kind, *fields):
            self._count(kind(0, 0, *fields))
        _, reply = yield NEXT_REPLY
        return reply

    def _send_reply(self, link: Link, reply: m.Message) -> None:
        if link.send(reply):
            self._count(reply)

    def _count(self, message: m.Message) -> None:
        self.sent_messages += 1
        self.sent_bytes += len(pack(message))


def _size_bytes(record: list[bytes]) -> int:
    return sum(map(len, record))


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
