"""The replica's message handlers: the Paxos acceptor, and the receiver of reads, eventual writes and hints.

A key's in-memory state is called its *register* (see `core.paxos.register`). Each handler updates a register without
blocking, and replies on the link that the request came from. If a row had to be written, the reply waits until the
write is durable (R6, R45). Requests from another membership epoch, and writes to a full disk, are rejected before they
reach the register. The local coordinator uses a `LoopbackLink` and is served like a remote one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import compress
from typing import Any, Final

from msgspec.structs import astuple

from kvclient.wire import codes
from kvclient.wire.values import (
    BALLOT_BYTES,
    ENTRY_CRDT,
    NO_BALLOT,
    Ballot,
    Version,
    body_is_absent,
)
from kvnode.core.eventual_write import is_stale, may_be_hidden
from kvnode.core.full_disk import holds
from kvnode.core.marks import mark
from kvnode.core.model.crdt import is_crdt
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.hlc import HybridClock, timestamp_from_ms, timestamp_to_ms
from kvnode.core.model.record import (
    EMPTY_KEY_STATE,
    ENTRY_BODY_AT,
    NO_ENTRY,
    NO_RECORD,
    Entry,
    KeyState,
    Record,
    entry_version,
)
from kvnode.core.model.row_key import store_of
from kvnode.core.model.version import (
    ballot_ms,
    entry_timestamp,
    is_body,
    version_timestamp,
)
from kvnode.core.paxos.register import Register, Verdict, remaining_overlay
from kvnode.server import messages as m
from kvnode.server.cluster.generation import DirectoryGeneration
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.promise_ceiling import Ceiling
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.timings import RECOVERY_S
from kvnode.server.cluster.validation import (
    KEY_BYTES_MIN,
    check_ballot,
    check_entry,
    check_record,
    check_records,
    holds_only,
    promise_message,
)
from kvnode.server.cluster.view import BadName, Placement, View
from kvnode.server.messages import Message
from kvnode.server.replica.batch_acks import BatchAcks
from kvnode.server.replica.cached_register import LARGE_ROW_BYTES, CachedRegister
from kvnode.server.replica.disk_space import DiskSpace
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

Learn = Callable[[bytes, float, Callable[[], None]], None]
"""A function that fetches a key's state from other replicas after a restart (R65).

