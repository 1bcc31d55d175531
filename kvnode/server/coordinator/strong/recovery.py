"""Recovery after a restart: query the other replicas for the outcome of undecided proposals, in batches (R65).

Commits are kept only in memory for a while (R12). A node that was killed may therefore hold an accepted proposal
without knowing that it was chosen, even if the node has served that value. A key with such a proposal *needs recovery*
as soon as its row is loaded. Recovery ends when the other replicas' digests or a commit notification reveal the chosen
value. Until then, no eventual operation reads or builds on the key. All keys requested in one event-loop iteration are
queried together, hundreds per message. If the digests prove nothing (see `core.paxos.quorum_read`), a Paxos round
decides.

A node that was down, cut off or frozen has also missed writes, which the other nodes replay from their hints. Until it
has caught up (`repair.catch_up`), every key needs recovery on first use, and the scans of a starting node wait.

A key's proposal also needs recovery if a new ring makes this node the key's only replica (R40).

Recovery needs a quorum. For `STARTUP_GRACE_S` after startup, a node expects the others to come up. During that period,
a request for a key with an undecided proposal waits for up to 90% of its timeout. Other requests, and all requests
after that period, are served immediately from the state that is known to be chosen.

Waiting requests count against the limit on requests in flight. Background queries, which come from
`repair.proposal_resolver`, are limited to `KEYS_MAX` keys at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.core.marks import mark
from kvnode.core.model.operation import ACCEPT_AGAIN, Result, read_operation
from kvnode.core.model.record import NO_RECORD
from kvnode.core.paxos.quorum_read import latest_chosen
from kvnode.core.paxos.register import Digest, make_digest
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import NEXT_REPLY, Inbox, Rpc, RpcTable, Steps
from kvnode.server.cluster.timings import RECOVERY_QUERY_S, RECOVERY_S
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.ring_change import may_coordinate
from kvnode.server.coordinator.strong.commits import Commits
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.cached_register import MISSED
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

STARTUP_GRACE_S: Final = 10.0
"""How long after startup a node waits for the other nodes to come up.

The wait is needed because all nodes may have been killed, and may then restart one by one.
"""
KEYS_MAX: Final = 4096
_WAIT_FRACTION: Final = 0.9
"""Maximum fraction of a request's remaining timeout spent waiting for its key to be recovered."""

_ONE_QUERY: Final = 0.0
"""In place of a deadline: wait for one query of the replicas, without retries."""

Callback = Callable[[bool], None]


