"""Formats the report of `kvnode.tools.admin.top` as text. Times are local."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import Final

from kvnode.tools.admin import output
from kvnode.tools.admin.top import Report, with_fewer_rows

_SUBJECT: Final = ("kind", "store", "key")


def screen(report: Report, columns: int | None = None, lines: int | None = None) -> output.SafeText:
    """Return the report as text. It has fewer rows if it would otherwise be longer than `lines` of `columns`."""
    text = _text(report, columns)
    for limit in range(len(report["clients"]) - 1, 0, -1):
        if not columns or not lines or _height(text, columns) <= lines:
            break
        text = _text(with_fewer_rows(report, limit, calls_max=max(1, limit // 3)), columns)
    return text


def _height(text: str, columns: int) -> int:
    """Return the lines that `text` takes on a terminal, which wraps the long ones."""
    return sum(math.ceil(len(line) / columns) or 1 for line in text.split("\n"))


def _text(report: Report, columns: int | None) -> output.SafeText:
    period = describe_period(report)
    if not report["clients"]:
        return output.paragraphs([f"No calls are recorded {period}.", *_gaps(report)])
    parts = [f"Busiest clients {period}", _clients(report["clients"], columns)]
    if (others := report["others"])["clients"]:
        parts.append(
            f"and {output.counted(others['clients'], 'other')}: {format_rate(others['calls_per_s'])} calls/s,"
            f" {output.size(others['bytes_per_s'])}/s, {output.counted(others['errors'], 'error')},"
            f" {output.counted(others['conflicts'], 'conflict')}"
        )
    for title, calls in (("Slowest calls", report["slowest"]), ("Largest calls", report["largest"])):
        if calls:
            parts += ["", title, _calls(calls, columns)]
    estimates = "A client's load, kind, store and key are estimates."
    if any(row["peak_at"] for row in report["clients"]):
        estimates += " They describe its peak minute, and its other rates are averages."
    return output.paragraphs([*parts, "", estimates, *_legend(report["clients"]), *_gaps(report)])


def _clients(clients: Sequence[Report], columns: int | None) -> output.SafeText:
    has_peaks = any(row["peak_at"] for row in clients)
    headers = ("client", "load", *["peak at"] * has_peaks, "calls/s", "bytes/s", "errors", "conflicts")
    rows = [
        (
            _client(row),
            format_rate(row["load"]),
            *[_local(row["peak_at"], "%H:%M") if row["peak_at"] else "-"] * has_peaks,
            format_rate(row["calls_per_s"]),
            output.size(row["bytes_per_s"]),
            f"{row['errors']:,}",
            f"{row['conflicts']:,}",
        )
        for row in clients
    ]
    return _table(headers, rows, clients, columns)


def _calls(calls: Sequence[Report], columns: int | None) -> output.SafeText:
    rows = [
        (
            _local(call["time"]),
            _client(call),
            "<1 ms" if call["duration_ms"] < 1 else f"{call['duration_ms']:,.0f} ms",
            output.size(call["bytes"]),
            call["node"],
        )
        for call in calls
    ]
    return _table(("time", "client", "took", "size", "node"), rows, calls, columns)


def _table(
    headers: Sequence[str], rows: output.Rows, subjects: Sequence[Report], columns: int | None
) -> output.SafeText:
    """Return a table that ends with each row's kind, store and key. On a narrow terminal, they get a second line."""
    ends = [(each["kind"] or "-", each["store"] or "-", _key(each)) for each in subjects]
    wide = output.plain_table((*headers, *_SUBJECT), [(*row, *end) for row, end in zip(rows, ends, strict=True)])
    if not columns or max(map(len, wide.split("\n"))) <= columns:
        return output.SafeText(wide)
    header, *firsts = output.plain_table(headers, rows).split("\n")
    _, *seconds = output.plain_table(_SUBJECT, ends).split("\n")
    pairs = (f"{first}\n    {second}" for first, second in zip(firsts, seconds, strict=True))
    return output.SafeText("\n".join([header, *pairs]))


def _client(row: Report) -> str:
    """Return a client as "shop@10.0.0.7 worker.py[4242]", without the parts that are unknown."""
    place = "@".join(filter(None, (row["user"], row["address"])))
    if row["is_group"]:
        processes = "1 process" if row["processes"] == 1 else f"{row['processes']:,} processes"
        return f"{place} {row['program'] or 'others'}[{processes}]".lstrip()
    if row["program"]:
        return f"{place} {row['program']}[{row['pid'] or '?'}]"
    return f"{place} unnamed[{(row['instance'] or '?')[:6]}]"


def _key(row: Report) -> str:
    return "-" if row["key"] is None else f"{row['key']}{'*' * row['is_prefix']}"


def format_rate(per_s: float) -> str:
    """Format a rate, with a decimal only if it is small."""
    return f"{per_s:,.1f}" if per_s < 10 else f"{per_s:,.0f}"


def _legend(clients: Sequence[Report]) -> list[str]:
    lines = []
    if any(row["is_group"] for row in clients):
        lines.append("[N processes] sums short-lived and less busy ones, so a single process's figures may be too low.")
    if any(row["conflicts"] or row["kind"] == "first-write" for row in clients):
        lines.append("A first-write is a put with a condition, such as an ETag. A conflict is a failed condition.")
    if not all(row["program"] or row["is_group"] for row in clients):
        lines.append("An unnamed client has not sent the name of its program.")
    return lines


def _gaps(report: Report) -> list[str]:
    """Return a line for each kind of call that the report lacks."""
    own = f'Only the clients of user "{report["only_user"]}" are shown; an admin sees all.'
    return [own, *missing_notes(report)] if report["only_user"] else missing_notes(report)


def describe_period(report: Report) -> str:
    """Return the time that a report covers, as in "from 16:37:00 to 16:38:00 UTC"."""
    return f"from {_local(report['since'])} to {_local(report['until'], '%H:%M:%S %Z')}"


def missing_notes(report: Report) -> list[str]:
    """Return lines that name the nodes whose calls a report lacks."""
    lines = []
    alike: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for gap in report["missing"]:
        alike[_local(gap["before"]) if gap["before"] else "", gap["reason"]].append(gap["node"])
    for (before, reason), nodes in alike.items():
        calls = f"calls before {before}" if before else "all calls"
        lines.append(f"Missing: {calls} on {', '.join(nodes)} ({reason}).")
    return lines


def _local(time: str, form: str = "%H:%M:%S") -> str:
    return datetime.fromisoformat(time).astimezone().strftime(form)