It takes the row key, a monotonic deadline and a callback, which it calls when it finishes or at the deadline.
"""
Reply = m.Promise | m.Accepted | m.Written | m.HintsReply | m.RecordsReply | m.BatchReply
"""The types of the replies that a replica may have to hold back until a write has reached the disk."""

_DONE: Final = Verdict.DONE
_NACK: Final = Verdict.NACK
_UNSEEN: Final = Verdict.UNSEEN
_ACCEPTED: Final = m.Accepted
_BATCH_REPLY: Final = m.BatchReply
_WRITTEN: Final = m.Written
_fields: Final = astuple
_NO_REPLY: Final = m.Written(0, 0)


class _DurableReply:
    """A callback for a completed row write, which notes that the key's state is durable and then sends a reply.

    No reply is sent if its request number is 0.
    """

    __slots__ = ("key_state", "link", "register", "reply")

    def __init__(self, register: Register, key_state: KeyState, link: Link, reply: Reply) -> None:
        self.register = register
        self.key_state = key_state
        self.link = link
        self.reply = reply

    def __call__(self) -> None:
        self.register.on_durable(self.key_state)
        if self.reply is not _NO_REPLY and self.reply.number:
            self.link.send(self.reply)


class Acceptor:
    """Handles Paxos messages, reads, eventual writes and hints for all keys that this node replicates."""

    def __init__(
        self,
        view: View,
        engine: Engine,
        disk: DiskSpace,
        registers: Registers,
        ceiling: Ceiling,
        hlc: HybridClock,
        generation: DirectoryGeneration,
        budget: RepairBudget,
        clock: Clock,
        learn: Learn,
        note_hint: Callable[[bytes, int], None],
    ) -> None:
        self._view = view
        self._groups = engine.groups
        self.disk = disk
        self._registers = registers
        self._ceiling = ceiling
        self._hlc = hlc
        self._generation = generation
        """A durable counter with which other nodes can detect that this data directory was restored from a backup.

        Call its `note` method to advance it before any write that will be acknowledged.
        """
        self._budget = budget
        self._clock = clock
        self._learn = learn
        self._note_hint = note_hint
        self._max_offset_ms = hlc.max_offset_ms
        self._horizon = b""
        """The highest ballot timestamp that an Accept may ask this replica to promise.

        The limit is the current time plus `max_offset`. It is cached here as bytes, and is recomputed only when an
        Accept exceeds the cached value.
        """
        self.superseded = 0
        """Number of eventual writes that arrived when this replica already had a newer value (decision 0002)."""
        self.stale = 0
        """Number of eventual writes rejected for being older than the tombstone retention time, gc_grace (R37)."""

    def handlers(self) -> dict[type[Message], Any]:
        """Return the replica's handlers, by message type."""
        return {
            m.PrepareInReserve: self.on_prepare_in_reserve,
            m.PrepareBatch: self.on_prepare_batch,
            m.Accept: self.on_accept,
            m.AcceptBatch: self.on_accept_batch,
            m.Commits: self.on_commits,
            m.SyncCommit: self.on_sync_commit,
            m.Read: self.on_read,
            m.ReadBatch: self.on_read_batch,
            m.Entry: self.on_entry,
            m.Hints: self.on_hints,
        }

    # -- Paxos

    def on_prepare_in_reserve(self, link: Link, prepare: m.PrepareInReserve) -> None:
        """Handle a Paxos Prepare whose round only reads and deletes, and so may run on a nearly full disk (R68)."""
        check_ballot(prepare.key, prepare.ballot)
        self.disk.admit_round(prepare.ballot)
        self._prepare(link, prepare.number, prepare.epoch, prepare.key, prepare.ballot, self._clock.wall_ms())

    def on_prepare_batch(self, link: Link, batch: m.PrepareBatch) -> None:
        """Handle Prepare for each key of a batch (R97)."""
        acks = BatchAcks(link, batch.number)
        epoch = batch.epoch
        now_ms = self._clock.wall_ms()
        for key, ballot, known in batch.items:
            self._prepare(link, acks.next_item(), epoch, key, ballot, now_ms, acks, known)
        acks.close()

    def _prepare(
        self,
        link: Link,
        number: int,
        epoch: int,
        key: bytes,
        ballot: Ballot,
        now_ms: int,
        acks: BatchAcks | None = None,
        known: bytes = b"",
    ) -> None:
        """Handle a Paxos Prepare: promise `ballot`, and reply with the key's durable state (R9).

        This node keeps an upper bound of its promises on disk, so a promise below that bound needs no disk sync (R11).

        `acks` and `known` are given for a Prepare that is part of a batch. `known` names the state that the sender
        already has. If this replica holds only that state, it adds a short acknowledgement to `acks` instead of sending
        the state.
        """
        check_ballot(key, ballot)
        # A vote in another epoch could count towards a quorum of the wrong ring (R40).
        # A full disk still takes the rounds that can free space (R68).
        if epoch != self._view.epoch or (
            self.disk.is_write_stalled and not self.disk.may_prepare(self._registers.get(key).latest, ballot, now_ms)
        ):
            mark("prepare-refused")
            self.refuse(link, number, epoch)
            return
        register = self._registers.get(key)
        before = register.promise
        verdict = register.prepare(ballot, now_ms, self._max_offset_ms)
        if verdict is _NACK:
            link.send(m.Nack(number, before))
        elif verdict is Verdict.SKEW:
            # A promise far in the future would put every operation on the key past its deadline (R5).
            text = "the ballot is more than max_offset ahead of this node's clock"
            link.send(m.Refused(number, codes.CLOCK_SKEW, text))
        elif register.pins or not self._ceiling.covers(ballot):
            # While a row is being written, an immediate reply would expose state that a crash can undo (R6).
            # Above the ceiling, a restart would forget a promise that is only in memory (R11).
            self._ceiling.renew(ballot_ms(ballot))  # in the same group commit, so that later promises need no sync
            register.store_promise()
            key_state = register.latest
            promise = promise_message(number, key_state, register.floor, before)
            self._write(register, _DurableReply(register, key_state, link, promise), is_promise=True)
        elif acks is not None and holds_only(register.latest, known):
            acks.ack(b"")  # the sender has this very state, and takes its own copy as the promise (R97)
        else:
            link.send(promise_message(number, register.latest, register.floor, before))

    def on_accept(self, link: Link, accept: m.Accept) -> None:
        """Handle Accept for one key."""
        number, epoch, key, ballot, body, dedup_table, base, next_ballot, commit = _fields(accept)
        self._accept(link, number, epoch, key, ballot, Record(body, dedup_table), base, next_ballot, commit, None)

    def on_accept_batch(self, link: Link, batch: m.AcceptBatch) -> None:
        """Handle Accept for each key of a batch (R97)."""
        acks = BatchAcks(link, batch.number)
        epoch = batch.epoch
        for key, ballot, body, dedup_table, base, next_ballot, commit in batch.items:
            record = Record(body, dedup_table)
            self._accept(link, acks.next_item(), epoch, key, ballot, record, base, next_ballot, commit, acks)
        acks.close()

    def _accept(
        self,
        link: Link,
        number: int,
        epoch: int,
        key: bytes,
        ballot: Ballot,
        record: Record,
        base: Version,
        next_ballot: Ballot,
        commit: Ballot,
        acks: BatchAcks | None,
    ) -> None:
        """Handle a Paxos Accept: store `record` at `ballot`, and acknowledge it once it is durable (R10).

        `commit`, if set, is an earlier ballot that was chosen. It is committed first, even if `record` is then
        rejected.
        """
        body = record.body
        dedup_table = record.dedup_table
        check_ballot(key, ballot)
        if epoch != self._view.epoch or (
            self.disk.is_write_stalled and not self.disk.may_accept(self._registers.get(key).latest, ballot, record)
        ):
            mark("accept-refused")
            self.refuse(link, number, epoch)
            return
        if not is_body(body) or next_ballot <= ballot or len(next_ballot) != BALLOT_BYTES:
            raise m.MessageError(f"Accept has an invalid body ({len(body)} bytes) or an invalid next ballot")
        # These have an inner structure, which would stop the node if it were found malformed in a row.
        if has_txn_state(dedup_table) or is_crdt(body):
            check_record(ballot, body, dedup_table)
        if commit:
            self._commit(link, key, commit, NO_RECORD)
        register = self._registers.get(key)
        if next_ballot > self._horizon:
            self._horizon = timestamp_from_ms(self._clock.wall_ms() + self._max_offset_ms).to_bytes(8, "big")
        verdict = register.accept(ballot, record, base, next_ballot, self._horizon)
        key_state = register.latest
        if verdict is _DONE:
            self._registers.undecided.note(register.key)
            overlay = key_state.overlay and remaining_overlay(body, key_state.overlay)
            # A batch's acknowledgement has no room for an eventual write, which the next round must fold (R19).
            if acks is None or overlay:
                self._put(register, link, _ACCEPTED(number, overlay))
            else:
                self.put_for_batch(register, acks, b"")
        else:
            self._reply_unchanged(link, number, register, verdict)

    def _reply_unchanged(self, link: Link, number: int, register: CachedRegister, verdict: Verdict) -> None:
        """Reply to an Accept that changed nothing: reject it, or acknowledge it again if it is a duplicate."""
        if verdict is _NACK:
            link.send(m.Nack(number, register.promise))
        elif verdict is Verdict.SKEW:
            text = "the next ballot is more than max_offset ahead of this node's clock"
            link.send(m.Refused(number, codes.CLOCK_SKEW, text))
        elif verdict is _UNSEEN:
            # The entry that the round has missed may not be durable yet, so only the next Prepare returns it (R10).
            link.send(m.UnseenOverlay(number, NO_ENTRY))
        else:
            # The first copy of this Accept may still be on its way to the disk (R6).
            self.reply_when_durable(register, link, m.Accepted(number, NO_ENTRY))

    def on_read_repair(self, link: Link, message: m.Records) -> None:
        """Handle a read repair: store the key states that a coordinator has sent (R12, R176).

        There is no acknowledgement. A reply is sent only to reject another epoch, or a value that could revive a
        purged key.

        If the disk is full, only the deletes are stored. If it is too slow, nothing is stored. The node catches up once
        the disk accepts writes again.
        """
        records = check_records(message.fields)
        if message.epoch != self._view.epoch:
            mark("repair-from-other-epoch")
            self.refuse(link, 0, message.epoch)
            return
        if self.disk.is_write_stalled:
            parts = _split(records)  # one part of a key's state can be a delete although the other is a value
            records = [part for part in parts if self._is_delete(part)]
            if len(records) < len(parts):
                mark("repair-dropped-by-stalled-disk")
                self._registers.has_missed = True  # a read repair is not sent again
        self.take(link, records, m.UNKNOWN_REMOVALS, is_hint=False)

    def on_commits(self, link: Link, message: m.Commits) -> None:
        """Commit the accepted proposals that `message` reports as chosen (R12).

        The message identifies each proposal by its key and ballot.
        """
        if message.epoch != self._view.epoch:
            # The sender awaits no reply, but this rejection makes it store hints for what it has sent here (R40).
            mark("commits-from-other-epoch")
            self.refuse(link, 0, message.epoch)
            return
        commits = message.commits
        if len(commits) % 2:
            raise m.MessageError("Commits must contain pairs of key and ballot")
        for at in range(0, len(commits), 2):
            key = commits[at]
            ballot = Ballot(commits[at + 1])
            check_ballot(key, ballot)
            self._commit(link, key, ballot, NO_RECORD)

    def on_sync_commit(self, link: Link, message: m.SyncCommit) -> None:
        """Commit one proposal, and reply with the key's digest once a restart would still show it (R243)."""
        ballot = Ballot(message.ballot)
        check_ballot(message.key, ballot)
        if message.epoch != self._view.epoch:
            self.refuse(link, message.number, message.epoch)
            return
        self._commit(link, message.key, ballot, NO_RECORD)
        register = self._registers.get(message.key)
        if self.takes(link, message.number, message.epoch, frees_space=body_is_absent(register.latest.committed.body)):
            # Even a row that looks unchanged is written, because a commit is otherwise stored without a sync.
            self._put(register, link, _BATCH_REPLY(message.number, [self._registers.digest(register)]))

    def _commit(self, link: Link, key: bytes, ballot: Ballot, record: Record) -> Verdict:
        register, verdict = self._registers.commit(key, ballot, record)
        if verdict is Verdict.UNKNOWN:
            # This replica has no proposal at that ballot, so it must ask for the record (R12).
            link.send(m.UnknownBallot(key, ballot))
        elif verdict is Verdict.FLOOR:
            # The key may have been purged since, so the sender must first get the record accepted above the floor.
            link.send(m.BelowFloor(key, register.floor))
        return verdict

    # -- reads and the overlay

    def on_read(self, link: Link, read: m.Read) -> None:
        """Handle Read: reply with the last durable state, without a sync (R6, R20)."""
        number = read.number
        epoch = read.epoch
        key = read.key
        what = read.what
        if epoch != self._view.epoch or len(key) < KEY_BYTES_MIN:
            mark("read-from-other-epoch")
            self.refuse(link, number, epoch)
            return
        register = self._registers.get(key)
        # This replica may have served a newer value before a crash, or have missed one while it was down (R65).
        if what == m.READ_RECOVERED and register.needs_recovery:
            mark("read-waits-for-recovery")
            again = partial(self.on_read, link, m.Read(number, epoch, key, m.READ_STATE))
            self._learn(key, self._clock.monotonic_s() + RECOVERY_S, again)
        else:
            link.send(promise_message(number, register.durable, register.floor, register.promise))

    def on_read_batch(self, link: Link, batch: m.ReadBatch) -> None:
        """Reply with the digest (ballots and versions, no values) of each key's last durable state (R20, R65, R97)."""
        if batch.epoch != self._view.epoch:
            mark("read-batch-from-other-epoch")
            self.refuse(link, batch.number, batch.epoch)
            return
        registers = self._registers
        link.send(_BATCH_REPLY(batch.number, [registers.digest_for_peer(key) for (key,) in batch.items]))

    def on_entry(self, link: Link, message: m.Entry) -> None:
        """Handle an eventual write: store it if it is newer, and acknowledge once the result is durable (R29, R30)."""
        number = message.number
        epoch = message.epoch
        key = message.key
        entry = Entry(message.entry)
        if not self.takes_entries(link, number, epoch, [key], [entry]):
            return
        register = self._registers.get(key)
        verdict = self._take_entry(register, entry, self._clock.wall_ms())
        if verdict is Verdict.STALE:
            # A later delete may have been purged already, and the write would bring the key back (R37).
            mark("entry-stale")
            text = "the write is older than gc_grace, and the key may have been purged"
            link.send(m.Refused(number, m.STALE_WRITE, text))
        else:
            reply = _WRITTEN(number, int(verdict is Verdict.SUPERSEDED))
            self.reply_when_durable(register, link, reply, is_changed=verdict is _DONE)

    def store_entries(self, link: Link, message: m.Entries, is_standing_in: bool) -> None:
        """Store a batch of eventual writes, and acknowledge them together once they are durable (R99).

        The caller must first check with `takes_entries` that the writes are allowed.

        `is_standing_in` means that the caller has just queued these writes as hints for the other replicas. In that
        case even unchanged rows are written, so that the acknowledgement also waits until the hints are synced.
        """
        keys = message.keys
        entries = message.entries
        if len(keys) != len(entries):
            raise m.MessageError(f"Entries has {len(keys)} keys and {len(entries)} entries")
        now_ms = self._clock.wall_ms()
        outcomes = bytearray(len(keys))
        is_writing = False
        for at, key in enumerate(keys):
            register = self._registers.get(key)
            verdict = self._take_entry(register, Entry(entries[at]), now_ms)
            if verdict is Verdict.STALE:
                mark("batched-entry-stale")
                outcomes[at] = m.ENTRY_STALE
                continue
            if verdict is Verdict.SUPERSEDED:
                outcomes[at] = m.ENTRY_SUPERSEDED
            # The acknowledgement of an unchanged row also covers the write that made it so, which may be unsynced.
            if verdict is _DONE or register.pins or is_standing_in:
                self._put(register, link, _NO_REPLY)
                is_writing = True
        if message.number:
            reply = m.EntriesReply(message.number, bytes(outcomes), int(is_standing_in))
            if is_writing:
                self._registers.when_written(partial(_send, link, reply))
            else:
                link.send(reply)

    def _take_entry(self, register: CachedRegister, entry: Entry, now_ms: int) -> Verdict:
        """Validate an eventual write and apply it to the register, unless it is too old (R29, R37)."""
        check_entry(entry)
        timestamp = entry_timestamp(entry)
        self._hlc.observe(timestamp, now_ms)
        # Most writes are younger than every store's gc_grace, which spares them the lookup of their own.
        is_late = now_ms - timestamp_to_ms(timestamp) > self._view.grace_ms_min
        is_too_old = is_late and self._is_stale(register.key, register, entry_version(entry), now_ms)
        if is_too_old and not _is_redundant_crdt_state(register.latest, entry):
            self.stale += 1
            return Verdict.STALE
        verdict = self._store(register.key, register, entry)
        if verdict is Verdict.SUPERSEDED:
            self.superseded += 1
        return verdict

    def on_hints(self, link: Link, hints: m.Hints) -> None:
        """Handle a batch of hints: apply the records, and send one acknowledgement once all of them are durable."""
        records = check_records(hints.fields)
        is_full = self.disk.is_write_stalled  # then only deletes are taken, or a node that missed them would stay full
        are_taken = [not is_full or self._needs_no_space(record) for record in records]
        if not self.takes(link, hints.number, hints.epoch, frees_space=is_full and any(are_taken)):
            return
        began_s = self._clock.monotonic_s()
        count = len(records)
        records = list(compress(records, are_taken))
        statuses, _ = self.take(link, records, hints.removals, is_hint=True)
        results = iter(statuses)
        outcomes = bytes([next(results) if is_taken else m.HINT_LATER for is_taken in are_taken])
        self._budget.rest_after(began_s)
        wait_ms = round(self._budget.charge_incoming(sum(map(len, hints.fields)), count) * 1000)
        reply = m.HintsReply(hints.number, wait_ms, outcomes, self._registers.removals.count)
        # The sender discards the hints that are acknowledged, so a crash must no longer be able to lose them.
        if any(self._registers.is_being_written(record[0]) for record in records):
            self._registers.when_written(partial(_send, link, reply))
        else:
            link.send(reply)

    def take(self, link: Link, records: list[list[bytes]], removals: int, *, is_hint: bool) -> tuple[bytes, int]:
        """Store committed values (R12) and eventual writes (R29) that another replica has sent to repair this one.

        `records` come from `make_repair_record`. Return a tuple of the HINT_* status bytes (one per record) and the
        number of records that changed the local state. Raises MessageError for a malformed key.

        `removals` is this node's count of purged keys at a time before the sender read the records. This node uses it
        to detect whether it has purged one of the keys since then (R145).

        With `is_hint`, the records are made durable, because the sender discards them once they are acknowledged. A
        hint is rejected if it is an eventual write older than the tombstone retention time (gc_grace), because a later
        delete may have been purged (R37).

        Without `is_hint`, keys that this node does not replicate are skipped.
        """
        if records and not is_hint:
            self._registers.begin_inserts(records[0][0], records[-1][0])
        try:
            return self._take(link, records, removals, is_hint)
        finally:
            self._registers.end_inserts()

    def _take(self, link: Link, records: list[list[bytes]], removals: int, is_hint: bool) -> tuple[bytes, int]:
        outcomes = bytearray()
        changed = 0
        now_ms = self._clock.wall_ms()
        for key, ballot, body, dedup_table, held in records:
            placement = self._owned(key)
            record = Record(body, dedup_table)
            entry = Entry(held)
            if placement is None and not is_hint:
                continue  # a repair is only for the key's replicas
            relay_targets = _relay_targets(link, placement) if is_hint else 0
            if placement is not None:
                ignores_floor = bool(ballot) and self._ignores_floor(link, key, placement, removals)
                may_insert = not relay_targets  # a hint waits for its row's sync only if the row is in the cache
                if may_insert and self._insert(key, Ballot(ballot), record, entry, ignores_floor, is_hint, now_ms):
                    outcomes.append(m.HINT_TAKEN)
                    changed += 1
                    continue
                if ignores_floor:
                    self._registers.get(key).floor = NO_BALLOT
            verdict = self._commit(link, key, Ballot(ballot), record) if ballot else Verdict.REPEAT
            register = self._registers.get(key)
            outcome = m.HINT_TAKEN
            is_stored = False
            if is_hint and verdict is Verdict.FLOOR:
                mark("hint-below-floor")
                outcome = m.HINT_LATER  # the sender must first get the record accepted above the floor
            elif is_hint and entry and self._is_stale(key, register, entry_version(entry), now_ms):
                mark("hint-stale")
                outcome = m.HINT_STALE
                self.stale += 1
            elif is_hint and entry and placement is not None and _awaits_purge(link, placement, register, entry):
                # A replica that still has the old tombstone would hide this write, whose fallback never saw it (R38).
                mark("hint-awaits-purge")
                outcome = m.HINT_LATER
            elif entry:
                self._hlc.observe(entry_timestamp(entry), now_ms)
                is_stored = self._store(key, register, entry) is _DONE
            if is_stored and relay_targets:
                self._note_hint(key, relay_targets)
            # A commit is written without a sync, which is not enough once the sender discards its hint.
            if is_stored or (is_hint and register.pins):
                self._put(register, link, _NO_REPLY)
            outcomes.append(outcome)
            changed += is_stored or verdict is _DONE
        return bytes(outcomes), changed

    def _owned(self, key: bytes) -> Placement | None:
        """Return the placement of a row key if this node is a current or future replica of it."""
        view = self._view
        try:
            placement = view.of_key(key)
        except BadName as error:
            raise m.MessageError(str(error)) from None
        is_owned = placement.members & view.local_bit and placement.epoch == view.epoch
        return placement if is_owned and key.startswith(placement.prefix) else None

    def _ignores_floor(self, link: Link, key: bytes, placement: Placement, removals: int) -> bool:
        """Return whether a repair value from `link` is exempt from the check against the purge floor.

        The purge floor is the highest ballot of the keys that this replica has purged. A value at or below it is
        normally rejected, because it could revive a deleted key. There are two exemptions:

        - This node is a new replica of the key, so its floor dates from an earlier ring (R42).
        - The sender is a replica, and this node has not purged the key since the sender read it (R145). To check that,
          `removals` gives this node's count of purged keys at a time before that read.
        """
        if not self._registers.floors:
            return False
        if placement.voters.joining_only & self._view.local_bit:
            return True
        is_from_replica = removals > 0 and link.index >= 0 and placement.voters.members >> link.index & 1 == 1
        return is_from_replica and self._registers.removals.has_spared(key, removals)

    def _insert(
        self, key: bytes, ballot: Ballot, record: Record, entry: Entry, ignores_floor: bool, is_hint: bool, now_ms: int
    ) -> bool:
        """Fast path for repair: store a key that is new to this node, without loading it into the cache (R142).

        Return False, and store nothing, if the key is already stored or anything else is unusual. The caller then takes
        the normal path. A property test keeps the two paths equal.
        """
        register = self._registers.blank(key)
        if register is None or not (ballot or entry):
            return False
        if ignores_floor:
            register.floor = NO_BALLOT
        if ballot and register.commit(ballot, record) is not _DONE:
            return False
        if entry:
            if is_hint and self._is_stale(key, register, entry_version(entry), now_ms):
                return False
            self._hlc.observe(entry_timestamp(entry), now_ms)
            if register.store(entry) is not _DONE:
                return False
        if not self._generation.is_noted:
            self._generation.note()
        self._registers.insert(register)
        return True

    def _store(self, key: bytes, register: Register, entry: Entry) -> Verdict:
        before = register.latest
        if entry[0] & ENTRY_CRDT:
            self._registers.loads.add_join(len(entry) + len(before.overlay or before.committed.body))
        verdict = register.store(entry)
        if verdict is _DONE:
            self._registers.notify(key, before, register.latest)
        return verdict

    def is_old(self, key: bytes, entry: Entry) -> bool:
        """Return whether an eventual write is older than gc_grace, the time for which tombstones are kept (R37).

        Such a write is unsafe to store, because a later delete of the key may already have been purged.
        """
        return self._clock.wall_ms() - timestamp_to_ms(entry_timestamp(entry)) > self._view.grace_ms(key)

    def _is_stale(self, key: bytes, register: Register, version: Version, now_ms: int) -> bool:
        age_ms = now_ms - timestamp_to_ms(version_timestamp(version))
        return is_stale(register.latest, version, age_ms, self._view.grace_ms(key))

    # -- helpers

    def takes(self, link: Link, number: int, epoch: int, *, frees_space: bool = False) -> bool:
        """Return whether a write request can be served now. If it cannot, send the rejection.

        A write is rejected if its epoch differs from this node's, or if the disk is full or too slow. With
        `frees_space`, the write may use the disk space that is otherwise kept in reserve.
        """
        has_room = self.disk.may_free if frees_space else not self.disk.is_write_stalled
        is_taken = has_room and epoch == self._view.epoch
        if not is_taken:
            mark("write-refused")
            self.refuse(link, number, epoch)
        return is_taken

    def takes_entries(self, link: Link, number: int, epoch: int, keys: list[bytes], entries: list[bytes]) -> bool:
        """Return whether a request with the eventual writes `entries` can be served now. If not, send a rejection.

        The request is rejected if `epoch` is another ring's, or if the disk is full or too slow. As an exception, a
        full disk accepts a request that only deletes, if this node stores at least one of its keys.
        """
        if epoch != self._view.epoch and self._takes_from_adjacent_ring(number, epoch, keys):
            mark("entry-from-adjacent-ring")
            epoch = self._view.epoch
        frees_space = (
            self.disk.is_write_stalled
            and all(body_is_absent(entry, ENTRY_BODY_AT) for entry in entries)
            and any(self._may_delete(key, b"") for key in keys)
        )
        return self.takes(link, number, epoch, frees_space=frees_space)

    def _takes_from_adjacent_ring(self, number: int, epoch: int, keys: list[bytes]) -> bool:
        """Return whether this replica stores eventual writes of the ring just before or after its own (R40).

        As a hint, a write would arrive so late that another client's strong write could hide it. Only a write that
        needs no reply (the number 0) is no vote, and so is safe in any direction.
        """
        view = self._view
        membership = view.membership
        if epoch == view.epoch + 1:  # the ring after a fence may give the store another type (R121)
            is_adjacent = number == 0 and not membership.stores.fenced
        else:  # a quorum of a joint ring includes a quorum of the ring that ends it
            is_adjacent = epoch == view.epoch - 1 and (view.ends_change or (number == 0 and membership.is_joint))
        if not (is_adjacent and view.is_active):
            return False
        return all(view.is_row_key(key) and view.of_key(key).members & view.local_bit != 0 for key in keys)

    def takes_records(self, link: Link, number: int, epoch: int, records: list[list[bytes]]) -> bool:
        """Return whether a batch of anti-entropy or streaming can be stored now. If not, send a rejection (R187)."""
        view = self._view
        uses_reserve = False
        if self.disk.is_write_stalled and view.membership.is_joint and epoch == view.epoch:
            size_bytes = sum([len(field) for record in records if not self._needs_no_space(record) for field in record])
            uses_reserve = self.disk.admit_streamed(epoch, link.index, len(view.others), size_bytes)
        return self.takes(link, number, epoch, frees_space=uses_reserve)

    def _needs_no_space(self, record: list[bytes]) -> bool:
        """Return whether a key's state from another replica only deletes a stored key, or has nothing new."""
        key, ballot, _, _, entry = record
        return self._is_delete(record) or holds(self._registers.get(key).latest, ballot, Entry(entry))

    def _may_delete(self, key: bytes, body: bytes) -> bool:
        return self.disk.may_delete(self._registers.get(key).latest, body)

    def _is_delete(self, record: list[bytes]) -> bool:
        """Return whether `record` only deletes a key that this node stores, and the disk has room for deletes.

        `record` is a key's state that another replica has sent.
        """
        key, _, body, _, entry = record
        return body_is_absent(entry, ENTRY_BODY_AT) and self._may_delete(key, body)

    def reply_when_durable(
        self, register: CachedRegister, link: Link, reply: Reply, *, is_changed: bool = False
    ) -> None:
        """Send `reply` once the register's state is durable: immediately, or after the next group commit.

        `is_changed` means that the caller has modified the register and has not written it yet.
        """
        # An unchanged state is no proof of durability while its row is still being written (R6).
        if is_changed or register.pins:
            self._put(register, link, reply)
        elif reply.number:
            link.send(reply)

    def refuse(self, link: Link, number: int, epoch: int) -> None:
        """Reject a request because `epoch` is not this node's membership epoch, or the disk is full or too slow.

        The rejection guarantees to the sender that the request had no effect and will have none later.
        """
        if epoch != self._view.epoch:
            reason = (codes.STALE_EPOCH, f"epoch mismatch: this node is at {self._view.epoch}, the request at {epoch}")
        else:
            reason = (codes.OVERLOADED, self.disk.reason())
        link.send(m.Refused(number, *reason))

    def _put(self, register: CachedRegister, link: Link, reply: Reply) -> None:
        """Write the register's row, and send `reply` once it is durable."""
        self._write(register, _DurableReply(register, register.latest, link, reply))

    def put_for_batch(self, register: CachedRegister, acks: BatchAcks, ack: bytes) -> None:
        """Write a key's state to disk for the current request of a batch, and add `ack` to the batch's reply.

        The reply is sent once the write is durable.
        """
        acks.ack(ack)
        acks.await_row(register)
        self._write(register, acks)

    def _write(self, register: CachedRegister, callback: Callable[[], None], is_promise: bool = False) -> None:
        """Write a key's state to disk, and call `callback` when that is done.

        If the change is only a promise or a delete, and the key has a large value, only the change is written (R95).
        """
        key = register.key
        if not self._generation.is_noted:
            self._generation.note()
        unsynced = self._view.unsynced
        is_synced = len(unsynced) == 0 or store_of(key) not in unsynced
        may_be_delta = register.size_bytes >= LARGE_ROW_BYTES and (is_promise or _is_being_deleted(register.latest))
        if may_be_delta and self._registers.put_delta(register, is_synced, callback):
            return
        self._registers.on_put(register)
        if register.latest is EMPTY_KEY_STATE:  # the key was purged, and an empty row would never be removed
            self._groups.remove(key, sync=is_synced, callback=callback)
        else:
            self._groups.put(key, register.latest, sync=is_synced, callback=callback)


