"""Check about once an hour that a continuous backup has missed no change (R263).

Most points are *increments*: the follower reads only the keys that the nodes list as changed. When an audit is due, the
snapshot of the next increment stays open. Once that increment is stored, every key of the snapshot is read in the
background, and compared with the point. Further points are taken meanwhile. At most one audit runs.
"""

from __future__ import annotations

import asyncio
import logging

from kvclient import Kv, KvError
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot, NoSnapshot
from kvnode.tools.bulk.continuous.comparison import Comparison
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.whole_read import read_whole
from kvnode.tools.bulk.continuous.writer import Writer

AUDIT_S = 3600.0
"""The time from a whole read to the next audit, which compares a point with the whole read of its snapshot."""
AUDIT_RETRY_S = 600.0

_log = logging.getLogger("kvnode.follower")


class Auditor:
    """Audits the points of `file`. `pace` is as in `pacing.Pacer`, and an audit reads only while `no_pause` is set."""

    def __init__(self, file: Writer, pace: float | None, no_pause: asyncio.Event) -> None:
        self._file = file
        self._pace = pace
        self._no_pause = no_pause
        self._due_s = 0.0
        self._held: tuple[Kv, ClusterSnapshot] | None = None
        """The snapshot that stays open until its point is stored or discarded."""
        self._task: asyncio.Task[None] | None = None
        self.difference = ""
        """What an audit has found wrong, or ""."""

    def hold_if_due(self, kv: Kv, taken: ClusterSnapshot) -> None:
        """Keep the snapshot of an increment open if an audit is due, until `on_stored` or `release`."""
        is_running = self._task is not None and not self._task.done()
        if not is_running and asyncio.get_running_loop().time() >= self._due_s:
            self._held = kv, taken.hand_over()

    def on_stored(self, point: Point) -> None:
        """Begin to audit the newest point, if its snapshot is held."""
        if self._held is not None:
            (kv, held), self._held = self._held, None
            self._due_s = asyncio.get_running_loop().time() + AUDIT_RETRY_S
            self._task = asyncio.create_task(self._compare(kv, held, point))
            self._task.add_done_callback(lambda _: held.close())

    def release(self) -> None:
        """Close a held snapshot, whose increment has not become a point."""
        if self._held is not None:
            self._held[1].close()
            self._held = None

    def postpone(self) -> None:
        """Make the next audit due in `AUDIT_S`, because a snapshot has just been read whole."""
        self._due_s = asyncio.get_running_loop().time() + AUDIT_S

    def close(self) -> None:
        """Close a held snapshot, and cancel a running audit."""
        self.release()
        if self._task is not None:
            self._task.cancel()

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
        self.postpone()
        if difference := comparison.difference():
            self.difference = (
                f"the point at {point.describe()} differs from its snapshot ({difference}), and others of the hour"
                " before may be wrong too; every snapshot is now read whole; please report this bug"
            )
            _log.error("%s", self.difference)
        else:
            _log.info("the point at %s equals its whole snapshot", point.describe())
