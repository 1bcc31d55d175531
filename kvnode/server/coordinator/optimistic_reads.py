"""The usual case of a quorum read or a strong read: the other replicas confirm the local copy (R238).

The coordinator takes its own value, and asks other replicas for *digests*, which have their versions but no value. For
example, with N = 3 and R = 2, it has version 7, and `OptimisticReads.on_digest` receives the first reply:

    version 7        Two replicas agree, so it returns its value. There is nothing to fetch, choose or repair.
    version 6 or 8   It falls back to `read_fanout`, for which `core.read_quorum` picks the value and the read repairs.

A `Get` and each key of a `GetMany` are read in this way, and those that arrive together share messages (R97).

    The read   Asks                                    If a digest differs
    quorum     all replicas, for read repair (R31)     `read_fanout` takes over, with the replies so far.
    strong     a quorum, and the rest if one is late   `FastRead` may still prove the local record current (R20).
                                                       Otherwise the read starts again in the key's queue.

A key of a `GetMany` is *optional*: if it cannot be confirmed, it is omitted, and the client reads it with a `Get`.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire import codes
from kvnode.core.marks import mark
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.operation import read_operation
from kvnode.core.model.record import expiry_ms
from kvnode.core.paxos.quorum_read import Evidence, FastRead
from kvnode.core.paxos.register import (
    Digest,
    digest_greatest,
    digests_agree,
    digests_differ_only_in_floor,
    exposed_body,
)
from kvnode.core.read_quorum import covers
from kvnode.server import messages as m
from kvnode.server.cluster.batching import Item, KeyRpc
from kvnode.server.cluster.rpc import NoReply, RpcTable
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual.read_fanout import LATE_REPLY_S, EventualRead, ReadFanout
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import is_current
from kvnode.server.coordinator.strong.reads import DIGESTS, StrongReads
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers

_ITEM_REPLY: Final = m.ItemReply
_LATE_READS_MAX: Final = 32768
"""With more open reads, an answered one does not wait for late digests. Each key of a `GetMany` is one read."""
_ROW_BYTES_MAX: Final = 4096
"""The largest row for a `Get`. A waiting read holds its value, so larger ones could fill the memory."""


class OptimisticRead(KeyRpc):
    """The local value of a key, which waits until `needed` replicas, including this one, have confirmed it."""

    def __init__(self, reads: OptimisticReads, request: Request, key: bytes, placement: Placement, body: bytes) -> None:
        KeyRpc.__init__(self, placement.epoch)
        self.reads = reads
        self.request = request
        self.key = key
        self.placement = placement
        self.body = body
        self.digest = b""
        """The local replica's digest, with which the replies are compared."""
        self.needed = 0
        self.asked = 0
        self.asked_first = 0
        self.replied = 0
        """Bitmasks of replicas: all that were asked, those asked before a hedge, and those that have confirmed."""
        self.asked_s = 0.0
        self.until_s = 0.0
        self.is_strong = False
        self.is_optional = False
        """Whether the key belongs to a `GetMany`, which omits it instead of falling back."""
        self.is_answered = False
        self.successor: KeyRpc | None = None
        """Receives the remaining replies of a quorum read, once `read_fanout` has taken over."""

    def answer(self) -> None:
        """Pass on the confirmed value."""
        self.request.reply(_ITEM_REPLY(self.request.number, self.body, {}))

    def abandon(self) -> None:
        """End without a value. Unless the read is optional, that happens only at its deadline."""
        self.request.fail(codes.DEADLINE_EXCEEDED)

    def on_ack(self, index: int, ack: bytes) -> None:
        """Receive a digest."""
        if self.successor is None:
            self.reads.on_digest(self, index, ack)
        else:
            self.successor.on_ack(index, ack)

    def on_reply(self, index: int, reply: m.Message | NoReply) -> None:
        """Receive the reason why a digest has not arrived."""
        if self.successor is None:
            self.reads.on_failure(self, index, reply)
        else:
            self.successor.on_reply(index, reply)

    def on_internal_error(self) -> None:
        """Fail the request. The read itself ends with its replies or at its deadline."""
        self.request.on_internal_error()


