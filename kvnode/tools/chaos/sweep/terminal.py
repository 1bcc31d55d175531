"""Print the report of a sweep as text. `page` writes the same report as HTML."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

import click

from kvnode.tools.admin import output
from kvnode.tools.chaos.sweep.report import Report, Section
from kvnode.util.sanitize import sanitize_line

_COLOURS = {"passed": "green", "failed": "red", "unclear": "yellow", "not tested": "yellow"}


def show(report: Report, sections: Sequence[Section], *, err: bool) -> None:
    """Print the report. The first of `sections` is its headline."""
    stream = sys.stderr if err else sys.stdout
    has_colour = output.is_terminal(stream) and not os.environ.get("NO_COLOR")

    def say(text: str = "", colour: str = "") -> None:
        text = output.wrapped(sanitize_line(text), stream)
        output.echo(
            output.SafeText(click.style(text, fg=colour, bold=True)) if colour and has_colour else text, err=err
        )

    for section in sections:
        say(section.headline, _COLOURS[section.result])
        for line in section.source:
            output.echo(f"    {line}", err=err)
        if section.reason:
            say(section.reason + (" Its last lines:" if section.output else ""))
        for line in section.output:
            output.echo(f"    {line}", err=err)
        if section.remedy:
            say(section.remedy)
        if section.command:
            output.echo(f"To repeat this run: {section.command}", err=err)
        say()
    if report.trials:
        if sections[0].result != "passed":  # that headline has the counts
            say(report.summary())
        # After Ctrl-C, hundreds of rows without a result would push the headline off the screen. The page has them.
        headings, rows = report.table(with_skipped=not report.is_interrupted)
        if rows:
            output.echo((output.plain_table if err else output.table)(headings, rows), err=err)
        for note in report.notes():
            say(note)
