"""Find out which nodes have had to copy their SQLite database for the follower's snapshot.

A SQLite node does that if many writes arrive while a snapshot is open (`kvnode.server.storage.sqlite.states`). A copy
is expensive, so `schedule` then makes the follower take fewer snapshots.
"""

from __future__ import annotations

from contextlib import suppress

from kvclient import Kv, KvError

OPEN_S_MIN = 1.0
"""The nodes are asked only about a snapshot that was open this long. A shorter one has pinned few writes."""
_TIMEOUT_S = 1.0


class CopyCounts:
    """Each node's last known number of copies."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    async def copiers(self, kv: Kv, open_s: float) -> tuple[str, ...]:
        """Return the nodes that have begun a copy since they were last asked, or at first since they started.

        `open_s` is how long the latest snapshot was open.
        """
        if open_s < OPEN_S_MIN:
            return ()
        counts = {}
        with suppress(KvError):
            statuses = await kv.status(timeout=_TIMEOUT_S)
            counts = {name: each["snapshot_copies"] for name, each in statuses.items() if "snapshot_copies" in each}
        # A node that has restarted counts from 0 again.
        found = tuple(name for name, count in sorted(counts.items()) if count not in (0, self._counts.get(name)))
        self._counts |= counts
        return found
