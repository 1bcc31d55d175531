"""Read a snapshot into the next point, which is the previous point with the keys that have changed since (R263).

Such a point must equal the whole read of its snapshot. In any doubt, the whole snapshot is read instead. If an `audit`
has found a difference, the follower reads every later snapshot whole, and logs an error each time.

For each point, the follower calls `taken`, then `read`, commits the draft, and passes the result to `note_stored`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol

from kvclient import Kv
from kvclient.wire.client_messages import CHANGES_UNKNOWN
from kvnode.tools.admin import output
from kvnode.tools.bulk.backup import changes, snapshot
from kvnode.tools.bulk.backup.changes import Layout
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot, Marks, NoSnapshot
from kvnode.tools.bulk.backup.snapshot_merge import Items
from kvnode.tools.bulk.continuous.audit import Auditor
from kvnode.tools.bulk.continuous.draft import Draft
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.whole_read import read_whole
from kvnode.tools.bulk.continuous.writer import Writer

_log = logging.getLogger("kvnode.follower")


class Begin(Protocol):
    """Starts the draft of the next point, and discards any earlier one. See `Writer.drafting`."""

    def __call__(self, *, is_whole: bool) -> Draft:
        """Return the new draft."""


class _Base(NamedTuple):
    """What the next point needs to know about the snapshot of the previous one."""

    mark: int
    time_ms: int
    layout: Layout
    locked: frozenset[bytes]
    """The row keys with an intent. A commit changes their values, but not their rows."""


class Reading(NamedTuple):
    """The result of reading one snapshot."""

    draft: Draft
    base: _Base | None
    """What the next increment builds on if the draft is stored, or None if the next read must be whole."""


class Increments:
    """Reads what has changed in each snapshot, for the points of `file`. `pace` is as in `pacing.Pacer`."""

    def __init__(self, file: Writer, pace: float | None) -> None:
        self._pace = pace
        self._marks = Marks()
        self._base: _Base | None = None
        """The snapshot of the newest stored point, or None if the next read must be whole."""
        self._has_failed = False
        """Whether the latest attempt to read the changes has failed."""
        self._logged_doubt = ""
        self._no_pause = asyncio.Event()
        """Clear while the nodes are paused, because the work of an audit would prolong the pause."""
        self._auditor = Auditor(file, pace, self._no_pause)

    @asynccontextmanager
    async def taken(
        self, kv: Kv, round_trip_s: float, on_pause: Callable[[float], None], stores: Collection[str] | None = None
    ) -> AsyncIterator[ClusterSnapshot]:
        """Take the next snapshot, as `snapshot.taken` does. `stores` must be the same in every call."""
        self._auditor.release()
        self._marks.since = self._base.mark if self._base else 0
        self._no_pause.clear()
        try:
            async with snapshot.taken(
                kv, round_trip_s=round_trip_s, on_pause=on_pause, marks=self._marks, stores=stores
            ) as taken:
                self._no_pause.set()
                yield taken
        finally:
            self._no_pause.set()

    async def read(self, kv: Kv, taken: ClusterSnapshot, begin: Begin) -> Reading:
        """Read the snapshot into a draft that equals it. Raises NoSnapshot, AccessDenied and the errors of a draft."""
        if self._auditor.difference:
            _log.error("%s", self._auditor.difference)
        base = self._base
        doubt = self._doubt(base, taken)
        if base is not None and not doubt:
            try:
                if (keys := await changes.list_changes(taken)) is not None:
                    keys |= base.locked
                    return await self._read_keys(kv, taken, keys, begin(is_whole=False))
            except NoSnapshot:
                if self._has_failed:  # a whole read can do without a node that keeps failing
                    self._base = None
                self._has_failed = True
                raise
            doubt = "too many keys have changed"
        if doubt != self._logged_doubt and base is not None:
            _log.info("reading the whole snapshot, because %s", doubt)
            self._logged_doubt = doubt
        return await self._read_whole(kv, taken, begin(is_whole=True))

    def note_stored(self, reading: Reading, point: Point) -> None:
        """Note that the draft of `reading` has become `point`. Without this call, it was discarded."""
        self._base = reading.base
        self._has_failed = False
        self._auditor.on_stored(point)

    def close(self) -> None:
        """End any work in the background, because the client is about to be closed. Another client may follow."""
        self._auditor.close()

    def _doubt(self, base: _Base | None, taken: ClusterSnapshot) -> str:
        """Return why the changes since `base` may not give the whole read of `taken`, or ""."""
        if self._auditor.difference:
            return "an earlier point has differed from its snapshot"
        if base is None:
            return "no earlier snapshot can be compared with it"
        if Layout.of(taken) != base.layout:
            return "the reachable nodes, the ring or the stores have changed"
        if unsure := sorted(name for name, count in taken.changes.items() if count == CHANGES_UNKNOWN):
            nodes = ", ".join(unsure)
            return f"{nodes} cannot list the changes, as after a restart, a lost connection or very many writes"
        if taken.time_ms < base.time_ms:  # keys that had expired are live again
            return "the cluster's clock has gone back"
        return ""

    async def _read_keys(self, kv: Kv, taken: ClusterSnapshot, keys: set[bytes], draft: Draft) -> Reading:
        def store(items: Items, absent: list[tuple[str, str]]) -> None:
            draft.put(items)
            draft.delete(absent)

        locked = await changes.read_keys(kv, taken, keys, self._pace, store)
        draft.expire(taken.time_ms)
        base = _Base(taken.mark, taken.time_ms, Layout.of(taken), locked)
        self._logged_doubt = ""
        self._auditor.hold_if_due(kv, taken)
        return Reading(draft, base)

    async def _read_whole(self, kv: Kv, taken: ClusterSnapshot, draft: Draft) -> Reading:
        def store(items: Items) -> None:
            draft.put(items)
            step.done += sum(map(len, items.values()))

        with output.step("reading the whole snapshot") as step:
            locked = await read_whole(kv, taken, self._pace, store)
        self._auditor.postpone()
        # If some pages lack a node, keys that never change again would keep values that its rows supersede.
        return Reading(draft, _Base(taken.mark, taken.time_ms, Layout.of(taken), locked) if taken.is_intact else None)
