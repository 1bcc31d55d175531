"""Replicate eventual writes in batches, and reply to each client once W replicas have its write (R29, R99).

Each write already has its version. Writes form a batch if they arrive together and have the same replicas and W. A
batch has one deadline, and needs one message and one reply for each replica. A batch that cannot get its
acknowledgements is split, and each write continues alone with its own deadline and placement. Resending is always safe,
because the same version is the same write (R25).

Of a batch's writes of one key, only the greatest version is sent, because a replica would keep no other. Its
acknowledgements count for all of them, and each client still gets its own version.

A write of more than `BATCH_BYTES_MAX` bytes travels alone, so that small ones never queue as a large message (R103).

With W = 1, only the local replica replies, unless a membership change takes the key away from it (R41). While a sync of
the local disk is taking too long, another replica's acknowledgement counts in its place (see `core.write_quorum`), and
`unsynced` forwards the reads of those keys.
"""

from __future__ import annotations

from enum import Enum, auto
from functools import partial
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import body_is_absent
from kvnode.core.marks import mark
from kvnode.core.model.record import ENTRY_BODY_AT, NO_ENTRY, entry_version
from kvnode.core.quorum import Voters
from kvnode.core.write_quorum import WriteAcks
from kvnode.server import messages as m
from kvnode.server.cluster.batching import BATCH_BYTES_MAX
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import EXPIRED, NEXT_REPLY, UNSENT, NoReply, Rpc, RpcTable, Steps
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator import ring_check
from kvnode.server.coordinator.eventual.unsynced import UnsyncedWrites
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import follow
from kvnode.server.replica.acceptor import Acceptor
from kvnode.server.runtime import Runtime

_APPLIED: Final = m.Applied
_ENTRIES_MAX: Final[int] = m.ENTRIES_MAX
_REPORTED_REJECTIONS: Final = (codes.CLOCK_SKEW, codes.OVERLOADED)
"""The codes of a replica's rejection, the message `Refused`, that reach the client. Others count as no quorum."""


class PendingWrite:
    """An eventual write whose client waits for `w` durable copies."""

    __slots__ = ("deadline_s", "entry", "is_any", "key", "placement", "request", "superseded", "takes_turn", "w")

    def __init__(self, request: Request, key: bytes, placement: Placement, deadline_s: float, w: int) -> None:
        self.request = request
        self.key = key
        self.placement = placement
        self.deadline_s = deadline_s
        self.w = w if w > 1 else 1
        self.is_any = w == 0
        """Whether the write has w="any", for which a copy on any node is enough."""
        self.entry = NO_ENTRY
        """The write in the form in which replicas store it. It is set before the write is submitted."""
        self.superseded = 0
        """1 once a replica is known to hold a greater version than this write's; otherwise 0."""
        self.takes_turn = False
        """Whether the write waits for an overlapping strong write, because it cannot be converted (R245)."""

    def reply_applied(self) -> None:
        """Tell the client that the write is durable."""
        self.request.reply(_APPLIED(self.request.number, entry_version(self.entry), self.superseded))

    def reply_unknown(self) -> None:
        """Tell the client that the write may or may not take effect."""
        self.request.reply_unknown()


class Awaiting(Enum):
    """Whose acknowledgements a batch has asked for. It is sent to all replicas in each of these states."""

    LOCAL_DISK = auto()
    """W is 1, so the other replicas can save their replies."""
    REPLICAS = auto()
    """W is above 1, or the local replica is leaving or cannot store the batch."""
    STAND_INS = auto()
    """The local disk is slow, so the other replicas also store hints, and may count in its place."""


