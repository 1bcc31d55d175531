"""`kvnode restore --dry-run`: compare a part of a backup with the cluster, and report the keys that differ (R203).

This is a sort-merge join of the backup with a listing from each node. Only a key on which the replicas disagree needs
reads of its own. A live key that the backup lacks is counted, or listed if the caller wants to undo its creation.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import aclosing
from datetime import datetime
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from kvclient import AccessDenied, InvalidRequest, Item, Kv, KvError, QuorumUnreachable
from kvclient.internal import BYTES_IN_FLIGHT_MAX, Partitions, each, item_expires_ms, item_from_body
from kvclient.wire.lock_keys import TOKENS
from kvnode.tools.admin import error_text, output
from kvnode.tools.admin.progress_line import Step
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup.archive import Summary
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.importing.importer import ImportJob
from kvnode.tools.bulk.importing.report import Report
from kvnode.tools.bulk.restore import restore, restore_part
from kvnode.tools.bulk.restore.differences import Difference
from kvnode.tools.bulk.restore.part import Part, PartReport
from kvnode.tools.bulk.restore.sorted_part import SortedPart, fingerprint

_BATCH_KEYS = 1024
_READS_MAX = 64
"""Maximum number of keys in a batch that need reads of their own."""
_Saved = tuple[str, int, bytes]
"""A key, with its expiry time and fingerprint in the backup. The fingerprint is `_LACKING` if the backup lacks it."""
_LACKING = b""


class Window(NamedTuple):
    """A period of time that includes both of its ends. None means no bound."""

    since: datetime | None = None
    until: datetime | None = None

    def includes(self, written: datetime) -> bool:
        """Return whether `written` is in the period."""
        return (self.since or written) <= written <= (self.until or written)


async def preview(
    kv: Kv, target: Target, job: ImportJob, saved: SortedPart, summary: Summary, part: Part,
    show: Callable[[Difference], None], window: Window | None = None, *, lists_newer: bool = False,
) -> PartReport:  # fmt: skip
    """Pass each key that differs to `show`, in key order, and return the counts that a restore of `part` would have.

    With a `window`, only the keys that may have been last written in it are shown. With `lists_newer`, the live
    keys that the backup lacks are differences too. Raises as `restore_part.prepare`.
    """
    began_s = time.monotonic()
    report = Report(part.destination, remedy="run the same command again")
    summary, is_new = await restore_part.prepare(kv, target, summary, part, is_dry_run=True)
    with output.step("comparing") as step:
        comparison = _Comparison(kv, job, saved, part, summary, show, window, step, lists_newer=lists_newer)
        try:
            await comparison.run(is_refused=is_new and await _is_refused(kv, part))
            report.is_complete = True
        except KvError as error:
            if isinstance(error, InvalidRequest):
                report.bad = 1
            else:
                report.refused = 1
            report.is_denied = isinstance(error, AccessDenied)
            report.problems.append(error_text.format_error(error))
            output.notice(report.problems[0])
    report.seconds = time.monotonic() - began_s
    restore_part.warn_of_missed(comparison.replicas)
    if report.is_complete and not comparison.has_saved_keys:
        restore_part.warn_of_no_keys(part)
    return PartReport(part, comparison.counts, report, is_dry_run=True, has_all_newer=comparison.has_all_newer)


async def _is_refused(kv: Kv, part: Part) -> bool:
    """Return whether the cluster refuses to read an undeclared store, which then has no keys."""
    try:
        await kv.store(part.destination).get(part.prefix or TOKENS, consistency="strong")
    except InvalidRequest:
        return True
    return False


class _Comparison:
    """Walks through the sorted backup and the nodes' listings together, and counts and shows the differences."""

    def __init__(
        self, kv: Kv, job: ImportJob, saved: SortedPart, part: Part, summary: Summary,
        show: Callable[[Difference], None], window: Window | None, step: Step, *, lists_newer: bool,
    ) -> None:  # fmt: skip
        self._kv = kv
        self._timeout_s = job.timeout
        self._saved = saved
        self._part = part
        self._lock_tokens = summary.stores[part.destination].lock_tokens
        self._backed_up = summary.snapshot_at or summary.since
        self._show = show
        self._window = window
        self._step = step
        self._lists_newer = lists_newer
        self._keys = saved.keys()
        self._next = next(self._keys, None)
        self.has_saved_keys = self._next is not None
        self.has_all_newer = True
        self.replicas = Partitions(kv).all_replicas(part.destination, job.timeout)
        self.counts: Counter[str] = Counter()

    async def run(self, *, is_refused: bool) -> None:
        if is_refused:
            for absent in self._saved_keys(None):
                await self._compare([(absent, b"")])
            return
        await self.replicas.connect()
        async with aclosing(self.replicas.ranges(self._part.start)) as ranges:
            async for last, listings in ranges:
                await self._compare_range(last, listings)
        # A key of the backup gets a read of its own if a listing fails, but only a listing can reveal a newer key.
        self.has_all_newer = self.replicas.has_listed_all(self._part.start)
        if self._lists_newer:
            self.replicas.missed |= self.replicas.failed
            if not self.has_all_newer:
                raise QuorumUnreachable("a listing has failed or the ring has changed, so newer keys may be missing")

    async def _compare_range(self, last: str | None, listings: dict[str, dict[str, bytes]]) -> None:
        listed = [(key, 0, _LACKING) for key in sorted(set[str]().union(*listings.values())) if self._part.selects(key)]
        batch: list[tuple[_Saved, bytes | None]] = []
        reads = read_bytes = 0
        for key, same in groupby(heapq.merge(self._saved_keys(last), listed, key=itemgetter(0)), itemgetter(0)):
            body = self.replicas.agreed(listings, key)
            batch.append((next(same), body))  # the merge is stable, so the backup's entry comes first
            if body is None:
                reads += 1
                read_bytes += max(
                    [len(self._saved.line(key)), *(len(rows.get(key, b"")) for rows in listings.values())]
                )
            if len(batch) == _BATCH_KEYS or reads == _READS_MAX or read_bytes > BYTES_IN_FLIGHT_MAX:
                await self._compare(batch)
                batch = []
                reads = read_bytes = 0
        await self._compare(batch)

    def _saved_keys(self, last: str | None) -> Iterator[_Saved]:
        """Yield the backup's remaining keys up to `last`, or all of them for None."""
        while self._next is not None and (last is None or self._next[0] <= last):
            yield self._next
            self._next = next(self._keys, None)

    async def _compare(self, batch: list[tuple[_Saved, bytes | None]]) -> None:
        """Compare keys with their live bodies. A body is empty for no key, and None if the key must be read first."""
        await asyncio.sleep(0)  # the client must answer heartbeats during a long run of missing keys
        read = await each([key for (key, _, _), body in batch if body is None], self._read)
        now_ms = self._kv.new_operation_id().issued_at_ms
        for saved, body in batch:
            key, _, saved_fingerprint = saved
            live = read[key] if body is None else item_from_body(key, body)
            if isinstance(live, KvError):
                raise live
            if saved_fingerprint != _LACKING:
                self.counts[self._outcome(saved, live, now_ms)] += 1
            elif live is not None and not restore_part.belongs_to_locks(live):
                self._note_newer(live)
        self._step.done += len(batch)

    def _note_newer(self, live: Item) -> None:
        self.counts["newer"] += 1
        if self._lists_newer:
            self._note_difference(live.key, live)

    def _note_difference(self, key: str, live: Item | None) -> None:
        if self._may_be_in_window(live):
            self.counts["different"] += 1
            self._show(Difference(self._part.destination, key, self._saved.line(key), live))
        else:
            self.counts["undated" if live is None else "outside"] += 1

    async def _read(self, key: str) -> Item | None:
        found: Item | None = await importer.retry(lambda _: self.replicas.get(key), time.monotonic(), self._timeout_s)
        return found

    def _outcome(self, saved: _Saved, live: Item | None, now_ms: int) -> str:
        """Show the key if it differs, and return what a restore of the whole part would do with it."""
        key, expires_ms, expected = saved
        if key == TOKENS and self._lock_tokens is not None:
            return restore_part.counter_outcome(live, self._lock_tokens)
        live_expires_ms = 0 if live is None else item_expires_ms(live)
        if expires_ms or live_expires_ms:
            line = jsonl.parse(self._saved.line(key))
            if line and (reason := restore_part.reason_to_skip(line, live, now_ms)):
                return reason
        is_renewed = 0 < expires_ms <= now_ms  # only its value can be restored
        compared_ms = expires_ms if is_renewed else live_expires_ms
        if live is not None and fingerprint(restore.item_values(live), compared_ms) == expected:
            self.counts["equal"] += 1
        else:
            self._note_difference(key, live)
        return "created" if live is None else "replaced" if self._part.overwrite and not is_renewed else "kept"

    def _may_be_in_window(self, live: Item | None) -> bool:
        if self._window is None or live is None:
            return self._window is None
        written = live.created_at
        # The key differs from the backup, so a time before the backup cannot be that of its last change.
        return written is None or written <= self._backed_up or self._window.includes(written)
