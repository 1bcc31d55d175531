"""The command `versions`. `kvnode.tools.bulk.continuous.history` does the work."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvclient import InvalidRequest
from kvnode.tools.admin import output
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, store_option, target_options

if TYPE_CHECKING:
    from kvnode.tools.bulk.continuous.history import Change

_NOT_FOUND = 1
_ROWS_AT_ONCE = 500
_BYTES_AT_ONCE = 1 << 20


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
    from kvnode.tools.bulk import pipes
    from kvnode.tools.bulk.continuous import choice, history, reader

    store = cluster.store
    try:
        f"{store}{key}".encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"the key {key!r:.80} or its store is not valid Unicode; both are UTF-8") from error
    # The output may hang, as under a pager, and the follower must not wait for that.
    with ExitStack() as stack:
        with (
            reader.opened(source) as file,
            output.step("reading", "changes") as step,
            pipes.spooling("the changes", stack) as spooled,
        ):
            for some, is_all in _batches(step.counting(history.changes(file, store, key))):
                if as_json:
                    text = "\n".join(change.as_json(store) for change in some)
                else:
                    # For a long history, drawing the borders of a table would take most of the time.
                    table = output.table if is_all else output.plain_table
                    text = table(history.HEADERS, [change.row() for change in some])
                spooled.write(json.dumps(text).encode() + b"\n")
            if not spooled.tell():
                choice.check_stores(file, choice.newest(file), [store])
            is_found = bool(spooled.tell())
        for line in spooled:
            output.echo((output.JsonText if as_json else output.SafeText)(json.loads(line)))
    if not is_found:
        output.notice(f"no point of {source} has the key {key!r:.80} in store {store!r}")
        sys.exit(_NOT_FOUND)


def _batches(changes: Iterator[Change]) -> Iterator[tuple[list[Change], bool]]:
    """Yield the changes in batches of a bounded size, each with whether it is the only one."""
    some: list[Change] = []
    size = 0
    is_first = True
    for change in changes:
        if len(some) == _ROWS_AT_ONCE or size >= _BYTES_AT_ONCE:
            yield some, False
            some = []
            size = 0
            is_first = False
        some.append(change)
        size += len(change.record.content) if change.record else 0
    if some:
        yield some, is_first
