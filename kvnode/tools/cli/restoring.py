"""Carry out `kvnode restore`, whose options `bulk` has checked: open the backup, choose what to do, and report.

The command imports this module only when it runs, so that other commands start faster.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, NamedTuple

from kvclient import InvalidRequest, Kv, KvError
from kvclient.wire.lock_keys import TOKENS
from kvnode.tools.admin.error_text import format_error
from kvnode.tools.admin.output import as_json as to_json
from kvnode.tools.admin.output import echo, notice
from kvnode.tools.bulk.backup import archive, declare
from kvnode.tools.bulk.backup.archive import Summary, Tally
from kvnode.tools.bulk.importing import importer
from kvnode.tools.bulk.importing.importer import ImportJob
from kvnode.tools.bulk.importing.report import DONE, USAGE, Report
from kvnode.tools.bulk.restore import differences
from kvnode.tools.bulk.restore.part import CHANGED, Part, PartReport, check_part
from kvnode.tools.bulk.restore.preview import Window, preview
from kvnode.tools.bulk.restore.restore import check_type, run_restore
from kvnode.tools.bulk.restore.restore_part import count_newer_keys, restore_part, restore_selected
from kvnode.tools.bulk.restore.selection import Selection
from kvnode.tools.bulk.restore.sorted_part import sorted_part
from kvnode.tools.cli.options import ClusterOptions
from kvnode.util.continuous_mark import is_continuous_backup

# The modules of a continuous backup are imported late, because they need sqlite3, which some builds of Python lack.
if TYPE_CHECKING:
    from kvnode.tools.bulk.continuous.choice import At
    from kvnode.tools.bulk.restore.from_point import Pin, PointBackup


class Request(NamedTuple):
    """The options of `kvnode restore`."""

    cluster: ClusterOptions
    job: ImportJob
    stores: list[str]
    """The stores of --store. Without any, a restore covers the whole backup, or the stores that --only lists."""
    keys: Part
    """The options that apply to each of the stores, as the part of a store without a name."""
    at: At | None
    window: Window | None
    selection: str | None
    """The file of --only."""
    may_delete: bool
    is_dry_run: bool
    as_lines: bool
    as_json: bool

    def parts(self, stores: Iterable[str]) -> list[Part]:
        """Return the part to restore of each of `stores`."""
        return [self.keys._replace(store=store) for store in stores]


def is_continuous(file: str) -> bool:
    """Return whether the argument FILE names a continuous backup."""
    return file != importer.STDIN and is_continuous_backup(Path(file))


def check(file: str, at: At | None, *, as_json: bool) -> int:
    """Verify a backup of either kind, print its summary, and return the exit code."""
    if not is_continuous(file):
        with archive.verified(file, rereads=False) as (_, summary):
            echo(to_json(summary.stats()) if as_json else f"{file} is valid: {summary.describe()}")
        return DONE
    from kvnode.tools.bulk.continuous import overview, reader

    with reader.opened(Path(file)) as opened:
        found = overview.check(opened, at)
    echo(to_json(found.stats()) if as_json else found.describe(file))
    return USAGE if found.damage else DONE


def restore(request: Request) -> int:
    """Restore or preview what `request` asks for, print the result, and return the exit code."""
    reports = []
    restore_each = _from_point if is_continuous(request.job.file) else _from_backup
    with ExitStack() as stack:
        for done in restore_each(request, stack):
            reports.append(done)
            if not request.as_json:
                _describe(request, done)
    if request.as_json:
        is_single = len(request.stores) == 1 or not (request.stores or request.selection is not None)
        echo(to_json(reports[0].stats() if is_single else {"stores": [done.stats() for done in reports]}))
    codes = [done.exit_code for done in reports if done.exit_code]
    # Keys that have changed since the preview must not hide that another store has failed.
    return min(codes, key=lambda code: code == CHANGED, default=DONE)


def _describe(request: Request, done: Report | PartReport) -> None:
    if isinstance(done, PartReport):
        echo(done.describe(predicts=not (request.window or request.as_lines)), err=request.as_lines)
    else:
        echo(done.describe() + ("; counts and digests match the backup" if done.is_complete else ""))


def _from_backup(request: Request, stack: ExitStack) -> Iterator[Report | PartReport]:
    """Restore from an ordinary backup. Yield a report for each store, or one for the whole backup."""
    cluster = request.cluster
    job = request.job
    selection, parts = _read_selection(request, stack, needs_point=False)
    file, summary = stack.enter_context(archive.verified(job.file, rereads=True))
    notice(f"{job.file}: {summary.describe()}")
    for part in parts:
        check_part(summary, part)
    if selection is not None:
        yield from _restore_selected(request, stack, selection, file, summary, parts, can_delete=False)
    elif request.is_dry_run:
        yield from _preview(request, file, summary, parts)
    elif parts:
        _check_types(cluster, summary, parts)
        for part in parts:
            own = _job_of(job, part, parts)
            work = partial(restore_part, target=cluster.target, job=own, file=file, summary=summary, part=part)
            yield _with_newer_keys(cluster, cluster.run(work, is_bulk=True), file)
    else:
        yield cluster.run(lambda kv: run_restore(kv, cluster.target, job, file, summary), is_bulk=True)


def _from_point(request: Request, stack: ExitStack) -> Iterator[Report | PartReport]:
    """Like `_from_backup`, for a point of a continuous backup. Later points may show higher fencing tokens."""
    from kvnode.tools.bulk.restore import from_point

    cluster = request.cluster
    at = request.at
    job = request.job._replace(at=at.text if at else "")
    selection, parts = _read_selection(request, stack, needs_point=True)
    if selection is not None and not parts:
        return
    pin = _pin(request, job, selection, parts)
    backup = stack.enter_context(from_point.written(Path(job.file), at, pin, [part.store for part in parts] or None))
    file, summary, point, counters = backup
    job = job._replace(point_ms=point.time_ms)
    # Only then does a key that the point lacks count as a difference.
    has_newer = request.keys.into is None and (selection is not None or (request.is_dry_run and at is not None))
    for part in parts:
        _check_part(backup, part, may_be_empty=has_newer)

    async def restore_all(kv: Kv) -> Report:
        report = await run_restore(kv, cluster.target, job, file, summary)
        if report.is_complete:
            await from_point.raise_counters(kv, counters)
        return report

    async def restore_one(part: Part, kv: Kv) -> PartReport:
        done = await restore_part(kv, cluster.target, _job_of(job, part, parts), file, summary, part)
        if done.run.is_complete and part.selects(TOKENS):
            await from_point.raise_counters(kv, {part.destination: counters[part.store]})
        return done

    if selection is not None:
        yield from _restore_selected(request, stack, selection, file, summary, parts, can_delete=has_newer)
    elif request.is_dry_run:
        yield from _preview(request, file, summary, parts, point.describe(), lists_newer=has_newer)
    elif parts:
        _check_types(cluster, summary, parts)
        for part in parts:
            yield _with_newer_keys(cluster, cluster.run(partial(restore_one, part), is_bulk=True), file)
    else:
        yield cluster.run(restore_all, is_bulk=True)


def _pin(request: Request, job: ImportJob, selection: Selection | None, parts: list[Part]) -> Pin | None:
    """Return the point that the preview or an interrupted restore names, if there is one."""
    from kvnode.tools.bulk.restore.from_point import Pin, interrupted

    if selection is not None:
        return None if selection.point_ms is None else Pin(selection.point_ms, selection.name, is_preview=True)
    if request.is_dry_run:
        return None
    target = request.cluster.target
    if not parts:
        return interrupted(job, target, None)
    return next(filter(None, (interrupted(_job_of(job, part, parts), target, part) for part in parts)), None)


def _job_of(job: ImportJob, part: Part, parts: list[Part]) -> ImportJob:
    """Return the job for one of `parts`. With one file of --progress, each store would erase the others' progress."""
    if job.progress is None or len(parts) == 1:
        return job
    return job._replace(progress=Path(f"{job.progress}{part.tag}"))


