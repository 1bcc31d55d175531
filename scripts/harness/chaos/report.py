"""Render a chaos run as a self-contained HTML report, for readers who are new to the harness."""

from __future__ import annotations

import platform
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from html import escape

import kvnode
from scripts.harness.chaos import charts, client_stats
from scripts.harness.chaos.client_stats import SECOND_NS, Summary
from scripts.harness.chaos.run import Course, Window
from scripts.harness.chaos.verdict import Judgement, Verdict, Violation
from scripts.harness.checkers import timeline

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


def page(course: Course, judged: Verdict) -> str:
    """Return the complete HTML report."""
    whole = client_stats.whole(course.operations, course.begin_ns, course.hold_ns, course.rest_ns, course.end_ns)
    body = [
        _head(course, judged, whole),
        _violations(course, judged),
        _run_chart(course, whole),
        _table(course),
        "<h2>Each fault</h2>",
        *(_article(course, window) for window in course.windows),
        _healing(course),
        _verdicts(judged.judgements),
        _how(course),
    ]
    title = f"kvnode under chaos, seed {course.plan.seed}"
    style = STYLE if judged.is_ok else timeline.STYLE + STYLE
    return (
        f'<!doctype html>\n<html lang="en"><head><meta charset="utf-8"><title>{title}</title>'
        f'<meta name="viewport" content="width=device-width, initial-scale=1"><style>{style}</style></head>'
        f"<body>{''.join(body)}</body></html>\n"
    )


def _head(course: Course, judged: Verdict, whole: Summary) -> str:
    count = len(judged.violations)
    word = "No violation" if judged.is_ok else f"{count} violation{'s' if count > 1 else ''}"
    unjudged = len(judged.unjudged)
    stats = (
        (word, "of any guarantee"),
        (f"{len(course.windows)}", "fault windows"),
        (f"{len(course.operations):,}", f"operations, {f'{unjudged} keys not checked' if unjudged else 'all checked'}"),
        (f"{whole.unknown:,}", "unknown outcomes"),
        (f"{whole.gap_s:.1f} s", "longest time without a success"),
    )
    cells = "".join(f"<div><b>{fact}</b><span>{what}</span></div>" for fact, what in stats)
    minutes = (course.end_ns - course.begin_ns) / 60 / SECOND_NS
    return (
        "<h1>kvnode under chaos</h1>"
        f'<p class="faint">{course.nodes} real node processes ran under client load and injected faults for '
        f"{minutes:.1f} minutes. This report shows the results that clients received in each second, and whether every "
        "guarantee held.</p>"
        f'<div class="banner{"" if judged.is_ok else " bad"}">{cells}</div>'
    )


def _violations(course: Course, judged: Verdict) -> str:
    found = [(judgement, violation) for judgement in judged.judgements for violation in judgement.violations]
    if not found:
        return ""
    articles = "".join(_violation(course, judgement, violation) for judgement, violation in found)
    return f"<h2>Violations</h2>{articles}{timeline.LEGEND}"


def _violation(course: Course, judgement: Judgement, violation: Violation) -> str:
    """Render one violation: the guarantee, the observed behaviour, and a timeline of the operations involved."""
    picture = ""
    if violation.finding is not None:
        others = [operation for operation in course.operations if operation.key == violation.key]
        is_open = " open" if len(violation.finding.evidence) <= SHOWN_MAX else ""
        drawn = timeline.figures(violation.finding, others)
        picture = f"<details{is_open}><summary>operations involved</summary>{drawn}</details>"
    return (
        f'<article><h3 class="violated">{escape(judgement.name)}: {escape(violation.key)}</h3>'
        f'<p>{escape(violation.words)}</p><p class="faint">Guarantee: {escape(judgement.promise)}</p>{picture}</article>'
    )


def _run_chart(course: Course, whole: Summary) -> str:
    bands = [_band(window, course.begin_ns) for window in course.windows]
    hold_s, go_s = ((moment_ns - course.begin_ns) / SECOND_NS for moment_ns in (course.hold_ns, course.rest_ns))
    bands.append(charts.Band(hold_s, go_s, "clients paused while replicas converge"))
    colours = "".join(f'<span><i style="background:var(--{name})"></i>{words}</span>' for name, words in LEGEND)
    return (
        f'<h2>The whole run</h2><div class="legend">{colours}</div>'
        f"<figure>{charts.availability(whole.seconds, bands)}</figure>"
        f"<figure>{charts.latency(whole.seconds, bands)}<figcaption>99th percentile of each second (log scale)."
        "</figcaption></figure>"
    )


def _band(window: Window, begin_ns: int) -> charts.Band:
    return charts.Band((window.begin_ns - begin_ns) / SECOND_NS, (window.end_ns - begin_ns) / SECOND_NS, window.name)


def _table(course: Course) -> str:
    spans = [(window.name, window.begin_ns, window.end_ns) for window in course.windows]
    if course.windows:
        spans.insert(0, ("(before the first fault)", course.begin_ns, course.windows[0].begin_ns))
    heads = ("ok", "not applied", "unknown", "p50 ms", "p99 ms", "longest gap", "longest strong gap")
    rows = [(name, *_numbers(client_stats.summary(course.operations, begin, end))) for name, begin, end in spans]
    return "<h2>Summary by fault</h2>" + _grid(heads, rows)


