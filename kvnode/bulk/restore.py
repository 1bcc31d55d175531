"""`kvnode restore`: an import into an empty cluster, which is read back (R90).

Decides: which cluster may be filled, what becomes of the tokens of locks, and when a cluster equals a backup.  Leaves
to others: whether the file is whole (`archive`), the writes and their progress (`transfer`, `journal`).

Every step may be done again: keys are created, never added to or overwritten.  The journal is there before the first
write and goes after the comparison, so whatever is interrupted in between is known to be this restore's own work.
"""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import IO, Any

from kvclient import Item, Kv, Store
from kvclient.content import encode
from kvclient.errors import EtagMismatch, InvalidRequest, KvError
from kvclient.item import item_content
from kvclient.ops.batch import IN_FLIGHT_MAX, each
from kvclient.ops.lock import TOKENS
from kvnode.admin import output
from kvnode.admin.target import Target
from kvnode.bulk import archive, checkpoint, importer
from kvnode.bulk.archive import Summary, Tally
from kvnode.bulk.backup import scan_all
from kvnode.bulk.checkpoint import Checkpoint, Source
from kvnode.bulk.importer import Importer, ImportJob, Report
from kvnode.bulk.jsonl import Line, parse

TOKENS_SKIPPED = 2**32
"""More than were given since the backup: a thousand locks a second take 49 days for it."""


async def run_restore(kv: Kv, target: Target, job: ImportJob, file: IO[bytes], summary: Summary) -> Report:
    """Restore a file that `archive.check` has passed, and return what became of it; if complete, it was compared.

    Raises InvalidRequest if the cluster does not fit (nothing is written) or differs in the end, ConfigError, and what
    reads and writes do.
    """
    names = sorted({*await kv.stores(complete=True), *summary.stores})
    expected = {name: summary.stores.get(name, Tally("")) for name in names}
    for name, tally in expected.items():
        if tally.keys and tally.type != kv.store(name).type:
            raise InvalidRequest(
                f"store {name!r} has type {tally.type!r} in the backup and {kv.store(name).type!r} in this cluster;"
                " start the cluster with the [stores] settings of the old cluster file"
            )
    nodes = await importer.identities(target, job.timeout)
    progress = await _open_checkpoint(
        kv, job, names, Source(summary.sha256, summary.keys + 2, "", job.consistency, nodes)
    )
    progress.step += (
        4 * job.concurrency
    )  # a line that is written again changes nothing, and notes cost a tenth of the time
    with closing(progress):
        progress.save()
        # First, so that the old count never stands there: the key's own line will find it taken.
        await _raise_tokens(kv, {name: tally for name, tally in expected.items() if tally.lock_tokens is not None})
        report = await _Restorer(job, kv, progress, archive.decompressed(file)).run("restore")
        report.before = min(max(0, report.before - 1), summary.keys)  # the first line and the last are no keys
        if report.is_complete:
            await _compare(kv, expected)
            if any(tally.expiring for tally in expected.values()):
                await _compare_expiring(kv, file, expected, job.timeout)
            await _raise_tokens(kv, expected)  # a store may have had its first lock after the backup
        elif report.bad:
            report.remedy = "configure the [limits] of the old cluster, then run the same command again to resume"
        progress.end(is_complete=report.is_complete)
    return report


async def _open_checkpoint(kv: Kv, job: ImportJob, stores: list[str], source: Source) -> Checkpoint:
    """Return a new journal for an empty cluster, or the one of this backup in this cluster.  Raises InvalidRequest."""
    path = job.progress or Path(job.file + ".kvnode-restore")
    old = checkpoint.load(path)
    for store in stores:
        async for item in kv.store(store).scan(complete=True, limit=1):
            if old is None or not old.source.is_same(source):
                if old is not None:
                    old.close()
                raise InvalidRequest(
                    f"the cluster is not empty (store {store!r} has key {item.key!r:.80}), and {path} records no"
                    " interrupted restore of this backup into it; restore into a new cluster, or see docs/backup.md for"
                    " how to import a backup"
                )
            output.notice(f"resuming the interrupted restore after line {old.done:,}")
            return old
    if old is not None:
        old.close()
    return Checkpoint(path, source)


