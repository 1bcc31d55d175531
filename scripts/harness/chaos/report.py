"""Render a chaos run as a self-contained HTML report, for readers who are new to the harness."""

from __future__ import annotations

import platform
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

import kvnode
from kvnode.testing.checker import timeline
from kvnode.testing.checker.timeline import escape
from kvnode.testing.history.reporting import charts, client_stats
from kvnode.testing.history.reporting.client_stats import SECOND_NS, Summary
from scripts.harness.chaos.run import RunLog, Window
from scripts.harness.chaos.verdict import CheckResult, Verdict, Violation

STYLE = """
:root { color-scheme: light dark; --paper: #fff; --ink: #1c2430; --faint: #667085; --line: #d9dee7; --card: #f6f8fb;
  --strong: #2563a8; --eventual: #79b8e6; --failed: #98a2b3; --unknown: #e8a33d; --bad: #c8372d; --good: #22794a;
  --band: #fbe9d7; }
@media (prefers-color-scheme: dark) { :root { --paper: #12161d; --ink: #e6eaf0; --faint: #94a0b3; --line: #2c3542;
  --card: #1a2029; --strong: #5b9bdf; --eventual: #2f5f8a; --failed: #5f6b7d; --unknown: #d9963a; --bad: #f0665c;
  --good: #55b884; --band: #33291d; } }
* { box-sizing: border-box; }
body { margin: 0 auto; padding: 2.5rem 1.25rem 4rem; max-width: 68rem; background: var(--paper); color: var(--ink);
  font: 15px/1.5 system-ui, -apple-system, "Segoe UI", sans-serif; }
h1 { font-size: 1.7rem; margin: 0 0 .25rem; letter-spacing: -.01em; }
h2 { font-size: 1.15rem; margin: 2.5rem 0 .6rem; }
h3 { font-size: 1rem; margin: 0; }
p { margin: .4rem 0; }
.faint, figcaption, .tick { color: var(--faint); }
.banner { display: grid; gap: 1rem; grid-template-columns: repeat(auto-fit, minmax(10rem, 1fr));
  padding: 1rem 1.25rem; margin: 1.25rem 0; border-radius: 10px;
  background: var(--card); border-left: 6px solid var(--good); }
.banner.bad { border-color: var(--bad); }
.banner b { display: block; font-size: 1.35rem; font-variant-numeric: tabular-nums; }
.banner span { color: var(--faint); font-size: .85rem; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th { text-align: left; font-weight: 600; font-size: .8rem; color: var(--faint); }
th, td { padding: .35rem .6rem .35rem 0; border-bottom: 1px solid var(--line); vertical-align: top; }
td.n, th.n { text-align: right; }
.scroll { overflow-x: auto; }
.holds { color: var(--good); font-weight: 600; } .violated { color: var(--bad); font-weight: 600; }
.unknown-verdict { color: var(--unknown); font-weight: 600; }
article { border: 1px solid var(--line); border-radius: 10px; padding: 1rem 1.25rem; margin: 1rem 0; }
article header { display: flex; justify-content: space-between; gap: 1rem; flex-wrap: wrap; align-items: baseline; }
article .numbers { color: var(--faint); font-size: .88rem; font-variant-numeric: tabular-nums; }
details { margin-top: .5rem; } summary { cursor: pointer; color: var(--faint); font-size: .88rem; }
ul.events { margin: .4rem 0 0; padding: 0; list-style: none; font-size: .88rem; }
ul.events time { display: inline-block; width: 4.5rem; color: var(--faint); }
figure { margin: .6rem 0 0; } figure svg { width: 100%; height: auto; display: block; }
svg .strong { fill: var(--strong); } svg .eventual { fill: var(--eventual); } svg .failed { fill: var(--failed); }
svg .unknown { fill: var(--unknown); } svg .outage { fill: var(--bad); } svg .band { fill: var(--band); }
svg .hover { fill: transparent; } svg g:hover .hover { fill: var(--faint); fill-opacity: .15; }
svg .axis { stroke: var(--line); } svg .grid { stroke: var(--line); stroke-dasharray: 2 4; }
svg .p99 { stroke: var(--strong); stroke-width: 2.5; } svg .tick { fill: var(--faint); font-size: 10px;
  paint-order: stroke; stroke: var(--paper); stroke-width: 3px; }
.legend { display: flex; gap: 1.1rem; flex-wrap: wrap; font-size: .85rem; color: var(--faint); margin: .4rem 0; }
.legend i { display: inline-block; width: .75rem; height: .75rem; border-radius: 2px; margin-right: .35rem; }
code, pre { font: .85rem/1.5 ui-monospace, Menlo, Consolas, monospace; }
pre { overflow-x: auto; background: var(--card); padding: .8rem 1rem; border-radius: 8px; }
"""
SHOWN_MAX = 12
"""A violation's timeline is expanded by default if it has at most this many operations."""
LEGEND = (
    ("strong", "strong, succeeded"),
    ("eventual", "eventual, succeeded"),
    ("failed", "rejected, not applied"),
    ("unknown", "outcome unknown"),
    ("bad", "outage: requests in flight, none succeeded"),
    ("band", "fault active"),
)