def _grid(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a table with one row per fault: the fault's name, followed by numeric columns."""
    head = "".join(f'<th class="n">{head}</th>' for head in heads)
    body = "".join(
        f"<tr><td>{escape(name)}</td>" + "".join(f'<td class="n">{cell}</td>' for cell in cells) + "</tr>"
        for name, *cells in rows
    )
    return f'<div class="scroll"><table><thead><tr><th>fault</th>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def _numbers(seen: Summary) -> tuple[str, ...]:
    counts = (f"{count:,}" for count in (seen.ok, seen.failed, seen.unknown))
    return *counts, _ms(seen.p50_ms), _ms(seen.p99_ms), f"{seen.gap_s:.1f} s", f"{seen.strong_gap_s:.1f} s"


def _healing(course: Course) -> str:
    """Render the section that shows how quickly replicas converged without reads, and which mechanisms
    repaired them.
    """
    if not course.healing:
        return ""
    heads = ("keys", "converged after", "hints", "anti-entropy", "read repair", "proposals resolved", "purged")
    rows = [
        (name, f"{healed.keys:,}", healed.after, *(f"{count:,}" for count in counts))
        for name, healed, counts in course.healing
    ]
    return (
        "<h2>Replica convergence</h2><p>Replicas are inspected without triggering read repair. After each fault, the "
        "keys that clients no longer use are checked until the next fault starts. After the last fault, and again at "
        "the end of the run, all keys are checked while the clients are paused. The remaining columns count the "
        "repairs on all keys during that time.</p>"
    ) + _grid(heads, rows)


def _ms(ms: float | None) -> str:
    return "-" if ms is None else f"{ms:.1f}" if ms < 100 else f"{ms:,.0f}"


def _article(course: Course, window: Window) -> str:
    """Render one fault window: its events, its guarantee, and client outcomes from shortly before it until recovery."""
    begin_ns = window.begin_ns - 2 * SECOND_NS
    end_ns = window.end_ns + int(course.plan.mend_s * SECOND_NS)
    seen = client_stats.summary(course.operations, window.begin_ns, window.end_ns)
    seconds = client_stats.by_second(course.operations, begin_ns, end_ns)
    words = "".join(
        f"<p>{escape(nemesis.what)} <span class=faint>{escape(nemesis.promise)}</span></p>"
        for nemesis in window.nemeses
    )
    events = "".join(
        f"<li><time>{(at_ns - course.begin_ns) / SECOND_NS:.1f} s</time>{escape(said)}</li>"
        for at_ns, said in window.events
    )
    numbers = (
        f"{seen.ok:,} ok · {seen.failed:,} not applied · {seen.unknown:,} unknown · p50 {_ms(seen.p50_ms)} ms · p99"
        f" {_ms(seen.p99_ms)} ms · longest gap {seen.gap_s:.1f} s"
    )
    chart = charts.availability(seconds, [_band(window, begin_ns)], height=64)
    return (
        f'<article><header><h3>{escape(window.name)}</h3><span class="numbers">{numbers}</span></header>{words}'
        f"<figure>{chart}</figure><details><summary>event log</summary>"
        f'<ul class="events">{events}</ul></details></article>'
    )


def _verdicts(judgements: Sequence[Judgement]) -> str:
    rows = "".join(
        f"<tr><td>{escape(judgement.name)}</td><td>{escape(judgement.promise)}</td>"
        f'<td class="{_class(judgement.verdict)}">{escape(judgement.verdict)}</td>'
        f"<td>{escape(judgement.judged)}</td></tr>"
        for judgement in judgements
    )
    return (
        "<h2>What was checked</h2><p>A run without violations does not prove that none are possible. The test suite "
        "runs the same checkers against deliberately injected bugs and requires them to detect each one.</p>"
        '<div class="scroll"><table><thead><tr><th>checker</th><th>guarantee</th><th>verdict</th><th>checked</th></tr>'
        f"</thead><tbody>{rows}</tbody></table></div>"
    )


def _class(verdict: str) -> str:
    return {"holds": "holds", "violated": "violated", "unknown": "unknown-verdict"}.get(verdict, "faint")


def _how(course: Course) -> str:
    when = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
    command = f"scripts/chaos.py --seed {course.plan.seed} --seconds {course.plan.asked_s:g} --nodes {course.nodes}"
    if course.plan.faults:
        command += f" --faults {','.join(course.plan.faults)}"
    return (
        "<h2>How it was run</h2>"
        "<p>Each node is a separate process that uses RocksDB and calls fsync before each acknowledgement. A TCP proxy "
        "between every pair of nodes blocks, delays, throttles or resets each direction independently. Half of the "
        "clients connect to a single node, so isolated nodes also receive requests. Each key is retired after at most "
        f"a few hundred operations. The full disk is {escape(course.disk)}; fsync failures, fsync delays and clock "
        "offsets are injected inside the node process. SIGKILL preserves the page cache, so power loss is tested in "
        "the simulator instead.</p>"
        f"<pre>{escape(command)}</pre>"
        f'<p class="faint">kvnode {kvnode.__version__}, Python {platform.python_version()}, {platform.system()}'
        f" {platform.machine()}; {when}.</p>"
    )
