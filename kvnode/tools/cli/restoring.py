"""Carry out `kvnode restore`, whose options `bulk` has checked: open the backup, choose what to do, and report.

The command imports this module only when it runs, so that other commands start faster.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, NamedTuple

from kvclient import InvalidRequest, Kv, KvError
from kvclient.wire.lock_keys import TOKENS
from kvnode.tools.admin.error_text import format_error
from kvnode.tools.admin.output import as_json as to_json
from kvnode.tools.admin.output import echo, notice
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.archive import Summary, Tally
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.importing.importer import ImportJob, Report
from kvnode.tools.bulk.restore import differences
from kvnode.tools.bulk.restore.preview import Window, preview
from kvnode.tools.bulk.restore.restore import run_restore
from kvnode.tools.bulk.restore.restore_part import (
    Part,
    PartReport,
    check_part,
    count_newer_keys,
    restore_part,
    restore_selected,
)
from kvnode.tools.bulk.restore.sorted_part import SortedPart, sorted_part
from kvnode.tools.cli.options import ClusterOptions
from kvnode.util.continuous_mark import is_continuous_backup

# The modules of a continuous backup are imported late, because they need sqlite3, which some builds of Python lack.
if TYPE_CHECKING:
    from kvnode.tools.bulk.continuous.choice import At
    from kvnode.tools.bulk.restore.from_point import PointBackup


class Request(NamedTuple):
    """The options of `kvnode restore`."""

    cluster: ClusterOptions
    job: ImportJob
    part: Part | None
    at: At | None
    window: Window | None
    selection: str | None
    """The file of --only."""
    is_dry_run: bool
    as_lines: bool
    as_json: bool


def is_continuous(file: str) -> bool:
    """Return whether the argument FILE names a continuous backup."""
    return file != importer.STDIN and is_continuous_backup(Path(file))


def check(file: str, at: At | None, *, as_json: bool) -> int:
    """Verify a backup of either kind, print its summary, and return the exit code."""
    if not is_continuous(file):
        with archive.verified(file, rereads=False) as (_, summary):
            echo(to_json(summary.stats()) if as_json else f"{file} is valid: {summary.describe()}")
        return importer.DONE
    from kvnode.tools.bulk.continuous import overview, reader

    with reader.opened(Path(file)) as opened:
        found = overview.check(opened, at)
    echo(to_json(found.stats()) if as_json else found.describe(file))
    return importer.USAGE if found.damage else importer.DONE


def restore(request: Request) -> int:
    """Restore or preview what `request` asks for, print the result, and return the exit code."""
    done = _from_point(request) if is_continuous(request.job.file) else _from_backup(request)
    if request.as_json:
        echo(to_json(done.stats()))
    elif isinstance(done, PartReport):
        echo(done.describe(predicts=not (request.window or request.as_lines)), err=request.as_lines)
    else:
        echo(done.describe() + ("; counts and digests match the backup" if done.is_complete else ""))
    return done.exit_code


def _from_backup(request: Request) -> Report | PartReport:
    cluster, job, part, *_ = request
    with archive.verified(job.file, rereads=True) as (file, summary):
        notice(f"{job.file}: {summary.describe()}")
        if part is None:
            return cluster.run(lambda kv: run_restore(kv, cluster.target, job, file, summary), is_bulk=True)
        check_part(summary, part)
        if request.is_dry_run:
            return _preview(request, file, summary, part)
        if request.selection is None:
            done = cluster.run(lambda kv: restore_part(kv, cluster.target, job, file, summary, part), is_bulk=True)
            return _with_newer_keys(cluster, done, file)
        with sorted_part(file, part.store, part.prefix) as saved:
            with importer.opened(request.selection) as lines:
                differences.select(request.selection, lines, saved, part.destination)
            return _restore_selected(request, saved, summary, part)


def _restore_selected(request: Request, saved: SortedPart, summary: Summary, part: Part) -> PartReport:
    """Restore the keys of `--only`. Their preview has counted the newer keys, so the store is not scanned again."""
    cluster, job, *_ = request
    return cluster.run(lambda kv: restore_selected(kv, cluster.target, job, saved, summary, part), is_bulk=True)


def _with_newer_keys(cluster: ClusterOptions, done: PartReport, file: IO[bytes]) -> PartReport:
    """Return the report of a partial restore, with the number of live keys that the backup in `file` lacks.

    The sort runs before the command connects again, because it would keep a client from answering its heartbeats.
    """
    if not done.run.is_complete:
        return done
    try:
        with sorted_part(file, done.part.store, done.part.prefix) as saved:
            cluster.run(lambda kv: count_newer_keys(kv, saved, done), is_bulk=True)
    except KvError as error:  # the restore itself has succeeded
        notice(f"warning: cannot count the live keys that the backup lacks: {format_error(error)}")
        return done._replace(has_all_newer=False)
    return done


def _from_point(request: Request) -> Report | PartReport:
    from kvnode.tools.bulk.restore import from_point

    cluster, job, part, at, *_ = request
    if part is not None and request.selection is not None:
        return _selected_from_point(request, part, request.selection)
    job = job._replace(at=at.text if at else "")
    pin = None if request.is_dry_run else from_point.interrupted(job, cluster.target, part)
    with from_point.written(Path(job.file), at, pin, part.store if part else None) as backup:
        file, summary, point, counters = backup
        job = job._replace(point_ms=point.time_ms)

        async def restore_all(kv: Kv) -> Report:
            report = await run_restore(kv, cluster.target, job, file, summary)
            if report.is_complete:
                await from_point.raise_counters(kv, counters)
            return report

        if part is None:
            return cluster.run(restore_all, is_bulk=True)
        lists_newer = request.is_dry_run and at is not None and part.into is None
        _check_part(backup, part, may_be_empty=lists_newer)
        if request.is_dry_run:
            return _preview(request, file, summary, part, point.describe(), lists_newer=lists_newer)
        return _part_from_point(cluster, job, backup, part)


def _part_from_point(cluster: ClusterOptions, job: ImportJob, backup: PointBackup, part: Part) -> PartReport:
    from kvnode.tools.bulk.restore import from_point

    async def work(kv: Kv) -> PartReport:
        done = await restore_part(kv, cluster.target, job, backup.file, backup.summary, part)
        if done.run.is_complete and TOKENS.startswith(part.prefix):
            await from_point.raise_counters(kv, {part.destination: backup.counters[part.store]})
        return done

    done = cluster.run(work, is_bulk=True)
    return _with_newer_keys(cluster, done, backup.file)


def _selected_from_point(request: Request, part: Part, selection: str) -> PartReport:
    from kvnode.tools.bulk.restore import from_point

    _, job, _, at, *_ = request
    with ExitStack() as stack:
        with importer.opened(selection) as given:  # it may be a pipe, and is read twice: for its point and its keys
            lines = stack.enter_context(TemporaryFile())
            shutil.copyfileobj(given, lines)
            lines.seek(0)
        time_ms = differences.point_of(selection, lines)
        lines.seek(0)
        pin = None if time_ms is None else from_point.Pin(time_ms, selection, is_preview=True)
        backup = stack.enter_context(from_point.written(Path(job.file), at, pin, part.store))
        _check_part(backup, part, may_be_empty=part.into is None)
        saved = stack.enter_context(sorted_part(backup.file, part.store, part.prefix))
        deletes_under = part.prefix if part.into is None else None
        differences.select(selection, lines, saved, part.destination, deletes_under=deletes_under)
        return _restore_selected(request, saved, backup.summary, part)


def _check_part(backup: PointBackup, part: Part, *, may_be_empty: bool) -> None:
    """Check `part` against a point. With `may_be_empty`, accept a store that has received its first key since then."""
    if part.store not in backup.summary.stores:
        if not may_be_empty:
            raise InvalidRequest(
                f"the point at {backup.point.describe()} has no store {part.store!r}; --check lists its stores"
            )
        backup.summary.stores[part.store] = Tally("")
    check_part(backup.summary, part)


def _preview(
    request: Request, file: IO[bytes], summary: Summary, part: Part, point: str = "", *, lists_newer: bool = False
) -> PartReport:
    cluster, job, *_ = request
    table = differences.Table()

    def show(difference: differences.Difference) -> None:
        if request.as_lines:
            echo(differences.as_json(difference, point))
        elif not request.as_json:
            table.add(difference)

    is_complete = False
    try:
        with sorted_part(file, part.store, part.prefix) as saved:
            done = cluster.run(
                lambda kv: preview(
                    kv, cluster.target, job, saved, summary, part, show, request.window, lists_newer=lists_newer
                ),
                is_bulk=True,
            )
        is_complete = done.run.is_complete
    finally:
        if request.as_lines and not is_complete:
            echo(differences.INCOMPLETE_LINE)
    table.flush()
    return done
