"""Finds the strong write on which an eventual write builds (R7).

A version starts with a *base*, which is the ballot of the latest strong write that the eventual write has seen. Its
timestamp comes second. An eventual write therefore never overrides a strong write that it has not seen.

For example, after a strong put at ballot 5, an eventual put needs the version (5, now). A replica that has committed
only ballot 4 would assign (4, now), and the put would be lost. If there is any sign of ballot 5, it first waits here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import NO_VERSION, Version, body_version
from kvnode.config import Limits
from kvnode.core.eventual_write import is_past, is_unconfirmed
from kvnode.core.marks import mark
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.version import version_base_ballot
from kvnode.server.cluster.rpc import Rpc, Steps, Waiting, sleep
from kvnode.server.cluster.timings import undecided_wait_s
from kvnode.server.coordinator.eventual.conversion import Conversion
from kvnode.server.coordinator.eventual.turns import Turns
from kvnode.server.coordinator.eventual.write import EventualWrite
from kvnode.server.coordinator.replies import error_text
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.cached_register import CachedRegister
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_UNDECIDED_STEP_S: Final = 0.005


def is_clear(register: CachedRegister, token: Version) -> bool:
    """Return whether nothing suggests a later strong write than the one that this replica has committed."""
    latest = register.latest
    is_undecided = bool(latest.accepted_ballot) or bool(register.needs_recovery)
    return not (is_undecided or has_write_intent(latest) or is_unconfirmed(token, latest))


class Bases:
    """The waits for a write's base. Each may end the write's request, which the caller must check afterwards."""

    def __init__(
        self,
        registers: Registers,
        strong: Strong,
        conversion: Conversion,
        turns: Turns,
        recovery: Recovery,
        runtime: Runtime,
        limits: Limits,
        can_reach: Callable[[EventualWrite], bool],
    ) -> None:
        """`can_reach` returns whether W replicas are connected, and fails the write if they are not."""
        self._registers = registers
        self._strong = strong
        self._conversion = conversion
        self._turns = turns
        self._recovery = recovery
        self._clock = runtime.clock
        self._undecided_wait_s = undecided_wait_s(limits)
        self._can_reach = can_reach

    def await_base(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Resolve each doubt of `is_clear` once. A busy key may never be clear, but its later writes only overlap."""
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

    def fetch_base(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Learn the outcome of a strong write that another replica has reported."""
        yield from self._read_strongly(rpc, write)

    def confirm_version(self, rpc: Rpc, write: EventualWrite) -> Steps:
        """Fail the write if its client has sent a version whose base no replica has."""
        chosen = yield from self._read_strongly(rpc, write)
        if not write.request.is_open:
            return
        if self._may_be_base(write.key, write.version, chosen):
            mark("timestamp-confirmed")
        else:
            mark("timestamp-rejected")
            write.request.fail(
                codes.INVALID_REQUEST, "invalid timestamp: it refers to a strong write that no replica has"
            )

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
            if not may_wait or self._conversion.refuses(write, register.latest):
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
