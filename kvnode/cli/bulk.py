"""The commands `import`, `export`, `backup` and `restore`. `kvnode.bulk` does the work."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from kvnode.admin.advice import warn_if_unknown_store
from kvnode.admin.output import as_json as to_json
from kvnode.admin.output import echo, notice
from kvnode.cli.base import command
from kvnode.cli.options import (
    NOT_FOUND,
    ClusterOptions,
    json_option,
    store_options,
    target_options,
    timeout_option,
)

if TYPE_CHECKING:
    from kvclient import Kv


@command("import", short_help="Import keys from JSON Lines.")
@click.argument("file")
@store_options
@click.option(
    "--consistency",
    type=click.Choice(["eventual", "quorum", "strong"]),
    default="strong",
    show_default=True,
    help="Consistency level of the writes.",
)
@click.option(
    "--concurrency", type=click.IntRange(1, 4096), default=64, show_default=True, help="Number of concurrent writes."
)
@click.option("--keep-going", is_flag=True, help="Report invalid lines and rejected writes, and continue.")
@click.option(
    "--progress", type=click.Path(path_type=Path), help="File in which to save progress. Default: FILE.kvnode-import."
)
@click.option("--again", is_flag=True, help="Ignore saved progress and start from the first line.")
@json_option
def import_(file: str, cluster: ClusterOptions, as_json: bool, **choices: Any) -> None:
    """Load JSON Lines {"key": ..., "value": ...} from FILE, or from stdin if FILE is "-".

    Bytes stand as {"key": ..., "base64": ...}.  If a key occurs several times, its last line wins.  A line of `export
    --all` names its store, and goes there; any other goes to --store.  With "expires_at" a value expires at that time,
    and is left out if that has passed; null is never; without it the store's ttl counts.  Nothing is deleted: keys that
    the file does not name stay as they are.

    Progress is noted in FILE.kvnode-import.  Run the same command again after an interruption and it goes on where it
    stopped; after a crash the last hundred lines or so are written once more.  Stdin cannot be resumed.

    A bad line (not JSON, a bad key, too large) stops the import, or with --keep-going is reported and left out.  The
    exit code is 2 for bad lines, 4 if writes were refused, 5 if the outcome of some is unknown.
    """
    from kvnode.bulk import importer

    tried_s = importer.TIMEOUT_S if cluster.timeout is None else cluster.timeout
    others = not _is_given("store")
    job = importer.ImportJob(file=file, store=cluster.store, allows_other_stores=others, timeout=tried_s, **choices)
    report = importer.run_import(job, cluster.target)
    echo(to_json(report.stats()) if as_json else report.describe())
    sys.exit(report.exit_code)


@command(short_help="Export keys as JSON Lines.")
@click.argument("prefix", default="")
@store_options
@click.option("--all", "every", is_flag=True, help="Export all stores; each line includes its store.")
@click.option(
    "--consistency",
    type=click.Choice(["eventual", "strong"]),
    default="strong",
    show_default=True,
    help="With eventual, read from single replicas, which works without a quorum.",
)
@click.option("--output", type=click.Path(path_type=Path, dir_okay=False), help="Write to this file. Default: stdout.")
def export(prefix: str, cluster: ClusterOptions, every: bool, consistency: str, output: Path | None) -> None:
    """Print every key that begins with PREFIX as JSON Lines {"key": ..., "value": ...}, in the order of the keys.

    `kvnode import` gives them back as they were: each value byte for byte, and with the time when it expires.

    It is no snapshot.  Keys are read one after the other while others write: of two keys that were written together
    one may be here as it was before.  What was written strongly before it began is in it, though a replica may have
    been away; an eventual write that only one replica has may be missing.  Deletes, ETags and the outcomes of
    operations are not part of it.

    With --output the file appears when it is complete; an interrupted export leaves FILE.partial, and the same
    command, within ten minutes, goes on after its last line.  Keep what goes to stdout only if the exit code is 0.
    """
    from kvnode.bulk import exporter

    if every and _is_given("store"):
        raise click.UsageError("use either --all or --store, not both")
    notice("an export is not a snapshot: other clients may write while the keys are being read")
    store = "" if every else cluster.store
    job = exporter.ExportJob(store, prefix, output, cluster.target.cluster, consistency == "strong")

    async def work(kv: Kv) -> exporter.Exported | None:
        if not every and await warn_if_unknown_store(kv, cluster.store):
            return None
        return await exporter.export(kv, job)

    exported = cluster.run(work)
    if exported is None:
        sys.exit(NOT_FOUND)
    echo(exported.describe(output), err=True)


@command(short_help="Back up all stores to one file.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@target_options
@timeout_option
@click.option(
    "--pace",
    type=click.IntRange(1, 100),
    default=50,
    show_default=True,
    metavar="PERCENT",
    help="Percentage of the time spent reading. 100 is the fastest, but slows down clients.",
)
@json_option
def backup(file: Path, cluster: ClusterOptions, pace: int, as_json: bool) -> None:
    """Write every key of every store into FILE, compressed and with checksums, while the cluster serves.

    Whatever a quorum had acknowledged when it began is in it, also if a replica lags or is dead.  It is no snapshot:
    each write between its beginning and its end may be in it or not.

    FILE appears, or is replaced, when it is complete.  Without a quorum, or for a user who is no admin, it fails.
    """
    from kvnode.bulk.backup import take

    if str(file) == "-":
        raise click.UsageError("a backup needs a FILE; `kvnode export --all` writes to stdout")
    summary = cluster.run(lambda kv: take(kv, file, pace / 100))
    echo(to_json(summary.stats()) if as_json else f"{file}: {summary.describe()}")


@command(short_help="Restore a backup into an empty cluster.")
@click.argument("file", type=click.Path(dir_okay=False))
@target_options
@timeout_option
@click.option("--check", is_flag=True, help="Only verify FILE and print a summary; no cluster is needed.")
@click.option(
    "--concurrency", type=click.IntRange(1, 4096), default=512, show_default=True, help="Number of concurrent writes."
)
@click.option(
    "--progress", type=click.Path(path_type=Path), help="File in which to save progress. Default: FILE.kvnode-restore."
)
@json_option
def restore(
    file: str, cluster: ClusterOptions, check: bool, concurrency: int, progress: Path | None, as_json: bool
) -> None:
    """Fill an empty cluster of any size from FILE, which `kvnode backup` wrote.  Keep clients away until it is done.

    Nothing is written if FILE is damaged or the cluster holds a key.  In the end everything is read back and compared
    with the backup.  After an interruption the same command goes on where it stopped.

    The key lock-tokens of each store is raised by 2^32, so that no lock gets a token that was given after the backup.
    """
    from kvnode.bulk import archive, importer
    from kvnode.bulk.restore import run_restore

    cluster.timeout = tried_s = cluster.timeout or importer.TIMEOUT_S
    job = importer.ImportJob(file, "default", True, tried_s, "strong", concurrency, False, progress, again=False)
    with importer.opened(file) as opened:
        summary = archive.check(opened, file)
        if check:
            echo(to_json(summary.stats()) if as_json else f"{file} is valid: {summary.describe()}")
            return
        notice(f"{file}: {summary.describe()}")
        report = cluster.run(lambda kv: run_restore(kv, cluster.target, job, opened, summary))
    verdict = "; counts and digests match the backup" if report.is_complete else ""
    echo(to_json(report.stats()) if as_json else report.describe() + verdict)
    sys.exit(report.exit_code)


def _is_given(option: str) -> bool:
    """Return whether an option of this command was typed."""
    return click.get_current_context().get_parameter_source(option) is ParameterSource.COMMANDLINE


COMMANDS: tuple[click.Command, ...] = (import_, export, backup, restore)