class Batch:
    """Writes with the same replicas and the same W, which are sent and acknowledged together."""

    def __init__(self, first: PendingWrite, local: int, may_be_kept: bool = False) -> None:
        """Begin a batch. `may_be_kept` means that some replica may have stored an earlier attempt of `first`.

        A write that fails is then reported as unknown, and not as "not applied" (see `_give_up`).
        """
        self.writes = [first]
        self.newest = {first.key: first}
        """Each key's write with the greatest version. Only these are sent."""
        self._keys: list[bytes] = []
        self._entries: list[bytes] = []
        self.placement = first.placement
        self.w = first.w
        self.deadline_s = first.deadline_s
        """The earliest deadline among the writes."""
        self.size_bytes = len(first.key) + len(first.entry)
        voters = first.placement.voters
        self.acks = WriteAcks(voters, first.w, local, may_be_kept)
        self.awaiting = Awaiting.REPLICAS if first.w > 1 or voters.is_leaving(local) else Awaiting.LOCAL_DISK
        self.may_forgo_new_replicas = first.is_any and voters.is_leaving(local)
        """Whether the copy of this leaving replica is enough if the new replicas fail or are slow (R41)."""
        self.ring_changed = False
        """Whether a replica has failed to acknowledge because the ring is changing."""
        self.rejection_code = ""
        """The code of the latest rejection."""

    def add(self, write: PendingWrite) -> bool:
        """Add the write of a plain value, and return False if there is no room for it."""
        rival = self.newest.get(write.key)
        if len(self.writes) == _ENTRIES_MAX:
            return False
        # Clients obtain their versions beforehand, so the last write to arrive need not be the newest.
        if rival is None or entry_version(write.entry) > entry_version(rival.entry):
            added_bytes = len(write.entry) + (len(write.key) if rival is None else -len(rival.entry))
            if self.size_bytes + added_bytes > BATCH_BYTES_MAX:
                return False
            self.size_bytes += added_bytes
            self.newest[write.key] = write
        self.writes.append(write)
        self.deadline_s = min(self.deadline_s, write.deadline_s)
        return True

    def message(self, number: int, epoch: int, stand_in: bool = False) -> m.Message:
        """Build the message that sends the batch's writes to a replica.

        `stand_in` asks the replica to store hints for the others too, because this node's disk is stalled.
        """
        keys = self._keys
        entries = self._entries
        if not keys:  # a batch no longer changes once it is sent, so its messages share these lists
            for write in self.newest.values():
                keys.append(write.key)
                entries.append(write.entry)
        if len(keys) == 1 and not stand_in:
            return m.Entry(number, epoch, keys[0], entries[0])
        return m.Entries(number, epoch, keys, entries, int(stand_in))

    def on_internal_error(self) -> None:
        """Fail all requests of the batch."""
        for write in self.writes:
            write.request.on_internal_error()


