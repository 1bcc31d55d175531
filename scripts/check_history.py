#!/usr/bin/env python3
"""Check a recorded history of operations against kvnode's consistency guarantees.

FILE holds one JSON object per line, as docs/development/formats.md describes. Each guarantee is checked key by key. A
violation is printed with a minimal set of operations that demonstrates it; `--html` draws them on a timeline.

\b
Exit code:
  0  no violation was found
  1  a guarantee is violated
  2  the history is unreadable or empty
  3  no violation was found, but some keys have too many unknown outcomes to check
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table
from rich.text import Text

sys.path.append(str(Path(__file__).resolve().parents[1]))  # `scripts` is imported from the clone; it is not installed

from kvnode.testing.checker import timeline
from kvnode.testing.checker.check import check_history
from kvnode.testing.checker.guarantees import STEPS_MAX
from kvnode.testing.checker.history import HistoryError, Operation, load
from kvnode.testing.checker.keyed import NEVER_NS, returned_ns
from kvnode.testing.checker.operation import describe
from kvnode.testing.checker.report import Finding, Report
from kvnode.testing.checker.rules import Setup
from kvnode.util.sanitize import sanitize_line

PRINTED_MAX = 5
"""Maximum number of findings printed to the terminal. The HTML page and the JSON report contain all of them."""
STYLES = {"violated": "bold red", "holds": "green", "unknown": "yellow"}


@click.command(help=__doc__)
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--key", "keys", multiple=True, help="Check only this key. May be repeated.")
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON.")
@click.option(
    "--html", type=click.Path(path_type=Path, dir_okay=False), help="Write an HTML timeline of each violation."
)
@click.option("--steps", default=STEPS_MAX, show_default=True, help="Search budget per key.")
@click.option("--replicas", type=click.IntRange(1), default=3, show_default=True, help="The store's N.")
@click.option("--q1", type=click.IntRange(1), help="The store's q1, unless it is a majority.")
@click.option("--q2", type=click.IntRange(1), help="The store's q2, unless it is a majority.")
def main(
    file: Path,
    keys: tuple[str, ...],
    as_json: bool,
    html: Path | None,
    steps: int,
    replicas: int,
    q1: int | None,
    q2: int | None,
) -> None:
    """Load a history, check it, and print the report."""
    if max(q1 or 0, q2 or 0) > replicas:
        raise click.UsageError(f"--q1 and --q2 must be at most --replicas, which is {replicas}")
    console = Console(stderr=as_json)
    try:
        operations = load(file)
    except OSError as error:
        console.print(_text(f"cannot read {file}: {error.strerror or error}", "red"))
        sys.exit(2)
    except (HistoryError, UnicodeDecodeError) as error:
        console.print(_text(str(error), "red"))
        sys.exit(2)
    if keys:
        missing = set(keys) - {operation.key for operation in operations}
        if missing:
            problem = f"{file} has no operations on {', '.join(sorted(missing))}"
            raise click.BadParameter(sanitize_line(problem), param_hint="--key")
        operations = [operation for operation in operations if operation.key in keys]
    if not operations:
        console.print(_text(f"{file} contains no operations: nothing to check", "red"))
        sys.exit(2)
    report = check_history(operations, Setup(replicas, q1 or 0, q2 or 0), steps_max=steps)
    if html is not None:
        html.write_text(timeline.page(report, operations, f"The history {file.name}"), encoding="utf-8")
    if as_json:
        click.echo(json.dumps(report.as_json(), indent=2))
    else:
        print_report(console, report, file, html)
    sys.exit(1 if report.findings else 3 if report.unknown else 0)


def print_report(console: Console, report: Report, file: Path, html: Path | None) -> None:
    """Print each checker's verdict and the first few findings."""
    counts = ", ".join(f"{count:,} {name}" for name, count in sorted(report.counts.items(), key=lambda item: -item[1]))
    console.print(_text(f"{file}: {report.operations:,} operations on {report.keys:,} keys: {counts}"))
    console.print(verdict_table(report))
    for finding in report.findings[:PRINTED_MAX]:
        console.print()
        console.print(_about_key(finding.checker, "bold red", finding.key, finding.message))
        console.print(evidence_table(finding))
    if len(report.findings) > PRINTED_MAX:
        console.print(f"\n... and {len(report.findings) - PRINTED_MAX} more; use --json or --html to see all")
    for checker, key in report.unknown[:PRINTED_MAX]:
        console.print(_about_key(checker, "yellow", key, "unknown: too many unknown outcomes (raise --steps)"))
    if html is not None:
        console.print()
        console.print(_text(f"timelines: {html}"))


def _text(text: str, style: str = "") -> Text:
    """Return text that `rich` prints as it is: without markup or emoji codes, and with control characters escaped."""
    return Text(sanitize_line(text), style)


def _about_key(checker: str, style: str, key: str, message: str) -> Text:
    return Text.assemble((checker, style), " key ", _text(key, "bold"), ": ", _text(message))


def verdict_table(report: Report) -> Table:
    """Return a table with one row per checker."""
    table = Table("checker", "guarantee", "keys", "seconds", "verdict", box=None, padding=(0, 2, 0, 0))
    for column in table.columns[2:4]:
        column.justify = "right"
    for checker in report.checkers:
        style = STYLES.get(checker.verdict, "dim")
        where = len(checker.findings) or len(checker.unknown)
        verdict = checker.verdict + (f" on {where:,} key{'s' * (where > 1)}" if where else "")
        table.add_row(
            checker.name, checker.promise, f"{checker.keys:,}", f"{checker.elapsed_s:.2f}", f"[{style}]{verdict}"
        )
    return table


def evidence_table(finding: Finding) -> Table:
    """Return a table of the operations that demonstrate a finding, with times relative to the first call."""
    table = Table("#", "process", "node", "call ms", "return ms", "operation", box=None, padding=(0, 2, 0, 0))
    for column in (table.columns[0], *table.columns[3:5]):
        column.justify = "right"
    begin_ns = min(operation.call_ns for operation in finding.evidence)
    for operation in finding.evidence:
        table.add_row(*map(_text, _row(operation, begin_ns)))
    return table


def _row(operation: Operation, begin_ns: int) -> tuple[str, ...]:
    end_ns = returned_ns(operation)
    returned = "never" if end_ns == NEVER_NS else f"{(end_ns - begin_ns) / 1e6:.3f}"
    call = f"{(operation.call_ns - begin_ns) / 1e6:.3f}"
    return str(operation.index), str(operation.process), operation.node, call, returned, describe(operation)


if __name__ == "__main__":
    main()