def page(run_log: RunLog, result: Verdict) -> str:
    """Return the complete HTML report."""
    whole = client_stats.whole(run_log.operations, run_log.begin_ns, run_log.hold_ns, run_log.rest_ns, run_log.end_ns)
    body = [
        _head(run_log, result, whole),
        _violations(run_log, result),
        _run_chart(run_log, whole),
        _table(run_log),
        "<h2>Each fault</h2>",
        *(_article(run_log, window) for window in run_log.windows),
        _convergence(run_log),
        _verdicts(result.checks),
        _how(run_log),
    ]
    title = f"kvnode under chaos, seed {run_log.plan.seed}"
    style = STYLE if result.is_ok else timeline.STYLE + STYLE
    return (
        f'<!doctype html>\n<html lang="en"><head><meta charset="utf-8"><title>{title}</title>'
        f'<meta name="viewport" content="width=device-width, initial-scale=1"><style>{style}</style></head>'
        f"<body>{''.join(body)}</body></html>\n"
    )


def _head(run_log: RunLog, result: Verdict, whole: Summary) -> str:
    count = len(result.violations)
    word = "No violation" if result.is_ok else f"{count} violation{'s' if count > 1 else ''}"
    unchecked = len(result.unchecked)
    headlines = (
        (word, "of any guarantee"),
        (f"{len(run_log.windows)}", "fault windows"),
        (
            f"{len(run_log.operations):,}",
            f"operations, {f'{unchecked} keys not checked' if unchecked else 'all checked'}",
        ),
        (f"{whole.unknown:,}", "unknown outcomes"),
        (f"{whole.gap_s:.1f} s", "longest time without a success"),
    )
    cells = "".join(f"<div><b>{figure}</b><span>{what}</span></div>" for figure, what in headlines)
    minutes = (run_log.end_ns - run_log.begin_ns) / 60 / SECOND_NS
    return (
        "<h1>kvnode under chaos</h1>"
        f'<p class="faint">{run_log.nodes} real node processes ran under client load and injected faults for '
        f"{minutes:.1f} minutes. This report shows the results that clients received in each second, and whether every "
        "guarantee held.</p>"
        f'<div class="banner{"" if result.is_ok else " bad"}">{cells}</div>'
    )


def _violations(run_log: RunLog, result: Verdict) -> str:
    found = [(check, violation) for check in result.checks for violation in check.violations]
    if not found:
        return ""
    articles = "".join(_violation(run_log, check, violation) for check, violation in found)
    return f"<h2>Violations</h2>{articles}{timeline.LEGEND}"


