"""Render checker findings as timelines, with inline SVG in a self-contained HTML page.

Each bar is an operation from invocation to response. The time axis shows only the order of events and is not to scale,
because idle time would hide that order. A second figure adds the surrounding operations in a lighter shade. Other pages
can embed one finding with `figures`.
"""

from __future__ import annotations

import html
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from kvnode.faults.fault_log import Fault
from kvnode.testing.checker.keyed import NEVER_NS, returned_ns
from kvnode.testing.checker.operation import RETURNS_VALUE, Operation, describe
from kvnode.testing.checker.report import CheckerResult, Finding, Report
from kvnode.util.sanitize import sanitize

CONTEXT_MAX: Final = 60
"""Maximum number of surrounding operations drawn with a finding."""
_OWN_LANES_MAX: Final = 4
"""Beyond this many lanes, processes that do not overlap share one."""
_STEP_PX: Final = 28
_LANE_PX: Final = 34
_BAR_PX: Final = 24
_LEFT_PX: Final = 92
_TOP_PX: Final = 12
_GLYPH_PX: Final = 6.8
_FADE: Final = (
    '<defs><linearGradient id="fade"><stop offset=".3" stop-color="white"/><stop offset="1" stop-color="black"/>'
    '</linearGradient><mask id="open" maskContentUnits="objectBoundingBox"><rect width="1" height="1" '
    'fill="url(#fade)"/></mask></defs>'
)

STYLE: Final = """
:root { color-scheme: light dark; --ground: #ffffff; --panel: #f5f6f8; --ink: #1b1f24; --faint: #6a737d;
  --line: #d9dde3; --read: #2f6fde; --write: #13855c; --delete: #b8590b; --refused: #6a737d; --weak: #7c4dcc;
  --bad: #c62f3b; --good: #13855c; --unsure: #9a6700; }
@media (prefers-color-scheme: dark) { :root { --ground: #14171b; --panel: #1d2127; --ink: #e3e7ec; --faint: #949da8;
  --line: #343a43; --read: #4c8dff; --write: #2aa876; --delete: #e07f2a; --refused: #8b949e; --weak: #a07bea;
  --bad: #f0616d; --good: #35c08a; --unsure: #d9a422; } }
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 1100px; padding: 32px 24px; background: var(--ground); color: var(--ink);
  font: 15px/1.5 system-ui, sans-serif; overflow-wrap: break-word; }
h1 { font-size: 24px; margin: 0 0 4px; } h2 { font-size: 18px; margin: 40px 0 4px; }
p { margin: 4px 0 12px; } .faint { color: var(--faint); } code { font-size: 13px; }
table { border-collapse: collapse; width: 100%; font-size: 14px; }
th { text-align: left; color: var(--faint); font-weight: 500; }
th, td { padding: 5px 12px 5px 0; border-bottom: 1px solid var(--line); vertical-align: top; }
td.number, th.number { text-align: right; font-variant-numeric: tabular-nums; }
.violated { color: var(--bad); font-weight: 600; } .holds { color: var(--good); } .unknown { color: var(--unsure); }
.timeline { overflow-x: auto; background: var(--panel); border: 1px solid var(--line); border-radius: 8px;
  padding: 8px; margin: 12px 0; }
.timeline svg { display: block; font: 11px ui-monospace, monospace; }
.timeline .lane { stroke: var(--line); } .timeline .who, .timeline .when { fill: var(--faint); }
.timeline .bar { stroke-width: 1.5; fill: var(--kind); fill-opacity: .16; stroke: var(--kind); }
.timeline .say { fill: var(--ink); pointer-events: none; }
.timeline .read { --kind: var(--read); } .timeline .write { --kind: var(--write); }
.timeline .delete { --kind: var(--delete); } .timeline .refused { --kind: var(--refused); }
.timeline .eventual .bar { stroke-dasharray: 5 3; } .timeline .open .bar { mask: url(#open); }
.timeline .fault { --kind: var(--unsure); }
.timeline .last .bar { stroke: var(--bad); stroke-width: 3; }
.timeline .aside { opacity: .5; } .timeline .operation:hover { opacity: 1; }
.timeline .operation:hover .bar { fill-opacity: .4; }
details summary { cursor: pointer; color: var(--faint); }
#tip { position: fixed; display: none; max-width: 460px; padding: 6px 10px; border-radius: 6px; font-size: 13px;
  background: var(--ink); color: var(--ground); pointer-events: none; white-space: pre-line; z-index: 1; }
"""

