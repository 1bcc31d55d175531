"""Ask a quorum for its versions of a key, before a write to a majority gets its own version (R178).

As in `replication`, writes that arrive together form a batch if they need the same replicas. The batch has one request
and one reply for each replica, and names each key once. A write never joins a batch that has been sent, because the
replies could predate a write that was acknowledged before it began.

`core.version_quorum` counts the replies. Each write counts as a request in flight, and keeps its own deadline.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvclient.wire import codes
from kvnode.core.marks import mark
from kvnode.core.paxos.register import Digest
from kvnode.core.quorum import Voters
from kvnode.core.version_quorum import VersionReplies
from kvnode.server import messages as m
from kvnode.server.cluster.batching import BATCH_BYTES_MAX
from kvnode.server.cluster.rpc import EXPIRED, NEXT_REPLY, NoReply, Rpc, RpcTable, Steps
from kvnode.server.coordinator.eventual.replication import PendingWrite
from kvnode.server.coordinator.ring_change import is_from_other_ring, may_continue
from kvnode.server.replica.register_cache import Registers

_KEYS_MAX: Final[int] = m.BATCH_ITEMS_MAX
_NEXT_TICK: Final = 0.0
"""A deadline that has passed, so that the node's next tick reports each missing reply as EXPIRED."""

OnVersions = Callable[[PendingWrite, list[Digest] | None], None]
"""Continues a write, given the digests that it must exceed beyond the local state, if there are any."""


class _Query:
    """A batch of writes that need the versions of `count` of the same replicas."""

    def __init__(self, first: PendingWrite, count: int, local: int) -> None:
        self.placement = first.placement
        self.count = count
        self.replies = VersionReplies(first.placement.voters, count, local)
        self.writes: list[PendingWrite] = []
        self.keys: dict[bytes, None] = {}
        self.size_bytes = 0
        self.rings_differ = False

    def on_internal_error(self) -> None:
        for write in self.writes:
            write.request.on_internal_error()


class VersionQueries:
    """Passes each submitted write to `on_versions` once its quorum has replied, or else fails it as not applied."""

    def __init__(self, rpcs: RpcTable, registers: Registers, on_versions: OnVersions) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._on_versions = on_versions
        self._sent = 0
        self.forming: dict[tuple[Voters, int], _Query] = {}

    def submit(self, write: PendingWrite, count: int) -> None:
        """Add a write to the next batch. `flush` sends the batch, at the latest in the next event-loop iteration."""
        group = write.placement.voters, count
        query = self.forming.get(group)
        if query is None:
            if not self.forming:
                self._rpcs.pause(self.flush, 0.0)
            query = self.forming[group] = _Query(write, count, self._peers.view.local_bit)
        query.writes.append(write)
        query.keys[write.key] = None
        query.size_bytes += len(write.key)
        if len(query.keys) == _KEYS_MAX or query.size_bytes >= BATCH_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        """Send all batches that are still collecting writes."""
        queries, self.forming = self.forming, {}
        for query in queries.values():
            rpc = self._rpcs.begin(query)
            rpc.run(self._ask(rpc, query))

    def _ask(self, rpc: Rpc, query: _Query) -> Steps:
        placement = query.placement
        replies = query.replies
        for key in query.keys:
            register = self._registers.get(key)
            replies.on_local(key, register.durable, self._registers.digest(register))

        # Nothing is repaired here, so a reply beyond the quorum would be wasted. A joint ring needs two quorums.
        self._sent += 1
        others = self._peers.health_table.order(placement.others, self._sent) if placement.others else ()
        needed = len(others) if placement.voters.joining else query.count - 1
        items = [(key,) for key in query.keys]
        unasked = others[needed:]
        rpc.epoch = placement.epoch
        rpc.send(others[:needed], _NEXT_TICK, m.ReadBatch, items)

        while query.writes and not (replies.won or replies.lost):
            index, reply = yield NEXT_REPLY
            if not self._count(rpc, query, index, reply):
                # One slow or failed replica must not delay the writes while others can complete the quorum.
                for other in unasked:
                    rpc.send_also(other, _NEXT_TICK, m.ReadBatch(rpc.number, rpc.epoch, items))
                unasked = ()

        has_quorum = replies.won
        for write in query.writes:
            try:
                self._finish(query, write, has_quorum)
            except Exception as error:  # failing the whole batch would report submitted writes as not applied
                self._rpcs.errors.take(error, write.request)

    def _count(self, rpc: Rpc, query: _Query, index: int, reply: m.Message | NoReply) -> bool:
        """Count what node `index` has replied, and return whether that was its digests."""
        if reply is EXPIRED:
            rpc.keep_waiting(index, _NEXT_TICK)  # only the writes' own deadlines end the wait
            query.writes = [write for write in query.writes if self._may_wait(write)]
            return False
        if isinstance(reply, m.BatchReply):
            try:
                query.replies.on_digests(index, reply.acks)
                return True
            except ValueError as error:
                rpc.protocol_error = m.MessageError(str(error))
        query.rings_differ |= is_from_other_ring(reply)
        query.replies.on_failed(index)
        return False

    def _may_wait(self, write: PendingWrite) -> bool:
        if write.deadline_s < self._rpcs.event_clock.now_s():
            write.request.fail(codes.DEADLINE_EXCEEDED)
        return may_continue(self._peers.view, write.request, write.placement)

    def _finish(self, query: _Query, write: PendingWrite, has_quorum: bool) -> None:
        if not may_continue(self._peers.view, write.request, query.placement):
            return  # a quorum of the old ring may have missed a write in the new one
        if has_quorum:
            self._on_versions(write, query.replies.to_exceed.get(write.key))
        elif query.rings_differ:
            write.request.restart()  # the replicas will answer once they agree on the ring
        else:
            mark("version-query-loses-quorum")
            write.request.fail_no_quorum(self._peers, write.placement, query.count, is_write=True)
