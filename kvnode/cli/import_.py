"""The command `import`. `kvnode.bulk.importer` does the work."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from kvnode.admin.output import as_json as to_json
from kvnode.admin.output import echo
from kvnode.cli.base import command
from kvnode.cli.options import ClusterOptions, json_option, store_options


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
    """Import JSON Lines {"key": ..., "value": ...} from FILE, or from stdin if FILE is "-".

    Write bytes as {"key": ..., "base64": ...}. If a key occurs more than once, its last line wins. A line with a
    "store" field, as written by `export --all`, goes to that store; other lines go to --store. "expires_at" sets the
    expiry time (null means never), and lines that have already expired are skipped; without it the store's TTL applies.
    Keys that are not in the file are left unchanged.

    Progress is saved in FILE.kvnode-import. After an interruption, run the same command again to resume. After a crash,
    about the last hundred lines are written again. An import from stdin cannot be resumed.

    An invalid line (not JSON, an invalid key, too large) stops the import; with --keep-going it is reported and
    skipped. The exit code is 2 if there were invalid lines, 4 if writes were rejected, and 5 if the outcome of some
    writes is unknown.
    """
    from kvnode.bulk import importer

    tried_s = importer.TIMEOUT_S if cluster.timeout is None else cluster.timeout
    others = click.get_current_context().get_parameter_source("store") is not ParameterSource.COMMANDLINE
    job = importer.ImportJob(file=file, store=cluster.store, allows_other_stores=others, timeout=tried_s, **choices)
    report = importer.run_import(job, cluster.target)
    echo(to_json(report.stats()) if as_json else report.describe())
    sys.exit(report.exit_code)
