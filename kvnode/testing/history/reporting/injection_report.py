"""The part of a report that says which of the program's lines met which faults."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final

from kvnode.faults.injections import KINDS, Injection, Untested
from kvnode.faults.sites import shown
from kvnode.testing.checker.timeline import escape
from kvnode.testing.history.checking.wording import counted
from kvnode.testing.history.reporting import page

TITLE: Final = "Faults at the program's calls"
PRINTED_MAX: Final = 30
UNTESTED_MAX: Final = 10


def as_json(injections: Sequence[Injection]) -> list[dict[str, Any]]:
    """Return each line and call with the number of its faults by kind, in the order of their first faults."""
    lines: dict[tuple[str, str], Counter[str | None]] = defaultdict(Counter)
    for each in injections:
        lines[each.line, each.method][each.kind] += 1
    return [
        {"line": line, "call": method, "faults": {kind: counts[kind] for kind in KINDS if counts[kind]}}
        for (line, method), counts in lines.items()
    ]


def without_errors_as_json(sites: Untested) -> list[dict[str, Any]]:
    """Return the line, call and calling line of each site without an injected error."""
    return [
        {"line": shown(site.line), "call": site.method, "called_from": shown(site.called_from) or None}
        for site, missing in sites.items()
        if missing == "error"
    ]


def untested(sites: Untested) -> str:
    """Return the message that names the sites whose error handling was not tested in full."""
    names: dict[str, list[str]] = defaultdict(list)
    for site, missing in sites.items():
        names[missing].append(str(site))
    sentences = []
    for fault, listed in names.items():
        more = f", and {len(listed) - UNTESTED_MAX:,} more" if len(listed) > UNTESTED_MAX else ""
        sentences.append(f"No {fault} was injected into {', '.join(listed[:UNTESTED_MAX])}{more}.")
    return " ".join([*sentences, "To test the error handling of every call, use --sweep."])


def summary(injections: Sequence[Injection]) -> str:
    """Return a message with the number of injected errors, or nothing."""
    errors = sum(bool(each.error) for each in injections)
    return f"The program also got {counted(errors, 'injected error')}." if errors else ""


def section(injections: Sequence[Injection]) -> Iterator[str]:
    """Yield the printed section, with lines such as "- `incr` at shop.py:26: delay (2), lost reply (1)"."""
    if rows := as_json(injections):
        yield from ("", f"{TITLE}:")
    for row in rows[:PRINTED_MAX]:
        yield f"- `{row['call']}` at {row['line']}: {_counts(row['faults'])}"
    if len(rows) > PRINTED_MAX:
        yield f"- and {len(rows) - PRINTED_MAX:,} more"


def _counts(faults: dict[str, int]) -> str:
    return ", ".join(f"{kind} ({count:,})" for kind, count in faults.items())


def html(injections: Sequence[Injection]) -> Iterator[str]:
    """Yield the section of the page, if any call has met a fault."""
    if injections:
        rows = [
            [row["line"], row["call"], *(str(row["faults"].get(kind, "")) for kind in KINDS)]
            for row in as_json(injections)
        ]
        yield f"<h2>{escape(TITLE)}</h2>"
        yield page.table(("line", "call", *KINDS), rows, range(2, 2 + len(KINDS)))
