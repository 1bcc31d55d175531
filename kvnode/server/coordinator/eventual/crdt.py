"""Eventual operations on CRDTs. Any replica can apply one, even when isolated, and no operation is lost (R88).

The coordinator applies the operation to its own replica, and then sends the resulting state to the others. An
operation for a majority first reads that majority, so that it follows every earlier strong or majority write (R220).
`core.model.crdt` implements the operations; strong CRDT operations go through `strong.rounds`.

Neither the client nor the node retries an operation, because it would be applied twice. A caller that needs a definite
outcome uses a strong operation.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvclient.wire import codes
from kvclient.wire.crdt import TAG_SIBLINGS, decode
from kvclient.wire.values import body_content, body_expires_ms, body_is_absent, body_version
from kvnode.core.marks import mark
from kvnode.core.model.crdt import (
    STEP_BYTES_MAX,
    CrdtOp,
    LimitExceeded,
    Origin,
    apply_op,
    is_crdt,
    join,
    make_overlay_entry,
    work_bytes,
)
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.hlc import HybridClock
from kvnode.core.model.record import KeyState, entry_body, entry_version
from kvnode.core.model.version import version_timestamp
from kvnode.core.paxos.register import visible_body
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import NEXT_REPLY, Inbox, Rpc, RpcTable, Steps
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual.conversion import Conversion
from kvnode.server.coordinator.eventual.read_fanout import EventualRead, ReadFanout
from kvnode.server.coordinator.eventual.replication import Batch, PendingWrite, Replication
from kvnode.server.coordinator.eventual.turns import Turns
from kvnode.server.coordinator.replies import error_text
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import guarded_rpc, is_from_other_ring
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.disk_space import DiskSpace
from kvnode.server.replica.load_meter import LoadMeter
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime


class _CrdtWrite(PendingWrite):
    """An eventual write that replicates the state of a CRDT after an operation.

    The reply gives the client the new value. The client must not retry, because the operation could apply twice.
    """

    __slots__ = ()

    def reply_applied(self) -> None:
        self.request.reply(m.ItemReply(self.request.number, entry_body(self.entry), {}))

    def reply_unknown(self) -> None:
        self.request.reply_unknown(codes.NOT_RETRYABLE)


class CrdtWrites:
    """Coordinates eventual operations on CRDTs (counters, sets and siblings)."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        disk: DiskSpace,
        hlc: HybridClock,
        since: int,
        strong: Strong,
        conversion: Conversion,
        recovery: Recovery,
        fanout: ReadFanout,
        replication: Replication,
        runtime: Runtime,
    ) -> None:
        """Create the coordinator for eventual CRDT operations.

        `since` identifies this node's first start after its last unclean shutdown, and combines the node id and the
        start count. The local replica still has every operation that the node has issued since that start (R85).
        """
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._disk = disk
        self._hlc = hlc
        self._since = since
        self._strong = strong
        self._conversion = conversion
        self._turns = Turns(rpcs, registers, strong)
        self._recovery = recovery
        self._fanout = fanout
        self._replication = replication
        self._clock = runtime.clock
        self._work = LoadMeter(STEP_BYTES_MAX, self._after_other_work)
        """Once it is full, operations wait for a later event-loop iteration, so that other work can run (R221)."""
        self.bytes_max = 0
        """Size of the largest CRDT state produced here, including its causal metadata."""
        self.siblings_max = 0

    @property
    def is_stuck(self) -> bool:
        """Whether the local replica rejects operations because a disk sync has been hanging for too long."""
        return self._peers.health.sync_overdue and self._disk.is_write_stalled

    def merge(
        self, request: Request, key: bytes, placement: Placement, w: int, deadline_s: float, crdt_op: CrdtOp
    ) -> None:
        """Apply `crdt_op` locally, and reply with the new item once `w` replicas have it (R29)."""
        write = _CrdtWrite(request, key, placement, deadline_s, w)
        # Once the operation is applied here, a failure has an unknown outcome, and the client cannot retry it.
        if not placement.voters.includes_at_least(self._peers.up, w):
            request.fail_no_quorum(self._peers, placement, w, is_write=True)
        elif w > 1 and placement.voters.is_majority(w):
            # A removal affects only what it has seen. An add must know whether the key exists, and when it expires.
            read = EventualRead(request, key, placement, w, w, deadline_s)
            read.on_body = partial(self._begin, write, crdt_op)
            self._fanout.begin(read)
        else:
            self._begin(write, crdt_op, b"")

    def _begin(self, write: _CrdtWrite, crdt_op: CrdtOp, majority_state: bytes) -> None:
        rpc = guarded_rpc(self._rpcs, write.request, write.placement)
        rpc.run(self._merge(rpc, write, crdt_op, majority_state if is_crdt(majority_state) else b""))

    def _merge(self, rpc: Rpc, write: _CrdtWrite, crdt_op: CrdtOp, majority_state: bytes) -> Steps:
        """Wait until `crdt_op` can be applied, and apply it. `majority_state` is the state of a majority, or empty."""
        request = write.request
        key = write.key
        deadline_s = write.deadline_s
        # Without these waits, a removal could miss elements that this node served before a restart (R65), or that a
        # committed transaction added.
        if self._registers.get(key).needs_recovery:
            mark("merge-waits-for-recovery")
            yield from self._recovery.until_learned(rpc, key, deadline_s)
        elif crdt_op.action == m.ADD and _is_existence_undecided(self._registers.get(key).latest):
            # A strong put or delete is acknowledged before its commit arrives, and decides whose TTL applies (R86).
            yield from self._recovery.until_learned(rpc, key, deadline_s)
        # A strong put writes the old elements again, so a removal that overlapped it would remove none of them (R224).
        if self._conversion.refuses(write, self._registers.get(key).latest):
            return
        if has_write_intent(self._registers.get(key).latest):
            yield from self._strong.until_free(rpc, key, deadline_s)
        # A removal that could not be refused waits for that put instead (R245).
        has_turn = crdt_op.action != m.ADD and write.takes_turn
        if has_turn:
            yield from self._turns.take(rpc, write)
        # An operation on an expired value would expire with it. Only a Paxos round ends that value on all replicas.
        if self._has_expired(key, majority_state):
            mark("merge-finds-expired-value")
            left_s = deadline_s - self._clock.monotonic_s()
            result = yield from self._strong.read(rpc, key, write.placement, max(0, int(left_s * 1000)))
            # The read misses an expired value that is not durable yet.
            if result.code or self._has_expired(key, majority_state):
                mark("merge-cannot-expire-value")
                request.fail(result.code or codes.OVERLOADED, error_text(result, is_write=True) if result.code else "")
                return
        if self._work.is_full:  # a burst of large operations would otherwise block the event loop (R221)
            room: Inbox[bool] = Inbox(rpc)
            self._work.when_free(partial(room.put, True))
            yield from room.get()
            if self._clock.monotonic_s() > deadline_s:
                request.fail(codes.DEADLINE_EXCEEDED)
                return
        if has_turn:
            self._turns.end(write)  # `_apply` stores the result before it first waits
        if not self._conversion.refuses(write, self._registers.get(key).latest):  # again, after the waits
            yield from self._apply(rpc, write, crdt_op, majority_state)

    def _apply(self, rpc: Rpc, write: _CrdtWrite, crdt_op: CrdtOp, majority_state: bytes) -> Steps:
        """Apply `crdt_op` to the join of the local state and `majority_state`, and replicate the result."""
        request = write.request
        key = write.key
        # No other operation may run between this read and the write below, or both would get the same operation number.
        # For the same reason, start from the latest state, even if it is not durable yet.
        register = self._registers.get(key)
        before = join(visible_body(register.latest), majority_state)
        self._work.add(work_bytes(before, crdt_op))
        timestamp = self._hlc.issue(self._clock.wall_ms(), version_timestamp(body_version(before)))
        try:
            body = apply_op(before, crdt_op, Origin(self._hlc.writer, self._since, timestamp))
        except LimitExceeded:  # show only the durable state, because a crash could undo the rest
            request.reply(m.Conflict(request.number, join(visible_body(register.durable), majority_state)))
            return
        # Any value but the committed one is replicated even if unchanged: it may not be durable, or only on one node.
        if body == register.latest.committed.body and not register.latest.overlay:
            request.reply(m.ItemReply(request.number, visible_body(register.durable), {}))
            return
        self._measure(body_content(body), crdt_op)
        write.entry = make_overlay_entry(body)
        batch = Batch(write, self._peers.view.local_bit, may_be_kept=True)
        self._replication.store_locally(rpc, batch)
        # If only other replicas stored the operation, this node would give its number to the next one too.
        if entry_version(register.latest.overlay) != body_version(body):
            mark("merge-refused-locally")
            _, refusal = yield NEXT_REPLY
            if isinstance(refusal, m.Refused) and refusal.code == m.STALE_WRITE:
                mark("merge-restarts-with-stale-state")
                # `majority_state` is old and unchanged, and may have been purged since the read (R220).
                request.restart()
                return
            # A node that does not vote in the new ring yet may need long to clear its old rows, so do not wait (R42).
            request.fail(codes.QUORUM_UNREACHABLE if is_from_other_ring(refusal) else codes.OVERLOADED)
            return
        request.may_have_effect = True
        yield from self._replication.complete(rpc, batch)  # joining the same state twice changes nothing

    def _after_other_work(self, resume: Callable[[], None]) -> None:
        loads = self._registers.loads
        # Alternate with the peers' links, or this node would send states faster than they are joined.
        if loads.is_full:
            loads.when_free(resume)
        else:
            self._rpcs.pause(resume, 0.0)

    def _measure(self, content: bytes, crdt_op: CrdtOp) -> None:
        self.bytes_max = max(self.bytes_max, len(content))
        if crdt_op.tag == TAG_SIBLINGS:
            self.siblings_max = max(self.siblings_max, len(decode(content).dots))

    def _has_expired(self, key: bytes, majority_state: bytes) -> bool:
        local = visible_body(self._registers.get(key).latest)
        if not (self._is_past_expiry(local) or self._is_past_expiry(majority_state)):  # this usually saves the join
            return False
        body = join(local, majority_state)
        return not body_is_absent(body) and self._is_past_expiry(body)

    def _is_past_expiry(self, body: bytes) -> bool:
        return bool(body) and 0 < body_expires_ms(body) <= self._clock.wall_ms()


def _is_existence_undecided(state: KeyState) -> bool:
    """Return whether an undecided proposal creates or deletes the key."""
    return bool(state.accepted_ballot) and body_is_absent(state.accepted.body) != body_is_absent(visible_body(state))