def _violation(run_log: RunLog, check: CheckResult, violation: Violation) -> str:
    """Render one violation: the guarantee, the observed behaviour, and a timeline of the operations involved."""
    picture = ""
    if violation.finding is not None:
        operations = (*run_log.operations, *run_log.promise_calls, *run_log.aimed_calls)
        others = [operation for operation in operations if operation.key == violation.key]
        is_open = " open" if len(violation.finding.evidence) <= SHOWN_MAX else ""
        drawn = timeline.figures(violation.finding, others)
        picture = f"<details{is_open}><summary>operations involved</summary>{drawn}</details>"
    return (
        f'<article><h3 class="violated">{escape(check.name)}: {escape(violation.key)}</h3>'
        f"<p>{escape(violation.message)}</p>"
        f'<p class="faint">Guarantee: {escape(check.guarantee)}</p>{picture}</article>'
    )


def _run_chart(run_log: RunLog, whole: Summary) -> str:
    bands = [_band(window, run_log.begin_ns) for window in run_log.windows]
    hold_s, go_s = ((moment_ns - run_log.begin_ns) / SECOND_NS for moment_ns in (run_log.hold_ns, run_log.rest_ns))
    bands.append(charts.Band(hold_s, go_s, "clients paused while replicas converge"))
    colours = "".join(f'<span><i style="background:var(--{name})"></i>{message}</span>' for name, message in LEGEND)
    return (
        f'<h2>The whole run</h2><div class="legend">{colours}</div>'
        f"<figure>{charts.availability(whole.seconds, bands)}</figure>"
        f"<figure>{charts.latency(whole.seconds, bands)}<figcaption>99th percentile of each second (log scale)."
        "</figcaption></figure>"
    )


def _band(window: Window, begin_ns: int) -> charts.Band:
    return charts.Band((window.begin_ns - begin_ns) / SECOND_NS, (window.end_ns - begin_ns) / SECOND_NS, window.name)


def _table(run_log: RunLog) -> str:
    spans = [(window.name, window.begin_ns, window.end_ns) for window in run_log.windows]
    if run_log.windows:
        spans.insert(0, ("(before the first fault)", run_log.begin_ns, run_log.windows[0].begin_ns))
    heads = ("ok", "not applied", "unknown", "p50 ms", "p99 ms", "longest gap", "longest strong gap")
    rows = [(name, *_numbers(client_stats.summary(run_log.operations, begin, end))) for name, begin, end in spans]
    return "<h2>Summary by fault</h2>" + _grid(heads, rows)


