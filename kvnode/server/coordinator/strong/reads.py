"""Strong reads: compare the digests of a quorum, with hedging, and fall back to Paxos if they prove nothing (R20).

A read first queries the local replica and just enough others for a quorum. It queries the rest only if a reply takes
longer than the observed p95, or if the digests disagree. A node that has caused several hedges is queried last for a
while (`core.health_table`). A dead or slow replica therefore costs an occasional hedge, but does not determine the
latency. Only reads are hedged, because they have no side effects.

Reads that are queued together for a key share one quorum read. A new read never joins a quorum read whose requests were
already sent. Reads that arrive in one network frame query the same replicas, so that their requests share a message
(R97). `core.paxos.quorum_read` evaluates the digests, and `rounds` passes in the replies and acts on the returned
`Found`.

The concurrent reads of a connection first try `optimistic_reads`, which shares the order of replicas and the timer.
"""

from __future__ import annotations

from enum import Enum
from itertools import islice
from typing import Any, Final

from kvclient.wire import codes
from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, body_is_absent
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.core.model.operation import VALUE, Operation, Result
from kvnode.core.model.record import expiry_ms
from kvnode.core.paxos.proposer import ReplicaState
from kvnode.core.paxos.quorum_read import Evidence, FastRead
from kvnode.core.paxos.register import Verdict, digest_greatest, digest_is_committed, digests_agree
from kvnode.server import messages as m
from kvnode.server.cluster.batching import KeyRpc, RequestKind
from kvnode.server.cluster.no_reply import EXPIRED, UNSENT, NoReply
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.validation import parse_promise
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.read_repair import ReadRepair
from kvnode.server.coordinator.ring_change import is_from_other_ring
from kvnode.server.coordinator.strong.commits import Commits
from kvnode.server.coordinator.strong.hedge import Hedge
from kvnode.server.metrics import Statistics
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_SILENT_HEDGES: Final = 8
"""Number of hedged reads that a silent node may cause before it is queried last.

A few hedges are normal, because every read that is slower than the 95th percentile is hedged.
"""
_HEDGES_PER_TICK: Final = 256
_SAMPLE_EVERY: Final = 8


class Step(Enum):
    """The next action of a strong read that has neither a result nor an error yet."""

    WAIT = "wait for another reply"
    AGAIN = "pause, so that a concurrent write can finish, and then query all replicas again"
    ROUND = "fall back to a Paxos round"


WAIT: Final = Step.WAIT
AGAIN: Final = Step.AGAIN
ROUND: Final = Step.ROUND
_SLOW: Final = NoReply.SLOW
_STALLED: Final = NoReply.STALLED
Found = Result | str | Step
"""The outcome of one stage of a strong read: a final `Result`, an error code, or the `Step` to take next."""

DIGESTS: Final = RequestKind(None, m.ReadBatch)
_STATES: Final = RequestKind(lambda number, epoch, item: m.Read(number, epoch, item[0], m.READ_STATE), None)


class Reading:
    """The state of one quorum read of one key."""

    def __init__(self, rpc: KeyRpc, key: bytes, placement: Placement, operations: list[Operation]) -> None:
        self.rpc = rpc
        self.key = key
        self.placement = placement
        self.operations = operations
        self.needed = max(placement.voters.read_quorum, operations[0].min_replies)
        self.started_s = self.hedged_s = 0.0
        self.local_digest = b""
        """The digest of the local replica."""
        self.queried = 0
        """Bitmask of the remote replicas that were queried and have not failed."""
        self.unsent = 0
        """Bitmask of the replicas to which a request could not be sent, and which this read does not try again."""
        self.queried_first = 0
        """Bitmask of the replicas that were queried before the read was hedged."""
        self.proof: FastRead | None = None
        self.is_second = False
        self.is_hedged = False
        self.repaired: tuple[int, ...] = ()
        self.missing: Ballot = NO_BALLOT
        """The chosen ballot whose record is being fetched from another replica, or NO_BALLOT."""

    @property
    def is_stuck(self) -> bool:
        """Whether a quorum has replied, but the read still needs a digest or a record that may never arrive."""
        return bool(self.missing) or (self.proof is not None and self.proof.is_inconclusive)