class OptimisticReads:
    """Answers the reads whose replicas agree, and passes on the others."""

    def __init__(
        self, rpcs: RpcTable, registers: Registers, strong: Strong, strong_reads: StrongReads, fanout: ReadFanout
    ) -> None:
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._batcher = rpcs.batcher
        self._event_clock = rpcs.event_clock
        self._registers = registers
        self._strong = strong
        self._strong_reads = strong_reads
        self._fanout = fanout
        self._open: dict[OptimisticRead, None] = {}

    # -- requests

    def try_get(
        self, request: Request, key: bytes, placement: Placement, is_strong: bool, r: int, timeout_ms: int
    ) -> bool:
        """Begin a `Get`, or return False if it needs the general path."""
        registers = self._registers
        # Only the general path records an explanation, avoids a stalled disk (R186) and paces large loads (R192).
        may_be_large = registers.has_large_rows and registers.peek(key) is None
        if request.is_explained or self._peers.health.is_stalled or may_be_large:
            return False
        # A lone strong read would save little, and would lose a round trip if this replica is behind.
        # One that follows a write in the key's queue must see that write (R14).
        if is_strong and (request.link.requests == 1 or self._strong.may_have_writes(key)):
            return False
        register = registers.get(key)
        body = self.local_body(register) if register.size_bytes <= _ROW_BYTES_MAX else None
        if body is None:
            return False
        if is_strong and self._strong.contention.clients:  # the key's queue would give this advice (R127)
            self._strong.contention.advise(request.link, key)
        read = OptimisticRead(self, request, key, placement, body)
        return self.try_begin(read, register, is_strong, r, request.started_s + timeout_ms / 1000)

    def local_body(self, register: CachedRegister) -> bytes | None:
        """Return the local value, unless a read must first recover it, await a transaction, or handle its expiry."""
        state = register.durable
        is_locked = has_write_intent(state) or (state is not register.latest and has_write_intent(register.latest))
        if register.needs_recovery or is_locked:
            return None
        body = exposed_body(state)
        return None if 0 < expiry_ms(body) <= self._event_clock.now_ms() else body

    def try_begin(
        self, read: OptimisticRead, register: CachedRegister, is_strong: bool, r: int, until_s: float
    ) -> bool:
        """Ask for digests, or return False if equal digests could not answer the read."""
        state = register.durable
        placement = read.placement
        voters = placement.voters
        needed = max(r, voters.read_quorum) if is_strong else r
        # A proposal may be an acknowledged write, and a strong read may return an eventual write only after a round.
        is_undecided = bool(state.accepted_ballot) or (is_strong and bool(state.overlay))
        if is_undecided or voters.joining or not voters.includes_at_least(self._peers.up, needed):
            return False
        read.is_strong = is_strong
        read.needed = needed
        read.until_s = until_s
        read.digest = self._registers.digest(register)
        read.replied = self._view.local_bit
        self._open[read] = None
        if is_strong and needed > 1:
            self._ask(read, self._strong_reads.fastest_first(placement), needed - 1)
            read.asked_first = read.asked
            read.asked_s = self._event_clock.now_s()
            self._strong_reads.watch(read, read.asked_s)
        elif not is_strong:  # only a quorum read asks more replicas than it needs, in order to repair them
            self._ask(read, placement.others, len(placement.others))
        if not read.pending:  # this replica alone is the quorum, so no reply would end the read
            self._advance(read)
        return True

    def _ask(self, read: OptimisticRead, replicas: tuple[int, ...], count: int) -> None:
        """Ask the first `count` of `replicas` that are connected and have not been asked."""
        item: Item = (read.key,)
        for index in replicas:
            if count and (self._peers.up & ~read.asked) >> index & 1:
                self._batcher.add(read, index, DIGESTS, item, len(read.key))
                read.asked |= 1 << index
                count -= 1

    # -- replies

    def on_digest(self, read: OptimisticRead, index: int, digest: bytes) -> None:
        """Count a digest that confirms the local value, and otherwise fall back."""
        if read.asked_first >> index & 1:  # only these replicas were asked at `asked_s`, so only they can be timed
            self._strong_reads.note_reply(index, read.asked_s)
        try:
            is_confirming = self._confirms(read, index, digest)
        except ValueError as error:
            self._batcher.protocol_error = m.MessageError(str(error))
            is_confirming = False
        if is_confirming:
            read.replied |= 1 << index
            self._advance(read)
        elif self._fall_back(read, index):
            read.on_ack(index, digest)

    def _confirms(self, read: OptimisticRead, index: int, digest: bytes) -> bool:
        """Return whether the read stays optimistic. Raises ValueError if `digest` is malformed."""
        placement = read.placement
        if not is_current(self._view, placement):  # the general paths know what a new ring means for the read
            return False
        if digest == read.digest:
            return True
        if read.is_strong:
            return self._proves_current(read, index, digest)
        if digests_differ_only_in_floor(read.digest, digest):  # another key of the partition has been purged
            return True
        # One lagging replica must not make the client repeat a whole `GetMany` key by key.
        if read.is_optional and covers(read.digest, digest, not placement.is_crdt):
            self._answer_if_quorum(read, read.replied | 1 << index)
        return False  # even an answered read has a replica to repair

    def _proves_current(self, read: OptimisticRead, index: int, digest: bytes) -> bool:
        """Return whether a replica with another digest only lacks the local record or its commit, and send it that."""
        placement = read.placement
        if digest and digests_agree(read.digest, digest):  # the usual case just after a write
            self._strong_reads.commits.remind(read.key, digest_greatest(digest), placement)
            return True
        # Two digests prove nothing if more are needed, so such a read falls back.
        proof = FastRead(placement.quorums, needed=read.needed)
        proof.on_digest(self._view.local, read.digest)
        is_proved = proof.on_digest(index, digest) is Evidence.PROVED
        if not is_proved or proof.ballot != Digest(read.digest).committed_ballot:
            return False
        self._strong_reads.repair(read.key, placement, proof)
        return True

    def on_failure(self, read: OptimisticRead, index: int, reply: m.Message | NoReply) -> None:
        """Turn to all other replicas, because one is slow or has failed. If too few remain, fall back."""
        placement = read.placement
        if reply is NoReply.SLOW:
            self._strong_reads.note_late(placement, read.pending, self._event_clock.now_s())
        self._strong_reads.forget(read)
        self._ask(read, placement.others, len(placement.others))
        if placement.voters.includes_at_least(read.replied | read.pending, read.needed):
            self._advance(read)
        elif self._fall_back(read, index):
            read.on_reply(index, reply)

    def _advance(self, read: OptimisticRead) -> None:
        self._answer_if_quorum(read, read.replied)
        has_room = len(self._open) <= _LATE_READS_MAX
        # Without this wait, quorum reads would never repair the replica that always replies last.
        awaits_the_rest = not read.is_strong and has_room and self._fanout.may_await(read.pending)
        if read.is_answered and not awaits_the_rest:
            self._end(read)

    def _answer_if_quorum(self, read: OptimisticRead, replicas: int) -> None:
        if not read.is_answered and read.placement.voters.includes_at_least(replicas, read.needed):
            read.answer()
            read.is_answered = True
            read.body = b""
            read.until_s = self._event_clock.now_s() + LATE_REPLY_S

    # -- endings

    def _fall_back(self, read: OptimisticRead, index: int) -> bool:
        """Leave the read to its general path, and return whether that needs the reply of node `index`."""
        mark("optimistic-read-falls-back")
        if read.is_optional and not read.is_answered:
            self._end(read)
            read.abandon()
        elif read.is_strong:
            self._end(read)
            left_ms = int(1000 * (read.until_s - self._event_clock.now_s()))
            min_replies = read.needed if read.needed > read.placement.voters.read_quorum else 0
            operation = read_operation(self._event_clock.now_ms(), left_ms, read.request.reply_result, min_replies)
            self._strong.execute(read.key, read.placement, operation)
        else:
            del self._open[read]
            general = EventualRead(read.request, read.key, read.placement, read.needed, read.needed, read.until_s)
            read.successor = self._fanout.take_over(general, read, read.digest, read.replied, index, read.is_answered)
        return read.successor is not None

    def _end(self, read: OptimisticRead) -> None:
        del self._open[read]
        read.end()
        if read.is_strong:
            self._strong_reads.forget(read)

    def tick(self, now_s: float) -> None:
        """End the reads whose time is up."""
        for read in [late for late in self._open if late.until_s < now_s]:
            self._end(read)
            if not read.is_answered:
                read.abandon()
