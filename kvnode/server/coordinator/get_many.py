"""Reads many keys for one request, without a queue, a timer and a reply for each key (R201).

The node answers only the keys that its own copy can serve without waiting. The client reads every other key with a
`Get`, so this module reports no errors and repeats nothing.

A strong read asks a read quorum for digests, and the other replicas after the hedge delay of `strong.reads`. An
eventual read with R > 1 asks all replicas, and has `read_fanout` repair the keys on which they differ (R31).
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from kvclient.wire.values import body_is_absent
from kvnode.config import Limits
from kvnode.core.model.crdt import dated
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import KeyState, expiry_ms
from kvnode.core.paxos.quorum_read import Evidence, FastRead
from kvnode.core.paxos.register import digest_is_committed, digests_agree, exposed_body
from kvnode.core.read_quorum import ReadReplies, ReadVerdict, must_include_strong_writes
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import EXPIRED, NEXT_REPLY, NoReply, Rpc, RpcTable, Steps, Waiting
from kvnode.server.cluster.view import BadName, Placement
from kvnode.server.cluster.write_fence import StoreFenced
from kvnode.server.coordinator.budget.gate import Budgets
from kvnode.server.coordinator.eventual.read_fanout import LATE_REPLY_S, ReadFanout
from kvnode.server.coordinator.eventual.unsynced import UnsyncedWrites
from kvnode.server.coordinator.request import Request, RequestHandlers
from kvnode.server.coordinator.ring_change import may_coordinate
from kvnode.server.coordinator.strong.commits import Commits
from kvnode.server.coordinator.strong.reads import StrongReads
from kvnode.server.replica.register_cache import Registers

_BYTES_MAX: Final[int] = m.GET_MANY_BYTES_MAX
_LATE_BATCHES_MAX: Final = 256
"""The most requests that wait for digests after their reply. Further ones do not repair their slowest replicas."""

_Counts = list[tuple[bytes, ReadReplies]]
"""Keys of an eventual read, each with the count of its replies."""


class _KeyRead:
    """One key of a request, with the local replica's state at the start."""

    __slots__ = ("at", "body", "digest", "digests", "key", "name", "needed", "placement", "responders", "state")

    def __init__(self, at: int, name: bytes, key: bytes, placement: Placement, state: KeyState, needed: int) -> None:
        self.at, self.name, self.key, self.placement, self.state, self.needed = at, name, key, placement, state, needed
        self.body = self.digest = b""
        self.digests: list[bytes] = []
        """The digests that other replicas have sent for a strong read."""
        self.responders = 0
        """Bitmask of the other replicas that have replied, with or without a digest."""

    @property
    def lacks_digests(self) -> bool:
        return len(self.digests) + 1 < self.needed


