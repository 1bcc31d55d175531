"""Remembers when the cluster was restored from a backup, so that it does not apply a retried write twice (R190).

A backup has the effects of writes, but not the operation ids by which a node recognizes a retry. The cluster therefore
cannot tell whether it has applied a write that was issued before the restore, and the coordinator asks `is_after` to
find those. Fencing tokens also continue from this time (R259). Each node stores it and passes it on in its handshakes.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import Final

from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_META: Final = "restored-at"
_RECENT_MS: Final = 2 * 3_600_000
"""Twice the longest timeout. A write that is older can no longer run, and its outcome is unknown anyway (R24)."""


class RestoreTime:
    """This node's record of the cluster's latest restore."""

    def __init__(self, engine: Engine, clock: Clock) -> None:
        self._engine = engine
        self._clock = clock
        self._started_s = clock.monotonic_s()
        self.time_ms = int.from_bytes(engine.load_meta(_META) or b"", "big")
        """The cluster time of the restore, or 0 if there was none."""
        self.is_recent = self.time_ms > 0
        """Whether writes must be checked with `is_after`."""

    def is_after(self, issued_ms: int) -> bool:
        """Return whether the restore happened after a write was issued."""
        self.is_recent = self._clock.wall_ms() < self.time_ms + _RECENT_MS
        return issued_ms < self.time_ms

    def learn(self, time_ms: int, peer_now_ms: int = 0) -> None:
        """Record a restore at `time_ms`, unless a later one is known. A time in the future counts as the present.

        `peer_now_ms` is the time of the peer that reports it. A starting node has not corrected its own clock yet.
        """
        time_ms = min(time_ms, max(self._clock.wall_ms(), peer_now_ms))
        if time_ms > self.time_ms:
            self.time_ms = time_ms
            self.is_recent = True
            self._engine.put_meta(_META, time_ms.to_bytes(8, "big"), sync=True, callback=None)

    def on_founded(self, offsets_ms: Sequence[tuple[int, int]]) -> None:
        """Take the start of this process as the time of the restore, unless a peer has reported one.

        `offsets_ms` has the peers' clock offsets and their errors, with which a wrong local clock is corrected.
        """
        if not self.time_ms:
            now_ms = self._clock.wall_ms() + median_low([0, *(offset for offset, _ in offsets_ms)])
            self.learn(now_ms - round(1000 * (self._clock.monotonic_s() - self._started_s)))
