"""Sends an eventual read with R > 1 to all replicas, and carries out the decisions of `core.read_quorum` (R31).

A read normally requests digests, and reads that arrive together share one message for each node (R97). It requests all
states instead if the local copy is in doubt, or if too few replicas sent a digest. Most reads begin in
`optimistic_reads`, and come here only if a digest differs.

After its answer, a read waits up to `LATE_REPLY_S` for the remaining replies, to repair their replicas. It omits that
wait if the node has many reads or holds many states.

States can arrive all at once, and each may need a join. A read of a large CRDT therefore fetches them only while those
in flight amount to less than one step of work (R221). Otherwise it waits in order, and then starts again. A read whose
digests agree needs no join, and never waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire import codes
from kvnode.core.marks import mark
from kvnode.core.model.crdt import STEP_BYTES_MAX
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import exposed_body, make_digest
from kvnode.core.read_quorum import Newest, ReadReplies, ReadVerdict, newest
from kvnode.server import messages as m
from kvnode.server.cluster.batching import KeyRpc, RequestKind
from kvnode.server.cluster.rpc import NoReply, RpcTable
from kvnode.server.cluster.validation import parse_promise, to_key_state
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.read_repair import ReadRepair
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import is_from_other_ring, may_continue, may_coordinate
from kvnode.server.coordinator.strong.reads import DIGESTS
from kvnode.server.replica.load_meter import JOINED_BYTES_MIN
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

_STATES: Final = RequestKind(lambda number, epoch, item: m.Read(number, epoch, item[0], m.READ_RECOVERED), None)
_STATES_BYTES_MAX: Final = 64 << 20
"""Limit on the total size of the fetched states. Beyond it, a read that holds one and must wait fails as overloaded."""
_LATE_READS_MAX: Final = 4096
LATE_REPLY_S: Final = 5.0
"""The wait for late replies. It is far below the smallest `gc_grace`, so that a repair cannot revive a purged key."""


class EventualRead:
    """A client's read of one key from `r` replicas."""

    def __init__(
        self, request: Request, key: bytes, placement: Placement, r: int, client_r: int, deadline_s: float
    ) -> None:
        self.request = request
        self.key = key
        self.placement = placement
        self.r = r
        self.client_r = client_r
        """The client's R, which a stalled disk may have raised to `r` (R186)."""
        self.deadline_s = deadline_s
        self.has_awaited_intent = False
        self.has_left_queue = False
        """Whether it has just left the queue of reads that wait to join states, and so may pass them (R221)."""
        self.responders = 0
        """Bitmask of the replicas whose replies formed the quorum."""
        self.repaired: list[int] = []
        self.on_body: Callable[[bytes], None] | None = None
        """Receives the result, even an expired one, instead of the client, if the read is a step of a write (R220)."""


OnQuorum = Callable[[EventualRead, list[KeyState], bytes], None]
"""Receives a read that R replicas have answered, with the states that were read and their result."""


class _Attempt(KeyRpc):
    """One request of a read to all replicas, with the fetches that follow from their replies."""

    def __init__(self, fanout: ReadFanout, read: EventualRead, uses_digests: bool) -> None:
        placement = read.placement
        KeyRpc.__init__(self, placement.epoch)
        self._fanout = fanout
        self.read = read
        self.uses_digests = uses_digests
        """Whether the other replicas send digests. The local state is then looked up when needed, and not fetched."""
        self.replies = ReadReplies(placement.voters, read.r, not placement.is_crdt)
        self.fetched: list[KeyState] = []
        self.fetched_bytes = self.crdt_bytes = 0
        self.until_s = read.deadline_s
        self.has_met_other_ring = False
        self.is_answered = False
        self.sender: KeyRpc | None = None
        """The optimistic read that has requested the digests, and passes them on."""

    def on_ack(self, index: int, ack: bytes) -> None:
        self._fanout.on_digest(self, index, ack)

    def on_reply(self, index: int, reply: m.Message | NoReply) -> None:
        self._fanout.on_reply(self, index, reply)

    def on_internal_error(self) -> None:
        self._fanout.end(self)
        self.read.request.on_internal_error()


