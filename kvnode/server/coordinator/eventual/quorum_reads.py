"""Eventual reads: Dynamo's R quorum, followed by read repair (R31).

With R = 1, the local replica replies alone, as it does for session reads (R49) and watches (R80). With R > 1, the
coordinator first compares digests (`digest_reads`). If they differ, it fetches the states of R replicas, returns the
greatest version, and has `read_repair` send it to those that returned less. If a state shows a proposal or an
intent that may be an acknowledged write, and R overlaps every accept quorum, a strong read supplies the result instead.

Strong reads are in `strong.reads`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, reduce
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import (
    NO_BALLOT,
    Version,
    body_header,
    body_is_absent,
    body_version,
)
from kvnode.core.model.crdt import is_crdt, join, make_overlay_entry
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.operation import Result, read_operation
from kvnode.core.model.record import NO_RECORD, expiry_ms
from kvnode.core.model.version import version_is_absent
from kvnode.core.paxos.proposer import ReplicaState
from kvnode.core.paxos.quorum_read import local_read_obstacle
from kvnode.core.paxos.register import exposed_body
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import EXPIRED, MOVED_S, NEXT_REPLY, Rpc, RpcTable, Steps, sleep
from kvnode.server.cluster.timings import RECOVERY_S
from kvnode.server.cluster.validation import parse_promise, to_key_state
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual.digest_reads import DigestRead
from kvnode.server.coordinator.eventual.watches import Watches
from kvnode.server.coordinator.read_repair import ReadRepair
from kvnode.server.coordinator.request import Request, error_text
from kvnode.server.coordinator.strong.reads import DIGESTS
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.metrics import Statistics
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes
from kvnode.server.runtime import Runtime

_ITEM_REPLY: Final = m.ItemReply
_STATES_BYTES_MAX: Final = 64 << 20
"""Limit on the total size of the replies that quorum reads hold in memory while they wait for more replies."""


class QuorumReads:
    """Coordinates eventual reads."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        read_repair: ReadRepair,
        strong: Strong,
        recovery: Recovery,
        statistics: Statistics,
        runtime: Runtime,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._batcher = rpcs.batcher
        self._local_only = (self._peers.view.local,)
        self._registers = registers
        self._read_repair = read_repair
        self._strong = strong
        self._recovery = recovery
        self._statistics = statistics
        self._clock = runtime.clock
        self.watches = Watches(registers, runtime.timers)
        self._states_bytes = 0
        self._digest_reads: dict[DigestRead, None] = {}

    def try_local_read(self, request: Request, key: bytes, seen: Version) -> str:
        """Try to serve a session read from the local replica (R49).

        `seen` is the newest version that the client has seen. Return "" if the read was served. Otherwise return the
        reason why a strong read is needed.
        """
        key_state = self._registers.get(key).durable
        if self._registers.awaited or self._peers.health.is_stalled:
            return "it has missed writes and has not caught up yet"
        if not (reason := local_read_obstacle(key_state, seen, self._clock.wall_ms())):
            self._reply(request, key_state.committed.body, self._local_only, ())
        return reason

    def read(self, request: Request, key: bytes, placement: Placement, r: int, asked: int, deadline_s: float) -> None:
        """Reply with the newest visible version among `r` replicas, and read-repair those that are behind (R31).

        `asked` is the client's R. Only a stalled disk makes `r` greater (R186).
        """
        if r <= 1:
            register = self._registers.get(key)
            if register.needs_recovery or has_write_intent(register.latest):
                rpc = self._rpcs.begin(request)
                rpc.run(self._read_when_recovered(rpc, request, key, deadline_s))
            else:
                self._reply_from_local(request, key)
        elif not placement.voters.includes_at_least(self._peers.up, r):
            request.fail_no_quorum(self._peers, placement, r, is_write=False)
        else:
            self._compare_digests(request, key, placement, r, asked, deadline_s)

    def _compare_digests(
        self, request: Request, key: bytes, placement: Placement, r: int, asked: int, deadline_s: float
    ) -> None:
        """Start an eventual read by comparing the other replicas' digests with the local one.

        Matching digests do not always prove that the local value is current, for example if the key has an undecided
        proposal. In such a case, read the replicas' full states instead.
        """
        register, view = self._registers.get(key), self._peers.view
        key_state = register.durable
        is_unsettled = bool(register.needs_recovery or key_state.accepted_ballot) or has_write_intent(key_state)
        if is_unsettled or placement.epoch != view.epoch or not placement.others:
            self._read_states(request, key, placement, r, asked, deadline_s)
            return
        digest = self._registers.digest(register)
        read = DigestRead(request, key, placement, r, asked, deadline_s, digest, view.local, self._on_digests)
        self._digest_reads[read] = None
        self._batcher.send(read, placement.others, DIGESTS, (key,), len(key))

    def _on_digests(self, read: DigestRead, is_agreed: bool) -> None:
        del self._digest_reads[read]
        register = self._registers.get(read.key)
        if is_agreed and self._registers.digest(register) == read.digest:
            responders = tuple([index for index in read.placement.owners if read.agreeing >> index & 1])
            self._reply(read.request, exposed_body(register.durable), responders, ())
        else:
            self._read_states(read.request, read.key, read.placement, read.r, read.asked, read.deadline_s)

    def tick(self, now_s: float) -> None:
        """Fail the reads that are still waiting for digests at their deadline."""
        for read in [late for late in self._digest_reads if late.deadline_s < now_s]:
            del self._digest_reads[read]
            read.end()
            read.request.fail(codes.DEADLINE_EXCEEDED)

    def _read_states(
        self, request: Request, key: bytes, placement: Placement, r: int, asked: int, deadline_s: float
    ) -> None:
        rpc = self._rpcs.begin(request)
        rpc.epoch = placement.epoch
        rpc.run(self._read(rpc, request, key, placement, r, asked, deadline_s))

    def watch(self, request: Request, key: bytes, placement: Placement, seen: Version, wait_s: float) -> None:
        """Reply like a local `read` once the key has a version newer than `seen`, or after `wait_s` seconds (R80).

        A waiting watch does not count as a request in flight: it uses no resources, and a shutdown does not wait for
        it.
        """
        statistics, errors = self._statistics, self._rpcs.errors

        def reply() -> None:
            statistics.in_flight += 1
            deadline_s = self._clock.monotonic_s() + RECOVERY_S
            errors.run(request, partial(self.read, request, key, placement, 1, 1, deadline_s))

        statistics.in_flight -= 1
        if statistics.on_idle is not None and not statistics.in_flight:
            statistics.on_idle()
        self.watches.add(request, key, seen, wait_s, reply)

    def _read_when_recovered(self, rpc: Rpc, request: Request, key: bytes, deadline_s: float) -> Steps:
        if self._registers.get(key).needs_recovery:
            # mark: local-read-waits-for-recovery
            yield from self._recovery.until_learned(rpc, key, deadline_s)
        if has_write_intent(self._registers.get(key).latest):
            yield from self._strong.until_free(rpc, key, deadline_s)
        if self._peers.view.of_key(key).is_local:
            self._reply_from_local(request, key)
        else:  # the local copy may have been dropped (R43)
            # mark: local-read-at-former-replica
            request.fail(codes.QUORUM_UNREACHABLE)

    def _reply_from_local(self, request: Request, key: bytes) -> None:
        self._reply(request, exposed_body(self._registers.get(key).durable), self._local_only, ())

    def _read(
        self,
        rpc: Rpc,
        request: Request,
        key: bytes,
        placement: Placement,
        r: int,
        asked: int,
        deadline_s: float,
        *,
        has_waited: bool = False,
    ) -> Steps:
        states: dict[int, ReplicaState] = {}
        left, responders, held = placement.members, 0, 0
        has_moved, r = False, self._peers.view.copies(placement, r)
        rpc.send(placement.owners, deadline_s, m.Read, key, m.READ_RECOVERED)
        try:
            while not placement.voters.includes_at_least(responders, r):
                index, reply = yield NEXT_REPLY
                left &= ~(1 << index)
                if isinstance(reply, m.Promise):
                    responders |= 1 << index
                    states[index] = state = parse_promise(reply)
                    size_bytes = held_bytes(to_key_state(state))
                    held += size_bytes
                    self._states_bytes += size_bytes
                has_moved = has_moved or rpc.has_moved(reply)
                is_over = not placement.voters.includes_at_least(responders | left, r)
                if reply is EXPIRED:
                    request.fail(codes.DEADLINE_EXCEEDED)
                elif is_over and has_moved and self._clock.monotonic_s() < deadline_s:
                    # mark: eventual-read-follows-new-ring
                    yield from sleep(MOVED_S)
                    placement, has_moved = rpc.place(key), False
                    r = self._peers.view.copies(placement, r)
                    left, responders, states = placement.members, 0, {}
                    rpc.send(placement.owners, deadline_s, m.Read, key, m.READ_RECOVERED)
                elif is_over:
                    # mark: eventual-read-loses-quorum
                    request.fail_no_quorum(self._peers, placement, r, is_write=False)
                elif self._states_bytes > _STATES_BYTES_MAX and not placement.voters.includes_at_least(responders, r):
                    request.fail(codes.OVERLOADED)
                if not request.is_open:
                    return
        finally:
            self._states_bytes -= held
        asked = self._peers.view.copies(placement, asked)
        is_overlapping = asked > 1 and placement.voters.is_read_quorum(asked)
        if not (is_overlapping or has_waited) and any(has_write_intent(to_key_state(each)) for each in states.values()):
            # mark: eventual-read-finds-intent
            yield from self._strong.until_free(rpc, key, deadline_s)
            yield from self._read(rpc, request, key, rpc.place(key), r, asked, deadline_s, has_waited=True)
            return
        body, repaired = self._reconcile(key, states)
        if is_overlapping and may_miss_strong_write(list(states.values()), body):
            # mark: eventual-read-finds-proposal
            # A strong read of more than a quorum shares no batch, and only eventual writes need the extra replicas.
            count = asked if any(state.overlay for state in states.values()) else 0
            self._read_strongly(key, count, deadline_s, partial(self._on_result, request, tuple(states), repaired))
        else:
            self._reply(request, body, tuple(states), repaired)

    def _read_strongly(self, key: bytes, r: int, deadline_s: float, on_result: Callable[[Result], None]) -> None:
        """Start a strong read that includes the eventual writes of a read quorum, or of `r` replicas if more."""
        placement = self._peers.view.of_key(key)
        min_replies = min(r, len(placement.owners)) if r > placement.voters.read_quorum else 0
        remaining_ms = max(0, int(1000 * (deadline_s - self._clock.monotonic_s())))
        self._strong.execute(
            key, placement, read_operation(self._clock.wall_ms(), remaining_ms, on_result, min_replies)
        )

    def _on_result(
        self, request: Request, responders: tuple[int, ...], repaired: tuple[int, ...], result: Result
    ) -> None:
        if result.code:
            request.fail(result.code, error_text(result, is_write=False))
        else:
            self._reply(request, result.body, responders, repaired)

    def _reconcile(self, key: bytes, states: dict[int, ReplicaState]) -> tuple[bytes, tuple[int, ...]]:
        """Repair the replicas that lack the newest visible value. Return that value and those replicas."""
        bodies = {index: exposed_body(to_key_state(state)) for index, state in states.items()}
        visible = {index: body_version(body) for index, body in bodies.items()}
        newest = max(visible, key=visible.__getitem__)
        if is_crdt(bodies[newest]):
            return self._join(key, bodies)
        behind = [index for index, version in visible.items() if version < visible[newest]]
        repaired = [index for index in behind if self._repair(index, key, states[newest])]
        return bodies[newest], tuple(repaired)

    def _join(self, key: bytes, bodies: dict[int, bytes]) -> tuple[bytes, tuple[int, ...]]:
        """Like `_reconcile`, for the join of the replicas' CRDT states (R87)."""
        body = reduce(join, bodies.values())
        self._statistics.joined += body not in bodies.values()
        repaired = [
            index
            for index, visible in bodies.items()
            if not (visible == body or body_is_absent(body))
            and self._read_repair.repair(index, key, NO_BALLOT, NO_RECORD, make_overlay_entry(body))
        ]
        return body, tuple(repaired)

    def _repair(self, index: int, key: bytes, state: ReplicaState) -> bool:
        """Send replica `index` the committed record and eventual write in `state`.

        Return False if they could not be sent.
        """
        ballot = NO_BALLOT if state.settled else state.committed_ballot
        return self._read_repair.repair(index, key, ballot, state.committed, state.overlay)

    def _reply(self, request: Request, body: bytes, responders: tuple[int, ...], repaired: tuple[int, ...]) -> None:
        if body and 0 < expiry_ms(body) <= self._batcher.now_ms():
            # expired: the key is absent, but the reader still gets its version as a token
            body = body_header(body)
        explanation = {}
        if request.is_explained:
            names = self._peers.view.names
            explanation = {
                "path": request.kind.removesuffix(" get"),
                "answered": [names[index] for index in responders],
                "repaired": [names[index] for index in repaired],
            }
        request.reply(_ITEM_REPLY(request.number, body, explanation))


def may_miss_strong_write(states: list[ReplicaState], body: bytes) -> bool:
    """Return whether `states` hold an unresolved intent, or a proposal that would change the result, `body` (R31)."""
    decided = max([state.committed_ballot for state in states])
    for state in states:
        proposal, is_undecided = state.accepted, state.accepted_ballot > decided
        if (is_undecided or state.committed_ballot == decided) and has_write_intent(to_key_state(state)):
            return True
        if not is_undecided or version_is_absent(proposal.version):
            continue
        # The version of a CRDT does not show which operations it contains (R87).
        if proposal.version > body_version(body) or (is_crdt(proposal.body) and join(body, proposal.body) != body):
            return True
    return False
