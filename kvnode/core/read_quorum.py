"""Counts the replies to an eventual read towards Dynamo's R quorum, and finds the replicas to repair (R31).

The coordinator asks all N replicas, and answers with the newest value among R of them. It then sends that value to each
replica that replied with an older one, even if the reply arrived after the answer. That is *read repair*. With R = 1,
the coordinator normally answers from its own replica, and asks no other.

To save bandwidth, a replica replies with a *digest*, which has its versions of the key but no value. A reply counts
towards R once the coordinator holds a state that *covers* it, which means that the replica has nothing to add. The
coordinator's own state usually covers every reply. Otherwise it fetches the state of the replica that is ahead.

A read whose replicas agree normally ends in `server.coordinator.optimistic_reads`, and never comes here. Once a digest
differs, `read_fanout` passes the replies to `ReadReplies`. For example, with R = 2 and the coordinator a:

    event                        verdict   the coordinator
    on_state(a, version 1)       WAIT
    on_digest(b, version 2)      WAIT      fetches the state of b
    on_state(b, version 2)       ANSWER    returns version 2, and repairs a
    on_digest(c, version 1)      ANSWER    repairs c

`server.coordinator.read_repair` sends the repairs, and `write_quorum` counts W. If W + R > N, at least one of the R
replies has the latest acknowledged write. Sets of nodes are bitmasks.
"""

from __future__ import annotations

from enum import IntEnum
from functools import reduce

from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, Version, body_is_absent, body_version
from kvnode.core.model.crdt import is_crdt, join, make_overlay_entry
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import NO_RECORD, KeyState, Record, expiry_ms
from kvnode.core.model.version import version_is_absent, version_successor
from kvnode.core.paxos.register import Digest, exposed_body
from kvnode.core.quorum import Voters


class ReadVerdict(IntEnum):
    """What the coordinator of a read does next."""

    WAIT = 0
    ANSWER = 1
    """R replies count. The result is the `newest` of the states that the coordinator holds."""
    FAIL = 2
    """Too few replicas remain."""


class ReadReplies:
    """Counts the replicas' replies to an eventual read, under one epoch of the cluster's membership.

    It keeps only encoded digests, so a waiting read holds no value in memory.
    """

    def __init__(self, voters: Voters, r: int, is_ordered: bool) -> None:
        """Start counting towards `r` replies. `is_ordered` is false for CRDTs, whose versions show only equality."""
        self._voters = voters
        self._r = r
        self._is_ordered = is_ordered
        self._digests: dict[int, bytes] = {}
        self._held: list[bytes] = []
        """The digests of the states that the coordinator holds."""
        self._repaired: dict[int, Version] = {}
        self._failed = 0
        self.awaited = voters.members | voters.joining
        """The replicas whose replies are outstanding."""
        self.counted = 0
        """The replicas whose replies count towards R."""
        self.agree = True
        """Whether all replies are equal, so that there is nothing to fetch or to repair."""

    # -- replies

    def on_digest(self, replica: int, digest: bytes) -> None:
        """Compare the reply of node `replica` with the held states, and count it if one of them `covers` it.

        Raises ValueError if `digest` is malformed.
        """
        if any(covers(held, digest, self._is_ordered) for held in self._held):
            self.counted |= 1 << replica
        self._digests[replica] = digest
        self.awaited &= ~(1 << replica)
        self.agree = self.agree and digest == self._held[0]

    def on_state(self, replica: int, digest: bytes) -> None:
        """Count a replica whose state the coordinator now holds. A read's first reply must be of this kind."""
        self._held.append(digest)
        for other, its_digest in self._digests.items():
            if covers(digest, its_digest, self._is_ordered):
                self.counted |= 1 << other
        self.on_digest(replica, digest)

    def on_failed(self, replica: int) -> None:
        """Count a replica that will not reply, or whose state cannot be fetched."""
        self.awaited &= ~(1 << replica)
        self._failed |= 1 << replica

    # -- decisions

    @property
    def verdict(self) -> ReadVerdict:
        """Whether to answer the client, to fail, or to wait. Later replies do not revoke an ANSWER."""
        if self._voters.includes_at_least(self.counted, self._r):
            return ReadVerdict.ANSWER
        is_possible = self._voters.includes_at_least(self.counted | ~self._failed, self._r)
        return ReadVerdict.WAIT if is_possible else ReadVerdict.FAIL

    def take_fetches(self, *, hedge: bool = False) -> list[int]:
        """Return the replicas whose states the coordinator must request now.

        One state is enough for all replicas with the same digest. With `hedge`, each of them is asked.
        """
        requested = [digest for replica, digest in self._digests.items() if self.awaited >> replica & 1]
        fetches = []
        for replica, digest in self._digests.items():
            is_open = not (self.counted | self.awaited | self._failed) >> replica & 1
            if is_open and (hedge or digest not in requested):
                self.awaited |= 1 << replica
                requested.append(digest)
                fetches.append(replica)
        return fetches

    def take_repairs(self, result: Newest) -> list[int]:
        """Return the replicas to which the coordinator must send `result` now. None gets the same result twice."""
        repairs = []
        for replica, digest in self._digests.items():
            version = self._repaired.get(replica) or _visible_version(Digest(digest))
            if self.counted >> replica & 1 and result.improves(version):
                self._repaired[replica] = result.version
                repairs.append(replica)
        return repairs


