"""The commands `export`, `backup` and `restore`. `kvnode.tools.bulk` does the work."""

from __future__ import annotations

import os
import sys
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from kvnode.tools.admin.advice import warn_if_unknown_store
from kvnode.tools.admin.output import as_json as to_json
from kvnode.tools.admin.output import echo, notice
from kvnode.tools.admin.target import selected_url
from kvnode.tools.cli.base import command
from kvnode.tools.cli.follow import check_options, follow_options, run_follower
from kvnode.tools.cli.import_ import import_
from kvnode.tools.cli.options import (
    ClusterOptions,
    WholeSeconds,
    json_option,
    parse_time_option,
    store_options,
    target_options,
    timeout_option,
)
from kvnode.util import destination

if TYPE_CHECKING:
    from kvclient import Kv
    from kvnode.tools.bulk.backup.archive import Summary
    from kvnode.tools.bulk.continuous.choice import At

_OUTPUT = click.Path(path_type=Path, dir_okay=False, readable=False)
_SNAPSHOT_WAIT_S = 60
_SNAPSHOT_WAIT_S_MAX = 86_400


def _parse_at(context: click.Context, option: click.Parameter, text: str | None) -> At | None:
    if text is None or (time := parse_time_option(context, option, text)) is None:
        return None
    from kvnode.tools.bulk.continuous.choice import At

    return At(text, time)


_at_option = click.option(
    "--at",
    metavar="TIME",
    callback=_parse_at,
    help="Use the last point of the continuous backup at or before this time, such as 2030-12-31T14:05Z, or 20m for 20"
    " minutes ago. Default: the newest point.",
)


@command(short_help="Export keys as JSON Lines.")
@click.argument("prefix", default="")
@store_options
@click.option("--all", "every", is_flag=True, help="Export all stores; each line includes its store.")
@click.option(
    "--consistency",
    type=click.Choice(["eventual", "strong"]),
    default="strong",
    show_default=True,
    help="With eventual, read from single replicas, which works without a quorum but omits undecided writes.",
)
@click.option("--output", type=_OUTPUT, help="Write to this file, link or pipe. Default: stdout.")
def export(prefix: str, cluster: ClusterOptions, every: bool, consistency: str, output: Path | None) -> None:
    """Print every key that starts with PREFIX as JSON Lines {"key": ..., "value": ...}, in key order.

    `kvnode import` restores each value byte for byte, along with its expiry time.

    An export is not a snapshot. Keys are read one at a time while other clients write, so it may contain only part of a
    transaction. It includes every default or strong write that completed before it started, even if a replica was down.
    A write with w=1 that has reached only one replica may be missing. Deletes, ETags and operation outcomes are not
    exported.

    With --output, the file appears only when it is complete. An interrupted export leaves a .partial file next to it,
    and the same command resumes from there if it is run within ten minutes. Output on stdout is complete only if the
    exit code is 0.
    """
    from kvnode.tools.bulk import exporter

    if every and _is_given("store"):
        raise click.UsageError("use either --all or --store, not both")
    notice("an export is not a snapshot: other clients may write while the keys are being read")
    store = "" if every else cluster.store
    job = exporter.ExportJob(store, prefix, output, cluster.target.cluster, is_complete=consistency == "strong")

    async def work(kv: Kv) -> exporter.Exported:
        if not every:
            await warn_if_unknown_store(kv, cluster.store)
        return await exporter.export(kv, job)

    exported = cluster.run(work)
    echo(exported.describe(output), err=True)
    for warning in exported.warnings():
        notice(f"warning: {warning}")


