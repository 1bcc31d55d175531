"""Eventual writes: assigns the versions by which the last write wins (R7, R25, R29).

A replica stores a key's latest eventual write beside the key's Paxos state (see `core.paxos.register`). The write's
version has two parts: a *base* and a hybrid logical clock timestamp. The base is the ballot of the latest strong write
that the eventual write has seen. An eventual write therefore never overrides a strong write that it has not seen (R7).

A write is stored with only one timestamp, from a replica (R25), because a resend with another would be a second
write (C2). The base must have been chosen by Paxos, so a write waits briefly for any undecided proposal of its key. For
the same reason, a client-supplied version is used only once its base is known to be chosen (R7).

A write to a majority first asks that many replicas for their versions, and gets a greater one (R178).

`turns` orders a write with the strong writes that overlap it (R224), and `replication` sends it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import (
    NO_BASE_BALLOT,
    NO_VERSION,
    Version,
    body_pack,
    body_version,
    stamp_is_replaceable,
    stamp_pack,
    stamp_unpack,
)
from kvnode.config import Limits
from kvnode.core.eventual_write import is_overtaken, is_past, is_unconfirmed, new_version, version_to_exceed
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.hlc import HybridClock, is_plausible, timestamp_to_ms
from kvnode.core.model.record import KeyState, entry_make
from kvnode.core.model.version import (
    version_base_ballot,
    version_eventual,
    version_timestamp,
)
from kvnode.core.paxos.register import digest_parse
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import MOVED_S, Inbox, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.timings import undecided_wait_s
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual.replication import PendingWrite, Replication
from kvnode.server.coordinator.eventual.turns import Turns
from kvnode.server.coordinator.eventual.unsynced import UnsyncedWrites
from kvnode.server.coordinator.eventual.version_queries import VersionQuery
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.request import Request, error_text
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.metrics import STATUS
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_TIMESTAMP_REPLY: Final = m.TimestampReply
_UNDECIDED_STEP_S: Final = 0.005


class EventualWrite(PendingWrite):
    """A last-write-wins put or delete."""

    __slots__ = ("consults", "content", "token", "ttl_ms")

    def __init__(
        self, request: Request, key: bytes, placement: Placement, deadline_s: float, w: int, token: Version
    ) -> None:
        PendingWrite.__init__(self, request, key, placement, deadline_s, w)
        self.token = token
        self.content = b""
        self.ttl_ms = 0
        self.consults = 0
        """The number of replicas whose versions the write must exceed even if W is no majority."""

    def assign(self, version: Version, is_absent: bool) -> None:
        """Give the write its version, and store the encoded write in `entry`, ready to send to the replicas.

        `version` contains the ballot of the key's latest strong write. `is_absent` is true if the key has had no strong
        write, or if the latest one left it without a value.
        """
        created_ms = timestamp_to_ms(version_timestamp(version))
        expires_ms = created_ms + self.ttl_ms if self.ttl_ms and self.content else 0
        self.entry = entry_make(body_pack(version, expires_ms, created_ms, self.content), absent=is_absent)


Proceed = Callable[[EventualWrite], None]
"""Gives a write its version, and then submits the write or replies with the version."""


class Eventual:
    """Coordinates eventual (last-write-wins) writes."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        replication: Replication,
        unsynced: UnsyncedWrites,
        hlc: HybridClock,
        strong: Strong,
        recovery: Recovery,
        hints: Hints,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._undecided_wait_s = undecided_wait_s(limits)
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._batcher = rpcs.batcher
        self._registers = registers
        self._replication = replication
        self.unsynced = unsynced
        self._hlc = hlc
        self._strong = strong
        self._turns = Turns(rpcs, registers, strong)
        self._recovery = recovery
        self._hints = hints
        self._clock = runtime.clock
        self._queries: dict[VersionQuery, tuple[EventualWrite, Proceed]] = {}

    # -- writes

    def write(self, write: EventualWrite, timestamp: bytes) -> None:
        """Send a write to all replicas, and reply once W of them have it on disk (R29).

        `timestamp` is the version that `get_timestamp` assigned to the write earlier, or empty to assign one now.
        """
        if not self._can_reach(write):
            return
        if timestamp:
            version, is_absent = stamp_unpack(timestamp)
            if not self._is_in_range(write, version):
                return
            write.assign(version, is_absent)
            key_state = self._registers.get(write.key).latest
            if is_unconfirmed(version, key_state):
                # mark: timestamp-unconfirmed
                rpc = self._rpcs.begin(write.request)
                rpc.run(self._write_when_confirmed(rpc, write, version, timestamp))
            else:
                self._submit_stamped(write, key_state, version, timestamp)
        elif write.w > 1 or write.consults:
            self._consult(write, self._stamp_and_submit)
        elif self._is_clear(write.key, write.token):
            self._stamp_and_submit(write)
        else:
            rpc = self._rpcs.begin(write.request)
            rpc.run(self._when_clear(rpc, write, self._stamp_and_submit))

    def get_timestamp(self, write: EventualWrite) -> None:
        """Reply with the version that the write would get, without writing anything (R25)."""
        if not self._can_reach(write):
            return
        if write.w > 1 or write.consults:
            self._consult(write, self._reply_consulted)
        elif self._is_clear(write.key, write.token):
            self._reply_timestamp(write)
        else:
            rpc = self._rpcs.begin(write.request)
            rpc.run(self._when_clear(rpc, write, self._reply_timestamp))

    def timestamp_if_clear(self, write: EventualWrite) -> bytes:
        """Return the encoded version that `write` would get now, without writing anything (R107).

        Return empty bytes if a stalled disk, an undecided strong write or a transaction prevents assigning a version.
        """
        if self._peers.health.is_stalled or not self._is_clear(write.key, write.token):
            return b""
        key_state = self._registers.get(write.key).latest
        version, is_absent = new_version(key_state, write.token, self._hlc, self._batcher.now_ms())
        return stamp_pack(version, is_absent)

    def _stamp_and_submit(self, write: EventualWrite) -> None:
        key_state = self._registers.get(write.key).latest
        version, is_absent = new_version(key_state, write.token, self._hlc, self._batcher.now_ms())
        write.assign(version, is_absent)
        if self._turns.is_needed(write.key, key_state, version):
            rpc = self._rpcs.begin(write.request)
            rpc.run(self._in_turn(rpc, write, version, self._replace_version))
        else:
            self._replication.submit(write)

    def _submit_stamped(self, write: EventualWrite, key_state: KeyState, version: Version, stamp: bytes) -> None:
        # A turn is of no use to a client that must keep its version.
        if self._turns.is_needed(write.key, key_state, version) and stamp_is_replaceable(stamp):
            rpc = self._rpcs.begin(write.request)
            rpc.run(self._in_turn(rpc, write, version, self._offer_version))
        else:
            self._replication.submit(write)
        self._turns.on_arrived(write.key, version)

    def _reply_timestamp(self, write: EventualWrite) -> None:
        key_state = self._registers.get(write.key).latest
        version, is_absent = new_version(key_state, write.token, self._hlc, self._batcher.now_ms())
        write.request.reply(_TIMESTAMP_REPLY(write.request.number, stamp_pack(version, is_absent)))

    # -- writes that overlap a strong write (R224)

    def _in_turn(self, rpc: Rpc, write: EventualWrite, version: Version, if_overtaken: Proceed) -> Steps:
        """Wait for the key's running strong write. Then submit the write, unless its `version` has been overtaken."""
        yield from self._turns.take(rpc, write)
        if write.request.is_open and self._can_reach(write):
            if is_overtaken(version, self._registers.get(write.key).latest):
                write.token = version  # it already exceeds the client's token and the quorum's versions (R50, R178)
                if_overtaken(write)
            else:
                self._replication.submit(write)
        self._turns.end(write)

    def _replace_version(self, write: EventualWrite) -> None:
        """Submit the write with a new version, which is safe because its first one has never left this node."""
        # mark: overtaken-write-gets-new-version
        key_state = self._registers.get(write.key).latest
        version, is_absent = new_version(key_state, write.token, self._hlc, self._batcher.now_ms())
        write.assign(version, is_absent)
        self._replication.submit(write)

    def _offer_version(self, write: EventualWrite) -> None:
        """Store nothing, and offer a new version. Only the client knows whether another attempt has the old one."""
        # mark: overtaken-write-refused
        key_state = self._registers.get(write.key).latest
        version, is_absent = new_version(key_state, write.token, self._hlc, self._batcher.now_ms())
        self._turns.reserve(write, refused=write.token, offered=version)
        write.request.kind = STATUS  # the `Write` that follows is counted instead
        write.request.reply(_TIMESTAMP_REPLY(write.request.number, stamp_pack(version, is_absent)))

    # -- versions from a quorum

    def _reply_consulted(self, write: EventualWrite) -> None:
        write.request.kind = STATUS  # the `Write` that follows is counted instead
        self._reply_timestamp(write)

    def _consult(self, write: EventualWrite, proceed: Proceed) -> None:
        """Call `proceed` once the write's token covers the versions of a quorum, or fail as not applied (R178)."""
        if self._is_clear(write.key, write.token):
            self._query(proceed, write)
        else:
            rpc = self._rpcs.begin(write.request)
            rpc.run(self._when_clear(rpc, write, partial(self._query, proceed)))

    def _query(self, proceed: Proceed, write: EventualWrite) -> None:
        count = max(write.consults, write.w if write.placement.voters.is_majority(write.w) else 0)
        if not count:
            proceed(write)
            return
        query = VersionQuery(self._batcher, write, count, self._on_versions)
        self._queries[query] = write, proceed
        register = self._registers.get(write.key)
        digest = self._registers.digest(register)
        if register.durable.accepted_ballot or has_write_intent(register.durable):
            query.digests.append(digest_parse(digest))  # `new_version` covers only the rest of the local state
        query.start(self._peers, digest)

    def _on_versions(self, query: VersionQuery) -> None:
        write, proceed = self._queries.pop(query)
        if query.epoch != self._peers.view.epoch or (query.has_moved and not query.won):
            # mark: version-query-follows-new-ring
            rpc = self._rpcs.begin(write.request)
            rpc.run(self._query_again(write, proceed))
        elif not query.won:
            # mark: version-query-loses-quorum
            write.request.fail_no_quorum(self._peers, write.placement, query.count, is_write=True)
        elif not query.digests:
            proceed(write)
        else:
            version, is_enough = version_to_exceed(query.digests, self._registers.get(write.key).latest)
            write.token = max(write.token, version)
            if is_enough:
                proceed(write)
            else:
                # mark: version-query-needs-strong-read
                rpc = self._rpcs.begin(write.request)
                rpc.run(self._after_strong_read(rpc, write, proceed))

    def _query_again(self, write: EventualWrite, proceed: Proceed) -> Steps:
        yield from sleep(MOVED_S)
        if self._clock.monotonic_s() > write.deadline_s:
            write.request.fail(codes.DEADLINE_EXCEEDED)
        elif self._can_reach(write):
            self._query(proceed, write)

    def _after_strong_read(self, rpc: Rpc, write: EventualWrite, proceed: Proceed) -> Steps:
        yield from self._read_strongly(rpc, write)
        if write.request.is_open and self._can_reach(write):
            proceed(write)

    def tick(self, now_s: float) -> None:
        """Fail the queries for versions that are past their deadline, and hedge the others."""
        for query in [late for late, waiting in self._queries.items() if waiting[0].deadline_s < now_s]:
            query.end()
            self._queries.pop(query)[0].request.fail(codes.DEADLINE_EXCEEDED)
        for query in self._queries:
            query.hedge()

    # -- timestamps

    def _is_clear(self, key: bytes, token: Version) -> bool:
        """Return whether an eventual write to `key` can be given its version now.

        The version contains the ballot of the key's latest strong write. The local replica must therefore know that
        this strong write was chosen. In addition, no transaction may hold a tentative write on the key (R7, R56).
        """
        register = self._registers.get(key)
        latest = register.latest
        return not (
            latest.accepted_ballot
            or register.needs_recovery
            or is_unconfirmed(token, latest)
            or has_write_intent(latest)
        )

    def _when_clear(self, rpc: Rpc, write: EventualWrite, proceed: Proceed) -> Steps:
        """Wait for any undecided proposal or write intent on the key, then call `proceed` unless the request failed."""
        key, request = write.key, write.request
        self._turns.announce_wait(write)
        yield from self._until_decided(rpc, write)
        if request.is_open and has_write_intent(self._registers.get(key).latest):
            yield from self._strong.until_free(rpc, key, write.deadline_s)
        if request.is_open and is_unconfirmed(write.token, self._registers.get(key).latest):
            # mark: token-unconfirmed
            chosen = yield from self._read_strongly(rpc, write)
            if not self._may_be_base(key, write.token, chosen):
                # mark: token-dropped
                write.token = NO_VERSION  # it is from another cluster, or from before a restore
        if request.is_open and self._can_reach(write):
            proceed(write)

    def _may_be_base(self, key: bytes, version: Version, chosen: Version) -> bool:
        """Return whether an eventual write may use the client-supplied `version` (R7).

        A version contains the ballot of a strong write, which the local replica must have reached. Call this after a
        strong read of the key, which returned the version `chosen`. A replica with a full disk has not stored that.
        """
        if version_base_ballot(version) == version_base_ballot(chosen):
            return True
        register = self._registers.get(key)
        return not is_unconfirmed(version, register.latest) or is_past(version, register)

    def _can_reach(self, write: EventualWrite) -> bool:
        """Return whether W replicas in the current ring are connected.

        If not, fail the request as not applied (R67).
        """
        placement = write.placement
        if placement.epoch != self._peers.view.epoch:
            # mark: write-follows-new-ring
            placement = write.placement = self._peers.view.of_key(write.key)
            write.w = self._peers.view.copies(placement, write.w)
        if placement.is_local and placement.voters.includes_at_least(self._peers.up, write.w):
            return True
        write.request.fail_no_quorum(self._peers, placement, write.w, is_write=True)
        return False

    def _until_decided(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Wait until the key's accepted proposal is decided (R7, R65).

        The commit notification usually arrives within moments. If it does not, or if the proposal predates a restart,
        query the other replicas.
        """
        register, now_s = self._registers.get(write.key), self._clock.monotonic_s()
        awaited = max(register.latest.accepted_ballot, register.needs_recovery)
        grace_until_s = now_s + self._undecided_wait_s
        while register.latest.committed_ballot < awaited:
            if register.needs_recovery or now_s >= grace_until_s:
                # mark: write-queries-undecided-proposal
                yield from self._recovery.until_learned(rpc, write.key, write.deadline_s)
                return
            # mark: write-waits-for-commit
            yield from sleep(_UNDECIDED_STEP_S)
            register, now_s = self._registers.get(write.key), self._clock.monotonic_s()
            if now_s > write.deadline_s:
                # mark: write-expires-before-commit
                write.request.fail(codes.DEADLINE_EXCEEDED)
            if not (write.request.is_open and self._can_reach(write)):
                return

    def _read_strongly(self, rpc: Rpc, write: EventualWrite) -> Waiting[Version]:
        """Run a strong read of the key of `write`, so that the local replica commits the key's chosen record.

        Return the version that was read. If the read fails, fail the write's request.
        """
        remaining_ms = max(0, int((write.deadline_s - self._clock.monotonic_s()) * 1000))
        result = yield from self._strong.read(rpc, write.key, write.placement, remaining_ms)
        if result.code:
            # mark: confirming-read-fails
            write.request.fail(result.code, error_text(result, is_write=True))
        return body_version(result.body)

    def _is_in_range(self, write: EventualWrite, version: Version) -> bool:
        """Return whether the timestamp of the client-supplied `version` is plausible. If it is not, fail the request.

        The timestamp must be neither older than the store's `gc_grace` nor too far in the future.
        """
        request, timestamp, now_ms = write.request, version_timestamp(version), self._batcher.now_ms()
        if now_ms - timestamp_to_ms(timestamp) > 1000 * write.placement.store.gc_grace_s:
            request.fail(codes.INVALID_REQUEST, "timestamp is older than gc_grace; the key may have been purged since")
        elif not is_plausible(timestamp, now_ms):
            request.fail(
                codes.INVALID_REQUEST, "invalid timestamp: too far in the future to have been issued by a node"
            )
        return request.is_open

    def _write_when_confirmed(self, rpc: Rpc, write: EventualWrite, version: Version, stamp: bytes) -> Steps:
        """Check the client-supplied `version` with a strong read of the key, and submit the write if it is valid.

        Clients supply a version so that they can resend a write any number of times (R25). The version contains the
        ballot of a strong write. If no replica has reached that ballot, the write is rejected, because an invented
        ballot could outrank every future one (R7).
        """
        chosen = yield from self._read_strongly(rpc, write)
        if not (write.request.is_open and self._can_reach(write)):
            return
        if self._may_be_base(write.key, version, chosen):
            # mark: timestamp-confirmed
            self._submit_stamped(write, self._registers.get(write.key).latest, version, stamp)
        else:
            # mark: timestamp-rejected
            write.request.fail(
                codes.INVALID_REQUEST, "invalid timestamp: it refers to a strong write that no replica has"
            )

    # -- writes at a node that is not a replica

    def keep(self, write: EventualWrite) -> None:
        """Store a w="any" write as durable hints, because none of the key's replicas is reachable (R28, R29)."""
        rpc = self._rpcs.begin(write.request)
        rpc.run(self._keep(rpc, write))

    def _keep(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Store a w="any" write as hints for its unreachable replicas, and reply once the hints are durable.

        This node knows of no strong write to the key, so it assigns a version as if the key were absent. A replica that
        has a strong write therefore ignores the hinted one. The request is rejected if the client's version token
        refers to a strong write, because only a read could confirm that write.
        """
        request, placement = write.request, write.placement
        if version_base_ballot(write.token) > NO_BASE_BALLOT:
            request.fail_no_quorum(self._peers, placement, 1, is_write=True)
            return
        timestamp = self._hlc.issue(self._clock.wall_ms(), version_timestamp(write.token))
        version = version_eventual(NO_BASE_BALLOT, timestamp, self._hlc.writer)
        write.assign(version, True)
        entry, is_synced = write.entry, placement.store.durability == "fsync"
        rpc.renew(write.deadline_s)
        request.may_have_effect = True
        stored: Inbox[bool] = Inbox(rpc)
        if not self._hints.keep(write.key, placement.others, entry, sync=is_synced, callback=partial(stored.put, True)):
            request.fail_no_quorum(self._peers, placement, 1, is_write=True)
        elif (yield from stored.get_before_deadline()):
            request.reply(m.Applied(request.number, version, 0))
        else:
            request.reply_unknown()
