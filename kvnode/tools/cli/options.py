"""Define the options that several commands share, and connect to the cluster that those options select."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, fields
from datetime import UTC, datetime, timedelta
from functools import cached_property, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.core import ParameterSource

from kvclient import NotConnected
from kvclient.internal import ambiguity, parse_seconds, seconds
from kvclient.net.addressing.files import resolve_path
from kvnode.config import is_loopback
from kvnode.tools.admin import target
from kvnode.tools.admin.advice import START_HINT, warn_if_unknown_store

if TYPE_CHECKING:
    from kvclient import Kv, Store

T = TypeVar("T")
_WAIT_S_MAX = 3600.0
"""The longest `connect_timeout`, in seconds, that `kvclient.connect` accepts."""
NOT_FOUND = 1
TIMEOUT_S_MAX = 3600.0
"""The longest request timeout, in seconds, that a cluster can be configured to allow."""


def expand_home(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    """Read a path as the cluster file's are read, because a shell leaves the "~" in `--data-dir=~/data` alone."""
    return path and resolve_path(Path(), str(path))


config_option = click.option(
    "--config", type=click.Path(path_type=Path), help="The cluster file. Default: ./cluster.toml."
)
data_dir_option = click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    callback=expand_home,
    help="Data directory of a cluster started by `kvnode up`.",
)
address_option = click.option(
    "--address",
    multiple=True,
    metavar="HOST:PORT",
    help="Nodes to connect to, separated by commas; may be repeated. Default: the cluster that KVNODE_URL names,"
    " if it is set.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")


class Duration(click.ParamType):  # type: ignore[type-arg]
    """A click parameter type for a number of seconds, a duration such as "12h", or a keyword such as "never"."""

    name = "duration"

    def __init__(self, *words: str) -> None:
        self._words = words

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float | str:
        """Return `value` as a number of seconds, or unchanged if it is an allowed keyword such as "never"."""
        if value in self._words:
            return str(value)
        try:
            return float(value)
        except ValueError:
            seconds = parse_seconds(value)
        if seconds is None:
            expected = " or ".join(("a number of seconds", "a duration such as 90s or 12h", *self._words))
            self.fail(f"expected {expected}, not {value!r:.80}{ambiguity(value)}", param, ctx)
        return seconds


class WholeSeconds(click.IntRange):
    """A click parameter type for a whole number of seconds within a range. It also accepts durations such as "2h"."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the number of seconds."""
        seconds = float(Duration().convert(value, param, ctx))
        return super().convert(int(seconds) if seconds.is_integer() else value, param, ctx)


def parse_time_option(context: click.Context, option: click.Parameter, text: str | None) -> datetime | None:
    """Parse a time with a UTC offset, or a duration before now."""
    from kvnode.tools.bulk.jsonl import parse_time

    if text is None:
        return None
    with suppress(ValueError, OverflowError):
        if (ago_s := parse_seconds(text)) is not None:
            return datetime.now(UTC) - timedelta(seconds=ago_s)
        return parse_time(text)
    raise click.BadParameter(
        f"{text!r:.80} is neither a time with its zone, such as 2030-12-31T14:05Z or 2030-12-31T15:05+01:00, nor a"
        " duration before now, such as 90m"
    )


