"""Stream data to a key's new replicas during a membership change, and drop it from former replicas (R42, R43).

While the ring is joint, each old replica scans the partitions that move and brings every new replica up to its own
state. It sends commit notifications first, then the missing records with their ballots, because equal values do not
prove equal state. A proposal that is not known to be chosen is never copied; it is first decided in the joint ring.
Writes from before the ring was adopted must be on disk when the scan starts (R6). After each partition, the new replica
durably records that it has everything from this sender.

A node removes the rows that it no longer replicates one by one. An eventual write may exist only here, so it is first
sent to the current replicas. A node that gains a range starts by dropping any rows left from an earlier ring, because
those keys may have been deleted since.

`reconfiguration` decides when the next ring takes effect.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from typing import Any, Final

import msgpack  # type: ignore[import-untyped]

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.core.model.operation import ACCEPT_AGAIN, Result
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry, KeyState
from kvnode.core.model.version import is_ballot
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import NEXT_REPLY, Inbox, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.view import EPOCH, RING_PREFIX, Placement
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.repair.anti_entropy.responder import REPLY_TIMEOUT_S, Delivery, Responder
from kvnode.server.replica.acceptor import Acceptor, make_repair_record
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_HANDED: Final = "handed/"
_LEFT: Final = "left"
"""Meta key for the number of the latest ring whose cleanup of unowned rows has finished."""
_ENTERED: Final = "entered"
NO_EPOCH: Final = 0
"""Epoch number of a node that is not participating in any ring."""
_ROWS: Final = 128
_BYTES: Final = 1 << 20
"""A scan pauses after this many bytes, or after `_ROWS` rows."""
_STREAMS_PER_NODE: Final = 2
"""Partitions streamed concurrently to each new replica. A single stream mostly waits for replies; 8 streams measured no
faster and increased client latency.
"""
_PAUSE_S: Final = 0.002
_RETRY_S: Final = 0.25
_UNDECIDED_S: Final = 0.02
_STAGGER_S: Final = 0.2
"""Delay per position in the preference list before a replica runs a round to decide an undecided proposal."""


class Streaming:
    """Sends, receives and drops this node's data when the ring changes."""

    def __init__(
        self,
        rpcs: RpcTable,
        engine: Engine,
        registers: Registers,
        acceptor: Acceptor,
        responder: Responder,
        strong: Strong,
        clock: Clock,
    ) -> None:
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._engine = engine
        self._registers = registers
        self._acceptor = acceptor
        self._responder = responder
        self._strong = strong
        self._clock = clock
        self._expected = 0
        """Number of partitions that this node must receive in the current ring."""
        self._lacking: dict[int, set[Voters]] = {}
        """The partitions not yet fully received at the last check, each with the replicas and quorums of its keys."""
        self._durable: dict[int, dict[str, Ballot]] = {}
        """For each partition, the nodes that finished streaming it and their highest promised ballots, as stored on
        disk.
        """
        self._received: dict[int, dict[str, Ballot]] = {}
        """For each partition, the nodes that finished streaming it and their highest promised ballots.

        Unlike `_durable`, this includes updates that are not yet on disk.
        """
        self._promised = NO_BALLOT
        """Upper bound on the ballots that this node promised in earlier rings, excluding promises stored in rows."""
        self.leaving: list[int] = []
        """Partitions that still have rows to be dropped."""

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handlers of this component, by message type."""
        return {m.PartitionStreamed: self.on_handed}

    def start(self) -> None:
        """Resume the streaming or cleanup that a previous process left unfinished."""
        for name, row in self._engine.scan_meta(_HANDED):
            epoch, senders = msgpack.unpackb(row)
            if epoch == self._view.epoch:
                self._durable[int(name[len(_HANDED) :])] = {
                    sender: Ballot(promised) for sender, promised in senders.items()
                }
        self._received = dict(self._durable)
        self._expect()
        if self._view.membership.is_joint:
            self._registers.when_written(self._begin)
        elif self._view.membership.number > EPOCH and self._engine.load_meta(_LEFT) != self._ring_number:
            self._start_cleanup()

    # -- ring changes

    def enter(self, callback: Callable[[], None]) -> None:
        """Invoke the callback once this node may participate in the current ring.

        The node must not keep rows from an earlier ring for ranges that it gains (R42). It replies to no request until
        they are durably removed.
        """
        view, number, ring_number = self._view, self._view.membership.number, self._ring_number
        is_new = any(self._is_new_to_some(partition) for partition in range(view.partitions))
        if not is_new or self._engine.load_meta(_ENTERED) == ring_number:
            callback()
            return
        view.epoch = NO_EPOCH

        def on_durable() -> None:
            if view.membership.number == number:
                view.epoch = number
                callback()

        rpc = self._rpcs.begin()
        rpc.run(
            self._clear(number, partial(self._engine.put_meta, _ENTERED, ring_number, sync=True, callback=on_durable))
        )

    def _clear(self, number: int, callback: Callable[[], None]) -> Steps:
        for partition in filter(self._is_new_to_some, range(self._view.partitions)):
            for rows in self._scan_rows(partition, self._is_new_to):
                for key, key_state in rows:
                    self._registers.drop(key)
                    if key_state.overlay and not self._acceptor.is_old(key, key_state.overlay):
                        stored = EMPTY_KEY_STATE._replace(
                            overlay=key_state.overlay
                        )  # an eventual write may exist only here
                        self._engine.put(key, stored, sync=False, callback=None)
                yield from sleep(_PAUSE_S)
                if self._view.membership.number != number:
                    return
        callback()

    def on_epoch(self) -> None:
        """Start streaming if the new ring begins a membership change, or else drop rows no longer replicated here.

        The streaming progress of the previous ring is discarded first.
        """
        for partition in self._received:
            self._engine.remove_meta(f"{_HANDED}{partition}", sync=False, callback=None)
        self._durable.clear()
        self._received.clear()
        self._expect()
        with closing(self._engine.scan(RING_PREFIX, RING_PREFIX + b"\xff")) as scan:
            for key, _ in list(scan):
                self._registers.drop(key)  # the ring is decided, so this key is no longer needed
        if self._view.membership.is_joint:
            self._registers.when_written(self._begin)
        else:
            self._start_cleanup()

    @property
    def _ring_number(self) -> bytes:
        """The current ring number, encoded as a meta value."""
        return self._view.membership.number.to_bytes(8, "big")

    def _is_new_to_some(self, partition: int) -> bool:
        return any(map(self._is_new_to, self._view.placements(partition)))

    def _is_new_to(self, placement: Placement) -> bool:
        return bool(placement.voters.joining_only & self._view.local_bit)

    # -- sending

    def _begin(self) -> None:
        """Start streaming each partition that this node replicates to its new replicas."""
        self._promised = self._registers.promised()
        local = self._view.local
        outgoing: dict[int, list[int]] = {}
        for partition in range(self._view.partitions):
            joining = 0
            for placement in self._view.placements(partition):
                if placement.voters.members >> local & 1:
                    joining |= placement.voters.joining
            for index in self._view.others:
                if joining >> index & 1:
                    outgoing.setdefault(index, []).append(partition)
        for index, partitions in outgoing.items():
            first = len(partitions) * local // len(self._view.names)
            left = iter(partitions[first:] + partitions[:first])
            for _ in range(_STREAMS_PER_NODE):
                rpc = self._rpcs.begin()
                rpc.run(self._stream(Delivery(rpc, index), left))

    def _stream(self, delivery: Delivery, partitions: Iterator[int]) -> Steps:
        """Stream partitions to one node in sequence, retrying each until it succeeds or the ring changes.

        Each old replica starts at a different partition, so that later senders mostly need to send only commit
        notifications.
        """
        for partition in partitions:
            while not (yield from self._stream_partition(delivery, partition)):
                if delivery.rpc.epoch != self._view.epoch:
                    return
                yield from sleep(_RETRY_S)

    def _stream_partition(self, delivery: Delivery, partition: int) -> Waiting[bool]:
        """Stream this node's state of one partition to a new replica. Returns False if that must be retried."""
        prefix, promised = partition.to_bytes(2, "big"), self._promised
        after, is_last = prefix, False
        while not is_last:
            rows, is_last = self._registers.scans.some_rows(after, prefix + b"\xff", _ROWS, _BYTES, durable_only=True)
            outgoing = [(key, key_state) for key, key_state in rows if self._is_for(key, delivery.index)]
            undecided = {key: key_state.accepted_ballot for key, key_state in outgoing if key_state.accepted_ballot}
            promised = max([promised, *[key_state.promised for _, key_state in rows]])
            if undecided and not (yield from self._decide(delivery.rpc, undecided)):
                return False
            outgoing = [(key, self._registers.durable(key) if key in undecided else state) for key, state in outgoing]
            settled = [_record_to_stream(key, key_state) for key, key_state in outgoing if key_state.settled]
            if not (yield from self._responder.send_settled(delivery, settled)):
                return False
            records = [_record_to_stream(key, key_state) for key, key_state in outgoing if not key_state.settled]
            if not (yield from self._responder.send(delivery, [record for record in records if any(record[1:])])):
                return False
            if not is_last:
                after = rows[-1][0] + b"\0"
                yield from sleep(_PAUSE_S)
        reply = yield from self._responder.request(delivery, m.PartitionStreamed, partition, promised)
        return isinstance(reply, m.RecordsReply)

    def _is_for(self, key: bytes, index: int) -> bool:
        """Return whether this node must stream `key` to node `index`."""
        voters = self._view.of_key(key).voters
        return bool(voters.joining >> index & 1 and voters.members >> self._view.local & 1)

    def _decide(self, rpc: Rpc, undecided: dict[bytes, Ballot]) -> Waiting[bool]:
        """Wait until the given proposals are decided. Returns False if the ring changes first.

        Usually their coordinators finish them. Otherwise the replicas run a round in the joint ring, with staggered
        starts: simultaneous rounds would preempt each other and any writer of the key.
        """
        left, since_s = dict(undecided), self._clock.monotonic_s()
        results: Inbox[Result] = Inbox(rpc)
        while rpc.epoch == self._view.epoch:
            for key, ballot in list(left.items()):
                key_state = self._registers.known(key)
                if not key_state.accepted_ballot or key_state.committed_ballot >= ballot:
                    del left[key]
            if not left:
                return True
            periods = (self._clock.monotonic_s() - since_s) / _STAGGER_S
            begun = sum(
                self._strong.resolve(key, placement, ACCEPT_AGAIN, results.put)
                for key in left
                if periods > 1 + (placement := self._view.of_key(key)).owners.index(self._view.local)
            )
            for _ in range(begun):
                yield from results.get_before_deadline()
            yield from sleep(_UNDECIDED_S)
        return False

    # -- receiving

    def on_handed(self, link: Link, message: m.PartitionStreamed) -> None:
        """Durably record that an old replica has finished streaming a partition to this node, then acknowledge it."""
        number, partition = message.number, message.partition
        if not self._acceptor.takes(link, number, message.epoch):
            return
        if not 0 <= partition < self._view.partitions:
            raise m.MessageError(f"streamed partition {partition} is out of range; there are {self._view.partitions}")
        if message.promised and not is_ballot(message.promised):
            raise m.MessageError(
                f"partition {partition} was streamed with invalid ballot {m.short_repr(message.promised)}"
            )
        received = {**self._received.get(partition, {}), self._view.names[link.index]: message.promised}
        self._received[partition] = received
        row = msgpack.packb([message.epoch, {name: bytes(promised) for name, promised in received.items()}])

        def on_durable() -> None:  # all earlier writes are now durable too
            if self._view.epoch == message.epoch:
                self._durable[partition] = received
            link.send(m.RecordsReply(number, 0))

        self._engine.put_meta(f"{_HANDED}{partition}", row, sync=True, callback=on_durable)

    def progress(self) -> tuple[int, int]:
        """Return the number of partitions received completely, and the total number to receive."""
        names, local = self._view.names, self._view.local_bit
        for partition, voters in list(self._lacking.items()):
            sources = sum(1 << names.index(name) for name in self._durable.get(partition, {})) | local
            if all(each.has_enough_sources(sources) for each in voters):
                del self._lacking[partition]
        return self._expected - len(self._lacking), self._expected

    def _expect(self) -> None:
        """Compute the partitions that this node must receive in the current ring."""
        local, lacking = self._view.local_bit, {}
        for partition in range(self._view.partitions):
            voters = {each.voters for each in self._view.placements(partition) if each.voters.joining & local}
            if voters:
                lacking[partition] = voters
        self._lacking, self._expected = lacking, len(lacking)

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
        rpc = self._rpcs.begin()
        self._registers.when_written(partial(rpc.run, self._remove_unowned(rpc, self._view.membership.number)))

    def _remove_unowned(self, rpc: Rpc, number: int) -> Steps:
        """Drop the rows that this node does not replicate in ring `number`.

        Stops if the ring changes, because the node may then replicate them again.
        """
        yield from sleep(0.0)
        local = self._view.local_bit
        while self.leaving and self._view.membership.number == number:
            for rows in self._scan_rows(self.leaving[0], lambda placement: not placement.members & local):
                for entries in self._by_owners(rows):
                    while entries and self._view.membership.number == number:
                        entries = yield from self._return_entries(rpc, entries)
                        if entries:
                            yield from sleep(_RETRY_S)
                if self._view.membership.number != number:
                    return
                for key, _ in rows:
                    self._registers.drop(key)
                yield from sleep(_PAUSE_S)
                if self._view.membership.number != number:
                    return
            self.leaving.pop(0)
        if self._view.membership.number == number:
            self._engine.put_meta(_LEFT, self._ring_number, sync=False, callback=None)

    def _scan_rows(
        self, partition: int, matches: Callable[[Placement], bool]
    ) -> Generator[list[tuple[bytes, KeyState]], None, None]:
        """Yield, in batches, the rows of a partition whose placement satisfies the predicate."""
        prefix = partition.to_bytes(2, "big")
        after, is_last = prefix, False
        while not is_last:
            rows, is_last = self._registers.scans.some_rows(after, prefix + b"\xff", _ROWS, _BYTES)
            if rows:
                after = rows[-1][0] + b"\0"
                yield [(key, key_state) for key, key_state in rows if matches(self._view.of_key(key))]

    def _by_owners(self, rows: list[tuple[bytes, KeyState]]) -> list[dict[bytes, Entry]]:
        """Return the overlay entries (eventual writes) in `rows`, grouped by replica set."""
        found: dict[Voters, dict[bytes, Entry]] = {}
        for key, key_state in rows:
            if key_state.overlay:
                found.setdefault(self._view.of_key(key).voters, {})[key] = key_state.overlay
        return list(found.values())

    def _return_entries(self, rpc: Rpc, entries: dict[bytes, Entry]) -> Waiting[dict[bytes, Entry]]:
        """Send eventual writes that may exist only here to their replicas, and return those that no majority stored."""
        placement = rpc.place(next(iter(entries)))
        majority = len(placement.owners) // 2 + 1
        fields = [field for key, entry in entries.items() for field in (key, NO_BALLOT, b"", b"", entry)]
        rpc.send(placement.owners, self._clock.monotonic_s() + REPLY_TIMEOUT_S, m.Hints, fields)
        stored = dict.fromkeys(entries, 0)
        for _ in placement.owners:
            index, reply = yield NEXT_REPLY
            if isinstance(reply, m.HintsReply):
                for key, outcome in zip(entries, reply.outcomes, strict=False):
                    stored[key] |= (outcome != m.HINT_LATER) << index
            if all(placement.voters.includes_at_least(nodes, majority) for nodes in stored.values()):
                return {}
        return {
            key: entries[key]
            for key, nodes in stored.items()
            if not placement.voters.includes_at_least(nodes, majority)
        }


def _record_to_stream(key: bytes, key_state: KeyState) -> list[bytes]:
    """Return the record to stream for a key, even if it is a settled (ready to purge) tombstone."""
    return make_repair_record(key, key_state._replace(settled=False))