def _split(records: list[list[bytes]]) -> list[list[bytes]]:
    """Return the committed record and the eventual write of each repair record, as separate repair records."""
    committed: list[list[bytes]] = []
    eventual: list[list[bytes]] = []
    for key, ballot, body, dedup_table, entry in records:
        if ballot:
            committed.append([key, ballot, body, dedup_table, NO_ENTRY])
        if entry:
            eventual.append([key, NO_BALLOT, b"", b"", entry])
    return committed + eventual


def _is_redundant_crdt_state(state: KeyState, entry: Entry) -> bool:
    """Return whether `entry` is a CRDT state that adds nothing to the replica's, so that it cannot revive a key."""
    return entry[0] & ENTRY_CRDT != 0 and holds(state, NO_BALLOT, entry)


def _relay_targets(link: Link, placement: Placement | None) -> int:
    """Return the bitmask of the replicas to which a hinted write from `link` must be passed on (R43).

    A sender that is not a replica may reach only some of them, and takes no part in the key's anti-entropy.
    """
    if placement is None or (link.index >= 0 and placement.members >> link.index & 1):
        return 0
    return placement.members


def _awaits_purge(link: Link, placement: Placement, register: Register, entry: Entry) -> bool:
    """Return whether a hinted write from a node that is no replica must wait until the key's purge has ended (R38)."""
    is_from_replica = link.index >= 0 and placement.voters.members >> link.index & 1 == 1
    return not is_from_replica and may_be_hidden(register.latest, entry_version(entry))


def _is_being_deleted(state: KeyState) -> bool:
    """Return whether a key has an uncommitted delete, either as an accepted Paxos proposal or as an eventual write."""
    if state.accepted_ballot and body_is_absent(state.accepted.body):
        return True
    return bool(state.overlay) and body_is_absent(state.overlay, ENTRY_BODY_AT)


def _send(link: Link, reply: Message) -> None:
    link.send(reply)


def make_repair_record(key: bytes, key_state: KeyState) -> list[bytes]:
    """Encode a key's state for repairing another replica, as the list of fields in `messages.RECORD_FIELDS`.

    The fields hold the key's committed record and its latest eventual write. They never hold an uncommitted proposal
    (R13), or a tombstone that is ready to be purged (R38).
    """
    if key_state.settled or not key_state.committed_ballot:
        return [key, NO_BALLOT, b"", b"", key_state.overlay]
    return [
        key,
        key_state.committed_ballot,
        key_state.committed.body,
        key_state.committed.dedup_table,
        key_state.overlay,
    ]
