"""Decide when to compact the node's files, and pace the compaction (R95).

RocksDB compacts only when a level has grown. Deletes add almost nothing to a level, so they would never free any space.
This module compares the size of the files with the size of the live data, and rewrites the files once a third of their
content is garbage. A run therefore writes at most twice as much as it frees. On a full disk, any noticeable garbage
starts a run.

A run makes passes over all partitions, in steps of bounded size. Several passes are needed only for RocksDB's blob
files, because each pass rewrites only the oldest quarter of them. After each step, an automatic run pauses as long as
the step took.

A run that an operator has requested must leave no trace of a deleted or expired value. It first removes such values
from the live rows (`dead_values`), rewrites every blob file if any has garbage, and lets the engine erase the rest.
"""

from __future__ import annotations

import logging
from math import inf
from typing import Final

from kvclient.wire.status import CompactionStatus
from kvnode.core.garbage import GarbageEstimate
from kvnode.core.model.row_key import partition_prefix
from kvnode.server.cluster.rpc import Inbox, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.repair.anti_entropy.trees import Trees
from kvnode.server.repair.dead_values import NO_ROOM, DeadValues
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_CHECK_S: Final = 1.0
_REST_S: Final = 10.0
_REST_FACTOR: Final = 4.0
"""The minimum pause after a compaction, as a multiple of that compaction's working time.

The pause normally lasts at least `_REST_S`. There are two exceptions:

- If little live data is left, the pause is just `_REST_S`, because the next compaction is cheap.
- If the disk is full or a store evicts keys, the pause is the shorter of `_REST_S` and the working time. Eviction needs
  this because a busy cache can replace all its values in seconds.
"""
_PASSES_MAX: Final = 8
_ERASING_PASSES_MAX: Final = 32
_DEAD_BLOB_PART: Final = 0.1
_AFTER_ALL_KEYS: Final = b"\xff" * 4
_INTERNAL_ERROR: Final = "it has met an internal error; see its log"

_log: Final = logging.getLogger(__name__)