SCRIPT: Final = """
const tip = document.getElementById("tip");
document.addEventListener("mousemove", (event) => {
  const bar = event.target.closest("[data-tip]");
  tip.style.display = bar ? "block" : "none";
  if (!bar) return;
  tip.textContent = bar.dataset.tip;
  tip.style.left = Math.min(event.clientX + 14, innerWidth - tip.offsetWidth - 8) + "px";
  tip.style.top = Math.min(event.clientY + 14, innerHeight - tip.offsetHeight - 8) + "px";
});
"""


_VERDICT_HEADINGS: Final = (
    '<tr><th>Checker<th>Guarantee<th class="number">Keys<th class="number">Seconds<th>Verdict</tr>'
)


def escape(text: str) -> str:
    """Escape markup, and the control and direction characters that would hide or reorder text."""
    return html.escape(sanitize(text))


def page(report: Report, operations: Sequence[Operation], title: str) -> str:
    """Return the complete HTML page: the verdict table, and the timelines and operations of each finding."""
    counts = ", ".join(f"{count:,} {outcome}" for outcome, count in sorted(report.counts.items(), key=lambda c: -c[1]))
    parts = [
        f'<p class="faint">{report.operations:,} operations on {report.keys:,} keys: {counts}</p>',
        verdicts(report.checkers),
    ]
    for number, finding in enumerate(report.findings, 1):
        parts.append(f"<h2>{number}. {escape(finding.checker)}: key <code>{escape(finding.key)}</code></h2>")
        parts.append(f"<p>{escape(finding.message[:1].upper() + finding.message[1:])}.</p>")
        parts.append(figures(finding, [operation for operation in operations if operation.key == finding.key]))
    if report.findings:
        parts.append(LEGEND)
    return document(title, parts)


def verdicts(checkers: Iterable[CheckerResult]) -> str:
    """Return a table with the verdict on each guarantee."""
    return f"<table>{_VERDICT_HEADINGS}{''.join(map(_verdict_row, checkers))}</table>"


def document(title: str, parts: Iterable[str], style: str = "") -> str:
    """Return a page with the text `title`, the HTML `parts` and further CSS."""
    body = "\n".join([f"<h1>{escape(title)}</h1>", *parts])
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title>\n<style>{STYLE}{style}</style></head>\n<body>\n{body}\n"
        f'<div id="tip"></div>\n<script>{SCRIPT}</script>\n</body></html>\n'
    )


LEGEND: Final = (
    '<p class="faint">Each bar is an operation from call to response. Events are in order from left to right, but not '
    "to scale. Reads are blue, writes green, deletes orange and failed conditions grey; eventual operations are "
    "dashed. A fading bar has an unknown outcome: it may have taken effect at any time, or never. A red frame marks "
    "the response that completes the finding.</p>"
)


def _verdict_row(checker: CheckerResult) -> str:
    kind = {"violated": "violated", "holds": "holds", "unknown": "unknown"}.get(checker.verdict, "faint")
    verdict = checker.verdict
    if checker.findings:
        verdict = f"violated on {_keys(len(checker.findings))}"
    elif checker.unknown:
        verdict = f"unknown on {_keys(len(checker.unknown))}: the check ran out of budget"
    return (
        f"<tr><td>{escape(checker.name)}<td>{escape(checker.promise)}"
        f'<td class="number">{checker.keys:,}<td class="number">{checker.elapsed_s:.2f}'
        f'<td class="{kind}">{escape(verdict)}</tr>'
    )


