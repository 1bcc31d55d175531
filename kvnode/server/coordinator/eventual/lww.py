"""An eventual put or delete at its coordinator: gives it a version, sends it to N replicas, and waits for W (R29).

The greatest version wins, as in Dynamo. A client obtains the version first, so that every retry has the same one, and
so is the same write (R25). For example, with N = 3 and W = 2:

    request        state            the coordinator
    1. a version   QUERY_VERSIONS   has version 6, asks one other replica, and learns of version 7
                   ASSIGN_VERSION   returns version 8, encoded as a *stamp*, and stores nothing
    2. the value   REPLICATE        sends it with version 8 to all three replicas, and replies once two have synced it

`Eventual._advance` runs the states. `replication` sends the value, and `core.write_quorum` counts the acknowledgements.
A W below a majority skips the query. With `exactly_once=False`, one request does everything. Until REPLICATE, a failure
means "not applied", and a change of the ring starts the request again (see `ring_change`).

The other states order the write with the key's strong writes, and usually pass at once. CHECK_BASE and CONFIRM_VERSION
wait in `bases`, and TAKE_TURN in `turns`. In any state, `conversion` may ask the client for a strong write instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from kvclient.wire import codes
from kvclient.wire.values import NO_VERSION, Version, stamp_pack, stamp_unpack
from kvclient.wire.write_flags import stamp_is_replaceable
from kvnode.config import Limits
from kvnode.core.eventual_write import is_overtaken, is_unconfirmed, new_version
from kvnode.core.marks import mark
from kvnode.core.model.hlc import HybridClock, is_plausible, timestamp_to_ms
from kvnode.core.model.version import version_timestamp
from kvnode.core.paxos.register import Digest
from kvnode.core.version_quorum import version_to_exceed
from kvnode.server.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.server.coordinator.eventual.bases import Bases, is_clear
from kvnode.server.coordinator.eventual.conversion import Conversion
from kvnode.server.coordinator.eventual.replication import PendingWrite, Replication
from kvnode.server.coordinator.eventual.turns import Turns
from kvnode.server.coordinator.eventual.unsynced import UnsyncedWrites
from kvnode.server.coordinator.eventual.version_queries import VersionQueries
from kvnode.server.coordinator.eventual.write import EventualWrite, State
from kvnode.server.coordinator.ring_change import guarded_rpc
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime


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
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._event_clock = rpcs.event_clock
        self._registers = registers
        self._replication = replication
        self.unsynced = unsynced
        self._hlc = hlc
        self._conversion = conversion
        self._turns = Turns(rpcs, registers, strong)
        self._bases = Bases(registers, strong, conversion, self._turns, recovery, runtime, limits, self._can_reach)
        self.queries = VersionQueries(rpcs, registers, self._on_versions)

    def issue_stamp(self, write: EventualWrite) -> None:
        """Reply with the version that the write would get, without writing anything (R25)."""
        write.only_needs_version = True
        self._advance(write)

    def write(self, write: EventualWrite, stamp: bytes) -> None:
        """Send a write to all replicas, and reply once W of them have it on disk (R29).

        `stamp` is the version that `issue_stamp` returned for the write, on any replica, or empty to assign one now.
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
        if self._conversion.refuses(write, register.latest, write.version):
            return None

        if write.state is State.CHECK_BASE:
            write.state = State.QUERY_VERSIONS
            # A version on an outdated base would lose to a strong write that was acknowledged earlier (R7).
            if not is_clear(register, write.token):
                return self._wait(write, self._bases.await_base)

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
                return self._wait(write, self._bases.confirm_version)

        # A strong write could hide a write that `conversion` was unable to refuse (R245).
        if write.state is State.TAKE_TURN and self._turns.is_needed(write, write.version):
            write.state = State.REPLICATE
            rpc = guarded_rpc(self._rpcs, write.request, write.placement)
            return rpc.run(self._take_turn(rpc, write))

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
        rpc.run(self._advance_after(steps(rpc, write), write))

    def _advance_after(self, steps: Steps, write: EventualWrite) -> Steps:
        yield from steps
        self._advance(write)

    def _can_reach(self, write: EventualWrite) -> bool:
        """Return whether W replicas are connected. If not, fail the write while its outcome is still definite (R67)."""
        if write.placement.voters.includes_at_least(self._peers.up, write.w):
            return True
        # This replica is leaving. The request for a version does not say whether its write has w="any" (R41).
        if write.is_any or (write.only_needs_version and write.w == 1):
            return True
        write.request.fail_no_quorum(self._peers, write.placement, write.w, is_write=True)
        return False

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
            self._wait(write, self._bases.fetch_base)

    # -- ASSIGN_VERSION

    def _new_version(self, register: CachedRegister, above: Version) -> tuple[Version, bool]:
        return new_version(register.latest, above, self._hlc, self._event_clock.now_ms())

    def stamp_if_clear(self, key: bytes) -> bytes:
        """Return an encoded version for a key that a scan lists, or empty bytes if that would need a wait (R107)."""
        # A replica with a stalled disk has rejected writes, so its versions may be too low (R186).
        if self._peers.health.is_stalled or not is_clear(register := self._registers.get(key), NO_VERSION):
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
        now_ms = self._event_clock.now_ms()
        if now_ms - timestamp_to_ms(timestamp) > 1000 * write.placement.store.gc_grace_s:
            request.fail(codes.INVALID_REQUEST, "timestamp is older than gc_grace; the key may have been purged since")
        elif not is_plausible(timestamp, now_ms):
            request.fail(
                codes.INVALID_REQUEST, "invalid timestamp: too far in the future to have been issued by a node"
            )
        return request.is_open

    # -- TAKE_TURN

    def _take_turn(self, rpc: Rpc, write: EventualWrite) -> Steps:
        if not write.stamp or stamp_is_replaceable(write.stamp):  # waiting cannot help a version that must stay
            yield from self._turns.take(rpc, write)
        if not write.stamp:  # the version has never left this node, so no other attempt can have it
            version, is_absent = self._new_version(self._registers.get(write.key), write.version)
            write.assign(version, is_absent)
        self._advance(write)
        self._turns.end(write, write.version)
