"""Eventual reads, from the client's request to the reply (R31).

With R = 1, the local replica replies alone, as it does for session reads (R49) and watches (R80). With R > 1,
`read_fanout` collects the replies, and `core.read_quorum` chooses the result and the replicas to repair. If that result
may lack an acknowledged strong write that the read must include, a strong read supplies the result instead.

A read with R > 1 first tries `optimistic_reads`, which answers it if the replicas agree. Strong reads are in
`strong.reads`.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvclient.wire.values import Version, body_header
from kvnode.core.marks import mark
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.operation import Result, read_operation
from kvnode.core.model.record import KeyState, expiry_ms
from kvnode.core.model.row_key import name_of
from kvnode.core.paxos.quorum_read import local_read_obstacle
from kvnode.core.paxos.register import exposed_body
from kvnode.core.read_quorum import may_miss_strong_write, must_include_strong_writes
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.server.cluster.timings import RECOVERY_S
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.authorization import deny_if_revoked
from kvnode.server.coordinator.eventual.read_fanout import EventualRead, ReadFanout
from kvnode.server.coordinator.eventual.watches import Watches
from kvnode.server.coordinator.read_repair import ReadRepair
from kvnode.server.coordinator.replies import error_text
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import guarded_rpc, may_continue
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_ITEM_REPLY: Final = m.ItemReply


class EventualReads:
    """Chooses who answers an eventual read: the local replica, R replicas, or a strong read."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        read_repair: ReadRepair,
        strong: Strong,
        recovery: Recovery,
        runtime: Runtime,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._event_clock = rpcs.event_clock
        self._registers = registers
        self.fanout = ReadFanout(rpcs, registers, read_repair, self._on_quorum)
        self._strong = strong
        self._recovery = recovery
        self._clock = runtime.clock
        self.watches = Watches(registers, runtime.timers)

    def try_local_read(self, request: Request, key: bytes, seen: Version) -> str:
        """Try to serve a session read from the local replica (R49).

        `seen` is the newest version that the client has seen. Return "" if the read was served. Otherwise return the
        reason why a strong read is needed.
        """
        register = self._registers.get(key)
        key_state = register.durable
        # `seen` protects only what this session has observed. Any other value could be arbitrarily old here.
        is_behind = bool(register.needs_recovery or self._registers.awaited) or self._peers.health.is_stalled
        if is_behind:
            return "it has missed writes and has not caught up yet"
        if not (reason := local_read_obstacle(key_state, seen, self._clock.wall_ms())):
            self._reply(request, key_state.committed.body)
        return reason

    def read(
        self, request: Request, key: bytes, placement: Placement, r: int, client_r: int, deadline_s: float
    ) -> None:
        """Reply with the newest visible version among `r` replicas, and read-repair those that are behind (R31).

        `client_r` is the client's R. Only a stalled disk makes `r` greater (R186).
        """
        if r <= 1:
            self._read_locally(request, key, placement, deadline_s, is_watch=False)
        elif placement.voters.includes_at_least(self._peers.up, r):
            self.fanout.begin(EventualRead(request, key, placement, r, client_r, deadline_s))
        else:
            request.fail_no_quorum(self._peers, placement, r, is_write=False)

    def watch(self, request: Request, key: bytes, placement: Placement, seen: Version, wait_s: float) -> None:
        """Reply like a local `read` once the key has a version newer than `seen`, or after `wait_s` seconds (R80).

        A waiting watch does not count as a request in flight: it uses no resources, and a shutdown does not wait for
        it.
        """
        statistics = request.statistics
        errors = self._rpcs.errors

        def reply() -> None:
            statistics.in_flight += 1
            if deny_if_revoked(request, name_of(key)):
                return
            deadline_s = self._clock.monotonic_s() + RECOVERY_S
            if may_continue(self._peers.view, request, placement):
                errors.run(request, partial(self._read_locally, request, key, placement, deadline_s, is_watch=True))

        statistics.on_long_poll()
        self.watches.add(request, key, seen, wait_s, reply)

    # -- one replica

    def _read_locally(
        self, request: Request, key: bytes, placement: Placement, deadline_s: float, *, is_watch: bool
    ) -> None:
        register = self._registers.get(key)
        # The copy may lack a value that it served before a restart (R65), or that of a committed transaction (R56).
        must_wait = bool(register.needs_recovery) or has_write_intent(register.latest)
        if must_wait or register.durable.accepted_ballot:
            # A proposal may be an acknowledged strong write. A watch can ignore it, because its commit wakes the next.
            must_settle = not is_watch and must_include_strong_writes(placement.voters, 1, placement.store.w)
            if must_wait or must_settle:
                rpc = guarded_rpc(self._rpcs, request, placement)
                rpc.run(
                    self._read_in_doubt(
                        rpc, EventualRead(request, key, placement, r=1, client_r=1, deadline_s=deadline_s), must_settle
                    )
                )
                return
        self._reply_from_local(request, register)

    def _reply_from_local(self, request: Request, register: CachedRegister) -> None:
        self._reply(request, exposed_body(register.durable))

    def _read_in_doubt(self, rpc: Rpc, read: EventualRead, must_settle: bool) -> Steps:
        """Read a local copy that needs recovery, or that has a proposal or an intent."""
        key = read.key
        read.responders = self._peers.view.local_bit
        if self._registers.get(key).needs_recovery:
            mark("local-read-waits-for-recovery")
            yield from self._recovery.until_learned(rpc, key, read.deadline_s)
        # This wait is brief, so a read that must include the transaction uses the strong read below instead.
        if not must_settle and has_write_intent(self._registers.get(key).latest):
            yield from self._strong.until_free(rpc, key, read.deadline_s)
        register = self._registers.get(key)
        durable = register.durable
        if must_settle and may_miss_strong_write([durable], exposed_body(durable), self._event_clock.now_ms()):
            mark("local-read-finds-proposal")
            self._read_strongly(read, 1)
        else:
            self._reply_from_local(read.request, register)

    # -- several replicas

    def _on_quorum(self, read: EventualRead, states: list[KeyState], body: bytes) -> None:
        placement = read.placement
        if not may_miss_strong_write(states, body, self._event_clock.now_ms()):
            self._reply(read.request, body, read)
        elif must_include_strong_writes(placement.voters, read.client_r, placement.store.w):
            mark("eventual-read-finds-proposal")
            # Only eventual writes need more replicas than a strong read's quorum.
            self._read_strongly(read, read.client_r if any(state.overlay for state in states) else 0)
        elif not read.has_awaited_intent and any(has_write_intent(state) for state in states):
            mark("eventual-read-finds-intent")
            # The client may know that the transaction has committed. One wait is the limit, to stay available (R56).
            rpc = guarded_rpc(self._rpcs, read.request, placement)
            rpc.run(self._read_after_intent(rpc, read))
        else:  # with so small an R, the client accepts that the read can miss a strong write
            self._reply(read.request, body, read)

    def _read_after_intent(self, rpc: Rpc, read: EventualRead) -> Steps:
        yield from self._strong.until_free(rpc, read.key, read.deadline_s)
        read.has_awaited_intent = True
        self.fanout.request_states(read)

    # -- results

    def _read_strongly(self, read: EventualRead, r: int) -> None:
        """Answer with a strong read that includes the eventual writes of a read quorum, or of `r` replicas if more."""
        placement = read.placement
        on_result = partial(self._on_result, read)
        min_replies = min(r, len(placement.owners)) if r > placement.voters.read_quorum else 0
        left_ms = max(0, int(1000 * (read.deadline_s - self._clock.monotonic_s())))
        self._strong.execute(
            read.key, placement, read_operation(self._clock.wall_ms(), left_ms, on_result, min_replies)
        )

    def _on_result(self, read: EventualRead, result: Result) -> None:
        if not may_continue(self._peers.view, read.request, read.placement):
            return
        if result.code:
            read.request.fail(result.code, error_text(result, is_write=read.on_body is not None))
        else:
            self._reply(read.request, result.body, read)

    def _reply(self, request: Request, body: bytes, read: EventualRead | None = None) -> None:
        """Send `body` to the client. `read` is None if the local replica has answered alone."""
        if read is not None and read.on_body is not None:
            read.on_body(body)
            return
        if body and 0 < expiry_ms(body) <= self._event_clock.now_ms():
            # The value has expired. Without its version, the reader's next write could be ordered before it.
            body = body_header(body)
        explanation = {}
        if request.is_explained:
            names = self._peers.view.names
            responders = self._peers.view.local_bit if read is None else read.responders
            explanation = {
                "path": request.kind.removesuffix(" get"),
                "answered": [name for index, name in enumerate(names) if responders >> index & 1],
                "repaired": [] if read is None else [names[index] for index in read.repaired],
            }
        request.reply(_ITEM_REPLY(request.number, body, explanation))
