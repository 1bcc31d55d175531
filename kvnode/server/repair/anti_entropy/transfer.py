"""Sends and receives the records of anti-entropy and of streaming, at the pace of the repair budget.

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
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from math import inf

from kvclient.wire.frames import pack
from kvclient.wire.values import Ballot
from kvnode.config import Limits
from kvnode.core.model.record import Record
from kvnode.core.model.row_key import prefix_of
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import NEXT_REPLY, Fields, NoReply, Rpc, Steps, Waiting, sleep
from kvnode.server.cluster.validation import check_records
from kvnode.server.cluster.view import BadName, View
from kvnode.server.repair.anti_entropy import codec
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


class RecordTransfer:
    """Both ends of the `Records` messages that get a reply. It also counts the traffic for STATUS."""

    def __init__(
        self,
        view: View,
        acceptor: Acceptor,
        registers: Registers,
        budget: RepairBudget,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._view = view
        self._acceptor = acceptor
        self._registers = registers
        self._budget = budget
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._in_flight_bytes_max = min(_IN_FLIGHT_BYTES, limits.outbox_bytes_max // 4)
        self._in_flight_bytes: Counter[int] = Counter()
        """The size of the unacknowledged records, by the index of their receiver."""
        self.sent = 0
        """Number of records delivered to peers."""
        self.repaired = 0
        """Number of received records that changed this node's state."""
        self.sent_bytes = self.sent_messages = 0
        """Number of bytes that this node has sent for anti-entropy."""

    @property
    def removals(self) -> int:
        """This replica's count of purged tombstones. Peers copy it into the messages in which they send records (R145).

        The replica uses the copy to detect records of keys that it has purged in the meantime.
        """
        return self._registers.removals.count

    # -- sending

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

    def is_full(self, batch: list[list[bytes]]) -> bool:
        """Return whether these records have reached the limits of one message."""
        records_max, bytes_max = self._batch_limits()
        return len(batch) >= records_max or sum(map(_size_bytes, batch)) >= bytes_max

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

    # -- receiving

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
        acknowledge = partial(self.reply_when_allowed, link, reply, _size_bytes(message.fields), len(records))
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

    def reply_when_allowed(self, link: Link, reply: m.Message, size_bytes: int, operations: int) -> None:
        """Charge a received batch to the repair budget, and send `reply` once the budget allows another batch."""
        self._budget.charge_transfer(size_bytes, operations)
        wait_s = self._budget.transfer_wait_s()
        if wait_s:
            self._timers.call_later(wait_s, lambda: self.send_reply(link, reply))
        else:
            self.send_reply(link, reply)

    # -- counted messages

    def request(
        self, delivery: Delivery, kind: Callable[[int, int, *Fields], m.Message], *fields: *Fields
    ) -> Waiting[m.Message | NoReply]:
        """Send a request to the transfer's peer, count it as anti-entropy traffic, and return the reply."""
        if delivery.rpc.send((delivery.index,), self._clock.monotonic_s() + REPLY_TIMEOUT_S, kind, *fields):
            self._count(kind(0, 0, *fields))
        _, reply = yield NEXT_REPLY
        return reply

    def send_reply(self, link: Link, reply: m.Message) -> None:
        """Send a reply now, and count it as anti-entropy traffic."""
        if link.send(reply):
            self._count(reply)

    def _count(self, message: m.Message) -> None:
        self.sent_messages += 1
        self.sent_bytes += len(pack(message))


def _size_bytes(record: list[bytes]) -> int:
    return sum(map(len, record))
