"""`kvnode top`: the busiest clients, and the slowest and the largest calls, of the whole cluster."""

from __future__ import annotations

import asyncio
import shutil
import sys
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, NoReturn

import click

from kvclient import NotConnected
from kvnode.tools.admin import output
from kvnode.tools.admin.top import CLIENTS_SHOWN, fetch
from kvnode.tools.admin.top_screen import screen
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options
from kvnode.tools.cli.period import note_widening, period_options, span_of

if TYPE_CHECKING:
    from kvclient import Kv

REFRESH_S = 2.0
_CLEAR = "\033[H\033[2J"


@command(short_help="Show the busiest clients, and the slowest and the largest calls.")
@target_options
@json_option
@period_options
@click.option(
    "--limit",
    type=click.IntRange(1, 100),
    help=f"Maximum number of clients; the lists of calls are half as long. Default: {CLIENTS_SHOWN}, or as many as"
    " fit on a screen that refreshes.",
)
def top(
    cluster: ClusterOptions, as_json: bool, since: datetime | None, until: datetime | None, limit: int | None
) -> None:
    """Show which clients cause the cluster's load, and its slowest and largest calls.

    Without --since and --until, it covers the last 5 to 10 seconds, and on a terminal it refreshes until Ctrl-C.

    A client is one process, shown as user@address program[pid]. A program's many short-lived processes share one row,
    and all callers of a gateway are one client.

    A client's load is its calls a second, plus 1 for each KiB, plus the work of its scans. Each key of a batch counts
    as a call. A conflict is a write whose condition failed, and is no error. With --since or --until, the load, kind
    and key are those of the client's busiest minute, "peak at", and the other rates are averages.

    The kind is a call's name and consistency, as in "eventual get". A "first-write" is a put with a condition, such as
    an ETag, and "status" is any administrative request. A key that ends in * is a prefix.

    You see no values, and only keys that you may read. Only an admin sees other users' clients. The exit code is 4 if
    no node lists its clients.
    """
    span = span_of(since, until)
    if span is None and not as_json and output.is_terminal(sys.stdout):
        with suppress(KeyboardInterrupt):  # the normal way to end it
            cluster.run(partial(_refresh, limit=limit))
        return
    report = cluster.run(partial(fetch, span=span, limit=limit or CLIENTS_SHOWN))
    output.echo(output.as_json(report) if as_json else screen(report, _columns()))
    if not as_json:
        note_widening(since, until)


def _columns() -> int | None:
    return shutil.get_terminal_size().columns if output.is_terminal(sys.stdout) else None


async def _refresh(kv: Kv, limit: int | None) -> NoReturn:
    while True:
        try:
            report = await fetch(kv, limit=limit or CLIENTS_SHOWN)
            size = shutil.get_terminal_size()
            text = screen(report, size.columns, None if limit else size.lines - 1)
        except NotConnected as error:  # the nodes may return while the operator watches
            text = output.paragraphs([str(error)])
        output.echo(output.SafeText(_CLEAR + text))
        await asyncio.sleep(REFRESH_S)