def _grid(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a table with one row per fault: the fault's name, followed by numeric columns."""
    head = "".join(f'<th class="n">{head}</th>' for head in heads)
    body = "".join(
        f"<tr><td>{escape(name)}</td>" + "".join(f'<td class="n">{cell}</td>' for cell in cells) + "</tr>"
        for name, *cells in rows
    )
    return f'<div class="scroll"><table><thead><tr><th>fault</th>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def _numbers(summary: Summary) -> tuple[str, ...]:
    counts = (f"{count:,}" for count in (summary.ok, summary.failed, summary.unknown))
    return *counts, _ms(summary.p50_ms), _ms(summary.p99_ms), f"{summary.gap_s:.1f} s", f"{summary.strong_gap_s:.1f} s"


def _convergence(run_log: RunLog) -> str:
    """Render the section that shows how quickly replicas converged without reads, and which mechanisms
    repaired them.
    """
    if not run_log.convergence_rows:
        return ""
    heads = ("keys", "converged after", "hints", "anti-entropy", "read repair", "proposals resolved", "purged")
    rows = [
        (name, f"{converged.keys:,}", converged.after, *(f"{count:,}" for count in counts))
        for name, converged, counts in run_log.convergence_rows
    ]
    return (
        "<h2>Replica convergence</h2><p>Replicas are inspected without triggering read repair. After each fault, the "
        "keys that clients no longer use are checked until the next fault starts. After the last fault, and again at "
        "the end of the run, all keys are checked while the clients are paused. The remaining columns count the "
        "repairs on all keys during that time.</p>"
    ) + _grid(heads, rows)


def _ms(ms: float | None) -> str:
    return "-" if ms is None else f"{ms:.1f}" if ms < 100 else f"{ms:,.0f}"


def _article(run_log: RunLog, window: Window) -> str:
    """Render one fault window: its events, its guarantee, and client outcomes from shortly before it until recovery."""
    begin_ns = window.begin_ns - 2 * SECOND_NS
    end_ns = window.end_ns + int(run_log.plan.recovery_s * SECOND_NS)
    summary = client_stats.summary(run_log.operations, window.begin_ns, window.end_ns)
    seconds = client_stats.by_second(run_log.operations, begin_ns, end_ns)
    message = "".join(
        f"<p>{escape(nemesis.what)} <span class=faint>{escape(nemesis.guarantee)}</span></p>"
        for nemesis in window.nemeses
    )
    events = "".join(
        f"<li><time>{(at_ns - run_log.begin_ns) / SECOND_NS:.1f} s</time>{escape(event)}</li>"
        for at_ns, event in window.events
    )
    numbers = (
        f"{summary.ok:,} ok · {summary.failed:,} not applied · {summary.unknown:,} unknown"
        f" · p50 {_ms(summary.p50_ms)} ms · p99 {_ms(summary.p99_ms)} ms · longest gap {summary.gap_s:.1f} s"
    )
    chart = charts.availability(seconds, [_band(window, begin_ns)], height=64)
    return (
        f'<article><header><h3>{escape(window.name)}</h3><span class="numbers">{numbers}</span></header>{message}'
        f"<figure>{chart}</figure><details><summary>event log</summary>"
        f'<ul class="events">{events}</ul></details></article>'
    )


def _verdicts(checks: Sequence[CheckResult]) -> str:
    rows = "".join(
        f"<tr><td>{escape(check.name)}</td><td>{escape(check.guarantee)}</td>"
        f'<td class="{_class(check.verdict)}">{escape(check.verdict)}</td>'
        f"<td>{escape(check.checked)}</td></tr>"
        for check in checks
    )
    return (
        "<h2>What was checked</h2><p>A run without violations does not prove that none are possible. The test suite "
        "runs the same checkers against deliberately injected bugs and requires them to detect each one.</p>"
        '<div class="scroll"><table><thead><tr><th>checker</th><th>guarantee</th><th>verdict</th><th>checked</th></tr>'
        f"</thead><tbody>{rows}</tbody></table></div>"
    )


def _class(verdict: str) -> str:
    return {"holds": "holds", "violated": "violated", "unknown": "unknown-verdict"}.get(verdict, "faint")


def _how(run_log: RunLog) -> str:
    when = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
    command = (
        f"scripts/chaos.py --seed {run_log.plan.seed} --seconds {run_log.plan.requested_s:g} --nodes {run_log.nodes}"
    )
    if run_log.plan.faults:
        command += f" --faults {','.join(run_log.plan.faults)}"
    return (
        "<h2>How it was run</h2>"
        "<p>Each node is a separate process that calls fsync before each acknowledgement. A TCP proxy "
        "between every pair of nodes blocks, delays, throttles or resets each direction independently. Half of the "
        "clients connect to a single node, so isolated nodes also receive requests. Each key is retired after at most "
        f"a few hundred operations. The full disk is {escape(run_log.disk)}; fsync failures, fsync delays and clock "
        "offsets are injected inside the node process. SIGKILL preserves the page cache, so power loss is tested in "
        "the simulator instead.</p>"
        f"<pre>{escape(command)}</pre>"
        f'<p class="faint">kvnode {kvnode.__version__}, Python {platform.python_version()}, {platform.system()}'
        f" {platform.machine()}; {when}.</p>"
    )