def _read_selection(request: Request, stack: ExitStack, *, needs_point: bool) -> tuple[Selection | None, list[Part]]:
    """Return the preview of --only, if there is one, and the parts to restore."""
    parts = request.parts(request.stores)
    if request.selection is None:
        return None, parts
    stores = [part.destination for part in parts]
    with importer.opened(request.selection) as lines:
        selection = Selection(request.selection, lines, stack, stores, needs_point=needs_point)
    return selection, parts or request.parts(sorted(selection.stores))


def _restore_selected(
    request: Request, stack: ExitStack, selection: Selection, file: IO[bytes], summary: Summary, parts: list[Part],
    *, can_delete: bool,
) -> Iterator[PartReport]:  # fmt: skip
    """Restore the keys of `--only`. Their preview has counted the newer keys, so no store is scanned again."""
    cluster = request.cluster
    job = request.job
    sorted_parts = {part: stack.enter_context(sorted_part(file, part.store, part.prefix, part.match)) for part in parts}
    selection.select(sorted_parts, can_delete=can_delete, may_delete=request.may_delete)
    _check_types(cluster, summary, parts)
    for part, saved in sorted_parts.items():
        work = partial(restore_selected, target=cluster.target, job=job, saved=saved, summary=summary, part=part)
        yield cluster.run(work, is_bulk=True)