class Recovery:
    """Finds out from the other replicas which value is chosen for keys whose local state may be out of date."""

    def __init__(
        self, rpcs: RpcTable, registers: Registers, strong: Strong, commits: Commits, runtime: Runtime
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._strong = strong
        self._commits = commits
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._grace_until_s = runtime.clock.monotonic_s() + STARTUP_GRACE_S
        self._waiting: dict[bytes, list[tuple[float, Callback]]] = {}
        """For each key being recovered, the callbacks that wait for it, each with its monotonic deadline.

        A callback of `check_status` has the deadline `_ONE_QUERY`.
        """
        self._next: list[bytes] = []
        """Keys for the next query, which is sent at the end of this event-loop iteration."""
        self._later: list[bytes] = []
        """Keys to query again on the next tick, because too few replicas replied."""
        self._catching_up: list[tuple[float, Callable[[], None]]] = []

    @property
    def has_room(self) -> bool:
        """Whether `check_status` may be called for more keys, because fewer than `KEYS_MAX` are being recovered."""
        return len(self._waiting) < KEYS_MAX

    @property
    def is_starting(self) -> bool:
        """Whether this node started so recently that the other nodes may still be starting too."""
        return self._clock.monotonic_s() < self._grace_until_s

    # -- entry points

    def learn(self, key: bytes, deadline_s: float, callback: Callable[[], None]) -> None:
        """Recover `key`: find out from the other replicas which value is chosen.

        `callback` is called when that is done, or when a request with the deadline `deadline_s` can wait no longer.
        """
        self.learn_all((key,), deadline_s, lambda are_known: callback())

    def until_learned(self, rpc: Rpc, key: bytes, deadline_s: float) -> Steps:
        """Suspend `rpc` until `key` is recovered, or until a request with this deadline can wait no longer.

        Recovery finds out from the other replicas which value is chosen.
        """
        done: Inbox[bool] = Inbox(rpc)
        self.learn(key, deadline_s, partial(done.put, True))
        yield from done.get()

    def learn_all(self, keys: Collection[bytes], deadline_s: float, callback: Callback) -> None:
        """Recover the distinct `keys`: find out from the other replicas which value of each is chosen.

        `callback` is called once, with whether all were recovered in time for a request with the deadline `deadline_s`.
        """
        now_s = self._clock.monotonic_s()
        until_s = now_s + _WAIT_FRACTION * (deadline_s - now_s)
        left = len(keys)
        are_known = True

        def on_key(is_known: bool) -> None:
            nonlocal left, are_known
            left -= 1
            are_known = are_known and is_known
            if not left:
                callback(are_known)

        for key in keys:
            self._enqueue(key, until_s, on_key)

    def check_status(self, key: bytes, callback: Callback) -> None:
        """Ask the other replicas, in the background, whether the proposal that this node accepted for `key` was chosen.

        `callback` receives True if their replies revealed the key's chosen value.
        """
        self._enqueue(key, _ONE_QUERY, callback)

    def when_caught_up(self, deadline_s: float, callback: Callable[[], None]) -> None:
        """Call `callback` once the other nodes have delivered their hints to this restarted node.

        The wait ends early at `deadline_s`, or `STARTUP_GRACE_S` after startup.
        """
        if self._registers.awaited and self.is_starting:
            self._catching_up.append((deadline_s, callback))
        else:
            callback()

    def on_epoch(self) -> None:
        """Make the proposals of the keys whose only replica is now this node need recovery (R40).

        An only replica usually commits a write before it is acknowledged, so its reads ignore proposals. But another
        node may have coordinated a proposal of the previous ring, and its commit notification may never arrive.
        """
        view = self._peers.view
        if any(voters.members == view.local_bit for voters in view.voters):
            self._registers.require_recovery(lambda key: view.of_key(key).voters.members == view.local_bit)

    def _enqueue(self, key: bytes, until_s: float, callback: Callback) -> None:
        waiters = self._waiting.get(key)
        if waiters is not None:
            waiters.append((until_s, callback))
            return
        self._waiting[key] = [(until_s, callback)]
        if not self._next:
            self._timers.call_soon(self._send_queries)
        self._next.append(key)

    # -- queries

    def _send_queries(self) -> None:
        keys, self._next = self._next, []
        by_voters: dict[Voters, tuple[Placement, list[bytes]]] = {}
        for key in keys:
            placement = self._peers.view.of_key(key)
            by_voters.setdefault(placement.voters, (placement, []))[1].append(key)
        for placement, group in by_voters.values():
            for start in range(0, len(group), m.BATCH_ITEMS_MAX):
                rpc = self._rpcs.begin()
                rpc.run(self._query(rpc, placement, group[start : start + m.BATCH_ITEMS_MAX]))

    def _query(self, rpc: Rpc, placement: Placement, keys: list[bytes]) -> Steps:
        """Read the digests of `keys` from the other replicas, and re-evaluate the unresolved keys after each reply."""
        left = {key: at for at, key in enumerate(keys)}
        lacking: set[bytes] = set()
        replies: dict[int, list[Digest]] = {}
        sent_s = self._clock.monotonic_s()
        outstanding = len(placement.others)
        responders = self._peers.view.local_bit
        rpc.send(placement.others, sent_s + RECOVERY_S, m.ReadBatch, [(key,) for key in keys])
        while True:
            is_quorum = placement.voters.can_read(responders)
            if is_quorum:
                # A round can now decide the keys, so a silent replica must not delay them for long.
                rpc.until_s = min(rpc.until_s, sent_s + RECOVERY_QUERY_S)
                may_have_hints = rpc.pending & self._registers.awaited
                self._evaluate(left, lacking, replies, placement.voters, may_have_hints)
            if not left or not outstanding:
                break
            index, reply = yield NEXT_REPLY
            outstanding -= 1
            if isinstance(reply, m.BatchReply) and (digests := parse_digests(rpc, reply, len(keys))):
                replies[index] = digests
                responders |= 1 << index
        for key in left:
            if is_quorum:
                self._decide(key, 1 + len(replies) if key in lacking else 0)
            else:
                mark("recovery-without-quorum")
                self._retry_later(key)

    def _evaluate(
        self,
        left: dict[bytes, int],
        lacking: set[bytes],
        replies: dict[int, list[Digest]],
        voters: Voters,
        may_have_hints: int,
    ) -> None:
        """Finish the recovery of the keys in `left` for which the replicas' digests are now sufficient.

        `left` maps each unfinished key to the position of its digest in every reply. A key is finished, and removed
        from `left`, if `replies` prove which value is chosen and this node holds that value. A key is added to
        `lacking` if another replica has a newer chosen record or eventual write.

        `may_have_hints` is a bitmask of replicas that have not replied yet. Each may hold the only copy of an eventual
        write.
        """
        for key, at in list(left.items()):
            if may_have_hints and self._registers.get(key).needs_recovery == MISSED:
                mark("recovery-waits-for-hint-holder")
                continue
            others = {index: reply[at] for index, reply in replies.items()}
            local = Digest(make_digest(self._registers.get(key).durable, NO_BALLOT))
            ballot = latest_chosen({self._peers.view.local: local, **others}, voters)
            if ballot is None:
                mark("recovery-digests-prove-nothing")
                continue
            if self._lacks_entry(key, local, others.values()) or not self._commit_chosen(key, ballot):
                mark("recovery-finds-newer-data")
                lacking.add(key)
            else:
                del left[key]
                self._finish(key, is_known=True)

    def _lacks_entry(self, key: bytes, local: Digest, others: Collection[Digest]) -> bool:
        """Return whether another replica has an eventual write that this node missed while it was down."""
        newest = local.overlay_version if local.is_settled else max(local.overlay_version, local.committed_version)
        return self._registers.get(key).needs_recovery == MISSED and any(
            other.overlay_version > newest for other in others
        )

    def _commit_chosen(self, key: bytes, ballot: Ballot) -> bool:
        """Commit the key's chosen `ballot` in the local replica, and mark the key as recovered.

        Return False, and change nothing, if the replica lacks the record of that ballot.
        """
        register = self._registers.get(key)
        if ballot > register.latest.committed_ballot:
            if register.latest.accepted_ballot != ballot:
                return False
            self._registers.commit(key, ballot, NO_RECORD)
            self._notify_replicas(key, ballot)
        self._mark_recovered(key)
        return True

    def _mark_recovered(self, key: bytes) -> None:
        """Let reads trust the key's local state, unless this only replica is still writing an inherited proposal.

        A recovery does not see a proposal that is not on disk yet, and another node may still acknowledge it (R40).
        """
        register = self._registers.get(key)
        view = self._peers.view
        is_unwritten = register.durable.accepted_ballot < register.latest.accepted_ballot
        if register.needs_recovery and is_unwritten and view.of_key(key).voters.members == view.local_bit:
            mark("recovery-precedes-its-proposal")
            register.needs_recovery = register.latest.accepted_ballot
        else:
            register.needs_recovery = NO_BALLOT

    def _notify_replicas(self, key: bytes, ballot: Ballot) -> None:
        """Send the commit notification in place of the proposal's coordinator, which may have failed (R185)."""
        self._commits.remind(key, ballot, self._peers.view.of_key(key))

    def _decide(self, key: bytes, copies: int) -> None:
        """Recover a key with a Paxos round or a strong read, if a request is still waiting for it.

        `copies` is 0 if no other replica has newer data. A round at a new ballot then decides the local replica's
        undecided proposal. Without that round, the proposal could be chosen later and undo a write made now.

        Otherwise, `copies` is the number of replicas that replied to the recovery query. A strong read of that many
        replicas then fetches the newer data. A quorum would not be enough, because an eventual write may exist on only
        one replica.
        """
        remaining_ms = int(1000 * (self._until_s(key) - self._clock.monotonic_s()))
        if remaining_ms <= 0:
            self._finish(key, is_known=False)
            return
        placement = self._peers.view.of_key(key)
        on_result = partial(self._on_result, key)
        if not copies:
            mark("recovery-runs-round")
            if not self._strong.resolve(key, placement, ACCEPT_AGAIN, on_result):
                self._retry_later(key)
            return
        now_ms = self._clock.wall_ms()
        self._strong.execute(key, placement, read_operation(now_ms, remaining_ms, on_result, copies))

    def _on_result(self, key: bytes, result: Result) -> None:
        if result.code:
            mark("recovery-round-fails")
            self._retry_later(key)
        else:
            self._mark_recovered(key)
            self._finish(key, is_known=True)

    def _retry_later(self, key: bytes) -> None:
        """Query the key again on the next tick if a request is waiting and a quorum is, or may soon be, available.

        A node that is no longer a replica of the key gives up instead (R40).
        """
        placement = self._peers.view.of_key(key)
        now_s = self._clock.monotonic_s()
        is_quorum = placement.voters.can_read(self._peers.up)
        # After a power failure, the proposal may be an acknowledged write whose other replicas are still starting.
        may_come = self.is_starting and bool(self._registers.get(key).latest.accepted_ballot)
        can_succeed = may_coordinate(self._peers.view, placement) and (is_quorum or may_come)
        if can_succeed and self._until_s(key) > now_s:
            self._later.append(key)
        else:
            mark("recovery-given-up")
            self._finish(key, is_known=False)

    def _until_s(self, key: bytes) -> float:
        return max((until_s for until_s, _ in self._waiting[key]), default=0.0)

    def _finish(self, key: bytes, *, is_known: bool) -> None:
        for _, callback in self._waiting.pop(key):
            callback(is_known)

    # -- periodic work

    def tick(self, now_s: float) -> None:
        """Call back the requests that can wait no longer for recovery, and retry queries that got too few replies."""
        catching_up, self._catching_up = self._catching_up, []
        for deadline_s, callback in catching_up:
            if now_s < deadline_s:
                self.when_caught_up(deadline_s, callback)
            else:
                callback()
        for waiters in list(self._waiting.values()):
            late = [(until_s, on_end) for until_s, on_end in waiters if _ONE_QUERY < until_s < now_s]
            for until_s, on_end in late:
                mark("recovery-outlasts-request")
                waiters.remove((until_s, on_end))
                on_end(False)
        later, self._later = self._later, []
        if later:
            self._next += later
            self._send_queries()


def parse_digests(rpc: Rpc, reply: m.BatchReply, count: int) -> list[Digest]:
    """Parse a reply with `count` digests. If it is malformed, set the RPC's protocol error and return an empty list."""
    try:
        digests = [Digest(ack) for ack in reply.acks if ack is not None]
        if len(digests) == len(reply.acks) == count:
            return digests
        rpc.protocol_error = m.MessageError(f"expected {count} digests, got {len(digests)}")
    except ValueError as error:
        rpc.protocol_error = m.MessageError(f"malformed digest: {error}")
    return []
