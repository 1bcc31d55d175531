"""Restore from a continuous backup, by writing one of its points to a temporary file as an ordinary backup.

The continuous backup is closed again before the first write, so a long restore does not hold up the follower's log.

A time such as `--at 20m` moves, and so does the newest point. A saved preview and the checkpoint of an interrupted
restore therefore name their point.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import IO, NamedTuple

from kvclient import InvalidRequest, Kv
from kvclient.wire.lock_keys import TOKENS
from kvnode.core.model.fencing_tokens import counter_after_restore
from kvnode.tools.admin import output
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk import pipes
from kvnode.tools.bulk.backup.archive import Summary, Tally
from kvnode.tools.bulk.continuous import choice, reader
from kvnode.tools.bulk.continuous.choice import At
from kvnode.tools.bulk.continuous.point import Point, describe_time
from kvnode.tools.bulk.continuous.reader import Reader
from kvnode.tools.bulk.importing import checkpoint, importer
from kvnode.tools.bulk.importing.importer import ImportJob
from kvnode.tools.bulk.restore import restore, restore_part, tokens
from kvnode.tools.bulk.restore.part import Part


class Pin(NamedTuple):
    """The point that an earlier command has chosen."""

    time_ms: int
    origin: str
    """The file that names the point."""
    is_preview: bool


class PointBackup(NamedTuple):
    """An ordinary backup of one point."""

    file: IO[bytes]
    summary: Summary
    point: Point
    counters: dict[str, int]
    """The greatest value that any point has for the fencing token counter of each restored store."""


def interrupted(job: ImportJob, target: Target, part: Part | None) -> Pin | None:
    """Return the point of an interrupted restore with the same options into the same cluster. Raises ConfigError."""
    path = job.progress or restore.progress_path(job.file, "", part.tag if part else "")
    if (old := checkpoint.load(path)) is None:
        return None
    with closing(old):
        source = old.source
    is_same_command = source.point_ms and (source.at, source.store) == (job.at, part.as_json() if part else "")
    # The checkpoint of a cluster that has been wiped since must not give a new restore an old point.
    if is_same_command and source.is_same_cluster(asyncio.run(importer.identities(target, job.timeout))):
        return Pin(source.point_ms, str(path), is_preview=False)
    return None


@contextmanager
def written(path: Path, at: At | None, pin: Pin | None, stores: list[str] | None) -> Iterator[PointBackup]:
    """A context manager that yields a backup of the selected point, of `stores` or all. Raises InvalidRequest."""
    with ExitStack() as stack:
        with reader.opened(path) as source:
            point = choice.select(source, at) if pin is None else _pinned(source, at, pin)
            choice.check_stores(source, point, stores)
            with pipes.spooling("the point", stack) as file:
                summary = source.write_backup(point, file, stores)
            counters = {name: _last_counter(source, name) for name in stores or summary.stores}
        output.notice(f"{path}: the point at {point.describe()}, with {summary.describe_keys()}")
        yield PointBackup(file, summary, point, counters)


def _pinned(source: Reader, at: At | None, pin: Pin) -> Point:
    point = source.exactly_at(pin.time_ms)
    if point is None:
        remedy = "save a new preview" if pin.is_preview else "remove that file to start over"
        instant = describe_time(pin.time_ms)
        raise InvalidRequest(f"{pin.origin} is for the point at {instant}, which {source.path} does not have; {remedy}")
    if not pin.is_preview:
        output.notice(f"keeping the point of the interrupted restore that {pin.origin} records")
    elif at is not None and (other := choice.select(source, at)) != point:
        raise InvalidRequest(
            f"--at {at.text} selects the point at {other.describe()}, but {pin.origin} is a preview of the point at"
            f" {point.describe()}; omit --at, because --only uses the point of the preview"
        )
    return point


def _last_counter(source: Reader, store: str) -> int:
    """Return the last value of the store's counter, which is its greatest because it never decreases (R81)."""
    item = source.last_value(store, TOKENS)
    tally = Tally("value")
    tally.add(store, [] if item is None else [item])
    return tally.lock_tokens or 0


async def raise_counters(kv: Kv, counters: Mapping[str, int]) -> None:
    """Raise each store's fencing token counter that is below its value in `counters` (R259).

    The restored point may be older than a store's first lock. Only the later points then show that it has issued any.
    """
    for name, issued in counters.items():
        store = kv.store(name, consistency="strong")
        if issued and store.type == "value" and restore_part.counter_outcome(await store.get(TOKENS), issued) != "kept":
            now_ms = kv.new_operation_id().issued_at_ms
            await store.put(TOKENS, counter_after_restore(issued + tokens.TOKENS_SKIPPED, 0, now_ms), ttl="never")
