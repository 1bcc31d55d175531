"""An eventual put or delete at its coordinator: gives it the version by which the last write wins (R7, R25, R29).

A version has two parts: a *base* and a hybrid logical clock timestamp. The base is the ballot of the latest strong
write that the eventual write has seen. An eventual write therefore never overrides a strong write that it has not seen.

A client normally sends two requests. The first only obtains a version, and the second carries it with the value. Every
retry then has the same version, and so is the same write (R25). With `exactly_once=False`, one request does both.

    State             Does                                                     Waits, if it must, in
    -- the request for a version
    CHECK_BASE        makes sure that the key's latest strong write is known   `_await_base`
    QUERY_VERSIONS    asks W replicas for their versions, if W is a majority   `version_queries`
    ASSIGN_VERSION    picks a greater version, and returns it to the client
    -- the request with the value
    CONFIRM_VERSION   makes sure that the version's base is real               `_confirm_version`
    TAKE_TURN         lets a strong write finish, if conversion is ruled out   `turns`
    REPLICATE         sends the write to all N replicas, and waits for W       `replication`

`Eventual._advance` runs these states from top to bottom. A request that does both parts keeps the version, and skips
CONFIRM_VERSION. Nothing is stored before the last state, so until then a failure means "not applied", and a change of
the ring starts the request again (see `ring_change`). Until then, a write that meets a strong write is also refused
(see `conversion`).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final, cast

from kvclient.wire import codes
from kvclient.wire.values import NO_BASE_BALLOT, NO_VERSION, Version, body_pack, body_version, stamp_pack, stamp_unpack
from kvclient.wire.write_flags import stamp_is_replaceable
from kvnode.config import Limits
from kvnode.core.eventual_write import is_overtaken, is_past, is_unconfirmed, new_version
from kvnode.core.marks import mark
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.hlc import HybridClock, is_plausible, timestamp_to_ms
from kvnode.core.model.record import entry_make
from kvnode.core.model.version import version_base_ballot, version_eventual, version_timestamp
from kvnode.core.paxos.register import Digest
from kvnode.core.version_quorum import version_to_exceed
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Inbox, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.timings import undecided_wait_s
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual.conversion import Conversion
from kvnode.server.coordinator.eventual.replication import PendingWrite, Replication
from kvnode.server.coordinator.eventual.turns import Turns
from kvnode.server.coordinator.eventual.unsynced import UnsyncedWrites
from kvnode.server.coordinator.eventual.version_queries import VersionQueries
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.request import Request, error_text
from kvnode.server.coordinator.ring_change import guarded_rpc
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_UNDECIDED_STEP_S: Final = 0.005


class State(Enum):
    """What a write does next. The module's docstring describes each state."""

    CHECK_BASE = auto()
    QUERY_VERSIONS = auto()
    ASSIGN_VERSION = auto()
    CONFIRM_VERSION = auto()
    TAKE_TURN = auto()
    REPLICATE = auto()