class Replication:
    """Sends the eventual writes that this node coordinates to their replicas, and counts the acknowledgements.

    It also receives other coordinators' batches, and stores hints in place of a coordinator whose disk is stalled.
    """

    def __init__(
        self, rpcs: RpcTable, acceptor: Acceptor, hints: Hints, unsynced: UnsyncedWrites, runtime: Runtime
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._acceptor = acceptor
        self._hints = hints
        self._unsynced = unsynced
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._is_sync_overdue = False
        self.forming: dict[tuple[Voters, int, bool], Batch] = {}
        """The batches that have not been sent yet, keyed by (replicas, W, whether the writes are deletes).

        Deletes are batched separately because a nearly full disk still accepts them (R68).
        """
        self._waiting: dict[Rpc, None] = {}
        """The RPCs of the batches in flight, in the order in which they began."""

    # -- forming batches

    def submit(self, write: PendingWrite) -> None:
        """Add a write to the next batch. `flush` sends the batch, at the latest in the next event-loop iteration."""
        group = write.placement.voters, 0 if write.is_any else write.w, body_is_absent(write.entry, ENTRY_BODY_AT)
        batch = self.forming.get(group)
        if batch is None:
            if not self.forming:
                self._timers.call_soon(self.flush)
            self.forming[group] = Batch(write, self._view.local_bit)
        elif not batch.add(write):
            self.forming[group] = Batch(write, self._view.local_bit)
            self._begin(batch)

    def flush(self) -> None:
        """Send all batches that are still collecting writes."""
        batches, self.forming = self.forming, {}
        for batch in batches.values():
            self._begin(batch)

    def _begin(self, batch: Batch) -> None:
        rpc = self._rpcs.begin(batch)
        rpc.run(self._replicate(rpc, batch))

    # -- sending and counting

    def _replicate(self, rpc: Rpc, batch: Batch) -> Steps:
        for write in batch.writes:
            write.request.may_have_effect = True
        self.store_locally(rpc, batch)
        yield from self.complete(rpc, batch)

    def store_locally(self, rpc: Rpc, batch: Batch) -> None:
        """Pass the batch to the local replica, which applies or rejects it before this call returns."""
        view = self._view
        members = batch.placement.members
        for key in batch.newest:
            self._hints.on_send(key, members)
        batch.acks.abandon()  # this request cancels the replies to any earlier one
        batch.acks.awaited = members & view.local_bit  # in a new ring, this node may no longer be a replica
        rpc.epoch = batch.placement.epoch
        rpc.send((view.local,) if batch.acks.awaited else (), batch.deadline_s, batch.message)

    def complete(self, rpc: Rpc, batch: Batch) -> Steps:
        """Send the batch to the other replicas, collect their acknowledgements, and reply to each write's client.

        Call `store_locally` first.
        """
        self._send_to_others(rpc, batch)
        self._waiting[rpc] = None
        if batch.may_forgo_new_replicas:
            wait_s = min(ring_check.wait_s(self._peers), (batch.deadline_s - self._clock.monotonic_s()) / 2)
            self._rpcs.pause(partial(rpc.notify, (-1, NoReply.SLOW)), wait_s)
        try:
            while True:
                index, reply = yield NEXT_REPLY
                acks = batch.acks
                if reply is NoReply.SLOW:
                    if self._on_slow(rpc, batch):
                        return self._acknowledge(batch)
                    continue
                if reply is EXPIRED and len(batch.writes) > 1:  # only the earliest deadline has passed
                    mark("expired-batch-split")
                    return self._split(batch)

                self._count(rpc, batch, index, reply)
                if acks.won:
                    return self._acknowledge(batch)
                # If all remaining replies are rejections too, the client learns that nothing was stored (R21).
                may_prove_no_effect = acks.awaited != 0 and not acks.may_be_kept and not batch.ring_changed
                if not acks.lost or may_prove_no_effect:
                    continue

                if len(batch.writes) > 1:  # one write may be the cause, and a new ring may separate the keys
                    mark("failed-batch-split")
                    return self._split(batch)
                acks.abandon()
                # A resend helps only if there are replicas that have not been asked to acknowledge yet.
                can_retry = batch.awaiting is Awaiting.LOCAL_DISK or batch.ring_changed
                if not can_retry or self._clock.monotonic_s() >= batch.deadline_s:
                    return self._give_up(batch)
                if batch.ring_changed:
                    mark("replication-follows-new-ring")
                    write = batch.writes[0]
                    write.placement, write.w = yield from follow(self._view, write.key, write.w)
                    batch = Batch(write, self._view.local_bit, acks.may_be_kept)  # the count starts again (R40)
                self._resend(rpc, batch)
        finally:
            del self._waiting[rpc]

    def _on_slow(self, rpc: Rpc, batch: Batch) -> bool:
        """Stop waiting for a slow local disk, or for slow new replicas. Return whether the batch has enough copies."""
        if self._is_sync_overdue and batch.acks.awaits_local and batch.awaiting is not Awaiting.STAND_INS:
            mark("write-asks-for-stand-ins")  # without them, the clients would wait for the local disk
            self._resend(rpc, batch)
        if batch.may_forgo_new_replicas:
            batch.acks.forgo_new_replicas()
        return batch.acks.won

    def _send_to_others(self, rpc: Rpc, batch: Batch) -> None:
        others = batch.placement.others
        acks = batch.acks
        if self._is_sync_overdue:
            batch.awaiting = Awaiting.STAND_INS
        elif self._acceptor.disk.is_write_stalled:  # the local replica rejects the batch, so others must confirm it
            batch.awaiting = Awaiting.REPLICAS
        if batch.awaiting is Awaiting.LOCAL_DISK:
            if self._peers.send(others, batch.message(0, rpc.epoch)):  # the number 0 asks for no reply
                acks.may_be_kept = True
            return
        reached = rpc.send_some(others, len(others), batch.message, batch.awaiting is Awaiting.STAND_INS)
        for index in others:
            acks.awaited |= 1 << index
            if not reached >> index & 1:
                rpc.notify((index, UNSENT))

    def _resend(self, rpc: Rpc, batch: Batch) -> None:
        batch.awaiting = Awaiting.REPLICAS
        self.store_locally(rpc, batch)
        self._send_to_others(rpc, batch)

    def _count(self, rpc: Rpc, batch: Batch, index: int, reply: m.Message | NoReply) -> None:
        acks = batch.acks
        if isinstance(reply, m.EntriesReply):
            self._count_outcomes(rpc, batch, index, reply)
        elif isinstance(reply, m.Written) and len(batch.newest) == 1:
            batch.newest[batch.writes[0].key].superseded |= reply.superseded
            acks.on_stored(index, is_stand_in=False)
        elif reply is EXPIRED:
            acks.abandon()
        else:
            if reply is UNSENT or isinstance(reply, m.Refused):
                acks.on_rejected(index)
            else:  # the link was lost, possibly after the batch had arrived
                acks.on_unknown(index)
            # A node that has just joined has no link yet, which is no reason to fail the write.
            awaits_new_node = reply is UNSENT and batch.placement.voters.lacks_only_joining(self._peers.up)
            if rpc.ring_changed(reply) or awaits_new_node:
                batch.ring_changed = True
                for key in batch.newest:  # if the others suffice for W, no resend will reach this replica
                    self._hints.note(key, 1 << index)
            elif isinstance(reply, m.Refused):
                batch.rejection_code = reply.code
            if batch.may_forgo_new_replicas and acks.lost:
                acks.forgo_new_replicas()

    def _count_outcomes(self, rpc: Rpc, batch: Batch, index: int, reply: m.EntriesReply) -> None:
        sent = batch.newest
        outcomes = reply.outcomes
        if len(outcomes) != len(sent):
            rpc.protocol_error = m.MessageError(f"invalid reply to {len(sent)} entries: {len(outcomes)} outcomes")
            batch.acks.on_unknown(index)
        elif m.ENTRY_STALE in outcomes:
            # The replica has rejected a write as too old (R37). It may have stored the others, but they share a count.
            mark("batch-has-stale-entry")
            batch.acks.on_unknown(index)
        else:
            batch.acks.on_stored(index, reply.is_standing_in != 0)
            if m.ENTRY_SUPERSEDED in outcomes:  # the replica has a greater version, which counts as a copy
                for write, outcome in zip(sent.values(), outcomes, strict=True):
                    write.superseded |= outcome == m.ENTRY_SUPERSEDED

    def _acknowledge(self, batch: Batch) -> None:
        acks = batch.acks
        is_on_local_disk = acks.holders & self._view.local_bit != 0
        is_disk_slow = acks.stand_ins != 0 or self._is_sync_overdue
        if is_disk_slow and not is_on_local_disk:  # the client's next read here would return the previous value
            for write in batch.newest.values():
                mark("write-acknowledged-before-local-sync")
                self._unsynced.add(write.key, entry_version(write.entry), acks.holders)
        has_repeated_keys = len(batch.newest) < len(batch.writes)
        for write in batch.writes:
            sent = batch.newest[write.key] if has_repeated_keys else write
            if sent is not write:  # an equal entry is another attempt of the same write
                write.superseded |= sent.superseded if sent.entry == write.entry else 1
            write.reply_applied()

    def _split(self, batch: Batch) -> None:
        batch.acks.abandon()
        now_s = self._clock.monotonic_s()
        for write in batch.writes:
            alone = Batch(write, self._view.local_bit, batch.acks.may_be_kept)
            alone.awaiting = Awaiting.REPLICAS
            alone.rejection_code = batch.rejection_code
            if now_s < write.deadline_s:
                self._begin(alone)
            else:
                self._give_up(alone)

    def _give_up(self, batch: Batch) -> None:
        write = batch.writes[0]
        if batch.acks.may_be_kept:  # repair spreads even a single copy, so the write may still take effect (R21)
            mark("write-outcome-unknown")
            write.reply_unknown()
        elif batch.rejection_code in _REPORTED_REJECTIONS:
            mark("write-refused-by-all")
            write.request.fail(batch.rejection_code)
        else:
            write.request.fail_no_quorum(self._peers, batch.placement, batch.w, is_write=True)

    def tick(self, is_sync_overdue: bool) -> None:
        """Record whether a local disk sync is taking too long.

        While it is, a waiting batch may count another replica's acknowledgement in place of the local one.
        """
        self._is_sync_overdue = is_sync_overdue
        if is_sync_overdue:
            for rpc in list(self._waiting):
                rpc.notify((-1, NoReply.SLOW))

    # -- standing in

    def on_entries(self, link: Link, message: m.Entries) -> None:
        """Store a batch of eventual writes from another coordinator in the local replica.

        A coordinator whose disk is stalled also asks this node to store hints for the other replicas. This node
        declines if its own disk is stalled, because the hints would only add to the work of slow disks.
        """
        if not self._acceptor.takes_entries(link, message.number, message.epoch, message.keys, message.entries):
            return
        is_standing_in = message.stand_in != 0 and self._hints.is_on and not self._is_sync_overdue
        if is_standing_in:
            for key in message.keys:
                if not self._view.is_row_key(key):
                    raise m.MessageError(f"invalid row key in Entries ({len(key)} bytes)")
                self._hints.note(key, self._view.of_key(key).members)
        self._acceptor.store_entries(link, message, is_standing_in)