@command(short_help="Back up all stores to one file.")
@click.argument("file", type=_OUTPUT)
@target_options
@timeout_option
@click.option(
    "--pace",
    type=click.IntRange(1, 100),
    metavar="PERCENT",
    default=50,
    show_default=True,
    help="Percentage of the time spent reading. 100 is the fastest, but slows down clients. Without this option, the"
    " backup runs at full speed while the cluster is idle.",
)
@click.option(
    "--wait",
    "wait_s",
    type=WholeSeconds(0, _SNAPSHOT_WAIT_S_MAX),
    metavar="SECONDS",
    help=f"How long to wait while the nodes refuse a snapshot. Default: {_SNAPSHOT_WAIT_S}, or 0 with"
    " --no-require-snapshot.",
)
@click.option(
    "--require-snapshot/--no-require-snapshot",
    default=True,
    help="If no snapshot is possible, fail (the default), or read the keys one after the other. Such a backup may"
    " contain part of a transaction, and is for emergencies.",
)
@follow_options
@click.option(
    "--from",
    "source",
    metavar="CONTINUOUS",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write one point of this continuous backup to FILE; no cluster is needed.",
)
@_at_option
@json_option
def backup(
    file: Path, cluster: ClusterOptions, pace: int, wait_s: int | None, require_snapshot: bool, as_json: bool,
    follow: bool, source: Path | None, at: At | None, stores: list[str], **following: Any,
) -> None:  # fmt: skip
    """Write all keys of all stores to FILE, compressed and checksummed, while the cluster keeps serving.

    The backup is a snapshot: it holds the data of one instant, which it reports, and each transaction entirely or not
    at all. It includes every write that a quorum had acknowledged by then, even if a replica is lagging or down.

    If no snapshot is possible, as during a membership change, the command waits for up to a minute, and then exits with
    code 4.

    FILE is created or replaced only when the backup is complete. If it holds the backup of another cluster, such as
    the one before a loss of all disks, that backup is kept under a new name. A symbolic link is followed. FILE may also
    be a pipe, or "-" for stdout; that output is complete only if the exit code is 0.

    The command requires a quorum, and a user with the permission "admin" or, for a snapshot only, "backup". The nodes
    export the time of the last complete backup as a metric.

    With --store, the backup has only those stores, and needs only their replicas. It does not count in that metric.

    With --follow, FILE is a continuous backup, from which `kvnode restore --at` restores a chosen moment. The command
    takes a snapshot every ten seconds, and stores what differs from the previous one as a "point". It runs until it is
    stopped, waits out outages and membership changes, and continues an existing FILE. It refuses any other file, and
    exits with code 2 if the addresses lead to another cluster. No other command replaces such a file. When it is
    stopped, it tries a last point for three seconds; a second signal ends it at once.

    Run --follow on another machine near the nodes, because each snapshot pauses their writes for one round trip. If
    that takes over 25 ms, or if SQLite nodes keep copying their databases, it warns and takes fewer points.

    With --from, FILE gets an ordinary backup of the point that --at selects, as `kvnode node --restore` needs it. That
    does not count as a backup in the nodes' metric.
    """
    from kvnode.tools.bulk.backup.backup import take

    check_options(follow=follow, has_source=source is not None)
    is_adaptive = click.get_current_context().get_parameter_source("pace") is click.core.ParameterSource.DEFAULT
    fixed_pace = None if is_adaptive else pace / 100
    if follow:
        run_follower(file, cluster, fixed_pace, stores=stores, **following)
        return
    if wait_s is None:
        wait_s = _SNAPSHOT_WAIT_S if require_snapshot else 0
    work = partial(
        take, path=file, pace=fixed_pace, require_snapshot=require_snapshot, wait_s=wait_s, stores=stores or None
    )
    summary = cluster.run(work) if source is None else _write_point(source, at, file, stores or None)
    echo(to_json(summary.stats()) if as_json else f"{file}: {summary.describe()}", err=destination.is_stdout(file))


def _write_point(source: Path, at: At | None, file: Path, stores: list[str] | None) -> Summary:
    from kvnode.tools.bulk.continuous.extraction import extract

    return extract(source, at, file, stores)