class BatchReads:
    """Handles `GetMany` requests."""

    def __init__(
        self, rpcs: RpcTable, registers: Registers, commits: Commits, unsynced: UnsyncedWrites, budgets: Budgets,
        strong_reads: StrongReads, fanout: ReadFanout, limits: Limits,
    ) -> None:  # fmt: skip
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._registers = registers
        self._commits = commits
        self._unsynced = unsynced
        self._budgets = budgets
        self._hedge_s: float = limits.hedge_max_s
        self._strong_reads = strong_reads
        self._fanout = fanout
        self._turn = self._late_batches = 0

    def requests(self) -> RequestHandlers:
        """Return the handler of `GetMany`."""
        return {m.GetMany: self._begin}

    def _begin(self, request: Request, get: m.GetMany) -> None:
        rpc = self._rpcs.begin(request)
        rpc.run(self._read(rpc, request, get))

    def _read(self, rpc: Rpc, request: Request, get: m.GetMany) -> Steps:
        if get.strong:
            yield from self._read_strongly(rpc, request, get)
        elif get.r <= 1:
            self._reply(request, get, self._read_locally(get))
        else:
            shares: dict[int, _Counts] = {}
            answered = yield from self._read_quorums(rpc, request, get, shares)
            yield from self._await_late_digests(rpc, shares)
            for key, replies in answered:
                if not replies.agree:
                    self._fanout.repair(request, key)

    def _read_strongly(self, rpc: Rpc, request: Request, get: m.GetMany) -> Steps:
        reads = self._read_locally(get)
        shares, delay_s = self._shares(reads), self._strong_reads.hedge.delay_s
        self._ask(rpc, get, {index: [(read.key,) for read in share] for index, share in shares.items()}, delay_s)
        if rpc.pending:
            self._rpcs.pause(partial(rpc.notify, (self._view.local, NoReply.SLOW)), delay_s)
            yield from self._await_digests(rpc, reads, shares)
        self._reply(request, get, [read for read in reads if self._is_current(read)])

    def _await_digests(self, rpc: Rpc, reads: list[_KeyRead], shares: dict[int, list[_KeyRead]]) -> Steps:
        """Collect the digests of a strong read. `shares` has the keys of each node that has not sent them yet."""
        asked_s, is_hedged = dict.fromkeys(shares, self._rpcs.batcher.now_s()), False
        while rpc.pending and any(read.lacks_digests for read in reads):
            index, reply = yield NEXT_REPLY
            now_s = self._rpcs.batcher.now_s()
            if isinstance(reply, m.BatchReply):
                _add_digests(shares.pop(index), index, reply.acks)
                self._strong_reads.note_batch_reply(index, now_s - asked_s[index])
            elif reply is NoReply.SLOW:
                is_hedged = True
                for late in shares:
                    self._strong_reads.note_late(late, now_s)
            elif reply is EXPIRED:
                return
            if is_hedged:
                for other, share in _hedge_shares(reads, shares).items():
                    shares[other], asked_s[other] = share, now_s
                    rpc.send_some((other,), 1, m.ReadBatch, [(read.key,) for read in share])

    def _read_quorums(self, rpc: Rpc, request: Request, get: m.GetMany, shares: dict[int, _Counts]) -> Waiting[_Counts]:
        """Answer and return the keys whose local copy covers R replies. Add the keys asked of each node to `shares`."""
        counts: dict[_KeyRead, ReadReplies] = {}
        for read in self._read_locally(get):
            replies = counts[read] = ReadReplies(read.placement.voters, read.needed, not read.placement.is_crdt)
            replies.on_state(self._view.local, read.digest)
            for other in read.placement.others:
                shares.setdefault(other, []).append((read.key, replies))
        self._ask(rpc, get, {index: [(key,) for key, _ in share] for index, share in shares.items()})
        while rpc.pending and any(each.agree and each.verdict is ReadVerdict.WAIT for each in counts.values()):
            index, reply = yield NEXT_REPLY
            _count_digests(shares[index], index, reply)
        answered = [read for read, each in counts.items() if each.verdict is ReadVerdict.ANSWER]
        self._reply(request, get, answered)
        return [(read.key, counts[read]) for read in answered]

    def _await_late_digests(self, rpc: Rpc, shares: dict[int, _Counts]) -> Steps:
        rpc.until_s = self._rpcs.batcher.now_s() + LATE_REPLY_S
        self._late_batches += 1
        try:
            while rpc.pending & self._peers.responsive and self._late_batches <= _LATE_BATCHES_MAX:
                index, reply = yield NEXT_REPLY
                _count_digests(shares[index], index, reply)
        finally:
            self._late_batches -= 1

    def _ask(self, rpc: Rpc, get: m.GetMany, keys: dict[int, list[tuple[bytes]]], delay_s: float = 0.0) -> None:
        """Ask each node for the digests of its `keys`. The deadline allows for a hedge after `delay_s`."""
        if keys:
            wait_s = delay_s + self._hedge_s + 2 * max([self._peers.round_trip_s(index) for index in keys])
            rpc.renew(self._rpcs.batcher.now_s() + min(wait_s, get.timeout_ms / 4000))
        for index, items in keys.items():
            rpc.send_some((index,), 1, m.ReadBatch, items)

    def _read_locally(self, get: m.GetMany) -> list[_KeyRead]:
        """Return the keys that may get an answer, up to the limits on the reply and on loading rows (R192)."""
        if self._view.membership.is_joint or self._view.counts.grown or self._peers.health.is_stalled:
            return []
        registers, left_bytes, is_strong, r = self._registers, _BYTES_MAX, bool(get.strong), get.r
        reads: list[_KeyRead] = []
        for at, name in enumerate(get.names):
            placement = self._place(name, r)
            if placement is None or registers.loads.is_full:
                continue
            key = placement.prefix + name
            register = registers.get(key)
            if register.needs_recovery or has_write_intent(register.latest) or self._unsynced.lacks(key):
                continue
            state = register.durable
            read = _KeyRead(at, name, key, placement, state, max(r, placement.voters.read_quorum if is_strong else 1))
            if is_strong or r > 1:
                if state.accepted_ballot or (state is not register.latest and has_write_intent(state)):
                    continue
                read.digest = registers.digest(register)
            elif state.accepted_ballot and must_include_strong_writes(placement.voters, 1, placement.store.w):
                continue
            read.body = (b"" if state.settled else state.committed.body) if is_strong else exposed_body(state)
            left_bytes -= len(read.body) + 2 * len(key)  # which also keeps a `ReadBatch` within its limit (R97)
            if left_bytes < 0:
                break
            reads.append(read)
        return reads

    def _place(self, name: bytes, r: int) -> Placement | None:
        """Return the placement of a valid name, if this node is one of its replicas."""
        view = self._view
        try:
            placement = view.of(name)
            if view.checks_names:
                view.check_name(name)
        except (BadName, StoreFenced):
            return None
        return placement if may_coordinate(view, placement) and 0 <= r <= len(placement.owners) else None

    def _shares(self, reads: list[_KeyRead]) -> dict[int, list[_KeyRead]]:
        """Return, by node, the keys whose digests it must send for a strong read."""
        self._turn += 1
        peers, members, needed = self._peers, 0, 1
        shares: dict[int, list[_KeyRead]] = {}
        chosen: list[list[_KeyRead]] = []
        for read in reads:
            if read.needed == 1:
                continue
            if read.placement.members != members or read.needed != needed:
                members, needed = read.placement.members, read.needed
                up = [at for at in peers.health_table.order(read.placement.others, self._turn) if peers.up >> at & 1]
                chosen = [shares.setdefault(at, []) for at in up[: needed - 1]]
            for share in chosen:
                share.append(read)
        return shares

    def _reply(self, request: Request, get: m.GetMany, reads: list[_KeyRead]) -> None:
        bodies: list[bytes | None] = [None] * len(get.names)
        now_ms, is_strong = self._rpcs.batcher.now_ms(), bool(get.strong)
        for read in reads:
            if not (read.body and 0 < expiry_ms(read.body) <= now_ms):
                bodies[read.at] = dated(read.body)
                self._count(request, read, "strong get" if is_strong else "eventual get")
        request.reply(m.ItemsReply(request.number, bodies))

    def _is_current(self, read: _KeyRead) -> bool:
        """Return whether the digests prove that the local record is current, and that no replica lacks it (R20)."""
        if read.lacks_digests:
            return False
        ballot = read.state.committed_ballot
        if read.needed == 2 and digests_agree(read.digest, read.digests[0]):
            needs_commit = not digest_is_committed(read.digests[0])
        else:
            proof = FastRead(read.placement.quorums, needed=read.needed)
            try:
                verdicts = [proof.on_digest(at, each) for at, each in enumerate([read.digest, *read.digests])]
            except ValueError:  # the key's own read closes the link that sends malformed digests
                return False
            if verdicts[-1] is not Evidence.PROVED or proof.ballot != ballot or proof.laggards:
                return False
            needs_commit = proof.needs_commit_notification
        if needs_commit:
            self._commits.remind(read.key, ballot, read.placement)
        return True

    def _count(self, request: Request, read: _KeyRead, kind: str) -> None:
        """Count an answered key as one get, for the statistics and for eviction."""
        statistics, placement = request.statistics, read.placement
        statistics.until_sample -= 1
        if not statistics.until_sample:
            weight = statistics.sample(kind, read.name, request.started_s)
            statistics.time(kind, request.started_s, weight)
            if placement.store.hash_tags:
                statistics.sample_tag(read.name, weight)
        if placement.traffic is not None:
            if body_is_absent(read.body):
                placement.traffic.misses += 1
            else:
                placement.traffic.hits += 1
        if self._view.has_budgets:
            self._budgets.on_read(placement, read.key)
        statistics.in_flight += 1
        statistics.on_reply(kind, request.started_s, placement.store.type)


def _hedge_shares(reads: list[_KeyRead], unanswered: dict[int, list[_KeyRead]]) -> dict[int, list[_KeyRead]]:
    """Return, by node, the keys that lack digests and for which that replica has not been asked.

    A node with an unanswered request is left out, because its two replies would have the same number.
    """
    shares: dict[int, list[_KeyRead]] = {}
    for read in reads:
        if read.lacks_digests:
            for index in read.placement.others:
                if index not in unanswered and not read.responders >> index & 1:
                    shares.setdefault(index, []).append(read)
    return shares


def _add_digests(reads: list[_KeyRead], index: int, digests: list[bytes | None]) -> None:
    for at, read in enumerate(reads):
        read.responders |= 1 << index
        digest = digests[at] if len(digests) == len(reads) else None
        if digest and read.lacks_digests:
            read.digests.append(digest)


def _count_digests(share: _Counts, index: int, reply: m.Message | NoReply) -> None:
    if isinstance(reply, m.BatchReply) and len(reply.acks) == len(share):
        with suppress(ValueError):  # the key's own read closes the link that sends malformed digests
            for (_, replies), digest in zip(share, reply.acks, strict=True):
                replies.on_digest(index, digest or b"")
