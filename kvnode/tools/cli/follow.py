"""The options of `kvnode backup --follow`, and its start. `kvnode.tools.bulk.continuous` does the work."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from kvclient.internal import store_prefix
from kvnode.tools.cli.options import ClusterOptions, Duration

if TYPE_CHECKING:
    from kvclient import Connecting

EVERY_S = 10.0
_DAY_S = 86_400
_KEEP_S_MAX = 36_500 * _DAY_S
_NEEDING_FOLLOW = ("every_s", "keep_s", "all_stores")
_NOT_WITH_FOLLOW = ("wait_s", "require_snapshot", "as_json")
_NOT_WITH_FROM = ("follow", "pace", "wait_s", "require_snapshot", *_NEEDING_FOLLOW)


def _checked_every(context: click.Context, option: click.Parameter, every_s: float) -> float:
    if not 1 <= every_s <= _DAY_S:
        raise click.BadParameter(f"the interval must be from 1s to 1d, not {every_s:g} seconds")
    return every_s


def _checked_keep(context: click.Context, option: click.Parameter, text: str | None) -> float | None:
    if text is None:
        return None
    keep_s = float(Duration().convert(text, option, context))
    if not text.strip()[-1].isalpha():  # --keep 7 would erase all but the last seven seconds
        raise click.BadParameter(f"{text!r:.80} has no unit; write a duration such as 7d or 12h")
    if not 1 <= keep_s <= _KEEP_S_MAX:
        raise click.BadParameter(f"the time must be from 1s to 36500d, not {text!r:.80}")
    return keep_s


def _checked_stores(context: click.Context, option: click.Parameter, names: Sequence[str]) -> list[str]:
    for name in names:
        store_prefix(name)
    return sorted(set(names))


def follow_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add --follow and its options to the command `backup`."""
    options = (
        click.option("--follow", is_flag=True, help="Keep FILE up to date as a continuous backup, until stopped."),
        click.option(
            "--every",
            "every_s",
            type=Duration(),
            default=EVERY_S,
            callback=_checked_every,
            help=f"With --follow, the time between points, from 1s. Default: {EVERY_S:.0f}s.",
        ),
        click.option(
            "--keep",
            "keep_s",
            metavar="DURATION",
            callback=_checked_keep,
            help="With --follow, how much time the points cover, such as 35d; older points are erased. Default: what"
            " FILE remembers, at first 7d.",
        ),
        click.option(
            "--store",
            "stores",
            metavar="NAME",
            multiple=True,
            callback=_checked_stores,
            help="Save only this store; may be repeated. Default: all stores, or with --follow, what FILE remembers.",
        ),
        click.option("--all", "all_stores", is_flag=True, help="With --follow, keep all stores again."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def check_options(*, follow: bool, has_source: bool) -> None:
    """Raise UsageError if the command has an option that it would ignore, with or without --follow and --from."""
    context = click.get_current_context()
    for option in context.command.params:
        is_given = context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
        name = "/".join([*option.opts, *option.secondary_opts])
        if is_given and has_source and option.name in _NOT_WITH_FROM:
            raise click.UsageError(f"{name} cannot be used with --from, which reads a file and not the cluster")
        if is_given and not has_source and option.name == "at":
            raise click.UsageError("--at requires --from")
        if is_given and follow and option.name in _NOT_WITH_FOLLOW:
            raise click.UsageError(f"{name} is for a single backup, and cannot be used with --follow")
        if is_given and not follow and option.name in _NEEDING_FOLLOW:
            raise click.UsageError(f"{name} requires --follow")


def run_follower(
    file: Path, cluster: ClusterOptions, pace: float | None,
    *, every_s: float, keep_s: float | None, stores: Sequence[str], all_stores: bool,
) -> None:  # fmt: skip
    """Follow the cluster into `file`, until Ctrl-C or SIGTERM. Raises the errors of `Follower.run`."""
    import uvloop

    import kvclient
    from kvnode.tools.bulk.continuous import writer
    from kvnode.tools.bulk.continuous.follower import Follower, Job
    from kvnode.tools.bulk.continuous.increments import Increments

    if stores and all_stores:
        raise click.UsageError("use either --all or --store, not both")
    target = cluster.target
    given = cluster.client_options()

    def connect(members: Sequence[str]) -> Connecting:
        connecting: Connecting = kvclient.connect(list(dict.fromkeys([*target.address_texts, *members])), **given)
        return connecting.once()

    job = Job(every_s, keep_s, stores if stores or all_stores else None, target.cluster)
    try:
        with writer.opened(file) as opened:
            uvloop.run(Follower(opened, job, Increments(opened, pace)).run(connect))
    except KeyboardInterrupt:
        logging.getLogger("kvnode.follower").info("stopped")