@command(short_help="Restore a backup, or some stores or keys of it.")
@click.argument("file", type=click.Path(dir_okay=False))
@target_options
@timeout_option
@click.option("--check", is_flag=True, help="Only verify FILE and print a summary; no cluster is needed.")
@_at_option
@click.option(
    "--store",
    "stores",
    metavar="NAME",
    multiple=True,
    help="Restore only this store, into a cluster that may be in use; may be repeated.",
)
@click.option("--prefix", help="With --store, restore only the keys that start with this text.")
@click.option(
    "--match",
    metavar="PATTERN",
    help="With --store, restore only the keys that match this Redis pattern as a whole, such as 'acme/*'.",
)
@click.option("--overwrite", is_flag=True, help="With --store, also replace the keys that exist.")
@click.option("--into", metavar="NAME", help="With one --store, restore into the store of this name instead.")
@click.option("--dry-run", is_flag=True, help="With --store, list the keys that differ, and write nothing.")
@click.option(
    "--since",
    metavar="TIME",
    callback=parse_time_option,
    help="With --dry-run, list only keys last written at or after this time, such as 2030-12-31T14:05Z, or 90m for"
    " 90 minutes ago.",
)
@click.option(
    "--until",
    metavar="TIME",
    callback=parse_time_option,
    help="With --dry-run, list only keys last written by this time.",
)
@click.option("--jsonl", "as_lines", is_flag=True, help="With --dry-run, list the keys as JSON Lines, for --only.")
@click.option(
    "--only",
    "selection",
    metavar="PREVIEW",
    help="Restore exactly the keys in this output of --jsonl, unless they have changed since.",
)
@click.option(
    "--delete",
    "may_delete",
    is_flag=True,
    help="With --only, delete the listed keys that were created after the point.",
)
@click.option(
    "--concurrency", type=click.IntRange(1, 4096), default=512, show_default=True, help="Number of concurrent writes."
)
@click.option(
    "--progress",
    type=click.Path(path_type=Path),
    help="File in which to save progress; with several stores, each adds a suffix to the name. Default: a"
    " .kvnode-restore file next to FILE, or in TMPDIR for a pipe and for a read-only or full disk.",
)
@json_option
def restore(
    file: str,
    cluster: ClusterOptions,
    check: bool,
    at: At | None,
    stores: tuple[str, ...],
    prefix: str | None,
    match: str | None,
    overwrite: bool,
    into: str | None,
    dry_run: bool,
    since: datetime | None,
    until: datetime | None,
    as_lines: bool,
    selection: str | None,
    may_delete: bool,
    concurrency: int,
    progress: Path | None,
    as_json: bool,
) -> None:
    """Restore FILE, written by `kvnode backup`, into an empty cluster of any size. Keep clients away until it finishes.

    Nothing is written if FILE is corrupt or the cluster already has keys. At the end, all data is read back and
    compared with the backup. After an interruption, run the same command again to resume.

    A store that the cluster does not declare gets its settings from the backup, except for replicas, q1 and q2.

    FILE may be a pipe, or "-" for stdin. It is then copied to TMPDIR, because it is verified before the first write.

    The lock-tokens key of each store is raised to the time in microseconds, so that no fencing token is issued twice,
    even if you restore the same backup again.

    With --store, the cluster may be in use. Only the missing keys of those stores are created, including those that
    were deleted on purpose since the backup. Other keys stay, locks are skipped, and no fencing token is lowered.
    If a restore of several stores is interrupted, leave the finished stores out when you run it again. Otherwise they
    are restored again, and --overwrite replaces what your programs have written there since.

    To undo bad writes and keep the good ones, save the output of --dry-run --jsonl, remove the lines of the keys to
    keep, and pass the file to --only. A key that has changed since is kept and reported, and the exit code is 3.
    One preview may cover several stores, and --only needs no --store.

    FILE may also be a continuous backup, even while `kvnode backup --follow` writes it. The point that --at selects is
    first written to TMPDIR. With --at, --dry-run also lists the keys that were created since that point. --only deletes
    such keys with --delete, and otherwise refuses their lines. A preview names its point, so --only needs no --at.
    """
    from kvnode.tools.bulk.importing import importer
    from kvnode.tools.bulk.restore.part import Part
    from kvnode.tools.bulk.restore.preview import Window
    from kvnode.tools.cli import restoring

    names = list(dict.fromkeys(stores))
    if not names and ((prefix, match, into) != (None, None, None) or overwrite or dry_run):
        raise click.UsageError("--prefix, --match, --overwrite, --into and --dry-run require --store NAME")
    if into is not None and len(names) > 1:
        raise click.UsageError("--into takes the keys of only one --store")
    if may_delete and selection is None:
        raise click.UsageError("--delete requires --only, with a preview from --store NAME --dry-run --jsonl")
    if (since or until or as_lines) and not dry_run:
        raise click.UsageError(
            "--since, --until and --jsonl require --store NAME --dry-run; --only restores the result"
        )
    if since and until and since > until:
        raise click.UsageError("--since is later than --until")
    if as_lines and as_json:
        raise click.UsageError("use either --json for the counts or --jsonl for the keys, not both")
    if selection is not None and (dry_run or progress or selection == file):
        raise click.UsageError("--only needs a file other than the backup, and takes neither --dry-run nor --progress")
    if (names or selection is not None) and check:
        raise click.UsageError("--check verifies the whole file; use --dry-run to see what --store would restore")
    is_readable = file == importer.STDIN or os.access(file, os.R_OK)  # any other file has an error of its own
    if at is not None and is_readable and not restoring.is_continuous(file):
        raise click.UsageError(f"--at needs the file of `kvnode backup --follow`, and {file} is none; omit --at")
    if check:
        sys.exit(restoring.check(file, at, as_json=as_json))
    url = selected_url(cluster.address, cluster.config, cluster.data_dir)
    timeout_s = cluster.timeout or (url.options if url else {}).get("timeout", importer.TIMEOUT_S)
    cluster.default_timeout = timeout_s
    job = importer.ImportJob(
        file,
        store="default",
        allows_other_stores=True,
        timeout=timeout_s,
        consistency="strong",
        concurrency=concurrency,
        keep_going=False,
        progress=progress,
        again=False,
    )
    keys = Part(store="", prefix=prefix or "", overwrite=overwrite, into=into, match=match)
    window = Window(since, until) if since or until else None
    request = restoring.Request(
        cluster, job, names, keys, at, window, selection, may_delete, dry_run, as_lines, as_json
    )
    sys.exit(restoring.restore(request))


def _is_given(option: str) -> bool:
    """Return whether an option of the current command was specified on the command line."""
    return click.get_current_context().get_parameter_source(option) is ParameterSource.COMMANDLINE


COMMANDS: tuple[click.Command, ...] = (import_, export, backup, restore)
