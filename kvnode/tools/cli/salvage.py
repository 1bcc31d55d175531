"""`kvnode salvage`: turn the data directories of stopped nodes into a backup."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from kvnode.tools.admin import output
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import json_option
from kvnode.util import destination

PARTIAL = 5


@command(short_help="Write a backup from the disks of stopped nodes.")
@click.argument(
    "directories",
    metavar="DIRECTORY...",
    nargs=-1,
    required=True,
    type=click.Path(path_type=Path, exists=True, file_okay=False),
)
@click.option(
    "--output",
    "file",
    required=True,
    type=click.Path(path_type=Path, dir_okay=False, readable=False),
    help='The backup to write, or "-" for stdout. An existing backup is kept under a new name.',
)
@json_option
def salvage(directories: tuple[Path, ...], file: Path, as_json: bool) -> None:
    """Merge the data directories of stopped nodes into a backup for `kvnode restore`. They are not changed.

    Use this after a majority of the disks is lost, and name every directory that survives. Acknowledged writes may be
    missing from the result, and writes that were never acknowledged may be present.

    The report says how many keys were not known to be committed, how many damaged rows were skipped, and which
    transactions may be incomplete. The command still writes the backup, but exits with code 5, if an acknowledged
    default write or part of a transaction may be missing. That is so if the directories lack an undamaged majority of
    some partition's replicas, or if one of them is outdated.
    """
    from kvnode.tools.bulk.backup.archive import SALVAGE_WARNING
    from kvnode.tools.bulk.salvage import salvage as salvaging

    salvaged = salvaging.salvage(directories, file)
    lines = [f"{file}: {salvaged.summary.describe_keys()}", *salvaged.findings()]
    output.echo(output.as_json(salvaged.stats()) if as_json else "\n".join(lines), err=destination.is_stdout(file))
    output.notice(f"warning: {SALVAGE_WARNING}")
    if salvaged.has_loss:
        output.notice(
            f"{file} can be restored, but may lack data, as the report says; if another directory survives, salvage"
            " again with it, and otherwise add missing keys from a backup with `kvnode restore FILE --store NAME`"
        )
        sys.exit(PARTIAL)
