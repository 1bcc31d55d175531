"""Stream data to a key's new replicas during a membership change, and drop it from former replicas (R42, R43).

While the old and the new ring are both in effect, each old replica scans the partitions that move and brings every new
replica up to its own state. It first sends the digest of a batch (see `batches`). It then sends the records that differ
on the receiver, with their ballots. An undecided proposal is never copied. A Paxos round with quorums in both rings
decides it first. Writes from before the ring was adopted must be on disk when the scan starts (R6). After each
partition, the new replica durably records that it has everything from this sender.

After the change, a former replica removes its rows in batches. It may hold the only copy of an eventual write, so it
first passes each batch to `handover`. A node that gains a range starts by dropping any rows left from an earlier ring,
because those keys may have been deleted since.

`reconfiguration` decides when the next ring takes effect.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from contextlib import closing
from enum import Enum, auto
from functools import partial
from typing import Any, Final

import msgpack  # type: ignore[import-untyped]

from kvclient.wire import codes
from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.core.fingerprint import split_fingerprints
from kvnode.core.marks import mark
from kvnode.core.model.operation import ACCEPT_AGAIN, Result
from kvnode.core.model.record import NO_ENTRY, KeyState
from kvnode.core.model.row_key import PARTITION_BYTES, partition_end, partition_of, partition_prefix
from kvnode.core.model.version import is_ballot
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import Inbox, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.view import EPOCH, RING_PREFIX, Placement
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.rebalance.batches import Batch, Batches, Selection, digest_of_records
from kvnode.server.rebalance.handover import CHECK_S, Handover
from kvnode.server.rebalance.stream_order import STREAMS_PER_NODE, StreamOrder
from kvnode.server.repair.anti_entropy.transfer import Delivery, RecordTransfer
from kvnode.server.repair.slices import WAIT_S_MAX
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_STREAMED_META: Final = "handed/"
"""The prefix of the metadata keys that record, for each partition, which senders have streamed all of it."""
_CLEANED_UP_META: Final = "left"
"""The storage metadata key for the number of the latest ring whose cleanup has finished.

The cleanup drops the rows that this node no longer replicates.
"""
_ENTERED_META: Final = "entered"
"""The metadata key for the number of the latest ring for which this node has dropped its leftover rows."""
NO_EPOCH: Final = 0
"""Epoch number of a node that is not participating in any ring."""
_ROWS: Final = 128
_BYTES: Final = 1 << 20
"""Maximum number of bytes that a scan of rows reads before it pauses. `_ROWS` limits the number of rows."""
_PAUSE_S: Final = 0.002
_BUSY_S: Final = 0.05
_FILLING_S: Final = 1.0
"""How long after a sender's latest batch a new replica keeps refusing other senders of the same partition.

The other senders are told to wait, so that the records are not sent twice.
"""
_FIRST_RETRY_S: Final = 0.02
_RETRY_S: Final = 0.25
_MOSTLY_LACKING: Final = 8
_UNDECIDED_S: Final = 0.02
_STAGGER_S: Final = 0.2
"""Delay between the attempts of a key's replicas to decide one undecided Paxos proposal.

The replicas take turns in the order of the preference list, so that their rounds do not preempt each other.
"""


class _Outcome(Enum):
    """The result of an attempt to stream a partition."""

    DONE = auto()
    BUSY = auto()
    """Another node is sending the partition's records."""
    FAILED = auto()


