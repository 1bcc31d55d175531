"""`kvnode lab`: list the experiments, or run one interactively."""

from __future__ import annotations

import asyncio
import difflib
import os
import signal
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import click

from kvclient import ConfigError
from kvclient.net.addressing import credentials
from kvnode.tools.admin import output
from kvnode.tools.cli.base import command
from kvnode.tools.cli.termination import interrupt
from kvnode.util import destination
from kvnode.util.sanitize import sanitize

_COLOURS = {"seen": "green", "failed": "red", "guess": "yellow", "code": "cyan"}


@command(short_help="Run guided experiments on replication and failures.")
@click.argument("name", required=False)
@click.option("--no-input", is_flag=True, help="Do not prompt for predictions.")
@click.option(
    "--report", type=click.Path(dir_okay=False, path_type=Path), help="Also write the lesson as an HTML page."
)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the experiment's random choices.")
def lab(name: str | None, no_input: bool, report: Path | None, seed: int) -> None:
    """Run the experiment NAME on a temporary cluster of real processes. Without NAME, list the experiments.

    The exit code is 1 if the experiment does not behave as it predicts.
    """
    from kvnode.tools.lab import diagrams, experiments
    from kvnode.tools.lab.harness import Lab, Setup

    found = experiments.find()
    if name is None:
        if report:
            raise click.UsageError(f"--report needs an experiment: kvnode lab stale-read --report {report}")
        output.echo(
            output.table(("experiment", "what it shows"), [(key, experiments.summary(found[key])) for key in found])
        )
        output.echo()
        output.echo(output.table(("pattern", "use it when", "see"), experiments.PATTERNS))
        output.notice("start with `kvnode lab stale-read`")
        return
    if name not in found:
        near = difflib.get_close_matches(name, found, 1)
        hint = f"did you mean {near[0]}?" if near else f"the experiments are {', '.join(found)}"
        raise click.UsageError(f'unknown experiment "{name}"; {hint}')
    if report:
        try:
            if file := destination.regular_file(report):
                file.touch()  # fail on a bad path before the experiment runs
        except OSError as error:
            raise ConfigError(f"cannot write {report}: {error.strerror}; choose another file") from error
    # These credentials belong to another cluster, and would make the experiment's programs require TLS.
    for variable in credentials.VARIABLES:
        os.environ.pop(variable, None)
    for number in (signal.SIGTERM, signal.SIGHUP):  # these signals must also stop the cluster
        signal.signal(number, interrupt)
    run = Lab(
        _Terminal(interactive=not no_input and output.is_terminal(sys.stdin) and output.is_terminal(sys.stdout)), seed
    )
    try:
        run.heading(f"{name}: {experiments.summary(found[name])}")
        run.perform(found[name].run, getattr(found[name], "SETUP", Setup()))
    finally:
        if report:
            with destination.writing(report, "lab") as page:
                page.write(diagrams.page(f"kvnode lab {name}", run.html).encode())
            output.notice(f"wrote the report to {report}")
    output.echo()
    if following := dict(pairwise(found)).get(name):
        output.notice(f"next: `kvnode lab {following}`")
    output.notice("run `kvnode lab` to see when to use which pattern")


class _Terminal:
    """Shows an experiment on stdout and reads the user's guesses from stdin."""

    def __init__(self, *, interactive: bool) -> None:
        self._interactive = interactive

    def show(self, text: str, style: str = "") -> None:
        if output.is_terminal(sys.stdout) and not os.environ.get("NO_COLOR"):
            text = output.SafeText(click.style(sanitize(text), fg=_COLOURS.get(style), bold=style == "heading"))
        output.echo(text)

    def table(self, headers: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        output.echo(output.table(headers, rows))
        output.echo()

    async def choose(self, count: int) -> int | None:
        loop = asyncio.get_running_loop()
        while self._interactive:
            output.echo(f"Your guess (1 to {count}, or Enter to skip):")
            typed = asyncio.Event()
            # `input` would block the clients on the event loop, and in a thread it would outlive Ctrl-C.
            loop.add_reader(sys.stdin, typed.set)
            try:
                await typed.wait()
            finally:
                loop.remove_reader(sys.stdin)
            reply = sys.stdin.readline().strip()
            output.echo()
            if not reply:
                break
            if reply.isdecimal() and 1 <= int(reply) <= count:
                return int(reply) - 1
        return None