def _keys(count: int) -> str:
    return f"{count:,} key" + "s" * (count != 1)


class Labels:
    """The words of a timeline. These are the checker's own; a history replaces them with those of the client."""

    def bar(self, operation: Operation) -> str:
        """Return the text in an operation's bar."""
        return _label(operation)

    def tip(self, operation: Operation) -> str:
        """Return an operation's tooltip."""
        return _tip(operation)

    def caller(self, operation: Operation) -> str:
        """Return a short name for an operation's lane."""
        return f"p{operation.process}"

    def time(self, elapsed_ns: int) -> str:
        """Return a label of the time axis."""
        return _ms(elapsed_ns)

    def table(self, evidence: Sequence[Operation], zero_ns: int | None) -> str:
        """Return the HTML table below a timeline."""
        return _table(evidence, zero_ns)


_LABELS: Final = Labels()


def figures(
    finding: Finding,
    operations: Iterable[Operation],
    faults: Sequence[Fault] = (),
    zero_ns: int | None = None,
    labels: Labels = _LABELS,
) -> str:
    """Return the HTML for one finding: its timeline, a second one with surrounding operations, and a table.

    Times count from `zero_ns`, or else from the first operation shown.

    The enclosing page must include STYLE. For tooltips it also needs SCRIPT and an element with the id `tip`.
    """
    evidence = sorted(finding.evidence, key=lambda operation: operation.call_ns)
    around = _around(evidence, operations)
    text = f'<div class="timeline">{render_svg(evidence, evidence, faults, zero_ns, labels)}</div>'
    if len(around) > len(evidence):
        others = len(around) - len(evidence)
        text += f"<details><summary>with {others} surrounding operation{'s' * (others > 1)} on this key</summary>"
        text += f'<div class="timeline">{render_svg(around, evidence, faults, zero_ns, labels)}</div></details>'
    return text + labels.table(evidence, zero_ns)


def _around(evidence: Sequence[Operation], operations: Iterable[Operation]) -> list[Operation]:
    """Return the evidence plus the operations that overlap it, preferring writes if there are too many."""
    begin = min(operation.call_ns for operation in evidence)
    end = max(_end_ns(operation) for operation in evidence)
    known = {operation.index for operation in evidence}
    others = [
        operation
        for operation in operations
        if operation.index not in known and operation.call_ns <= end and returned_ns(operation) >= begin
    ]
    others.sort(key=lambda operation: (not operation.may_change, -operation.call_ns))
    return sorted([*evidence, *others[:CONTEXT_MAX]], key=lambda operation: operation.call_ns)


def _end_ns(operation: Operation) -> int:
    return operation.call_ns if operation.return_ns is None else operation.return_ns


@dataclass(frozen=True)
class _Bar:
    operation: Operation
    lane: int
    left: float
    right: float
    is_open: bool


def render_svg(
    operations: Sequence[Operation],
    evidence: Sequence[Operation],
    faults: Sequence[Fault] = (),
    zero_ns: int | None = None,
    labels: Labels = _LABELS,
) -> str:
    """Return an SVG timeline of `operations`. Those that are not in `evidence` are drawn faintly."""
    bars, x_of = _laid_out(operations, faults, labels)
    lanes = 1 + max(bar.lane for bar in bars)
    width = round(max(bar.right for bar in bars)) + 3 * _STEP_PX
    height = _TOP_PX + _LANE_PX * (lanes + len(faults)) + 24
    known = {operation.index for operation in evidence}
    last = max((operation for operation in evidence if operation.return_ns), key=returned_ns, default=None)
    drawn = [_lane_svg(bars, lane, width, labels) for lane in range(lanes)]
    for bar in bars:
        kind = _css_classes(bar.operation) + (" open" if bar.is_open else "")
        kind += "" if bar.operation.index in known else " aside"
        kind += " last" if last is not None and bar.operation.index == last.index else ""
        drawn.append(_bar_svg(bar, kind, labels))
    drawn += [_fault_svg(fault, lane, x_of, width) for lane, fault in enumerate(faults, lanes)]
    drawn += _axis_labels(x_of, height, min(x_of) if zero_ns is None else zero_ns, labels)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        f' role="img" aria-label="{len(operations)} operations on a timeline">{_FADE}{"".join(drawn)}</svg>'
    )