class EventualWrite(PendingWrite):
    """A last-write-wins put or delete."""

    __slots__ = ("consults", "content", "only_needs_version", "stamp", "state", "token", "ttl_ms", "version")

    def __init__(
        self, request: Request, key: bytes, placement: Placement, deadline_s: float, w: int, token: Version
    ) -> None:
        PendingWrite.__init__(self, request, key, placement, deadline_s, w)
        self.state = State.CHECK_BASE
        self.only_needs_version = False
        """True for the first of a client's two requests, which has no value."""
        self.token = token
        """The greatest version that the write has seen, and must exceed. At first it is the client's (R50)."""
        self.stamp = b""
        """The encoded version with which the client has sent the write, if any."""
        self.version = NO_VERSION
        self.content = b""
        self.ttl_ms = 0
        self.consults = 0
        """The number of replicas whose versions the write must exceed even if W is no majority (R186)."""

    def replicas_to_query(self) -> int:
        """Return from how many replicas the write needs versions, or 0 if the local state is enough."""
        # A minority need not overlap the replicas of an earlier write, so its versions would guarantee nothing.
        is_majority = self.w > 1 and self.placement.voters.is_majority(self.w)
        return max(self.consults, self.w if is_majority else 0)

    def assign(self, version: Version, is_absent: bool) -> None:
        """Give the write its version, and store the encoded write in `entry`, ready to send to the replicas.

        `version` contains the ballot of the key's latest strong write. `is_absent` is true if the key has had no strong
        write, or if the latest one left it without a value.
        """
        self.version = version
        created_ms = timestamp_to_ms(version_timestamp(version))
        expires_ms = created_ms + self.ttl_ms if self.ttl_ms and self.content else 0
        self.entry = entry_make(body_pack(version, expires_ms, created_ms, self.content), absent=is_absent)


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
        conversion: Conversion,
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
        self.conversion = conversion
        self._turns = Turns(rpcs, registers, strong)
        self._recovery = recovery
        self._hints = hints
        self._clock = runtime.clock
        self.queries = VersionQueries(rpcs, registers, self._on_versions)

    def get_timestamp(self, write: EventualWrite) -> None:
        """Reply with the version that the write would get, without writing anything (R25)."""
        write.only_needs_version = True
        self._advance(write)

    def write(self, write: EventualWrite, stamp: bytes) -> None:
        """Send a write to all replicas, and reply once W of them have it on disk (R29).

        `stamp` is the version that `get_timestamp` returned for the write, on any replica, or empty to assign one now.
        """
        if stamp:
            version, is_absent = stamp_unpack(stamp)
            if not self._is_in_range(write, version):
                return
            write.assign(version, is_absent)
            write.stamp = stamp
            write.state = State.CONFIRM_VERSION
        self._advance(write)

    def _advance(self, write: EventualWrite) -> None:
        """Take a write through its states until it has to wait. Each wait ends by calling this method again.

        Each state first names its successor, so that the write continues there after a wait.
        """
        # A wait may have answered the request, or outlasted a replica.
        if not (write.request.is_open and self._can_reach(write)):
            return None
        register = self._registers.get(write.key)
        # A strong write that has not seen this one would hide it, although both are acknowledged (R224).
        if self.conversion.refuses(write, register.latest, write.version):
            return None

        if write.state is State.CHECK_BASE:
            write.state = State.QUERY_VERSIONS
            # A version on an outdated base would lose to a strong write that was acknowledged earlier (R7).
            if not self._is_clear(register, write.token):
                return self._wait(write, self._await_base)

        if write.state is State.QUERY_VERSIONS:
            write.state = State.ASSIGN_VERSION
            # This replica may have missed an acknowledged write, which would then outrank the new one (R178).
            if count := write.replicas_to_query():
                return self.queries.submit(write, count)  # continues in `_on_versions`

        if write.state is State.ASSIGN_VERSION:
            write.state = State.TAKE_TURN
            version, is_absent = self._new_version(register, write.token)
            if write.only_needs_version:
                return write.request.reply_stamp(stamp_pack(version, is_absent))
            write.assign(version, is_absent)

        if write.state is State.CONFIRM_VERSION:
            write.state = State.TAKE_TURN
            # The version has come through the client, and an invented base could outrank every future write (R7).
            if is_unconfirmed(write.version, register.latest):
                mark("timestamp-unconfirmed")
                return self._wait(write, self._confirm_version)

        # A strong write could hide a write that `conversion` was unable to refuse (R245).
        if write.state is State.TAKE_TURN and self._turns.is_needed(write, write.version):
            write.state = State.REPLICATE
            return self._wait(write, self._take_turn)

        return self._replicate(write, register)

    def _replicate(self, write: EventualWrite, register: CachedRegister) -> None:
        if is_overtaken(write.version, register.latest) and stamp_is_replaceable(write.stamp):
            # The write would be hidden at once. Only its client knows whether another attempt has stored it, so the
            # node can only offer a new version. That exceeds the old one, so no second query is needed (R224).
            mark("overtaken-write-gets-offer")
            version, is_absent = self._new_version(register, write.version)
            if write.takes_turn:
                self._turns.reserve(write, refused=write.version, offered=version)
            return write.request.reply_stamp(stamp_pack(version, is_absent))
        return self._replication.submit(write)

    def _wait(self, write: EventualWrite, steps: Callable[[Rpc, EventualWrite], Steps]) -> None:
        rpc = guarded_rpc(self._rpcs, write.request, write.placement)
        rpc.run(steps(rpc, write))

    def _can_reach(self, write: EventualWrite) -> bool:
        """Return whether W replicas are connected. If not, fail the write while its outcome is still definite (R67)."""
        if write.placement.voters.includes_at_least(self._peers.up, write.w):
            return True
        write.request.fail_no_quorum(self._peers, write.placement, write.w, is_write=True)
        return False

    # -- CHECK_BASE

    def _is_clear(self, register: CachedRegister, token: Version) -> bool:
        """Return whether nothing suggests a later strong write than the one that this replica has committed."""
        latest = register.latest
        is_undecided = bool(latest.accepted_ballot) or bool(register.needs_recovery)
        return not (is_undecided or has_write_intent(latest) or is_unconfirmed(token, latest))

    def _await_base(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Resolve each doubt of `_is_clear` once. A busy key may never be clear, but its later writes only overlap."""
        key = write.key
        request = write.request
        if write.takes_turn:
            self._turns.announce_wait(write)
        yield from self._until_decided(rpc, write)
        # The transaction's client may already know that it has committed (R56).
        if request.is_open and has_write_intent(self._registers.get(key).latest):
            yield from self._strong.until_free(rpc, key, write.deadline_s)
        # The client has seen a strong write that this replica lacks, and must not lose to it (R50).
        if request.is_open and is_unconfirmed(write.token, self._registers.get(key).latest):
            mark("token-unconfirmed")
            chosen = yield from self._read_strongly(rpc, write)
            if not self._may_be_base(key, write.token, chosen):
                mark("token-dropped")
                write.token = NO_VERSION  # it is from another cluster, or from before a restore
        self._advance(write)

    def _until_decided(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Wait for the outcome of the key's proposal, which cannot be a base because it may never be chosen (R7)."""
        register = self._registers.get(write.key)
        now_s = self._clock.monotonic_s()
        awaited = max(register.latest.accepted_ballot, register.needs_recovery)
        grace_until_s = now_s + self._undecided_wait_s
        while register.latest.committed_ballot < awaited:
            # No commit will arrive if this node has missed it, or if the proposal's coordinator has crashed (R65).
            if register.needs_recovery or now_s >= grace_until_s:
                mark("write-queries-undecided-proposal")
                yield from self._recovery.until_learned(rpc, write.key, write.deadline_s)
                return
            mark("write-waits-for-commit")
            yield from sleep(_UNDECIDED_STEP_S)
            register = self._registers.get(write.key)
            now_s = self._clock.monotonic_s()
            if now_s > write.deadline_s:
                mark("write-expires-before-commit")
                write.request.fail(codes.DEADLINE_EXCEEDED)
            may_wait = write.request.is_open and self._can_reach(write)
            if not may_wait or self.conversion.refuses(write, register.latest):
                return

    def _read_strongly(self, rpc: Rpc, write: EventualWrite) -> Waiting[Version]:
        """Run a strong read of the key of `write`, so that the local replica commits the key's chosen record.

        Return the version that was read. If the read fails, fail the write's request.
        """
        remaining_ms = max(0, int((write.deadline_s - self._clock.monotonic_s()) * 1000))
        result = yield from self._strong.read(rpc, write.key, write.placement, remaining_ms)
        if result.code:
            mark("confirming-read-fails")
            write.request.fail(result.code, error_text(result, is_write=True))
        return body_version(result.body)

    def _may_be_base(self, key: bytes, version: Version, chosen: Version) -> bool:
        """Return whether an eventual write may use the client-supplied `version` (R7).

        A version contains the ballot of a strong write, which the local replica must have reached. Call this after a
        strong read of the key, which returned the version `chosen`. A replica with a full disk has not stored that.
        """
        if version_base_ballot(version) == version_base_ballot(chosen):
            return True
        register = self._registers.get(key)
        return not is_unconfirmed(version, register.latest) or is_past(version, register)

    # -- QUERY_VERSIONS

    def _on_versions(self, pending: PendingWrite, digests: list[Digest] | None) -> None:
        write = cast(EventualWrite, pending)
        has_base = True
        if digests is not None:
            version, has_base = version_to_exceed(digests, self._registers.get(write.key).latest)
            write.token = max(write.token, version)
        if has_base:
            self._advance(write)
        else:
            # A replica has a strong write that this one lacks, and only a strong read can tell whether it is chosen.
            mark("version-query-needs-strong-read")
            self._wait(write, self._fetch_base)

    def _fetch_base(self, rpc: Rpc, write: EventualWrite) -> Steps:
        yield from self._read_strongly(rpc, write)
        self._advance(write)

    # -- ASSIGN_VERSION

    def _new_version(self, register: CachedRegister, above: Version) -> tuple[Version, bool]:
        return new_version(register.latest, above, self._hlc, self._batcher.now_ms())

    def timestamp_if_clear(self, key: bytes) -> bytes:
        """Return an encoded version for a key that a scan lists, or empty bytes if that would need a wait (R107)."""
        # A replica with a stalled disk has rejected writes, so its versions may be too low (R186).
        if self._peers.health.is_stalled or not self._is_clear(register := self._registers.get(key), NO_VERSION):
            return b""
        version, is_absent = self._new_version(register, NO_VERSION)
        return stamp_pack(version, is_absent)

    # -- CONFIRM_VERSION

    def _is_in_range(self, write: EventualWrite, version: Version) -> bool:
        """Return whether the timestamp of the client-supplied `version` is plausible. If it is not, fail the request.

        An old one could revive a purged key (R37), and one in the far future would leave none for later writes (R2).
        """
        request = write.request
        timestamp = version_timestamp(version)
        now_ms = self._batcher.now_ms()
        if now_ms - timestamp_to_ms(timestamp) > 1000 * write.placement.store.gc_grace_s:
            request.fail(codes.INVALID_REQUEST, "timestamp is older than gc_grace; the key may have been purged since")
        elif not is_plausible(timestamp, now_ms):
            request.fail(
                codes.INVALID_REQUEST, "invalid timestamp: too far in the future to have been issued by a node"
            )
        return request.is_open

    def _confirm_version(self, rpc: Rpc, write: EventualWrite) -> Steps:
        chosen = yield from self._read_strongly(rpc, write)
        if not write.request.is_open:
            return
        if self._may_be_base(write.key, write.version, chosen):
            mark("timestamp-confirmed")
            self._advance(write)
        else:
            mark("timestamp-rejected")
            write.request.fail(
                codes.INVALID_REQUEST, "invalid timestamp: it refers to a strong write that no replica has"
            )

    # -- TAKE_TURN

    def _take_turn(self, rpc: Rpc, write: EventualWrite) -> Steps:
        if not write.stamp or stamp_is_replaceable(write.stamp):  # waiting cannot help a version that must stay
            yield from self._turns.take(rpc, write)
        if not write.stamp:  # the version has never left this node, so no other attempt can have it
            version, is_absent = self._new_version(self._registers.get(write.key), write.version)
            write.assign(version, is_absent)
        self._advance(write)
        self._turns.end(write, write.version)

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
        request = write.request
        placement = write.placement
        if version_base_ballot(write.token) > NO_BASE_BALLOT:
            request.fail_no_quorum(self._peers, placement, 1, is_write=True)
            return
        timestamp = self._hlc.issue(self._clock.wall_ms(), version_timestamp(write.token))
        version = version_eventual(NO_BASE_BALLOT, timestamp, self._hlc.writer)
        write.assign(version, True)
        entry = write.entry
        is_synced = placement.store.durability == "fsync"
        rpc.renew(write.deadline_s)
        request.may_have_effect = True
        stored: Inbox[bool] = Inbox(rpc)
        if not self._hints.keep(write.key, placement.others, entry, sync=is_synced, callback=partial(stored.put, True)):
            request.fail_no_quorum(self._peers, placement, 1, is_write=True)
        elif (yield from stored.get_before_deadline()):
            request.reply(m.Applied(request.number, version, 0))
        else:
            request.reply_unknown()