def _check_types(cluster: ClusterOptions, summary: Summary, parts: list[Part]) -> None:
    """Raise InvalidRequest for a later store of the wrong type, before the first store is written."""

    async def check_all(kv: Kv) -> None:
        for part in parts[1:]:
            if not declare.undeclared(kv, summary, [part.store]):
                check_type(kv, part.store, summary.stores[part.store])

    if parts[1:]:
        cluster.run(check_all, is_bulk=True)


def _with_newer_keys(cluster: ClusterOptions, done: PartReport, file: IO[bytes]) -> PartReport:
    """Return the report of a partial restore, with the number of live keys that the backup in `file` lacks.

    The sort runs before the command connects again, because it would keep a client from answering its heartbeats.
    """
    if not done.run.is_complete:
        return done
    try:
        with sorted_part(file, done.part.store, done.part.prefix, done.part.match) as saved:
            cluster.run(lambda kv: count_newer_keys(kv, saved, done), is_bulk=True)
    except KvError as error:  # the restore itself has succeeded
        notice(f"warning: cannot count the live keys that the backup lacks: {format_error(error)}")
        return done._replace(has_all_newer=False)
    return done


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
    request: Request,
    file: IO[bytes],
    summary: Summary,
    parts: list[Part],
    point: str = "",
    *,
    lists_newer: bool = False,
) -> list[PartReport]:
    cluster = request.cluster
    job = request.job
    table = differences.Table(shows_store=len(parts) > 1)

    def show(difference: differences.Difference) -> None:
        if request.as_lines:
            echo(differences.as_json(difference, point))
        elif not request.as_json:
            table.add(difference)

    reports: list[PartReport] = []
    try:
        for part in parts:
            with sorted_part(file, part.store, part.prefix, part.match) as saved:
                work = partial(
                    preview, target=cluster.target, job=job, saved=saved, summary=summary, part=part, show=show,
                    window=request.window, lists_newer=lists_newer,
                )  # fmt: skip
                reports.append(cluster.run(work, is_bulk=True))
    finally:
        if request.as_lines and sum(done.run.is_complete for done in reports) < len(parts):
            echo(differences.INCOMPLETE_LINE)
    table.flush()
    return reports
