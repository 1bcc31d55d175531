"""Delays the reply to a strong write until every eventual read with W + R > N would return it (R243).

A default put, or a converted one, stands for a quorum put, so its W must keep its meaning for readers. But a replica
shows a strong write only once it has learned of the commit, and that notification is sent lazily.

With N = 3 and W = 2, nothing waits, because a read with R = 2 looks for accepted writes itself. With W = 3, a read with
R = 1 must find the write, so the coordinator sends the commit at once, and replies when all three replicas show it.
"""

from __future__ import annotations

from kvclient.wire.stores import MAJORITY
from kvclient.wire.write_flags import is_converted
from kvnode.core.marks import mark
from kvnode.core.model.operation import APPLIED, Result
from kvnode.core.read_quorum import must_include_strong_writes
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import NEXT_REPLY, Rpc, RpcTable, Steps
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.strong.commits import Commits
from kvnode.server.coordinator.strong.recovery import parse_digests
from kvnode.server.replica.register_cache import Registers


def is_found_by_reads(placement: Placement, w: int) -> bool:
    """Return whether each read with W + R > N finds a strong write that `w` replicas have accepted.

    The coordinator has committed such a write, but the other replicas do not show it yet. That is harmless in two
    cases. With W = 1, the read asks all replicas, and so also the coordinator. And a read whose R is large enough, for
    a quorum or for the store's own W, looks for accepted writes itself.
    """
    voters = placement.voters
    return w <= 1 or must_include_strong_writes(voters, voters.quorums.n - w + 1, placement.store.w)


def replicas_to_await(placement: Placement, w: int, first_incomplete: int) -> int:
    """Return how many replicas must show a `Mutate` with these fields before its reply, or 0 if it need not wait."""
    copies = max(w, placement.quorums.q2) if placement.quorums.n == 2 else w  # even a default W is N there
    if copies <= 1:
        return 0
    if is_converted(first_incomplete):
        return w
    # In a store with a number for `w`, any other strong write stands for no quorum put.
    return copies if not is_found_by_reads(placement, copies) and placement.store.w == MAJORITY else 0


class Visibility:
    """Replies to the strong writes that must first be visible on W replicas."""

    def __init__(self, rpcs: RpcTable, registers: Registers, commits: Commits, wait_s: float) -> None:
        """`wait_s` limits the wait for replicas to show a write."""
        self._rpcs = rpcs
        self._registers = registers
        self._commits = commits
        self._wait_s = wait_s

    def reply(self, request: Request, key: bytes, placement: Placement, w: int, result: Result) -> None:
        """Reply to a strong write once a read of any R replicas, with W + R > N, would return it (R243)."""
        if is_found_by_reads(placement, w) or result.kind != APPLIED:
            request.reply_result(result)
        else:
            mark("converted-write-awaits-commits")
            request.may_have_effect = True
            rpc = self._rpcs.begin(request)
            rpc.run(self._reply_when_shown(rpc, request, key, w, result))

    def _reply_when_shown(self, rpc: Rpc, request: Request, key: bytes, w: int, result: Result) -> Steps:
        placement = rpc.place(key)
        ballot = self._registers.get(key).latest.committed_ballot
        self._commits.flush()  # each link delivers the commit ahead of the query
        until_s = self._rpcs.event_clock.now_s() + self._wait_s
        if ballot:
            # A replica that restarts without a quorum could not learn again that its proposal is chosen (R65).
            rpc.send(placement.owners, until_s, m.SyncCommit, key, ballot)
        else:
            rpc.send(placement.owners, until_s, m.ReadBatch, [(key,)])
        shown = 0
        for _ in placement.owners:
            index, reply = yield NEXT_REPLY
            digests = parse_digests(rpc, reply, count=1) if isinstance(reply, m.BatchReply) else []
            if digests and digests[0].committed_ballot >= ballot:
                shown |= 1 << index
            if placement.voters.includes_at_least(shown, w):
                request.reply_result(result)
                return
        request.reply_unknown()  # the client retries with the same operation id
