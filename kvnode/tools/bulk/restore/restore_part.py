"""Restore one store of a backup, or its keys with a given prefix, into a cluster that is in use (R117).

The restore reads each key with strong consistency, and creates it only if it is still missing. It therefore keeps the
writes of clients, except for an eventual write that has not reached a quorum yet. Every step is idempotent, so the
checkpoint file only saves time when a restore is resumed.

A restore of the keys that the user has selected from a preview instead writes each on condition that it still has the
version that the preview compared (R204). On the same condition, it deletes a selected key that the backup lacks.

The fencing tokens of locks must never decrease (R81). The restore therefore only increases the counter that issues
them, and it neither restores, replaces nor deletes a lock.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any

import msgspec

from kvclient import EtagMismatch, Item, Kv, OperationId, OutcomeUnknown, Store
from kvclient.internal import AllReplicas, BackdatedId, Partitions, item_expires_ms
from kvclient.wire.lock_keys import TOKENS, is_queue_key
from kvnode.tools.admin import output
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.backup import archive, declare
from kvnode.tools.bulk.backup.archive import Summary
from kvnode.tools.bulk.importing import checkpoint, formats, importer
from kvnode.tools.bulk.importing.checkpoint import Checkpoint, Source
from kvnode.tools.bulk.importing.importer import EXPIRED, Importer, ImportJob, ttl_of
from kvnode.tools.bulk.importing.streams import Entry
from kvnode.tools.bulk.jsonl import Line
from kvnode.tools.bulk.restore import restore, tokens
from kvnode.tools.bulk.restore.part import Part, PartReport, check_part
from kvnode.tools.bulk.restore.sorted_part import SortedPart

_SKIPPED_AT_ONCE = 16
"""Number of backup lines outside the restored part that a worker skips before it lets the event loop run."""


async def prepare(
    kv: Kv, target: Target, summary: Summary, part: Part, *, is_dry_run: bool = False
) -> tuple[Summary, bool]:
    """Declare the destination if necessary. Return `summary` with the store under that name, and whether it is new.

    Raises the errors of `check_part`, and InvalidRequest if the store has a different type in the cluster.
    """
    check_part(summary, part)
    name = part.destination
    tally = summary.stores[part.store]
    settings = {other: table for other, table in summary.settings.items() if other != name}
    if part.store in summary.settings:
        settings[name] = summary.settings[part.store]
    summary = msgspec.structs.replace(summary, stores={name: tally}, settings=settings)
    missing = declare.undeclared(kv, summary, [name])
    is_new = bool(await declare.declare(kv, target, summary, missing, dry_run=is_dry_run))
    declare.note_quorums(declare.current_settings(kv), summary, missing)
    if not is_new:
        restore.check_type(kv, name, tally)
    return summary, is_new


async def restore_part(
    kv: Kv, target: Target, job: ImportJob, file: IO[bytes], summary: Summary, part: Part
) -> PartReport:
    """Restore the store and key prefix that `part` selects from a backup. `file` must have passed `archive.check`.

    Raises the errors of `prepare` before any write. Also raises ConfigError.
    """
    name = part.destination
    lines = summary.lines  # of the whole file; `prepare` reduces the summary to one store
    summary, is_new = await prepare(kv, target, summary, part)
    is_added = name in Partitions(kv).table.added_stores
    nodes = await importer.identities(target, job.timeout)
    source = Source(summary.sha256, lines, part.as_json(), job.consistency, nodes, job.at, job.point_ms)
    path = job.progress or restore.progress_path(job.file, source.digest, part.tag)
    with closing(_open_checkpoint(path, source)) as progress:
        progress.save_less_often(job.concurrency)
        entries = formats.backup_lines(archive.decompressed(file), importer.LINE_BYTES_MAX).entries
        entries = _without_passed_over(entries, progress.done, part)
        restorer = _PartRestorer(job, kv, progress, entries, part, summary)
        progress.save()
        report = await restorer.run("restore")
        # A store that the restore has declared gets its budget last, so that no restored key is refused or evicted.
        # A resumed run finds the store already there, and assumes that the interrupted run has added it.
        was_declared_earlier = bool(report.before) and is_added
        if report.is_complete and (is_new or was_declared_earlier):
            await declare.set_budgets(kv, target, summary, [name])
        progress.end(is_complete=report.is_complete)
    if report.is_complete and not (restorer.counts or report.before):
        warn_of_no_keys(part)
    return PartReport(part, restorer.counts, report)


async def restore_selected(
    kv: Kv, target: Target, job: ImportJob, saved: SortedPart, summary: Summary, part: Part
) -> PartReport:
    """Restore the keys that are selected in `saved`, unless they have changed since the preview (R204).

    Raises the errors of `prepare` before any write.
    """
    summary, is_new = await prepare(kv, target, summary, part)
    if is_new:  # no checkpoint would tell a second run that the budget is still to be set
        await declare.set_budgets(kv, target, summary, [part.destination])
    restorer = _SelectionRestorer(job, kv, saved, part, summary)
    await restorer.replicas.connect()
    report = await restorer.run("restore")
    warn_of_missed(restorer.replicas)
    return PartReport(part, restorer.counts, report, is_selection=True)


async def count_newer_keys(kv: Kv, saved: SortedPart, done: PartReport) -> None:
    """Count in `done` the live keys that `saved` lacks, which the restore has left. Raises the errors of a scan."""
    part = done.part
    with output.step("looking for newer keys") as step:
        store = kv.store(part.destination, consistency="strong")
        async for item in store.scan(part.prefix, match=part.match, complete=True):
            step.done += 1
            done.counts["newer"] += not (saved.has(item.key) or belongs_to_locks(item))


def warn_of_no_keys(part: Part) -> None:
    """Warn that the backup has no key in `part`."""
    pattern = "" if part.match is None else f" and matches {part.match!r}"
    output.notice(f"warning: the backup has no key in store {part.store!r} that starts with {part.prefix!r}{pattern}")


def warn_of_missed(replicas: AllReplicas) -> None:
    """Warn of the replicas that could not be compared, if there are any."""
    if replicas.missed:
        output.notice(
            f"warning: {', '.join(sorted(replicas.missed))} could not be read; eventual writes that no other node has"
            " were not compared, and a restore of their keys supersedes them"
        )


def reason_to_skip(line: Line, current: Item | None, now_ms: int) -> str:
    """Return "expired" or "locks" if a restore must leave the key alone, and otherwise an empty string."""
    if current is None and ttl_of(line, now_ms) == EXPIRED:
        return "expired"
    is_lock = (line.expires_ms and _is_lock(line.value)) or (current and _holds_lock(current))
    return "locks" if is_lock else ""


def belongs_to_locks(item: Item) -> bool:
    """Return whether a live key is a lock, or one of the keys that locks use internally. No restore deletes those."""
    return item.key == TOKENS or is_queue_key(item.key) or _holds_lock(item)


def _holds_lock(item: Item) -> bool:
    return item.expires_at is not None and _is_lock(item.text)


def counter_outcome(current: Item | None, saved: int) -> str:
    """Return whether a fencing token counter whose backup has `saved` is "created", "replaced" or "kept"."""
    if current is None:
        return "created"
    return "replaced" if type(current.value) is int and current.value < saved else "kept"


def _open_checkpoint(path: Path, source: Source) -> Checkpoint:
    """Return the checkpoint of an interrupted restore of the same part into the same cluster, or a new one."""
    old = checkpoint.load(path)
    if old is not None and old.source.is_same(source):
        output.notice(f"resuming the interrupted restore after line {old.done:,}")
        return old
    if old is not None:
        old.close()
    return Checkpoint(path, source)


class _PartRestorer(Importer):
    """An importer that restores only the selected store and prefix, and reads each key before it decides to write."""

    def __init__(
        self,
        job: ImportJob,
        kv: Kv,
        progress: Checkpoint,
        entries: Iterator[Entry],
        part: Part,
        summary: Summary,
    ) -> None:
        super().__init__(job, kv, progress, formats.Input(entries))
        self._seen = None  # a backup has each key once
        self.counts: Counter[str] = Counter()
        self._part = part
        self._summary = summary
        self._lock_tokens = summary.stores[part.destination].lock_tokens
        self._is_resumed = progress.is_loaded
        self._skipped = 0

    def _finish_report(self) -> None:
        super()._finish_report()
        self.report.remedy = "run the same command again to resume"
        if self.report.bad:
            self.report.remedy = "correct the reported errors, such as lower [limits], and run the same command again"

    async def _write_in_order(self, line: Line) -> None:
        if self._part.includes(line):
            await super()._write_in_order(line)
            return
        self._skipped += 1
        if not self._skipped % _SKIPPED_AT_ONCE:
            await asyncio.sleep(0)

    async def _write(self, line: Line) -> None:
        store = self._store(self._part.destination)
        current = await self._retried(partial(self._read, store, line.key))
        if line.key == TOKENS and self._lock_tokens is not None:
            outcome = await self._raise_counter(store, current, self._lock_tokens)
        else:
            outcome = reason_to_skip(line, current, self._time_for(line))
            outcome = outcome or await self._restore(store, line, current)
        self.counts[outcome] += 1

    async def _restore(self, store: Store, line: Line, current: Item | None) -> str:
        if self._has_expired(line):
            return "expired" if current is None else "kept"
        if self._part.overwrite:
            return await self._put_line(store, line, current, concurrency="last-write")
        if current is None:
            return await self._put_line(store, line, current, create=True)
        # Siblings are written one by one, so an interrupted run may have created only a part of this key. In a first
        # run, an existing key is not the restore's own, and must stay as it is.
        if self._is_resumed and await self._add_siblings(store, line, current):
            return "created"
        return "kept"

    def _has_expired(self, line: Line) -> bool:
        return ttl_of(line, self._time_for(line)) == EXPIRED

    def _time_for(self, line: Line) -> int:
        """Return the cluster's time, or 0 if it is irrelevant because `line` does not expire. Asking for it is slow."""
        return self._cluster_time_ms() if line.expires_ms else 0

    def _cluster_time_ms(self) -> int:
        """Return the time by which keys expire. The client tells it only as the issue time of an operation id."""
        return self._kv.new_operation_id().issued_at_ms

    async def _put_line(self, store: Store, line: Line, current: Item | None, **options: Any) -> str:
        """Write a backup line's values. Return what happened: "created", "replaced", "kept" or "expired"."""
        operation_id: OperationId | str | None = None
        issued_at_ms = 0
        if line.expires_ms:
            # With this kind of id, the TTL counts from the id's issue time, so the expiry time is exact (R217).
            operation_id = BackdatedId(*self._kv.new_operation_id(timeout=self._job.timeout))
            issued_at_ms = operation_id.issued_at_ms
        if (ttl := ttl_of(line, issued_at_ms)) == EXPIRED:
            return "expired"
        first = (*line.older, line.value)[0]

        async def attempt(left_s: float) -> Item | None:
            nonlocal operation_id
            try:
                return await store.put(line.key, first, ttl=ttl, operation_id=operation_id, timeout=left_s, **options)
            except EtagMismatch:
                return None
            except OutcomeUnknown as error:  # under a new id, the retry could overwrite a client's later write
                operation_id = operation_id or error.operation_id
                raise

        if (written := await self._retried(attempt)) is None:
            return "kept"
        if line.older:
            await self._add_siblings(store, line, written)
        return "created" if current is None else "replaced"

    async def _add_siblings(self, store: Store, line: Line, current: Item) -> bool:
        """Complete a partly restored key by writing its missing siblings (concurrent values). Return whether it did.

        `current` is the key's item in the cluster, and `line` is its line in the backup. Nothing is written unless the
        values of `current` are a proper prefix of the values of `line`.
        """
        values = restore.line_values(line)
        held = restore.item_values(current)
        if len(held) >= len(values) or held != values[: len(held)]:
            return False
        for value in (*line.older, line.value)[len(held) :]:
            # This is not retried, because a resent sibling would appear twice. The next run reads the key again.
            if (ttl := ttl_of(line, self._cluster_time_ms())) != EXPIRED:
                await self._put(store, line, value, {"ttl": ttl, **importer.BESIDE_AT_MAJORITY})
        return True

    async def _raise_counter(self, store: Store, current: Item | None, saved: int) -> str:
        """Increase the store's fencing token counter if it is below `saved`, its value in the backup.

        The counter gets the same value as in a full restore, far above `saved`. Return "created", "replaced" or "kept".
        """
        outcome = counter_outcome(current, saved)
        if outcome != "kept":  # a put never lowers this key (R81), so it is safe to repeat
            counter = tokens.raised(self._summary, self._part.destination, self._cluster_time_ms())
            await self._retried(lambda left_s: store.put(TOKENS, counter, ttl="never", timeout=left_s))
        return outcome

    def _read(self, store: Store, key: str, left_s: float) -> Awaitable[Item | None]:
        return store.get(key, timeout=left_s)

    def _retried(self, operation: Callable[[float], Awaitable[Any]]) -> Awaitable[Any]:
        return self._retry(operation, time.monotonic())


