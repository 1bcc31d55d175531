"""The command `versions`. `kvnode.tools.bulk.continuous.history` does the work."""

from __future__ import annotations

import sys
from itertools import islice
from pathlib import Path

import click

from kvclient import InvalidRequest
from kvnode.tools.admin import output
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, store_option, target_options

_NOT_FOUND = 1
_ROWS_AT_ONCE = 500


@command(short_help="List the values of a key in a continuous backup.")
@click.argument("key")
@click.option(
    "--from",
    "source",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    required=True,
    help="The file of `kvnode backup --follow`.",
)
@target_options
@store_option
@json_option
def versions(key: str, source: Path, cluster: ClusterOptions, as_json: bool) -> None:
    """List the values that KEY has had, oldest first, each with the two points between which it changed.

    To return to the state before a change, pass its time "changed after" to `kvnode restore --at`. A value that was
    overwritten before the next point is not listed. With --json, each change is one line.

    The command reads only FILE, and needs no cluster. The exit code is 1 if no point has the key.
    """
    from kvnode.tools.bulk.continuous import choice, history, reader

    store = cluster.store
    try:
        f"{store}{key}".encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"the key {key!r:.80} or its store is not valid Unicode; both are UTF-8") from error
    is_found = False
    with reader.opened(source) as file, output.step("reading", "changes") as step:
        changes = step.counting(history.changes(file, store, key))
        while some := list(islice(changes, _ROWS_AT_ONCE)):
            if as_json:
                output.echo(output.JsonText("\n".join(change.as_json(store) for change in some)))
            else:
                # For a long history, drawing the borders of a table would take most of the time.
                is_long = is_found or len(some) == _ROWS_AT_ONCE
                table = output.plain_table if is_long else output.table
                output.echo(output.SafeText(table(history.HEADERS, [change.row() for change in some])))
            is_found = True
        if not is_found:
            choice.check_stores(file, choice.newest(file), [store])
            output.notice(f"no point of {source} has the key {key!r:.80} in store {store!r}")
            sys.exit(_NOT_FOUND)