class StrongReads:
    """Runs linearizable reads that need no Paxos round."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        commits: Commits,
        read_repair: ReadRepair,
        statistics: Statistics,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._peers = rpcs.peers
        self._health_table = rpcs.peers.health_table
        self._batcher = rpcs.batcher
        self._event_clock = rpcs.event_clock
        self._local = self._peers.view.local
        self._registers = registers
        self.commits = commits
        self._read_repair = read_repair
        self._statistics = statistics
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._limits = limits
        self.hedge = Hedge(limits.hedge_min_s, limits.hedge_max_s)
        self._open: dict[KeyRpc, float] = {}
        """The start times of the reads that have not been hedged yet, oldest first."""
        self._hedged: dict[KeyRpc, Reading] = {}
        self._hedges_caused: dict[int, int] = {}
        """Maps a node's index to the number of reads that were hedged because of that node since it last replied."""
        self._is_armed = False
        self._rotation = 0
        """A counter that rotates the order in which replicas are queried.

        It advances once per outgoing batch, so that the reads of one batch query the same replicas and share messages.
        """
        self._rotated_at_flush = -1
        self._order: tuple[int, ...] = ()
        """The cached order in which the current batch of reads queries the replicas.

        It is valid for the replica set in the bitmask `_ordered_members`.
        """
        self._ordered_members = 0
        self._replies = 0

    def begin(self, reading: Reading) -> Found:
        """Start a strong read by requesting the key's digest from a quorum of replicas (R20).

        If this is the read's second try, request it from all replicas.
        """
        now_s = self._event_clock.now_s()
        rpc = reading.rpc
        reading.local_digest = self._registers.digest(self._registers.get(reading.key))
        if reading.is_second:
            reading.hedged_s = now_s
            self._hedged[rpc] = reading
            self._arm()
        else:
            reading.started_s = now_s
            self.watch(rpc, now_s)
        rpc.end()  # no deadline: `deadlines` ends the read when its last operation expires
        count = len(reading.placement.others) if reading.is_second else reading.needed - 1
        if self._query(reading, count) + 1 < reading.needed:
            return codes.QUORUM_UNREACHABLE
        if reading.is_second or not count:  # with a quorum of one, no reply would arrive to end the read
            return self._evaluate(reading, self._begin_proof(reading))
        return WAIT

    def begin_again(self, reading: Reading) -> Found:
        """Start a read's second try, which queries all replicas, after the first try was inconclusive."""
        reading.queried = 0
        reading.queried_first = 0
        reading.proof = None
        reading.missing = NO_BALLOT
        reading.is_second = reading.is_hedged = True
        return self.begin(reading)

    def forget(self, rpc: KeyRpc) -> None:
        """Stop hedging the read of `rpc`. Call this whenever a read returns anything but WAIT."""
        if rpc in self._open:
            del self._open[rpc]
        else:
            self._hedged.pop(rpc, None)

    def on_event(self, reading: Reading, index: int, reply: m.Message | NoReply) -> Found:
        """Handle one event of a strong read, and return the read's result, an error code or its next step.

        The event is the full state of replica `index`, its rejection, its missing reply, or the expiry of the hedge
        timer. Digests go to `on_digest` instead.
        """
        if isinstance(reply, m.Promise):
            return self._on_state(reading, parse_promise(reply))
        if reply is _SLOW:
            self._hedge(reading)
            return WAIT
        if reply is _STALLED or is_from_other_ring(reply):
            mark("quorum-read-stalls")
            return ROUND  # a round needs no particular replica, and is retried until the nodes have the same ring
        if reply is UNSENT:  # the link is up but full, so `_replace_replica` would choose this replica again, forever
            reading.unsent |= 1 << index
        return codes.DEADLINE_EXCEEDED if reply is EXPIRED else self._replace_replica(reading, index)

    def _query(self, reading: Reading, count: int) -> int:
        """Request digests from up to `count` more replicas, fastest first. Return the number of requests sent."""
        sent = 0
        others = reading.placement.others
        if count < len(others):
            others = self.fastest_first(reading.placement)
        for index in others:
            if sent < count and not reading.queried >> index & 1 and self._send(reading, index, DIGESTS):
                sent += 1
        return sent

    def fastest_first(self, placement: Placement) -> tuple[int, ...]:
        """Return the other replicas in the order in which the current batch of reads asks them."""
        if self._rotated_at_flush != self._batcher.flushes:
            self._rotated_at_flush = self._batcher.flushes
            self._ordered_members = 0
            self._rotation += 1
        if self._ordered_members != placement.members:
            self._ordered_members = placement.members
            self._order = self._health_table.order(placement.others, self._rotation)
        return self._order

    def _send(self, reading: Reading, index: int, kind: RequestKind) -> bool:
        if not (self._peers.up & ~reading.unsent) >> index & 1:
            return False
        self._batcher.add(reading.rpc, index, kind, (reading.key,), len(reading.key))
        reading.queried |= 1 << index
        return True

    # -- evaluating replies

    def on_digest(self, reading: Reading, index: int, digest: bytes) -> Found:
        """Advance a strong read with the `digest` that replica `index` has sent.

        As a fast path, the read ends at once if the quorum size is two and `digest` matches the local digest.
        """
        was_first = not reading.is_hedged or reading.queried_first >> index & 1 == 1
        self.note_reply(index, reading.started_s if was_first else reading.hedged_s)
        if reading.proof is None:
            if reading.needed == 2 and digest and digests_agree(reading.local_digest, digest):
                ballot = digest_greatest(digest)
                if not digest_is_committed(digest):  # one of the two replicas has only accepted it
                    self.commits.remind(reading.key, ballot, reading.placement)
                return self._record(reading, ballot)
            self._begin_proof(reading)
        assert reading.proof is not None
        try:
            verdict = reading.proof.on_digest(index, digest)
        except ValueError as error:
            self._batcher.protocol_error = m.MessageError(str(error))
            return self._replace_replica(reading, index)
        return self._evaluate(reading, verdict)

    def _begin_proof(self, reading: Reading) -> Evidence:
        quorums = reading.placement.quorums
        reading.proof = FastRead(quorums, needed=reading.needed, is_second=reading.is_second)
        return reading.proof.on_digest(self._local, reading.local_digest)

    def _evaluate(self, reading: Reading, verdict: Evidence) -> Found:
        proof = reading.proof
        key = reading.key
        placement = reading.placement
        assert proof is not None
        if verdict is Evidence.PROVED:
            reading.repaired += self.repair(key, placement, proof)
            return self._record(reading, proof.ballot)
        if verdict is Evidence.ROUND:
            mark("quorum-read-needs-round")
            return ROUND
        if verdict is Evidence.UNPROVED:
            mark("quorum-read-unproved")
            return AGAIN
        # A further replica may hold the vote or the commit that completes the proof, which would save a round.
        if proof.is_inconclusive and not self._query(reading, len(placement.others)):
            return self._on_no_candidates(reading)
        return WAIT

    def _replace_replica(self, reading: Reading, index: int) -> Found:
        """Query another replica in place of node `index`, because that node is unreachable or rejected the request."""
        mark("quorum-read-loses-replica")
        reading.queried &= ~(1 << index)
        return WAIT if self._query(reading, 1) else self._on_no_candidates(reading)

    def _on_no_candidates(self, reading: Reading) -> Found:
        """Choose the next step when no replica is left to query: wait for outstanding replies, try again, or fail."""
        queried = reading.queried.bit_count()
        if queried + 1 < reading.needed:
            mark("quorum-read-loses-quorum")
            return codes.QUORUM_UNREACHABLE
        have_all_replied = reading.proof is not None and reading.proof.replies > queried
        return AGAIN if have_all_replied else WAIT

    # -- fetching the record

    def _record(self, reading: Reading, ballot: Ballot) -> Found:
        """Return the read's result, which is the value that was chosen at `ballot`.

        If the local replica lacks that value, start fetching it from the other replicas and return WAIT.
        """
        key = reading.key
        if not ballot:
            return self._result(reading, b"")
        key_state = self._registers.get(key).durable
        if key_state.committed_ballot >= ballot:
            # A settled tombstone is hidden, because a recreated key may have a smaller version (R38).
            return self._result(reading, b"" if key_state.settled else key_state.committed.body)
        if key_state.accepted_ballot == ballot:
            mark("quorum-read-commits-proposal")
            self._registers.commit(key, ballot, key_state.accepted)  # the digests proved it chosen
            return self._result(reading, key_state.accepted.body)
        if not reading.missing:
            mark("quorum-read-fetches-record")
            reading.missing = ballot
            reading.rpc.end()
            for index in reading.placement.others:
                self._send(reading, index, _STATES)
        return WAIT

    def _on_state(self, reading: Reading, state: ReplicaState) -> Found:
        """Handle a replica's full `state` of the key, which this node requested because it lacks the chosen record.

        If `state` has the chosen record or a later committed one, commit that record locally and return its value. The
        local replica may refuse the commit if it has purged tombstones with higher ballots. The read then needs a Paxos
        round (R12).
        """
        missing = reading.missing
        if state.committed_ballot >= missing:
            if state.settled:
                mark("fetched-tombstone-settled")
                return self._result(reading, b"")  # storing the tombstone here would undo its purge (R38)
            ballot = state.committed_ballot
            record = state.committed
        elif state.accepted_ballot == missing:
            mark("fetched-record-only-accepted")
            ballot = missing
            record = state.accepted
        else:
            mark("fetched-state-lacks-record")
            return WAIT  # all replicas were asked, and `_check_hedges` ends the wait if none sends the record
        _, verdict = self._registers.commit(reading.key, ballot, record)
        if verdict is Verdict.FLOOR:
            mark("fetched-record-below-floor")
            return ROUND
        self._statistics.read_repairs += 1
        return self._result(reading, record.body)

    def _result(self, reading: Reading, body: bytes) -> Found:
        has_expired = 0 < expiry_ms(body) <= self._event_clock.now_ms() and not body_is_absent(body)
        if has_expired:
            mark("quorum-read-finds-expired-value")
            # If this clock decided, a node with a slower one could return the value again afterwards (R63).
            return ROUND
        explanation = None
        for operation in reading.operations:
            if operation.is_explained:
                explanation = self._explain(reading)
        return Result(VALUE, NO_VERSION, body, code="", is_final=False, explanation=explanation)

    def _explain(self, reading: Reading) -> dict[str, Any]:
        names = self._peers.view.names
        replied = reading.queried & ~reading.rpc.pending
        if reading.proof is not None:
            responders = reading.proof.responders
        else:
            responders = [self._local, *(index for index in range(len(names)) if replied >> index & 1)]
        return {
            "path": "digests, asked twice" if reading.is_second else "digests",
            "answered": [names[index] for index in responders],
            "repaired": [names[index] for index in reading.repaired],
            "hedged": reading.is_hedged,
        }

    def repair(self, key: bytes, placement: Placement, proof: FastRead) -> tuple[int, ...]:
        """Send the proved record to the replicas that lack it, and return those to which it was sent."""
        ballot = proof.ballot
        laggards = proof.laggards
        state = self._registers.get(key).durable
        if proof.needs_commit_notification:  # without it, a replica would show eventual reads the older value
            self.commits.remind(key, ballot, placement)
        if laggards and ballot not in (state.committed_ballot, state.accepted_ballot):
            mark("read-repair-lacks-record")
            return ()  # the local replica is behind too; it is repaired once the record has been fetched
        record = state.committed if state.committed_ballot == ballot else state.accepted
        return tuple([index for index in laggards if self._read_repair.repair(index, key, ballot, record)])

    # -- hedging

    def watch(self, rpc: KeyRpc, now_s: float) -> None:
        """Report SLOW to `rpc` after the hedge delay, until `forget` is called."""
        self._open[rpc] = now_s
        self._arm()

    def _arm(self, waited_s: float = 0.0) -> None:
        if not self._is_armed:
            self._is_armed = True
            self._timers.call_later(max(self.hedge.shortest_s, self.hedge.delay_s - waited_s), self._check_hedges)

    def _check_hedges(self) -> None:
        """Hedge the reads that are older than the hedge delay, oldest first.

        A hedged read falls back to a Paxos round if a quorum has replied, but the read still waits for a silent
        replica.
        """
        now_s = self._clock.monotonic_s()
        with self._batcher:
            for rpc, started_s in list(islice(self._open.items(), _HEDGES_PER_TICK)):
                if now_s - started_s < self.hedge.delay_s:
                    break
                self._batcher.notify(rpc, self._local, _SLOW)
            for rpc, reading in list(self._hedged.items()):
                if reading.is_stuck and now_s - reading.hedged_s >= self._limits.hedge_max_s:
                    self._batcher.notify(rpc, self._local, _STALLED)
        self._is_armed = False
        if self._open or self._hedged:
            # After another whole delay, the oldest read would be hedged up to twice as late as it should be.
            self._arm(now_s - next(iter(self._open.values()), now_s))

    def _hedge(self, reading: Reading) -> None:
        """Hedge a slow read by querying all remaining replicas.

        The delay is counted against the replicas that were queried first, so that a node that is often slow is avoided.
        """
        now_s = self._clock.monotonic_s()
        others = reading.placement.others
        reading.is_hedged = True
        reading.hedged_s = now_s
        reading.queried_first = reading.queried
        del self._open[reading.rpc]
        self._hedged[reading.rpc] = reading
        self.note_late(reading.placement, reading.queried, now_s)
        self._query(reading, len(others))

    def note_late(self, placement: Placement, replicas: int, now_s: float) -> None:
        """Record that a read was hedged because of the bitmask `replicas`."""
        for index in placement.others:
            if replicas >> index & 1:
                self._hedges_caused[index] = self._hedges_caused.get(index, 0) + 1
                if self._hedges_caused[index] >= _SILENT_HEDGES:
                    self._health_table.on_missed_reads(index, now_s)

    def note_reply(self, index: int, asked_s: float) -> None:
        """Forgive node `index` the hedges that it has caused, and sample the latency of its digest."""
        if self._hedges_caused:
            self._hedges_caused.pop(index, None)
        self._replies += 1
        if not self._replies % _SAMPLE_EVERY:
            self.hedge.observe(self._event_clock.now_s() - asked_s)