async def _raise_tokens(kv: Kv, stores: dict[str, Tally]) -> None:
    for name, tally in stores.items():
        if kv.store(name).type == "value":
            with suppress(EtagMismatch):
                await kv.store(name).put(TOKENS, _raised(tally), create=True, ttl="never")


def _raised(tally: Tally) -> int:
    return (tally.lock_tokens or 0) + TOKENS_SKIPPED


class _Restorer(Importer):
    """An import that leaves alone what is there: an earlier run wrote that, or the comparison will tell."""

    async def _write(self, line: Line) -> None:
        if line.older:  # siblings take several writes: a part of them is replaced, a stranger's value is not
            store = self._store(line.store)
            found = await self._retry(lambda left_s: store.get(line.key, timeout=left_s))
            if found is not None and not set(_item_values(found)) <= set(_line_values(line)):
                return
        await super()._write(line)

    async def _put(self, store: Store, line: Line, value: Any, options: dict[str, Any]) -> None:
        with suppress(EtagMismatch):
            await store.put(line.key, value, create=not line.older, **options)


def _item_values(item: Item) -> list[bytes]:
    return [item_content(sibling) for sibling in item.apart()]


def _line_values(line: Line) -> list[bytes]:
    return [encode(value) for value in (*line.older, line.value)]


async def _compare(kv: Kv, expected: dict[str, Tally]) -> None:
    """Raise InvalidRequest unless each store has the count and the digest that it had."""
    found, empty = await scan_all(kv, "compare"), Tally("")
    for name in sorted({*expected, *found}):
        was, now = expected.get(name, empty), found.get(name, empty)
        if (now.permanent, now.digest) != (was.permanent, was.digest):
            keys = output.counted(now.permanent, "non-expiring key")
            raise _differs(name, f"{keys} with digest {now.digest}, expected {was.permanent:,} with {was.digest}")
        if now.expiring > was.expiring:
            raise _differs(
                name, f"{output.counted(now.expiring, 'key')} with an expiry time, expected {was.expiring:,}"
            )
        if now.lock_tokens is not None and now.lock_tokens < _raised(was):
            raise _differs(name, f"{TOKENS} {now.lock_tokens}, expected {_raised(was)}")


async def _compare_expiring(kv: Kv, file: IO[bytes], expected: dict[str, Tally], tolerance_s: float) -> None:
    """Raise InvalidRequest unless each key with an expiry is as it was, or its time is up.

    `spare_s`: how long a write may have taken; the expiry of siblings counts from their arrival.
    """

    async def compare(line: Line) -> None:
        item = await kv.store(line.store).get(line.key, consistency="strong")
        expires_s = (line.expires_ms or 0) / 1000
        if item is None:
            is_right = expires_s <= kv.new_operation_id().issued_at_ms / 1000 + tolerance_s
        else:
            is_on_time = item.expires_at is not None and abs(item.expires_at.timestamp() - expires_s) <= tolerance_s
            is_right = is_on_time and _item_values(item) == _line_values(line)
        if not is_right:
            raise _differs(
                line.store, f"{'a different value or expiry time' if item else 'no value'} for key {line.key!r:.80}"
            )

    expiring = (
        line
        for line in map(parse, archive.decompressed(file))
        if line and line.expires_ms and (line.key != TOKENS or expected[line.store].lock_tokens is None)
    )
    while some := list(islice(expiring, IN_FLIGHT_MAX)):
        for result in (await each(some, compare)).values():
            if isinstance(result, KvError):
                raise result


def _differs(store: str, what: str) -> InvalidRequest:
    return InvalidRequest(
        f"the cluster differs from the backup: store {store!r} has {what}; restore into a new cluster, and keep"
        " clients away until the restore finishes"
    )
