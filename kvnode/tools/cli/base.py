"""The base class of all commands: logging options, repeated options, and unknown options."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any

import click

from kvclient.internal import program_named
from kvnode.tools.admin.output import advising, notice, wrapped
from kvnode.tools.cli import guesses, selection
from kvnode.util import logs

ARGUMENTS = "kvnode.arguments"
"""The key in `click.Context.meta` of a command's arguments, as they were typed."""
_PROCESSES = {"node": "node", "up": "supervisor", "gateway": "gateway", "component": "component"}
"""Maps each long-running command to the process name in its log lines; `kvnode node` uses the node's name instead.

These commands log at the level "info" by default, and all others at "warning".
"""
_SELECTING = {
    "import": ("--match", "--strip-prefix"),
    "export": ("--store",),
    "delete": ("--store", "--prefix", "--match"),
    "restore": ("--match", "--prefix", "--only", "--since", "--until"),
    "up": ("--restore",),
    "node": ("--restore",),
}
"""The options that select the data on which a command works. A second value is refused, or a part would be left out."""


class Command(click.Command):
    """A click command with the `--log-level` and `--log-json` options."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.params += [
            click.Option(
                ["--log-level"],
                type=click.Choice(logs.LEVELS, case_sensitive=False),
                envvar=logs.LEVEL_VARIABLE,
                help=f"Minimum level to log to stderr. Default: {'info' if self.name in _PROCESSES else 'warning'}.",
            ),
            click.Option(
                ["--log-json"],
                is_flag=True,
                envvar=logs.JSON_VARIABLE,
                help="Log one JSON object per line.",
            ),
        ]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, and say what an unknown option may have meant."""
        ctx.meta[ARGUMENTS] = args[:]
        try:
            rest = super().parse_args(ctx, args[:])
        except click.NoSuchOption as error:
            raise guesses.option_error(ctx, error, args) from error
        except click.MissingParameter as error:
            guesses.check_delay(ctx, error)
            raise
        if not ctx.resilient_parsing:
            self._check_repeats(ctx, args)
        return rest

    def _check_repeats(self, ctx: click.Context, args: list[str]) -> None:
        """Refuse or warn if an option for one value has several, of which click keeps only the last."""
        params = [copy(param) for param in self.params]
        single = [each for each in params if isinstance(each, click.Option) and not (each.multiple or each.is_flag)]
        for option in single:
            option.multiple = True
        given, _, _ = click.Command(self.name, params=params).make_parser(ctx).parse_args(args[:])
        for option in single:
            name = max(option.opts, key=len)
            values = given.get(option.name or "", [])
            if len(set(values)) < 2:
                continue
            if name in _SELECTING.get(self.name or "", ()):
                raise click.UsageError(f"{name} takes one value, but got {len(values)}; pass one in each run", ctx)
            notice(f"warning: {name} takes one value, but got {len(values)}; only the last is used")

    def invoke(self, ctx: click.Context) -> Any:
        """Configure logging and advice, then run the command."""
        ctx.with_resource(advising(partial(selection.complete_advice, ctx)))
        ctx.with_resource(program_named(f"kvnode {self.name}"))
        is_server = self._configure_logging(ctx)
        try:
            return super().invoke(ctx)
        finally:
            if is_server:
                logs.flush()  # an error message must follow the log

    def _configure_logging(self, ctx: click.Context) -> bool:
        """Take the logging options out of `ctx`, and apply them. Return whether this process is a server."""
        level = ctx.params.pop("log_level")
        as_json = ctx.params.pop("log_json")
        if level:  # child processes inherit these variables
            os.environ[logs.LEVEL_VARIABLE] = level
        if as_json:
            os.environ[logs.JSON_VARIABLE] = "1"
        process = "follower" if self.name == "backup" and ctx.params["follow"] else _PROCESSES.get(self.name or "")
        name = ctx.params.get("node_id") if process == "node" else process
        is_kept = process is not None and process != "supervisor"
        is_server = process is not None and not ctx.params.get("detach")
        level = level or ("info" if process else "warning")
        wrap = partial(wrapped, stream=sys.stderr)
        logs.configure(name or "kvnode", level, as_json=as_json, is_kept=is_kept, is_server=is_server, wrap=wrap)
        return is_server


command: Callable[..., Callable[[Callable[..., Any]], Command]] = partial(click.command, cls=Command)
