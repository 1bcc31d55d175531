"""Read a snapshot into the next point, which is the previous point with the keys that have changed since (R263).

Such a point must equal the whole read of its snapshot. In any doubt, the whole snapshot is read instead. Once in
`AUDIT_S`, it is read as well, while further points are taken. If the two differ, the follower reads every later
snapshot whole, and logs an error each time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol

from kvclient import Kv, KvError
from kvclient.wire.client_messages import CHANGES_UNKNOWN
from kvnode.tools.admin import output
from kvnode.tools.bulk.backup import changes, snapshot
from kvnode.tools.bulk.backup.changes import Layout
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot, Marks, NoSnapshot
from kvnode.tools.bulk.backup.snapshot_merge import Items
from kvnode.tools.bulk.continuous.comparison import Comparison
from kvnode.tools.bulk.continuous.draft import Draft
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.whole_read import read_whole
from kvnode.tools.bulk.continuous.writer import Writer

AUDIT_S = 3600.0
"""The time from a whole read to the next audit, which compares a point with the whole read of its snapshot."""
AUDIT_RETRY_S = 600.0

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


class Increments:
    """Reads what has changed in each snapshot, for the points of `file`. `pace` is as in `pacing.Pacer`."""

    def __init__(self, file: Writer, pace: float | None) -> None:
        self._file = file
        self._pace = pace
        self._marks = Marks()
        self._base: _Base | None = None
        self._drafted: _Base | None = None
        """The base that the latest draft becomes once it is stored."""
        self._has_failed = False
        """Whether the latest attempt to read the changes has failed."""
        self._difference = ""
        """What an audit has found wrong, or ""."""
        self._logged_doubt = ""
        self._audit_due_s = 0.0
        self._held: tuple[Kv, ClusterSnapshot] | None = None
        """The latest draft's snapshot, if it stays open for an audit."""
        self._audit: asyncio.Task[None] | None = None
        self._no_pause = asyncio.Event()
        """Clear while the nodes are paused, because the work of an audit would prolong the pause."""

    @asynccontextmanager
    async def taken(
        self, kv: Kv, round_trip_s: float, on_pause: Callable[[float], None], stores: Collection[str] | None = None
    ) -> AsyncIterator[ClusterSnapshot]:
        """Take the next snapshot, as `snapshot.taken` does. `stores` must be the same in every call."""
        self._release()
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

    async def read(self, kv: Kv, taken: ClusterSnapshot, begin: Begin) -> Draft:
        """Return a draft that equals the snapshot. Raises NoSnapshot, AccessDenied and the errors of a draft."""
        if self._difference:
            _log.error("%s", self._difference)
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

    def note_stored(self, point: Point) -> None:
        """Note that the draft of the latest `read` has become `point`. Without this call, it was discarded."""
        self._base = self._drafted
        self._has_failed = False
        if self._held is not None:
            (kv, held), self._held = self._held, None
            self._audit_due_s = asyncio.get_running_loop().time() + AUDIT_RETRY_S
            self._audit = asyncio.create_task(self._compare(kv, held, point))
            self._audit.add_done_callback(lambda _: held.close())

    def close(self) -> None:
        """End any work in the background, because the client is about to be closed. Another client may follow."""
        self._release()
        if self._audit is not None:
            self._audit.cancel()

    def _doubt(self, base: _Base | None, taken: ClusterSnapshot) -> str:
        """Return why the changes since `base` may not give the whole read of `taken`, or ""."""
        if self._difference:
            return "an earlier point has differed from its snapshot"
        if base is None:
            return "no earlier snapshot can be compared with it"
        if Layout.of(taken) != base.layout:
            return "the reachable nodes, the ring or the stores have changed"
        if unsure := sorted(name for name, count in taken.changes.items() if count == CHANGES_UNKNOWN):
            return (
                f"{', '.join(unsure)} cannot list the changes, as after a restart, a lost connection or very many"
                " writes"
            )
        if taken.time_ms < base.time_ms:  # keys that had expired are live again
            return "the cluster's clock has gone back"
        return ""

    async def _read_keys(self, kv: Kv, taken: ClusterSnapshot, keys: set[bytes], draft: Draft) -> Draft:
        def store(items: Items, absent: list[tuple[str, str]]) -> None:
            draft.put(items)
            draft.delete(absent)

        locked = await changes.read_keys(kv, taken, keys, self._pace, store)
        draft.expire(taken.time_ms)
        self._drafted = _Base(taken.mark, taken.time_ms, Layout.of(taken), locked)
        self._logged_doubt = ""
        is_auditing = self._audit is not None and not self._audit.done()
        if not is_auditing and asyncio.get_running_loop().time() >= self._audit_due_s:
            self._held = kv, taken.hand_over()
        return draft

    async def _read_whole(self, kv: Kv, taken: ClusterSnapshot, draft: Draft) -> Draft:
        def store(items: Items) -> None:
            draft.put(items)
            step.done += sum(map(len, items.values()))

        with output.step("reading the whole snapshot") as step:
            locked = await read_whole(kv, taken, self._pace, store)
        # If some pages lack a node, keys that never change again would keep values that its rows supersede.
        self._drafted = _Base(taken.mark, taken.time_ms, Layout.of(taken), locked) if taken.is_intact else None
        self._audit_due_s = asyncio.get_running_loop().time() + AUDIT_S
        return draft

    def _release(self) -> None:
        if self._held is not None:
            self._held[1].close()
            self._held = None

    async def _compare(self, kv: Kv, held: ClusterSnapshot, point: Point) -> None:
        """Audit `point`, whose snapshot is `held`."""
        comparison = Comparison(self._file.reader, point)
        renewing = asyncio.create_task(held.renew())
        try:
            await read_whole(kv, held, self._pace, comparison.add, gate=self._no_pause)
            if not held.is_intact:
                raise held.failure()
        except (NoSnapshot, KvError) as error:
            _log.warning("could not compare a point with its whole snapshot; trying again later (%s)", error)
            return
        finally:
            renewing.cancel()
        self._audit_due_s = asyncio.get_running_loop().time() + AUDIT_S
        if difference := comparison.difference():
            self._difference = (
                f"the point at {point.describe()} differs from its snapshot ({difference}), and others of the hour"
                " before may be wrong too; every snapshot is now read whole; please report this bug"
            )
            _log.error("%s", self._difference)
        else:
            _log.info("the point at %s equals its whole snapshot", point.describe())