def _laid_out(
    operations: Sequence[Operation], faults: Sequence[Fault], labels: Labels
) -> tuple[list[_Bar], dict[int, float]]:
    """Return a bar for each operation and the x coordinate of each time."""
    x_of = _x_coordinates(operations, faults, labels)
    end = max(x_of.values()) + _STEP_PX
    free_from: list[float] = []  # for each lane, the x coordinate at which its last bar ends
    lane_of: dict[int, int] = {}
    bars: list[_Bar] = []
    for operation in operations:
        left = x_of[operation.call_ns]
        is_open = operation.return_ns is None
        right = max(end, left + _width(operation, labels)) if is_open else x_of[_end_ns(operation)]
        lane = lane_of.get(operation.process)
        if lane is None or free_from[lane] > left:
            lane = lane_of[operation.process] = _free_lane(free_from, left)
            if lane == len(free_from):
                free_from.append(0)
        free_from[lane] = right + 4
        bars.append(_Bar(operation, lane, left, right, is_open))
    return bars, x_of


def _free_lane(free_from: Sequence[float], left: float) -> int:
    """Return a new lane, or else, if there are many already, the first that is free at `left`."""
    new = len(free_from)
    if new < _OWN_LANES_MAX:
        return new
    return next((lane for lane, x in enumerate(free_from) if x <= left), new)


def _x_coordinates(operations: Sequence[Operation], faults: Sequence[Fault], labels: Labels) -> dict[int, float]:
    """Return the x coordinate of each time, in order and spaced so that every bar fits its label."""
    ends: dict[int, list[Operation]] = {}
    for operation in operations:
        ends.setdefault(operation.call_ns, [])
        ends.setdefault(_end_ns(operation), []).append(operation)
    first = min(ends)
    last = max(ends)
    for fault in faults:
        ends = {int(moment): [] for moment in (fault.began_ns, fault.ended_ns) if first < moment < last} | ends
    x_of: dict[int, float] = {}
    at = _LEFT_PX + 0.0
    for moment in sorted(ends):
        for operation in ends[moment]:
            if operation.return_ns is not None:
                at = max(at, x_of.get(operation.call_ns, at) + _width(operation, labels))
        x_of[moment] = at
        at += _STEP_PX
    return x_of


def _width(operation: Operation, labels: Labels) -> float:
    return 14 + _GLYPH_PX * len(labels.bar(operation))


def _label(operation: Operation) -> str:
    if not operation.result:
        observed = "absent" if operation.saw is None else str(operation.saw)
        return f"{operation.f} {operation.value or ''} \u2717 {observed}"
    if operation.f in RETURNS_VALUE and operation.is_ok:
        return f"{operation.f} \u2192 {'absent' if operation.saw is None else operation.saw}"
    return f"{operation.f} {'' if operation.value is None else operation.value}".strip()


def _css_classes(operation: Operation) -> str:
    kind = "refused" if not operation.result else operation.f
    kind = kind if kind in ("read", "delete", "refused") else "write"
    return kind if operation.is_strong else f"{kind} eventual"


def _bar_svg(bar: _Bar, kind: str, labels: Labels) -> str:
    top = _TOP_PX + _LANE_PX * bar.lane + (_LANE_PX - _BAR_PX) / 2
    return (
        f'<g class="operation {kind}" data-tip="{escape(labels.tip(bar.operation))}">'
        f'<rect class="bar" x="{bar.left:g}" y="{top:g}" width="{bar.right - bar.left:g}" height="{_BAR_PX}" rx="4"/>'
        f'<text class="say" x="{bar.left + 6:g}" y="{top + 16:g}">{escape(labels.bar(bar.operation))}</text></g>'
    )


