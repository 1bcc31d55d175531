"""The options `--since` and `--until` of `kvnode top` and `kvnode hot`, which choose minutes of the last hour."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta

import click

from kvclient.wire.top import HISTORY_MINUTES
from kvnode.tools.admin import output
from kvnode.tools.admin.top import Span
from kvnode.tools.cli.options import parse_time_option

_HISTORY = timedelta(minutes=HISTORY_MINUTES)


def period_options[Command: Callable[..., None]](function: Command) -> Command:
    """Add the parameters `since` and `until` to a command."""
    since = click.option(
        "--since",
        metavar="TIME",
        callback=_time,
        help="Begin at this time in the last hour, rounded down to a whole minute: 10m for 10 minutes ago, 14:05 in"
        " local time, or 2030-12-31T14:05Z.",
    )
    until = click.option(
        "--until", metavar="TIME", callback=_time, help="End at this time, rounded up to a whole minute. Default: now."
    )
    return since(until(function))


def _time(context: click.Context, option: click.Parameter, text: str | None) -> datetime | None:
    """Parse a time as the other commands do, or a time of day."""
    if text is not None and ":" in text:
        with suppress(ValueError):
            return moment_of(time.fromisoformat(text.zfill(len("09:00"))), datetime.now(UTC))
    return parse_time_option(context, option, text)


def moment_of(of_day: time, now: datetime) -> datetime:
    """Return when the clock last showed `of_day` if that was in the last hour, and otherwise the nearest such time."""
    days = [now.date() + timedelta(days=shift) for shift in (-1, 0, 1)]
    # When summer time ends, the clock shows an hour twice, and `fold` tells the two apart.
    moments = [datetime.combine(day, of_day.replace(fold=fold)).astimezone(UTC) for day in days for fold in (0, 1)]
    recent = [at for at in moments if now - _HISTORY <= at <= now]
    return min(recent or moments, key=lambda at: abs(at - now))


def span_of(since: datetime | None, until: datetime | None) -> Span | None:
    """Return the minutes that the options name, or None without the options. Raises click.UsageError."""
    if since is None and until is None:
        return None
    now = datetime.now(UTC)
    if until is not None and until < now - _HISTORY:
        raise click.UsageError("--until is over an hour ago, but the nodes remember only the last hour")
    if since is not None and since > now:
        raise click.UsageError("--since is in the future; pass a time in the last hour, such as 10m")
    if since is not None and until is not None and since >= until:
        raise click.UsageError("--since must be before --until, as in --since 10m --until 5m")
    since_ms = int((since or now - _HISTORY).timestamp() * 1000)
    return Span.covering(since_ms, None if until is None else int(until.timestamp() * 1000))


def note_widening(since: datetime | None, until: datetime | None) -> None:
    """Tell the user if the report covers more than the options name."""
    if any(at and (at.second or at.microsecond) for at in (since, until)):
        output.echo("The period is widened to whole minutes, because the nodes keep no finer records.")
