"""The parts of a report's page: the chart, the cost of each fault, and the timeline of each finding."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from kvnode.faults.injections import Injection
from kvnode.testing.checker import report as checker
from kvnode.testing.checker import timeline
from kvnode.testing.checker.operation import Operation
from kvnode.testing.checker.timeline import escape
from kvnode.testing.history.checking import costs, wording
from kvnode.testing.history.checking.check import Results
from kvnode.testing.history.checking.findings import Finding, grouped
from kvnode.testing.history.checking.wording import NAMED_MAX
from kvnode.testing.history.recording.merge import Call, call_of
from kvnode.testing.history.recording.records import Entry
from kvnode.testing.history.recording.values import readable
from kvnode.testing.history.reporting import charts, client_stats

DRAWN_MAX: Final = 50
"""The number of groups of findings of each kind on the page."""
COLUMNS_MAX: Final = 150
_BAR_CHARS_MAX: Final = 60
STYLE: Final = """
figure { margin: 8px 0 0; } figure svg { width: 100%; height: auto; display: block; }
figure .strong, figure .eventual { fill: var(--read); } figure .failed { fill: var(--bad); }
figure .unknown { fill: var(--weak); } figure .outage { fill: none; }
figure .band { fill: var(--unsure); fill-opacity: .18; } figure .hover { fill: transparent; }
figure .axis, figure .grid { stroke: var(--line); } figure .p99 { stroke: var(--ink); stroke-width: 2.5; }
figure .tick { fill: var(--faint); font-size: 11px; paint-order: stroke; stroke: var(--ground); stroke-width: 3px; }
.key { display: inline-block; width: 11px; height: 11px; margin: 0 5px 0 14px; border-radius: 2px; }
.key:first-child { margin-left: 0; } .headline { font-size: 18px; font-weight: 600; } .wide { overflow-x: auto; }
figure .label { fill: var(--unsure); font: 11px ui-monospace, monospace; }
.number { white-space: nowrap; } .command { white-space: pre-wrap; user-select: all; }
"""
_KEYS: Final = (
    ("var(--read)", "succeeded"),
    ("var(--bad)", "not applied"),
    ("var(--weak)", "outcome unknown"),
    ("var(--unsure); opacity: .3", "fault"),
)


def figures(results: Results) -> tuple[str, str]:
    """Return the SVG charts of the calls' outcomes and of their latency."""
    recording = results.recording
    injected = [each for each in recording.injections if each.error]
    end_ns = max([costs.last_event_ns(recording, results.wording.faults), *(each.at_ns + 1 for each in injected)])
    step_s = charts.round_step_s((end_ns - recording.zero_ns) / 1e9, COLUMNS_MAX)
    drawn = [entry for entry in recording.entries if not entry.is_extra and (entry.error or entry.status != "fail")]
    operations = list(map(_as_program_saw, drawn))
    step_ns = round(step_s * 1e9)
    steps = client_stats.by_second(operations, recording.zero_ns, end_ns, step_ns)
    for each in injected:
        _count_error(steps[max(0, each.at_ns - recording.zero_ns) // step_ns], each)
    bands = [
        charts.Band(each.began_s or 0, (each.began_s or 0) + each.duration_s, each.fault or "")
        for each in _numbered(results.outages)
    ]
    outcomes = charts.band_labels(bands, len(steps) * step_s) + charts.availability(steps, bands, step_s=step_s)
    return outcomes, charts.latency(steps, bands, step_s=step_s, height=90)


def _as_program_saw(entry: Entry) -> Operation:
    """Return a call's operation, which ends when the program got its error, also if the outcome is unknown."""
    operation = call_of(entry, key="").operation
    return replace(operation, return_ns=entry.ended_ns) if entry.status == "info" else operation


def _count_error(step: client_stats.Second, injection: Injection) -> None:
    """Count an injected error as the program saw it. The history has a success if only the reply was lost."""
    if injection.kind == "refusal":
        step.failed += 1
    else:
        step.unknown += 1
    if injection.kind == "lost reply":
        if step.strong:
            step.strong -= 1
        elif step.eventual:
            step.eventual -= 1


def _numbered(outages: Sequence[costs.Cost]) -> list[costs.Cost]:
    """Number the outages, so that a band with no room for its name still leads to its row."""
    return [replace(each, fault=f"{number}. {each.fault}") for number, each in enumerate(outages, 1)]


def headline(text: str, style: str) -> str:
    """Return the page's headline."""
    return f'<p class="headline {style}">{escape(text)}</p>'


def paragraph(text: str) -> str:
    """Return a paragraph with its `names` as code."""
    return re.sub(r"`([\w.]+)`", r"<code>\1</code>", f"<p>{escape(text)}</p>")


def repetition(seed: int, command: str) -> str:
    """Return the paragraph that says how to repeat a run."""
    return f'<p class="faint">Seed {seed}. To repeat the run: <code class="command">{escape(command)}</code></p>'


def overview(results: Results) -> Iterator[str]:
    """Yield the chart and the table of faults."""
    outcomes, latency = figures(results)
    keys = "".join(f'<span class="key" style="background: {colour}"></span>{text}' for colour, text in _KEYS)
    yield f'<figure>{outcomes}</figure><p class="faint">{keys}</p>'
    yield f'<figure>{latency}</figure><p class="faint">99th percentile of the latency of successful calls</p>'
    yield "<h2>What each fault cost</h2>"
    rows = [row.cells() for row in (results.healthy, *_numbered(results.outages))]
    yield table(costs.HEADINGS, rows + costs.injected_rows(results.recording.injections), numbers=range(1, 6))


def findings(title: str, found: Sequence[Finding], results: Results) -> Iterator[str]:
    """Yield the description and the timeline of the first finding of each group."""
    groups = grouped(found)
    for number, group in enumerate(groups[:DRAWN_MAX], 1):
        finding = group[0]
        yield f"<h2>{title} {number} of {len(groups):,}: key {escape(finding.key)}</h2>"
        yield f"<p>{escape(finding.message)} {escape(wording.repeats(group))}</p>"
        others = [call for call in results.calls.get(finding.key, ()) if call.is_recorded]
        evidence = [call.operation for call in finding.calls]
        yield timeline.figures(
            checker.Finding(title, finding.key, finding.message, evidence),
            (call.operation for call in others),
            results.wording.faults_during(evidence)[-NAMED_MAX:],
            results.wording.zero_ns,
            _Labels([*others, *finding.calls], results.wording),
        )


def promises(results: Results) -> str:
    """Return the table with the verdict on each guarantee."""
    # The rules share one search, so none of them is known to hold on a key that ran out of budget.
    checkers = (replace(each, unknown=list({*each.unknown, *results.unknown})) for each in results.checkers)
    return timeline.verdicts(each for each in checkers if each.keys)


def table(headings: Sequence[str], rows: Iterable[Sequence[str]], numbers: range) -> str:
    """Return a table whose columns `numbers` are aligned to the right."""

    def line(tag: str, cells: Sequence[str]) -> str:
        kinds = (' class="number"' if column in numbers else "" for column in range(len(cells)))
        return "<tr>" + "".join(f"<{tag}{kind}>{escape(cell)}" for kind, cell in zip(kinds, cells, strict=True))

    return f'<div class="wide"><table>{line("th", headings)}{"".join(line("td", row) for row in rows)}</table></div>'


class _Labels(timeline.Labels):
    """Labels a timeline with the names and units of the report's text."""

    def __init__(self, calls: Iterable[Call], words: wording.Wording) -> None:
        self._calls = {call.operation.index: call for call in calls}
        self._words = words

    def _text(self, operation: Operation) -> str:
        call = self._calls[operation.index]
        if not call.is_recorded:
            return f"{readable(operation.value)} before the recording"
        outcome = wording.outcome(call).removesuffix(", and began").rstrip(",")
        return wording.request(call) + ("" if outcome == "was acknowledged" else f" {outcome}")

    def bar(self, operation: Operation) -> str:
        text = self._text(operation)
        return text if len(text) <= _BAR_CHARS_MAX else f"{text[:_BAR_CHARS_MAX]}..."

    def tip(self, operation: Operation) -> str:
        return ", ".join(filter(None, self._cells(operation)))

    def caller(self, operation: Operation) -> str:
        return operation.client if self._calls[operation.index].is_recorded else ""

    def time(self, elapsed_ns: int) -> str:
        return self._words.time(self._words.zero_ns + elapsed_ns)

    def table(self, evidence: Sequence[Operation], zero_ns: int | None) -> str:
        headings = ("client", "key", "call", "level", "began", "ended", "line")
        return table(headings, map(self._cells, evidence), numbers=range(4, 6))

    def _cells(self, operation: Operation) -> tuple[str, ...]:
        return (
            self.caller(operation),
            operation.key,
            self._text(operation),
            wording.level(operation),
            self._words.time(operation.call_ns),
            "never" if operation.return_ns is None else self._words.time(operation.return_ns),
            wording.line_of(self._calls[operation.index]),
        )