@dataclass
class ClusterOptions:
    """The options that select a command's cluster, store and timeout."""

    config: Path | None
    address: tuple[str, ...]
    data_dir: Path | None
    store: str = ""
    timeout: float | None = None
    default_timeout: float | None = None
    """The command's own default, which the options of the cluster's URL override."""

    @cached_property
    def target(self) -> target.Target:
        """The selected cluster. Raises InvalidRequest, ConfigError or LocalError."""
        return target.find(self.address, self.config, self.data_dir)

    def client_options(self) -> dict[str, Any]:
        """Return the keyword arguments of `kvclient.connect` that the URL and the timeout give."""
        defaults = specified(timeout=self.default_timeout, connect_timeout=self.default_timeout)
        return {**defaults, **self.target.options, **specified(timeout=self.timeout, connect_timeout=self.timeout)}

    def use(self, work: Callable[[Store], Awaitable[T]], *, writes: bool = False, wait_s: float | None = 0) -> T:
        """Connect, run `work` on the selected store, disconnect, and return the result.

        Warns first if the store does not exist, because its name may be mistyped. `wait_s` is as in `run`.
        """

        async def worked(kv: Kv) -> T:
            await warn_if_unknown_store(kv, self.store, writes=writes)
            return await work(kv.store(self.store))

        return self.run(worked, wait_s=wait_s)

    def run(self, work: Callable[[Kv], Awaitable[T]], *, wait_s: float | None = 0, is_bulk: bool = False) -> T:
        """Connect, run `work` on the client, disconnect, and return the result.

        If no node answers, connecting is retried for `wait_s` seconds: 0 means no retry, and None the command's
        timeout. With `is_bulk` the work runs on uvloop, which is slower to import but faster per request.
        """
        import kvclient

        async def connected() -> T:
            where = self.target
            given = self.client_options()
            if wait_s:
                given["connect_timeout"] = min(wait_s, _WAIT_S_MAX)
            connecting: kvclient.Connecting = kvclient.connect(where.address_texts, cluster=where.cluster, **given)
            async with connecting.once() if wait_s == 0 else connecting as kv:
                return await work(kv)

        try:
            if is_bulk:
                import uvloop

                return uvloop.run(connected())
            return asyncio.run(connected())
        except NotConnected as error:
            addresses = self.target.addresses
            is_here = all(is_loopback(address.host) for address in addresses)
            if is_here and error.all_refused:
                raise NotConnected(f"connection refused by {', '.join(map(str, addresses))}; {START_HINT}") from error
            raise


def _options[Decorated: Callable[..., Any]](
    *options: Callable[[Decorated], Decorated],
) -> Callable[[Decorated], Decorated]:
    def decorate(command: Decorated) -> Decorated:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def _checked_timeout(context: click.Context, parameter: click.Parameter, timeout: float | None) -> float | None:
    if timeout is not None:
        seconds("timeout", timeout, TIMEOUT_S_MAX)
    return timeout


def target_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add --config, --address and --data-dir to a command, and pass them to it as one `cluster` argument.

    The argument also includes --store and --timeout if the command has these options.
    """

    @wraps(command)
    def run(**given: Any) -> None:
        where = {field.name: given.pop(field.name) for field in fields(ClusterOptions) if field.name in given}
        cluster = ClusterOptions(**where)
        source = click.get_current_context().get_parameter_source("store")
        if cluster.store and source is ParameterSource.DEFAULT:
            url = target.selected_url(cluster.address, cluster.config, cluster.data_dir)
            cluster.store = (url and url.store) or cluster.store
        command(cluster=cluster, **given)

    return _options(config_option, address_option, data_dir_option)(run)


timeout_option = click.option(
    "--timeout",
    type=Duration(),
    metavar="SECONDS",
    callback=_checked_timeout,
    help="How long to keep trying. Default: the cluster's setting.",
)
store_option = click.option(
    "--store", default="default", show_default=True, help="The store to use; a URL can change the default."
)
store_options = _options(target_options, store_option, timeout_option)
consistency_option = click.option(
    "--consistency",
    type=click.Choice(["eventual", "quorum", "strong"]),
    help="Consistency level. Default: the store's setting.",
)
write_options = _options(
    store_options,
    consistency_option,
    click.option(
        "--concurrency",
        type=click.Choice(["last-write", "first-write"]),
        help="With first-write, a key that exists changes only with its --etag. Default: the store's setting.",
    ),
    click.option("--etag", help="Proceed only if this is the key's current ETag; otherwise exit with code 3."),
    click.option(
        "-w",
        metavar="N|any",
        help="Number of replicas that must acknowledge the write. Below a majority, the write can be lost.",
    ),
    json_option,
)


def specified(**options: Any) -> dict[str, Any]:
    """Return only the options that the user specified, so that the store's defaults apply to the others."""
    return {name: value for name, value in options.items() if value is not None and value is not False}