class ReadFanout:
    """Collects R replies for each read, or fails its request."""

    def __init__(self, rpcs: RpcTable, registers: Registers, read_repair: ReadRepair, on_quorum: OnQuorum) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._batcher = rpcs.batcher
        self._event_clock = rpcs.event_clock
        self._registers = registers
        self._read_repair = read_repair
        self._on_quorum = on_quorum
        self._attempts: dict[_Attempt, None] = {}
        self._states_bytes = self._crdt_bytes = 0
        self._waiting: deque[EventualRead] = deque()

    # -- requests

    def begin(self, read: EventualRead) -> None:
        """Ask the other replicas for digests, or all replicas for states if the local copy is in doubt."""
        register = self._registers.get(read.key)
        others = read.placement.others
        state = register.durable
        # Only the others' states can show whether a local proposal or intent has been decided.
        is_in_doubt = bool(register.needs_recovery or state.accepted_ballot) or has_write_intent(state)
        if is_in_doubt or not others:  # without other replicas, no digest would arrive to end the read
            self.request_states(read)
        else:
            attempt = _Attempt(self, read, uses_digests=True)
            attempt.replies.on_state(self._view.local, self._registers.digest(register))
            self._send(attempt, others, DIGESTS)

    def take_over(
        self, read: EventualRead, sender: KeyRpc, digest: bytes, equal: int, index: int, is_answered: bool
    ) -> KeyRpc:
        """Continue a read for which `sender` has requested digests. The replicas `equal` have sent the local `digest`.

        The sender must pass the reply of node `index`, and all later ones, to the result.
        """
        attempt = _Attempt(self, read, uses_digests=True)
        attempt.sender = sender
        attempt.is_answered = is_answered
        attempt.replies.on_state(self._view.local, digest)
        for replica in read.placement.others:
            if equal >> replica & 1:
                attempt.replies.on_digest(replica, digest)
            elif replica != index and not sender.pending >> replica & 1:
                attempt.replies.on_failed(replica)
        self._attempts[attempt] = None
        return attempt

    def request_states(self, read: EventualRead) -> None:
        """Ask all replicas, including this one, which first recovers the key if it must (R65)."""
        self._send(_Attempt(self, read, uses_digests=False), read.placement.owners, _STATES)

    def _send(self, attempt: _Attempt, replicas: tuple[int, ...], kind: RequestKind) -> None:
        self._attempts[attempt] = None
        # A read that has waited reserves its memory at once, or all the waiting reads would start together.
        needs_room = not attempt.uses_digests or attempt.read.has_left_queue
        if not needs_room or self._reserve_join(attempt):
            self._batcher.send(attempt, replicas, kind, (attempt.read.key,), len(attempt.read.key))

    def _fetch(self, attempt: _Attempt, *, hedge: bool = False) -> None:
        for index in attempt.replies.take_fetches(hedge=hedge):
            mark("eventual-read-fetches-state")
            self._batcher.add(attempt, index, _STATES, (attempt.read.key,), len(attempt.read.key))

    # -- joins of large CRDTs

    def _reserve_join(self, attempt: _Attempt) -> bool:
        """Return whether `attempt` may fetch states. If not, end it, and queue its read unless that is answered."""
        read = attempt.read
        if attempt.crdt_bytes or not read.placement.is_crdt:  # already reserved, or nothing to join
            return True
        size_bytes = len(exposed_body(self._registers.get(read.key).durable))
        if size_bytes < JOINED_BYTES_MIN:
            return True
        # A new read must not pass the waiting ones, or they could starve.
        is_free = self._crdt_bytes < STEP_BYTES_MAX and not self._waiting
        if read.has_left_queue or is_free:
            attempt.crdt_bytes = size_bytes
            read.has_left_queue = False
            self._crdt_bytes += size_bytes
            return True
        self.end(attempt)
        if not attempt.is_answered:
            self._waiting.append(read)
        return False

    def _begin_waiting(self) -> None:
        while self._waiting and self._crdt_bytes < STEP_BYTES_MAX and not self._rpcs.is_stopped:
            read = self._waiting.popleft()
            if may_continue(self._view, read.request, read.placement):
                read.has_left_queue = True
                self._rpcs.errors.run(read.request, partial(self.begin, read))

    # -- replies

    def on_digest(self, attempt: _Attempt, index: int, digest: bytes) -> None:
        """Count a digest. A malformed one closes its link, and the read continues with the other replicas."""
        try:
            attempt.replies.on_digest(index, digest)
        except ValueError as error:
            self._batcher.protocol_error = m.MessageError(str(error))
            attempt.replies.on_failed(index)
        self._advance(attempt)

    def on_reply(self, attempt: _Attempt, index: int, reply: m.Message | NoReply) -> None:
        """Handle the state of node `index`, or the failure of a request to it."""
        if isinstance(reply, m.Promise):
            state = to_key_state(parse_promise(reply))
            attempt.replies.on_state(index, make_digest(state, reply.floor))
            attempt.fetched.append(state)
            attempt.fetched_bytes += held_bytes(state)
            self._states_bytes += held_bytes(state)
        else:
            attempt.replies.on_failed(index)
            attempt.has_met_other_ring |= is_from_other_ring(reply)
        self._advance(attempt)

    def _advance(self, attempt: _Attempt) -> None:
        replies = attempt.replies
        if not self._may_continue(attempt):
            self.end(attempt)
            return
        if attempt.uses_digests and not replies.agree:
            mark("eventual-digests-differ")
            # A write that another replica has reported may have reached this one meanwhile.
            replies.on_state(self._view.local, self._registers.digest(self._registers.get(attempt.read.key)))
            if not self._reserve_join(attempt):
                return
            self._fetch(attempt)
        if attempt.is_answered:
            self._repair_late(attempt)
        elif (verdict := replies.verdict) is ReadVerdict.ANSWER:
            self._answer(attempt)
        elif verdict is ReadVerdict.FAIL:
            self._give_up(attempt)
        elif attempt.fetched and self._states_bytes > _STATES_BYTES_MAX:
            # While a replica is silent, the waiting reads of large values would fill the memory.
            self.end(attempt)
            attempt.read.request.fail(codes.OVERLOADED)

    def _may_continue(self, attempt: _Attempt) -> bool:
        read = attempt.read
        if attempt.is_answered:  # the request may have gone on as a write, which a restart would apply twice
            return may_coordinate(self._view, read.placement)
        return may_continue(self._view, read.request, read.placement)

    def _answer(self, attempt: _Attempt) -> None:
        read = attempt.read
        replies = attempt.replies
        states = self._states(attempt)
        if replies.agree:
            body = exposed_body(states[0])
        else:
            result = newest(states)
            body = result.body
            read.repaired = self._repair_stale(attempt, result)
            read.request.statistics.joined += all(exposed_body(state) != body for state in states)
        read.responders = replies.counted
        attempt.is_answered = True
        attempt.until_s = self._event_clock.now_s() + LATE_REPLY_S
        self._await_late_replies(attempt)
        self._on_quorum(read, states, body)

    def _repair_late(self, attempt: _Attempt) -> None:
        if not attempt.replies.agree:
            mark("eventual-read-compares-late-reply")
            self._repair_stale(attempt, newest(self._states(attempt)))
        self._await_late_replies(attempt)

    def _repair_stale(self, attempt: _Attempt, result: Newest) -> list[int]:
        """Send `result` to the replicas that lack it, and return those to which it was sent."""
        key = attempt.read.key
        stale = attempt.replies.take_repairs(result)
        if not attempt.read.placement.is_crdt:  # a CRDT's version does not show whose operations a replica lacks
            stale = [at for at in stale if not self._read_repair.is_on_its_way(at, key, result.version)]
        return [at for at in stale if self._read_repair.repair(at, key, result.ballot, result.record, result.overlay)]

    def _await_late_replies(self, attempt: _Attempt) -> None:
        # Answered reads leave half of the step free, so that a slow replica does not delay new ones.
        is_in_the_way = attempt.crdt_bytes > 0 and self._crdt_bytes > STEP_BYTES_MAX // 2
        if is_in_the_way or len(self._attempts) > _LATE_READS_MAX or not self.may_await(attempt.replies.awaited):
            self.end(attempt)

    def may_await(self, replicas: int) -> bool:
        """Return whether an answered read waits for the late replies of the bitmask `replicas`."""
        has_room = self._states_bytes <= _STATES_BYTES_MAX // 2
        return has_room and replicas & self._peers.responsive != 0

    def _states(self, attempt: _Attempt) -> list[KeyState]:
        if attempt.uses_digests:
            return [self._registers.get(attempt.read.key).durable, *attempt.fetched]
        return attempt.fetched

    # -- endings

    def _give_up(self, attempt: _Attempt) -> None:
        """Repeat or fail a read for which too few replicas remain."""
        self.end(attempt)
        read = attempt.read
        if attempt.has_met_other_ring:  # the replicas are there, and will answer once the nodes have the same ring
            read.request.restart()
        elif attempt.uses_digests:
            mark("eventual-digests-too-few")
            self.request_states(read)  # a batch of digests also fails because of another key
        else:
            mark("eventual-read-loses-quorum")
            read.request.fail_no_quorum(self._peers, read.placement, read.r, is_write=read.on_body is not None)

    def end(self, attempt: _Attempt) -> None:
        """Drop further replies to `attempt`, and release its states."""
        if attempt in self._attempts:
            del self._attempts[attempt]
            self._states_bytes -= attempt.fetched_bytes
            self._crdt_bytes -= attempt.crdt_bytes
            attempt.end()
            if attempt.sender is not None:
                attempt.sender.end()
                attempt.sender = None  # break the reference cycle, which would keep the states in memory
            if attempt.crdt_bytes and self._waiting:
                # Starting them here would put their joins into the same loop iteration as this attempt's.
                self._rpcs.pause(self._begin_waiting, 0.0)

    def tick(self, now_s: float) -> None:
        """End the attempts whose time is up, and hedge the fetches of the others."""
        for read in [late for late in self._waiting if late.deadline_s < now_s]:
            read.request.fail(codes.DEADLINE_EXCEEDED)
        self._waiting = deque([each for each in self._waiting if each.request.is_open])
        for attempt in list(self._attempts):
            if attempt.until_s < now_s:
                self.end(attempt)
                if not attempt.is_answered:
                    attempt.read.request.fail(codes.DEADLINE_EXCEEDED)
            elif not (attempt.is_answered or attempt.replies.agree):
                # The one replica that was asked for its state may have gone silent since it sent its digest.
                self._fetch(attempt, hedge=True)