class _SelectionRestorer(_PartRestorer):
    """Restores the selected keys by compare-and-swap. It needs no checkpoint, because a second run finds them equal."""

    def __init__(self, job: ImportJob, kv: Kv, saved: SortedPart, part: Part, summary: Summary) -> None:
        selected = enumerate(saved.selected(), 1)
        entries = (
            Entry(number, line, partial(jsonl.parse, raw) if raw else partial(Line, key, b"", part.store))
            for number, (line, key, raw) in selected
        )
        super().__init__(
            job,
            kv,
            Checkpoint(None, Source(digest="", lines=0, store="", consistency=job.consistency, nodes={})),
            entries,
            part,
            summary,
        )
        self._saved = saved
        self.replicas = Partitions(kv).all_replicas(part.destination, job.timeout)

    def _read(self, store: Store, key: str, left_s: float) -> Awaitable[Item | None]:
        return self.replicas.get(key)

    async def _write(self, line: Line) -> None:
        if self._saved.has(line.key):
            await super()._write(line)
        else:
            outcome = await self._delete(self._store(self._part.destination), line.key)
            self.counts[outcome] += 1

    async def _delete(self, store: Store, key: str) -> str:
        """Delete a key that the backup lacks. Return what happened: "deleted", "equal", "changed" or "locks"."""
        current = await self._retried(partial(self._read, store, key))
        if current is None:
            return "equal"
        if belongs_to_locks(current):
            return "locks"
        if (etag := self._saved.etag(key)) == current.etag:
            operation_id = self._kv.new_operation_id(timeout=self._job.timeout)
            with suppress(EtagMismatch):
                await self._retried(
                    lambda left_s: store.delete(key, etag=etag, operation_id=operation_id, timeout=left_s)
                )
                return "deleted"
        output.notice(f"key {key!r} has changed since the preview, and is not deleted")
        return "changed"

    async def _restore(self, store: Store, line: Line, current: Item | None) -> str:
        if current is not None and self._has_expired(line):  # the key was renewed after the backup
            line = line._replace(expires_ms=item_expires_ms(current))
        wanted = restore.line_values(line), line.expires_ms or 0
        if current is not None and (restore.item_values(current), item_expires_ms(current)) == wanted:
            return "equal"
        etag = self._saved.etag(line.key)
        if etag == (None if current is None else current.etag):
            outcome = await self._put_line(store, line, current, etag=etag, create=etag is None)
            if outcome != "kept":
                return outcome
        output.notice(f"key {line.key!r} has changed since the preview, and is not restored")
        return "changed"


def _without_passed_over(entries: Iterator[Entry], done: int, part: Part) -> Iterator[Entry]:
    """Yield a backup's `entries` for a resumed restore, without those that the earlier run passed over.

    The earlier run got as far as line `done`, and passed over the entries outside `part`. If they were yielded, the
    resumed restore would count them as already restored.
    """
    return (entry for entry in entries if entry.number > done or part.includes(entry.parse()))


class _Lock(msgspec.Struct, forbid_unknown_fields=True):
    token: int
    holder: msgspec.Raw


def _is_lock(value: bytes | str | None) -> bool:
    """Return whether a value looks like a lock: a JSON object with a fencing token and a holder (R81)."""
    try:
        return isinstance(value, str) and msgspec.json.decode(str(value), type=_Lock) is not None
    except msgspec.DecodeError, RecursionError:
        return False