def covers(held: bytes, reply: bytes, is_ordered: bool) -> bool:
    """Return whether the state with the digest `held` has every value and proposal that matters in `reply`."""
    if held == reply:
        return True
    mine = Digest(held)
    theirs = Digest(reply)
    has_value = is_ordered and _visible_version(mine) >= _visible_version(theirs)
    return has_value and mine.committed_ballot >= theirs.greatest


def _visible_version(digest: Digest) -> Version:
    """Return the version of the replica's `exposed_body`, or NO_VERSION if that is empty."""
    return max(digest.overlay_version, NO_VERSION if digest.is_settled else digest.committed_version)


# -- the result


class Newest:
    """The result of a read: the `body` for the client, and the chosen record and eventual write for a repair."""

    def __init__(self, body: bytes, ballot: Ballot, record: Record, overlay: bytes) -> None:
        self.body = body
        self.version = body_version(body)
        self.ballot = ballot
        self.record = record
        self.overlay = overlay

    def improves(self, version: Version) -> bool:
        """Return whether a replica whose reply had `version` lacks something of this result."""
        if is_crdt(self.body):
            return version != self.version and not body_is_absent(self.body)
        return version < self.version


def newest(states: list[KeyState]) -> Newest:
    """Return the visible value with the greatest version in `states`, or the join of their CRDTs (R87)."""
    state = max(states, key=lambda each: body_version(exposed_body(each)))
    body = exposed_body(state)
    if is_crdt(body):
        body = reduce(join, [exposed_body(each) for each in states])
        return Newest(body, NO_BALLOT, NO_RECORD, make_overlay_entry(body))
    return Newest(body, NO_BALLOT if state.settled else state.committed_ballot, state.committed, state.overlay)


# -- strong writes
#
# A strong or conditional write is acknowledged once enough replicas have accepted it, which is before they show it. If
# a read must include such writes and may have missed one, the coordinator answers with a strong read instead.


def must_include_strong_writes(voters: Voters, r: int, store_w: int | str) -> bool:
    """Return whether `r` replicas overlap every accept quorum, or the store's W. It is false for W = R = 1.

    With `w = "majority"`, the writes wait until they are shown instead (R243), so a read with R = 1 needs no quorum.
    """
    overlaps_store_w = isinstance(store_w, int) and store_w > 1 and store_w + r > voters.quorums.n
    return overlaps_store_w or (r > 1 and voters.is_read_quorum(r))


def may_miss_strong_write(states: list[KeyState], body: bytes, now_ms: int) -> bool:
    """Return whether `states` hold an unresolved intent, or a proposal that would change the result, `body`."""
    decided = max([state.committed_ballot for state in states])
    for state in states:
        proposal = state.accepted
        is_undecided = state.accepted_ballot > decided
        if (is_undecided or state.committed_ballot == decided) and has_write_intent(state):
            return True
        if not is_undecided or version_is_absent(proposal.version):
            continue
        # The purge commits this tombstone only once all replicas have it, and the read would wait for a silent one.
        if _only_frees(proposal, body, now_ms):
            continue
        # The version of a CRDT does not show which operations it contains (R87).
        if proposal.version > body_version(body) or (is_crdt(proposal.body) and join(body, proposal.body) != body):
            return True
    return False


def _only_frees(proposal: Record, body: bytes, now_ms: int) -> bool:
    """Return whether `body` has expired, and `proposal` is the tombstone of that expiry (R109)."""
    if body_is_absent(body) or is_crdt(body) or not 0 < expiry_ms(body) <= now_ms:
        return False
    return proposal.is_tombstone and proposal.version == version_successor(body_version(body))