class Compaction:
    """Runs the compactions that free disk space, automatically and on request."""

    def __init__(self, rpcs: RpcTable, engine: Engine, trees: Trees, dead_values: DeadValues, clock: Clock) -> None:
        self._rpcs = rpcs
        self._engine = engine
        self._trees = trees
        self._dead_values = dead_values
        self._clock = clock
        self._garbage = GarbageEstimate()
        self._check_s = self._ended_s = -inf
        self._worked_s = 0.0
        self._is_running = False
        self._is_requested = False
        """Whether an operator has requested a compaction that has not started yet."""
        self._needs_files = False
        """Whether that request is also for the files, and not only for the rows."""
        self.leftover = "it has restarted meanwhile; run the command again"
        """Why the latest run that was requested for the files may have left dead values, or ""."""
        self.leftover_in_rows = self.leftover
        """The same for the rows, after any requested run. It is separate, because two commands may overlap."""
        self._is_hurried = False
        self._fraction_done = 0.0
        self._runs = self._freed_bytes = 0
        self._error = ""

    def request(self, *, only_rows: bool) -> None:
        """Request a compaction that runs at full speed, without pauses. With `only_rows`, skip the files.

        If a compaction is already running, a second one follows it, so that the latest deletes are covered too.
        """
        self._is_requested = self._is_hurried = True
        self._needs_files |= not only_rows
        self._check_s = -inf
        self._error = ""

    def stats(self) -> CompactionStatus:
        """Return the compaction fields of STATUS."""
        return {
            "running": self._is_running or self._is_requested,
            "done": 0.0 if self._is_requested else round(self._fraction_done, 3),
            "runs": self._runs,
            "freed_bytes": self._freed_bytes,
            "problem": self._error,
        }

    def tick(self, now_s: float) -> None:
        """Start a compaction if one was requested or is worthwhile."""
        if self._is_running or now_s < self._check_s:
            return
        self._check_s = now_s + _CHECK_S
        if self._is_requested or self._is_worthwhile(now_s):
            self._is_running = True
            rpc = self._rpcs.begin()
            steps = self._run(rpc, is_requested=self._is_requested, needs_files=self._needs_files)
            self._is_hurried = self._is_requested
            self._is_requested = self._needs_files = False
            rpc.run(steps)

    def _is_worthwhile(self, now_s: float) -> bool:
        rows_bytes = self._engine.footprint().rows_bytes
        if not rows_bytes or not self._update_estimate():
            return False
        is_full = not self._engine.writable
        if is_full or any(store.when_full == "evict" for store in self._rpcs.peers.view.stores.values()):
            rest_s = min(_REST_S, self._worked_s)
        elif self._garbage.is_mostly_garbage(rows_bytes):
            rest_s = _REST_S
        else:
            rest_s = max(_REST_S, _REST_FACTOR * self._worked_s)
        return now_s >= self._ended_s + rest_s and self._garbage.is_worth_compacting(rows_bytes, is_full=is_full)

    def _update_estimate(self) -> bool:
        """Update the estimate of garbage on disk with the current size of the live data.

        Returns False if the size of the live data is not known yet.
        """
        usage = self._trees.usage()
        if usage is not None:
            self._garbage.observe(usage.live_bytes, usage.keys + usage.tombstones)
        return usage is not None

    def _run(self, rpc: Rpc, *, is_requested: bool, needs_files: bool) -> Steps:
        self._fraction_done = 0.0
        self._worked_s = 0.0
        try:
            if not is_requested:
                yield from self._rewrite_files(rpc, erases=False)
                return
            self.leftover_in_rows = _INTERNAL_ERROR
            if needs_files:
                self.leftover = _INTERNAL_ERROR
            self.leftover_in_rows = yield from self._dead_values.remove(rpc)
            if needs_files:
                in_files = yield from self._rewrite_files(rpc, erases=True)
                self.leftover = self.leftover_in_rows or in_files
        finally:
            self._is_running = False
            self._ended_s = self._clock.monotonic_s()

    def _rewrite_files(self, rpc: Rpc, *, erases: bool) -> Waiting[str]:
        """Compact all files. Return "", or why that was impossible, or why a run that `erases` has left traces."""
        engine = self._engine
        finished: Inbox[None] = Inbox(rpc)
        was_known = self._update_estimate()
        self._garbage.on_started()
        engine.checkpoint(lambda: finished.put(None))
        yield from finished.get()
        leftover = ""
        error = yield from self._compact_all_keys(finished, all_blobs=False)
        if erases and not error:
            leftover = yield from self._erase(rpc, finished)
        elif not error:
            error = yield from self._free_blobs(finished)
        if not error:
            self._runs += 1
            if was_known and self._update_estimate():
                self._garbage.on_compacted(engine.footprint().rows_bytes)
        else:
            self._garbage.on_abandoned()
            if not self._error:
                _log.warning("%s", error)
        self._error = error
        return error or leftover

    def _free_blobs(self, finished: Inbox[None]) -> Waiting[str]:
        """Make further passes while the blob files have much garbage. Return an error message, or ""."""
        for _ in range(_PASSES_MAX - 1):
            footprint = self._engine.footprint()
            if footprint.dead_blob_bytes <= _DEAD_BLOB_PART * footprint.rows_bytes or not footprint.has_old_blobs:
                break
            if error := (yield from self._compact_all_keys(finished, all_blobs=False)):
                return error
        return ""

    def _erase(self, rpc: Rpc, finished: Inbox[None]) -> Waiting[str]:
        """Remove what the first pass has left of old rows. Return "", or the reason why some of it remains."""
        engine = self._engine
        erased: Inbox[str] = Inbox(rpc)
        # No row refers to a dead value any more, so a blob file that is written from now on has none.
        first_clean = engine.footprint().blob_numbers.stop
        for _ in range(_ERASING_PASSES_MAX):
            if not engine.has_reserve:
                return NO_ROOM
            # This also waits until replaced files are deleted, so the measurement after it counts only the live ones.
            engine.erase(erased.put)
            if leftover := (yield from erased.get()):
                return leftover
            footprint = engine.footprint()
            if not footprint.dead_blob_bytes or footprint.blob_numbers.start >= first_clean:
                return ""
            if error := (yield from self._compact_all_keys(finished, all_blobs=not footprint.has_old_blobs)):
                return error
        return "some of its blob files were not rewritten; run the command again"

    def _why_no_room(self) -> str:
        """Return an error message if the disk has too little free space for a compaction, and otherwise "".

        The space can run short only if files that do not belong to the node fill the disk.
        """
        footprint = self._engine.footprint()
        needs_bytes = min(footprint.compaction_bytes, self._garbage.kept_bytes_max)
        if footprint.usable_bytes >= needs_bytes:
            return ""
        return (
            f"compaction needs {needs_bytes:,} bytes of free disk space, and there are {footprint.usable_bytes:,};"
            " remove other files from the disk, or enlarge it"
        )

    def _compact_all_keys(self, finished: Inbox[None], *, all_blobs: bool) -> Waiting[str]:
        """Compact all keys once. Return an error message, or ""."""
        if error := self._why_no_room():
            return error
        engine = self._engine
        partitions = self._rpcs.peers.view.partitions
        steps = min(partitions, engine.footprint().steps)
        bounds = [partition_prefix(partitions * step // steps) for step in range(steps)] + [_AFTER_ALL_KEYS]
        for step in range(steps):
            began_s = self._clock.monotonic_s()
            before_bytes = engine.footprint().rows_bytes
            engine.compact(bounds[step], bounds[step + 1], lambda: finished.put(None), all_blobs=all_blobs)
            yield from finished.get()
            took_s = self._clock.monotonic_s() - began_s
            self._worked_s += took_s
            self._freed_bytes += max(0, before_bytes - engine.footprint().rows_bytes)
            self._fraction_done = (step + 1) / steps
            if not self._is_hurried and engine.writable:
                yield from sleep(took_s)
        return ""
