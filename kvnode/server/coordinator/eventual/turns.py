"""Give an eventual write a turn between the strong writes of its key, so that both calls take one order (R224).

A strong write hides every eventual write with an older base, including one that its round did not see. A delete that
got its version just before an `update` would thus be acknowledged and lost, although the `update` saw the old value.

    Write(V) arrives, and a strong write is running or has *overtaken* V
      1. Hold back the key's queued strong writes.
      2. Wait for the running one, and tell the client not to hedge meanwhile.
      3. Store the write if V is still good. Otherwise offer the client a new version, and keep the hold for its return.

Without the hold, a key whose strong writes never pause would overtake each new version too. The wait and the hold both
have limits, because a default write needs no majority, and a client may never return. `lww` assigns the versions.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvclient.wire.values import Version, version_stamp_ms
from kvnode.core.eventual_write import is_overtaken, may_be_overtaken
from kvnode.core.marks import mark
from kvnode.core.model.record import KeyState
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.server.cluster.timings import HOLD_S_MAX, INTENT_WAIT_S, TICK_S
from kvnode.server.coordinator.eventual.replication import PendingWrite
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.net.connection import SocketLink
from kvnode.server.replica.register_cache import Registers

_RETURN_S_MIN: Final = 0.01
_RETURN_TRIPS: Final = 2
"""A client has `_RETURN_S_MIN` and this many of its round trips to return with a new version."""


class Turns:
    """Decides which eventual writes must wait for strong ones, and holds back further strong writes for them."""

    def __init__(self, rpcs: RpcTable, registers: Registers, strong: Strong) -> None:
        self._rpcs = rpcs
        self._registers = registers
        self._strong = strong

    def is_needed(self, key: bytes, key_state: KeyState, version: Version) -> bool:
        """Return whether a strong write could hide a write with `version` that is stored now, without seeing it."""
        return is_overtaken(version, key_state) or self.is_changing(key, key_state)

    def is_changing(self, key: bytes, key_state: KeyState) -> bool:
        """Return whether a strong write of `key` has begun, and this replica does not have its outcome yet."""
        return self._strong.is_writing(key) or may_be_overtaken(key_state)

    def take(self, rpc: Rpc, write: PendingWrite) -> Steps:
        """Hold back the key's strong writes until `end`, and wait a limited time for the one that has begun."""
        self._hold(write.key, write.request, INTENT_WAIT_S + TICK_S)
        if wait_s := self._wait_s(write):
            mark("write-waits-for-strong-write")
            self.announce_wait(write)
            yield from self._strong.until_free(rpc, write.key, self._rpcs.batcher.now_s() + wait_s)

    def announce_wait(self, write: PendingWrite) -> None:
        """If `write` must wait for a strong write, tell its client not to hedge it meanwhile.

        A hedge would go to a replica that may not know of the strong write yet, and would be stored there and lost.
        """
        request, health = write.request, self._rpcs.peers.health
        link = request.link
        if health.degraded or health.sync_overdue:  # the client may need its hedge to avoid this node
            return
        # A forwarding node relays only one reply, and an older client would close its connection.
        is_understood = isinstance(link, SocketLink) and link.greeting.get("version", 1) >= m.MIN_VERSION_DEFERRED
        if is_understood and (wait_s := self._wait_s(write)):
            link.send(m.Deferred(request.number, int(wait_s * 1000)))

    def _wait_s(self, write: PendingWrite) -> float:
        """Return how long `write` may still wait for a strong write of its key, or 0 if it need not or must not."""
        key, started_s = write.key, write.request.started_s
        # Without a quorum the strong write cannot end, and a default write must not depend on one.
        has_quorum = write.placement.voters.can_complete_round(self._rpcs.peers.responsive)
        if not (has_quorum and self.is_changing(key, self._registers.get(key).latest)):
            return 0.0
        # The wait may end a tick late, and the write needs the rest of its timeout to be stored.
        until_s = started_s + min(INTENT_WAIT_S, (write.deadline_s - started_s - TICK_S) / 2)
        return max(0.0, until_s - self._rpcs.batcher.now_s())

    def end(self, write: PendingWrite) -> None:
        """End the turn of a write that has been submitted or answered."""
        self._strong.release(write.key, write.request)

    def reserve(self, write: PendingWrite, refused: Version, offered: Version) -> None:
        """Keep the key's strong writes back until the client has had time to resend the write as `offered`."""
        batcher = self._rpcs.batcher
        # Since it was issued, the refused version has made one round trip to the client, and has waited here.
        age_s = (batcher.now_ms() - version_stamp_ms(refused)) / 1000
        round_trip_s = max(0.0, age_s - (batcher.now_s() - write.request.started_s))
        self._hold(write.key, offered, min(HOLD_S_MAX, _RETURN_S_MIN + _RETURN_TRIPS * round_trip_s))
        self.end_reservation(write.key, refused)  # it may have been an offer too

    def end_reservation(self, key: bytes, version: Version) -> None:
        """Stop waiting for the client that was offered `version`, if any, because its write has arrived."""
        self._strong.release(key, version)

    def _hold(self, key: bytes, holder: object, limit_s: float) -> None:
        self._strong.hold(key, holder)
        self._rpcs.pause(partial(self._strong.release, key, holder), limit_s)  # the holder may never return