class Streaming:
    """Sends, receives and drops this node's data when the ring changes."""

    def __init__(
        self,
        rpcs: RpcTable,
        engine: Engine,
        registers: Registers,
        acceptor: Acceptor,
        transfer: RecordTransfer,
        strong: Strong,
        budget: RepairBudget,
        clock: Clock,
    ) -> None:
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._engine = engine
        self._registers = registers
        self._acceptor = acceptor
        self._transfer = transfer
        self._strong = strong
        self._budget = budget
        self._clock = clock
        self._batches = Batches(self._view, registers)
        self._handover = Handover(self._view, clock)
        self._filling: dict[int, tuple[int, float]] = {}
        """Maps each partition that this node is receiving to a tuple of its sender's index and a monotonic time.

        Other senders of that partition must wait until that time.
        """
        self._new: set[int] = set()
        """The partitions in which this node becomes a replica of some keys."""
        self._keys = self._bytes = 0
        self._expected = 0
        """Number of partitions that this node must receive in the current ring."""
        self._lacking: dict[int, set[Voters]] = {}
        """Maps each partition that is not fully received yet to the replica sets of the keys to receive in it."""
        self._durable: dict[int, dict[str, Ballot]] = {}
        """The completed incoming streams that are recorded on disk.

        Maps a partition to a dictionary from each sender's name to that sender's highest promised ballot.
        """
        self._received: dict[int, dict[str, Ballot]] = {}
        """The completed incoming streams, including those that are not recorded on disk yet.

        Maps a partition to a dictionary from each sender's name to that sender's highest promised ballot.
        """
        self._sent: dict[int, int] = {}
        """Maps a partition to a bitmask of the nodes to which this process has streamed it in the current ring."""
        self._order: StreamOrder | None = None
        """The outgoing streams, or None until they have begun in the current ring."""
        self._promised = NO_BALLOT
        """An upper bound on the ballots that this node promised in earlier rings and that no row records.

        These promises were kept only in memory, or were for keys that have been purged.
        """
        self.leaving: list[int] = []
        """Partitions that still have rows to be dropped."""
        self._unclaimed: deque[int] = deque()
        """The partitions that have rows which this node no longer replicates, and whose cleanup has not started yet."""
        self._emptied: set[int] = set()
        """The partitions of which this node has dropped every row in the current ring."""

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers of this component, by message type."""
        return {m.PartitionStreamed: self.on_partition_streamed, m.CheckRows: self.on_check}

    def start(self) -> None:
        """Resume the streaming or cleanup that a previous process left unfinished."""
        for name, row in self._engine.scan_meta(_STREAMED_META):
            epoch, senders = msgpack.unpackb(row)
            if epoch == self._view.epoch:
                self._durable[int(name[len(_STREAMED_META) :])] = {
                    sender: Ballot(promised) for sender, promised in senders.items()
                }
        self._received = dict(self._durable)
        self._expect()
        if self._view.membership.is_joint:
            self._registers.when_written(partial(self._begin, self._view.epoch))
        elif self._view.membership.number > EPOCH and self._engine.load_meta(_CLEANED_UP_META) != self._ring_number:
            self._start_cleanup()

    # -- ring changes

    def enter(self, callback: Callable[[], None]) -> None:
        """Invoke the callback once this node may participate in the current ring.

        A new replica of some keys may still have rows for them from an earlier ring. It must first durably remove those
        rows, because the keys may have been deleted since (R42). It answers no request until then.
        """
        view = self._view
        number = self._view.membership.number
        ring_number = self._ring_number
        is_new = any(self._is_new_to_some(partition) for partition in range(view.partitions))
        if not is_new or self._engine.load_meta(_ENTERED_META) == ring_number:
            callback()
            return
        view.epoch = NO_EPOCH

        def on_durable() -> None:
            if view.membership.number == number:
                view.epoch = number
                callback()

        def on_cleared() -> None:
            self._registers.deltas.remove_superseded()  # after a crash, an old delta could match a kept write (R95)
            self._engine.put_meta(_ENTERED_META, ring_number, sync=True, callback=on_durable)

        def begin() -> None:
            if view.membership.number == number:
                self._rpcs.begin().run(self._clear(number, on_cleared))

        self._registers.when_written(begin)  # a scan does not see the rows that are still queued

    def _clear(self, number: int, callback: Callable[[], None]) -> Steps:
        for partition in filter(self._is_new_to_some, range(self._view.partitions)):
            if partition in self._emptied:  # a scan would step over each removed row that is not compacted yet
                mark("regained-partition-is-empty")
                continue
            for rows in self._leftover_rows(partition):
                for key, key_state in rows:
                    # An eventual write may exist only here, but an old one could revive a purged key (R37).
                    is_kept = key_state.overlay and not self._acceptor.is_old(key, key_state.overlay)
                    self._registers.drop(key, key_state.overlay if is_kept else NO_ENTRY)
                yield from self._pause()
                if self._view.membership.number != number:
                    return
        callback()

    def on_epoch(self) -> None:
        """Adapt to a new ring, and discard the streaming progress of the previous one.

        If the ring begins a membership change, start streaming. Otherwise drop the rows that this node no longer
        replicates.
        """
        for partition in self._received:
            self._engine.remove_meta(f"{_STREAMED_META}{partition}", sync=False, callback=None)
        self._durable.clear()
        self._received.clear()
        self._sent.clear()
        self._order = None
        self._filling.clear()
        self._emptied.clear()
        self._batches.on_epoch()
        if self._view.membership.is_joint:
            self._keys = self._bytes = 0
        self._expect()
        with closing(self._engine.scan(RING_PREFIX, RING_PREFIX + b"\xff")) as scan:
            for key, _ in list(scan):
                self._registers.drop(key)  # the ring is decided, so this key is no longer needed
        if self._view.membership.is_joint:
            self._registers.when_written(partial(self._begin, self._view.epoch))
        else:
            self._start_cleanup()

    @property
    def _ring_number(self) -> bytes:
        """The current ring's number, encoded as 8 bytes for the node's storage metadata."""
        return self._view.membership.number.to_bytes(8, "big")

    def _is_new_to_some(self, partition: int) -> bool:
        return any(map(self._is_new_to, self._view.placements(partition)))

    def _is_new_to_all(self, partition: int) -> bool:
        return partition in self._new and not any(each.is_local for each in self._view.placements(partition))

    def _is_new_to(self, placement: Placement) -> bool:
        return bool(placement.voters.joining_only & self._view.local_bit)

    # -- sending

    def _begin(self, epoch: int) -> None:
        """Start sending this node's partitions to the nodes that become their replicas in the membership change."""
        if epoch != self._view.epoch:
            return
        self._promised = self._registers.promised()
        self._batches.is_flushed = True
        order = self._order = StreamOrder(self._view)
        for index in list(order.ready):
            self._add_streams(order, index)

    def unsent(self, receivers: int) -> int:
        """Return how many streams of a partition to the nodes in the bitmask `receivers` have not finished."""
        order = self._order or StreamOrder(self._view)
        return sum(count for index, count in order.unsent.items() if receivers >> index & 1)

    @property
    def sent_batches(self) -> int:
        """The number of batches that this node has streamed in the current ring."""
        return self._order.batches if self._order else 0

    def _add_streams(self, order: StreamOrder, index: int) -> None:
        for _ in range(min(len(order.ready[index]), STREAMS_PER_NODE - order.streams[index])):
            order.streams[index] += 1
            rpc = self._rpcs.begin()
            rpc.run(self._stream(Delivery(rpc, index), order))

    def _stream(self, delivery: Delivery, order: StreamOrder) -> Steps:
        """Stream partitions to one node, until no more are ready for it or the ring changes.

        The first retries are quick, because a node needs only a moment to adopt a new ring and to connect. A partition
        that keeps failing goes to the back of the receiver's queue, so that it does not hold up the streams to the
        partition's other replicas.
        """
        index = delivery.index
        partitions = order.ready[delivery.index]
        retry_s = _FIRST_RETRY_S
        yield from sleep(0.0)  # a stream that starts another must not run it
        while partitions and delivery.rpc.epoch == self._view.epoch:
            partition = partitions.popleft()
            outcome = yield from self._stream_partition(delivery, partition, order)
            if delivery.rpc.epoch != self._view.epoch:
                return
            if outcome is _Outcome.DONE:
                retry_s = _FIRST_RETRY_S
                self._sent[partition] = self._sent.get(partition, 0) | 1 << index
                order.unsent[index] -= 1
                self._release(order, partition, index)
            elif outcome is _Outcome.BUSY:
                partitions.insert(2 * STREAMS_PER_NODE, partition)
                yield from sleep(_BUSY_S)
            elif retry_s < _RETRY_S:
                partitions.appendleft(partition)
                yield from sleep(retry_s)
                retry_s *= 2
            else:
                partitions.append(partition)
                self._release(order, partition, index)
                yield from sleep(_RETRY_S)
        order.streams[index] -= 1

    def _release(self, order: StreamOrder, partition: int, index: int) -> None:
        for other in order.release(partition, index):
            self._add_streams(order, other)

    def _stream_partition(self, delivery: Delivery, partition: int, order: StreamOrder) -> Waiting[_Outcome]:
        """Stream this node's state of one partition to a new replica."""
        peer = self._rpcs.peers.nodes[delivery.index]
        promised = self._promised
        if peer.link is None:
            return _Outcome.FAILED
        losses = peer.losses
        start = partition_prefix(partition)
        selection = self._selection(partition, self._view.local, delivery.index)
        while start:
            batch = None
            summary = self._batches.summary(start, selection)
            if summary is None:
                if (batch := (yield from self._read(delivery.rpc, start, selection))) is None:
                    return _Outcome.FAILED
                summary = self._batches.remember(start, selection, batch)
            held = b""
            if summary.digest:
                reply = yield from self._transfer.request(delivery, m.CheckRows, [], start, summary.digest)
                if not isinstance(reply, m.Digest):
                    is_busy = isinstance(reply, m.Refused) and reply.code == codes.BUSY
                    return _Outcome.BUSY if is_busy else _Outcome.FAILED
                held = reply.digest
            if held != summary.digest:
                if batch is None:
                    if (batch := (yield from self._read(delivery.rpc, start, selection))) is None:
                        return _Outcome.FAILED
                    summary = self._batches.remember(start, selection, batch)
                if not (yield from self._send(delivery, batch, split_fingerprints(held))):
                    return _Outcome.FAILED
            order.note_batch(partition, delivery.index, start)
            start = summary.following
            promised = max(promised, summary.promised)
        if self._may_have_restarted(delivery.index, losses):
            mark("partition-streamed-again")
            return _Outcome.FAILED
        reply = yield from self._transfer.request(delivery, m.PartitionStreamed, partition, promised)
        return _Outcome.DONE if isinstance(reply, m.RecordsReply) else _Outcome.FAILED

    def _may_have_restarted(self, index: int, losses: int) -> bool:
        """Return whether node `index` may have restarted, and so lost batches that were not durable yet (R143).

        `losses` is an earlier count of how often the link to that node was lost.
        """
        return self._rpcs.peers.nodes[index].losses != losses

    def _selection(self, partition: int, sender: int, receiver: int) -> Selection:
        """Select the keys of `partition` that the node `sender` must send to the node `receiver`.

        During a membership change, these are the keys that `sender` replicates in the old ring and `receiver`
        replicates in the new ring. Afterwards, they are the keys that `receiver` replicates and `sender` does not.
        """
        sender_bit = 1 << sender
        receiver_bit = 1 << receiver
        if self._view.membership.is_joint:
            return self._batches.select(
                partition, lambda it: bool(it.members & sender_bit and it.joining & receiver_bit)
            )
        return self._batches.select(
            partition, lambda it: bool(it.members & receiver_bit and not it.members & sender_bit)
        )

    def _read(self, rpc: Rpc, start: bytes, selection: Selection) -> Waiting[Batch | None]:
        """Read a batch of rows once the repair rate limit allows it, and wait until its Paxos proposals are decided.

        Returns None if the ring changes meanwhile.
        """
        yield from self._transfer.pace(0, 0)
        began_s = self._clock.monotonic_s()
        batch = self._batches.read(start, selection)
        self._budget.rest_after(began_s)
        if rpc.epoch != self._view.epoch or (batch.undecided and not (yield from self._decide(rpc, batch.undecided))):
            return None
        for key in batch.undecided:
            batch.states[key] = self._registers.durable(key)
        batch.undecided = {}
        return batch

    def _send(self, delivery: Delivery, batch: Batch, held: set[bytes]) -> Waiting[bool]:
        """Send the records of `batch` that the receiver lacks. Returns False if that fails.

        `held` has a hash for each record that the receiver holds. If the receiver holds only a few, it gets the whole
        batch. It can then compute the batch's digest from the message, and need not read the rows when another sender
        offers the same batch.
        """
        if len(held) * _MOSTLY_LACKING < len(batch.fingerprints):
            held = set()
        records = batch.records(held, is_settled=False)
        settled = batch.records(held, is_settled=True)
        if not (yield from self._transfer.stream(delivery, settled, are_settled=True)):
            return False
        return (yield from self._transfer.stream(delivery, records, are_settled=False))

    def _decide(self, rpc: Rpc, undecided: dict[bytes, Ballot]) -> Waiting[bool]:
        """Wait until the Paxos proposals in `undecided` are decided. Returns False if the ring changes first.

        `undecided` maps each key to its proposal's ballot. A proposal's coordinator usually finishes it. Otherwise the
        key's replicas take turns to run a round, because simultaneous rounds would preempt each other and the key's
        writers.
        """
        left = dict(undecided)
        since_s = self._clock.monotonic_s()
        results: Inbox[Result] = Inbox(rpc)
        while rpc.epoch == self._view.epoch:
            for key, ballot in list(left.items()):
                key_state = self._registers.known(key)
                if not key_state.accepted_ballot or key_state.committed_ballot >= ballot:
                    del left[key]
            if not left:
                return True
            periods = (self._clock.monotonic_s() - since_s) / _STAGGER_S
            begun = 0
            for key in left:
                placement = self._view.of_key(key)
                is_own_turn = periods > 1 + placement.owners.index(self._view.local)
                if is_own_turn and self._strong.resolve(key, placement, ACCEPT_AGAIN, results.put):
                    begun += 1
            for _ in range(begun):
                yield from results.get_before_deadline()
            yield from sleep(_UNDECIDED_S)
        return False

    # -- receiving

    def on_check(self, link: Link, message: m.CheckRows) -> None:
        """Compare the digest of a batch of rows that another node offers with this node's own rows (R143).

        Reply with the same digest if they match, and otherwise with a hash of each local key in the batch.
        """
        # A stream waits long for the reply, but after the change a former replica gives up after `CHECK_S`.
        wait_s_max = WAIT_S_MAX if self._view.membership.is_joint else CHECK_S / 2
        self._check(link, message, self._clock.monotonic_s() + wait_s_max)

    def _check(self, link: Link, message: m.CheckRows, waits_until_s: float) -> None:
        number = message.number
        start = message.start
        digest = message.digest
        partition = partition_of(start)
        if len(start) < PARTITION_BYTES or partition >= self._view.partitions or start >= partition_end(start):
            raise m.MessageError(f"a batch starts at {m.short_repr(start)}, which is in no partition")
        if not self._acceptor.takes(link, number, message.epoch, frees_space=True):
            return
        if not self._batches.holds(digest):
            began_s = self._clock.monotonic_s()
            if (rest_s := self._budget.rest_s()) and began_s < waits_until_s:
                self._rpcs.pause(partial(self._check_again, link, message, waits_until_s), rest_s)
                return
            if link.index < 0 or not self._may_fill(partition, link.index, began_s):
                mark("partition-has-another-sender")
                link.send(m.Refused(number, codes.BUSY, "another node is streaming this partition"))
                return
            selection = self._selection(partition, link.index, self._view.local)
            batch = self._batches.read(start, selection)
            if self._batches.remember(start, selection, batch).digest != digest:
                digest = b"".join(batch.fingerprints.values())
            self._budget.rest_after(began_s)
        self._transfer.reply_when_allowed(link, m.Digest(number, digest), len(digest), 0)

    def _check_again(self, link: Link, message: m.CheckRows, waits_until_s: float) -> None:
        if link.is_open and not self._rpcs.is_stopped:
            self._check(link, message, waits_until_s)

    def is_filling(self, key: bytes) -> bool:
        """Return whether this node is still receiving its first copy of the partition of a row key."""
        partition = partition_of(key)
        return partition not in self._received and self._is_new_to_all(partition)

    def _may_fill(self, partition: int, index: int, now_s: float) -> bool:
        """Return whether node `index` may send a partition's records now.

        Only one sender at a time is allowed, so that the records are not sent twice.
        """
        sender, until_s = self._filling.get(partition, (index, now_s))
        if sender != index and now_s < until_s:
            return False
        if partition in self._new and partition not in self._received:
            self._filling[partition] = (index, now_s + _FILLING_S)
        return True

    def on_records(self, link: Link, message: m.Records) -> None:
        """Apply the records that another node has sent.

        If this node is a new replica of their partition, also count them as progress and remember their digest, so that
        the next sender can skip the batch.
        """
        fields = message.fields
        if not self._transfer.on_records(link, message) or not fields:
            return
        partition = partition_of(fields[0])
        if partition not in self._new:
            return
        self._keys += len(fields) // m.RECORD_FIELDS
        self._bytes += sum(map(len, fields))
        # elsewhere the purge floor may have rejected a record
        if self._is_new_to_all(partition) and not message.settled:
            self._registers.when_written(partial(self._on_stored, message.epoch, digest_of_records(fields)))

    def _on_stored(self, epoch: int, digest: bytes) -> None:
        if epoch == self._view.epoch:
            self._batches.note_held(digest)

    def on_partition_streamed(self, link: Link, message: m.PartitionStreamed) -> None:
        """Durably record that an old replica has finished streaming a partition to this node, then acknowledge it."""
        number = message.number
        partition = message.partition
        if not self._acceptor.takes(link, number, message.epoch, frees_space=True):
            return
        if not 0 <= partition < self._view.partitions:
            raise m.MessageError(f"streamed partition {partition} is out of range; there are {self._view.partitions}")
        if message.promised and not is_ballot(message.promised):
            raise m.MessageError(
                f"partition {partition} was streamed with invalid ballot {m.short_repr(message.promised)}"
            )
        received = {**self._received.get(partition, {}), self._view.names[link.index]: message.promised}
        self._received[partition] = received
        self._filling.pop(partition, None)
        row = msgpack.packb([message.epoch, {name: bytes(promised) for name, promised in received.items()}])

        def on_durable() -> None:  # all earlier writes are now durable too
            if self._view.epoch == message.epoch:
                self._durable[partition] = received
            link.send(m.RecordsReply(number, 0))

        self._engine.put_meta(f"{_STREAMED_META}{partition}", row, sync=True, callback=on_durable)

    def progress(self) -> tuple[int, int]:
        """Return the number of partitions received completely, and the total number to receive."""
        names = self._view.names
        for partition, voters in list(self._lacking.items()):
            senders = sum(1 << names.index(name) for name in self._durable.get(partition, {}))
            if all(self._is_complete(partition, each, senders) for each in voters):
                del self._lacking[partition]
        return self._expected - len(self._lacking), self._expected

    def _is_complete(self, partition: int, voters: Voters, senders: int) -> bool:
        """Return whether the streams of `senders` make this node a complete replica among `voters` (R42).

        A node always has its own data, but it has decided its own proposals only once it has streamed them.
        """
        sources = senders | self._view.local_bit
        decided = sources if self._sent.get(partition, 0) & voters.joining else senders
        return voters.has_enough_sources(sources) and not voters.may_have_false_quorum(decided)

    def _expect(self) -> None:
        """Compute the partitions that this node must receive in the current ring."""
        local = self._view.local_bit
        lacking = {}
        for partition in range(self._view.partitions):
            voters = {each.voters for each in self._view.placements(partition) if each.voters.joining & local}
            if voters:
                lacking[partition] = voters
        self._lacking = lacking
        self._expected = len(lacking)
        self._new = set(filter(self._is_new_to_some, lacking))

    def transferred(self) -> dict[str, int]:
        """Return this node's counters of the data that it has received in the latest membership change.

        `keys` and `received_bytes` measure the data. `to_fill` counts the partitions that are new to this node.
        `filled` counts the new partitions that at least one old replica has streamed completely. One is enough, because
        the other replicas then send little more than digests.
        """
        filled = len(self._new & self._durable.keys())
        return {"keys": self._keys, "received_bytes": self._bytes, "filled": filled, "to_fill": len(self._new)}

    @property
    def stored_bytes(self) -> int:
        """Size of this node's rows on disk."""
        return self._engine.stored_bytes()

    @property
    def promised(self) -> Ballot:
        """The highest ballot promised by this node or by any node that has streamed a partition to it."""
        return max([self._promised, *[ballot for senders in self._durable.values() for ballot in senders.values()]])

    # -- cleanup

    def _start_cleanup(self) -> None:
        """Start dropping the rows that this node no longer replicates.

        The cleanup scans the disk, so it first waits until all pending rows are written.
        """
        is_gone = self._view.membership.member(self._view.names[self._view.local]) is None
        self.leaving = [
            partition
            for partition in range(self._view.partitions)
            if is_gone or not all(placement.is_local for placement in self._view.placements(partition))
        ]
        self._unclaimed = deque(self.leaving)
        for _ in range(STREAMS_PER_NODE):
            rpc = self._rpcs.begin()
            self._registers.when_written(partial(rpc.run, self._remove_unowned(rpc, self._view.membership.number)))

    def _remove_unowned(self, rpc: Rpc, number: int) -> Steps:
        """Drop the rows that this node does not replicate in ring `number`.

        Stops if the ring changes, because the node may then replicate them again.
        """
        yield from sleep(0.0)
        local = self._view.local_bit
        while self._unclaimed and self._view.membership.number == number:
            partition = self._unclaimed.popleft()
            start = partition_prefix(partition)
            selection = self._batches.select(partition, lambda it: not it.members & local)
            while start:
                began_s = self._clock.monotonic_s()
                batch = self._batches.read(start, selection)
                self._budget.rest_after(began_s)
                yield from self._handover.send(rpc, number, start, batch)
                if self._view.membership.number != number:
                    return
                began_s = self._clock.monotonic_s()
                for key in batch.states:
                    self._registers.drop(key)
                self._budget.rest_after(began_s)
                start = batch.following
                yield from self._pause()
                if self._view.membership.number != number:
                    return
            self.leaving.remove(partition)
            if selection is None:
                self._emptied.add(partition)
        if not self.leaving and self._view.membership.number == number:
            self._engine.put_meta(_CLEANED_UP_META, self._ring_number, sync=False, callback=None)

    def _pause(self) -> Steps:
        """Pause between two batches of row removals, until the repair budget allows more and the log has room."""
        yield from sleep(0.0)
        while wait_s := self._budget.rest_s() or (0.0 if self._engine.groups.has_spare_room else _PAUSE_S):
            yield from sleep(wait_s)

    def _leftover_rows(self, partition: int) -> Generator[list[tuple[bytes, KeyState]]]:
        """Yield, in batches, the rows from earlier rings that this node must drop before it replicates `partition`."""
        prefix = partition_prefix(partition)
        after = prefix
        is_last = False
        while not is_last:
            rows, is_last = self._registers.scans.some_rows(after, prefix + b"\xff", _ROWS, _BYTES)
            if rows:
                after = rows[-1][0] + b"\0"
                yield [(key, key_state) for key, key_state in rows if self._is_leftover(key)]

    def _is_leftover(self, key: bytes) -> bool:
        """Return whether the row `key` is a leftover from an earlier ring.

        This node must drop such a row before it replicates the key again. A row in the wrong partition is also a
        leftover. Such rows come from a backup that was restored with settings that differ from the cluster's.
        """
        return not self._view.is_row_key(key) or self._is_new_to(self._view.of_key(key))