def _fault_svg(fault: Fault, lane: int, x_of: Mapping[int, float], width: float) -> str:
    """Return a band for the time of a fault, as far as it is within the figure."""
    left = x_of.get(fault.began_ns, _LEFT_PX - _STEP_PX / 4)
    right = width if fault.ended_ns > max(x_of) else x_of[int(fault.ended_ns)]
    top = _TOP_PX + _LANE_PX * lane + (_LANE_PX - _BAR_PX) / 2
    text_x = max(_LEFT_PX, min(left + 6, width - _GLYPH_PX * len(fault.text)))
    return (
        f'<g class="fault"><text class="who" x="4" y="{top + 16:g}">fault</text>'
        f'<rect class="bar" x="{left:g}" y="{top:g}" width="{right - left:g}" height="{_BAR_PX}"/>'
        f'<text class="say" x="{text_x:g}" y="{top + 16:g}">{escape(fault.text)}</text></g>'
    )


def _lane_svg(bars: Sequence[_Bar], lane: int, width: float, labels: Labels) -> str:
    y = _TOP_PX + _LANE_PX * (lane + 0.5)
    callers = list(dict.fromkeys(labels.caller(bar.operation) for bar in bars if bar.lane == lane))
    shown = 2 if len("".join(callers[:2])) < _LEFT_PX / _GLYPH_PX else 1
    who = ",".join(callers[:shown]) + ("\u2026" if len(callers) > shown else "")
    return (
        f'<line class="lane" x1="0" y1="{y + _LANE_PX / 2:g}" x2="{width}" y2="{y + _LANE_PX / 2:g}"/>'
        f'<text class="who" x="4" y="{y + 4:g}">{who}</text>'
    )


def _axis_labels(x_of: Mapping[int, float], height: float, first: int, labels: Labels) -> list[str]:
    """Return as many time-axis labels as fit, in milliseconds since the time `first`."""
    until = 0.0
    texts = []
    for moment, x in x_of.items():
        text = labels.time(moment - first)
        if x >= until:
            texts.append(f'<text class="when" x="{x:g}" y="{height - 8:g}">{text}</text>')
            until = x + _GLYPH_PX * len(text) + 12
    return texts


def _ms(elapsed_ns: int) -> str:
    return f"{elapsed_ns / 1e6:,.3f}".rstrip("0").rstrip(".") + " ms"


def _tip(operation: Operation) -> str:
    lines = [f"operation {operation.index}: {describe(operation)}", f"process {operation.process}"]
    if operation.node:
        lines[-1] += f", {operation.node}"
    took = (
        "no response"
        if operation.return_ns is None
        else f"returned after {_ms(operation.return_ns - operation.call_ns)}"
    )
    lines.append(took + (f" ({operation.error})" if operation.error else ""))
    if operation.saw_etag:
        lines.append(f"ETag {operation.saw_etag}")
    return "\n".join(lines)


def _table(evidence: Sequence[Operation], zero_ns: int | None) -> str:
    begin = min(operation.call_ns for operation in evidence) if zero_ns is None else zero_ns
    rows = "".join(
        f'<tr><td class="number">{operation.index}<td>p{operation.process}<td>{escape(operation.client)}'
        f"<td>{escape(operation.node)}"
        f'<td class="number">{_ms(operation.call_ns - begin)}'
        f'<td class="number">{"never" if returned_ns(operation) == NEVER_NS else _ms(returned_ns(operation) - begin)}'
        f"<td>{escape(describe(operation))}</tr>"
        for operation in evidence
    )
    node = "Node" if any(operation.node for operation in evidence) else ""
    head = (
        f'<tr><th class="number">#<th>Process<th>Client<th>{node}'
        '<th class="number">Call<th class="number">Return<th>Operation</tr>'
    )
    return f"<table>{head}{rows}</table>"
