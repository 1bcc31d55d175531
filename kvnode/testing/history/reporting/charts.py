"""Charts of the outcomes and latency of calls over time, as inline SVG. A column stands for `step_s` seconds.

Colours come from CSS classes in the page's style sheet, so the charts work in both light and dark mode.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from html import escape
from itertools import count, pairwise
from textwrap import wrap
from typing import Final, NamedTuple

from kvnode.testing.history.reporting.client_stats import Second

WIDTH: Final = 1000
AVAILABILITY_HEIGHT: Final = 120
LATENCY_HEIGHT: Final = 64
LATENCY_MS: Final = (1.0, 10_000.0)
"""Lower and upper limits of the logarithmic latency axis."""
_ERROR_HEIGHT_MIN: Final = 4
"""Keeps one error visible among a thousand successes."""
_LABEL_LINES_MAX: Final = 4
_LINE_HEIGHT: Final = 13
_CHARACTER_WIDTH: Final = 6.7


class Band(NamedTuple):
    """A highlighted time span in a chart, such as a fault window."""

    begin_s: float
    end_s: float
    label: str


def availability(
    seconds: Sequence[Second], bands: Iterable[Band] = (), *, height: int = AVAILABILITY_HEIGHT, step_s: float = 1
) -> str:
    """Return a stacked bar chart of operation outcomes per second, with successes at the bottom."""
    calls_max = max((second.ok + second.failed + second.unknown for second in seconds), default=0) or 1
    step = WIDTH / max(1, len(seconds))
    parts = _bands(bands, step / step_s, height)
    for number, second in enumerate(seconds):
        parts.append(_bar(number, second, step, height, calls_max, step_s))
    parts.append(_axis(len(seconds) * step_s, step / step_s, height))
    parts.append(f'<text class="tick" x="2" y="10">{calls_max / step_s:,.0f} calls/s</text>')
    return _svg("availability: operations by outcome, second by second", height + 14, parts)


def _bar(number: int, second: Second, step: float, height: int, calls_max: int, step_s: float) -> str:
    x = number * step
    y = float(height)
    counts = (
        ("strong", second.strong),
        ("eventual", second.eventual),
        ("failed", second.failed),
        ("unknown", second.unknown),
    )
    message = f"second {number * step_s:g}: " + ", ".join(f"{calls} {name}" for name, calls in counts)
    width = max(step - 0.5, 0.5)
    rectangles = []
    for name, calls in counts:
        part_px = calls / calls_max * (height - 12)
        if calls and name in ("failed", "unknown"):
            part_px = max(part_px, _ERROR_HEIGHT_MIN)
        y -= part_px
        if calls:
            rectangles.append(
                f'<rect class="{name}" x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{part_px:.1f}"/>'
            )
    if second.is_outage:
        rectangles.append(f'<rect class="outage" x="{x:.1f}" y="{height - 4}" width="{width:.1f}" height="4"/>')
    return f"<g><title>{message}</title>{_hover(x, step, height)}{''.join(rectangles)}</g>"


def _hover(x: float, step: float, height: int) -> str:
    """Return a transparent rectangle that makes a second's tooltip appear anywhere in its column."""
    return f'<rect class="hover" x="{x:.1f}" y="0" width="{step:.1f}" height="{height}"/>'


def latency(
    seconds: Sequence[Second], bands: Iterable[Band] = (), *, height: int = LATENCY_HEIGHT, step_s: float = 1
) -> str:
    """Return a chart of the p99 latency of each second, on a logarithmic scale."""
    step = WIDTH / max(1, len(seconds))
    parts = _bands(bands, step / step_s, height, is_named=False)
    for ms in (10.0, 100.0, 1000.0):
        y = _latency_y(ms, height)
        parts.append(f'<line class="grid" x1="0" x2="{WIDTH}" y1="{y:.1f}" y2="{y:.1f}"/>')
        parts.append(f'<text class="tick" x="2" y="{y - 2:.1f}">{ms:g} ms</text>')
    for number, second in enumerate(seconds):
        if second.p99_ms is not None:
            x = number * step
            y = _latency_y(second.p99_ms, height)
            title = f"<title>second {number * step_s:g}: p99 {second.p99_ms:.1f} ms</title>"
            dot = f'<line class="p99" x1="{x:.1f}" x2="{x + step:.1f}" y1="{y:.1f}" y2="{y:.1f}"/>'
            parts.append(f"<g>{title}{_hover(x, step, height)}{dot}</g>")
    return _svg("latency: 99th percentile, second by second", height, parts)


def _latency_y(ms: float, height: int) -> float:
    low, high = (math.log10(end) for end in LATENCY_MS)
    part = (math.log10(min(max(ms, LATENCY_MS[0]), LATENCY_MS[1])) - low) / (high - low)
    return height - 2 - part * (height - 6)


def _bands(bands: Iterable[Band], step: float, height: int, *, is_named: bool = True) -> list[str]:
    parts = []
    for band in bands:
        x = band.begin_s * step
        width = (band.end_s - band.begin_s) * step
        title = f"<title>{escape(band.label)}</title>" if is_named else ""
        parts.append(
            f'<rect class="band" x="{x:.1f}" y="0" width="{max(width, 1):.1f}" height="{height}">{title}</rect>'
        )
    return parts


def band_labels(bands: Sequence[Band], duration_s: float) -> str:
    """Return a strip that goes above a chart, with as much of each band's label as fits before the next band."""
    edges = [band.begin_s / duration_s * WIDTH for band in bands] + [WIDTH]
    labels = [
        (left, _fitted(band.label, right - left)) for band, (left, right) in zip(bands, pairwise(edges), strict=True)
    ]
    height = _LINE_HEIGHT * max((len(lines) for _, lines in labels), default=0)
    parts = [
        f'<text class="label" x="{x:.1f}" y="{height - row * _LINE_HEIGHT}">{escape(line)}</text>'
        for x, lines in labels
        for row, line in enumerate(reversed(lines))
    ]
    return _svg("the names of the shaded bands", height + 4, parts)


def _fitted(label: str, width: float) -> list[str]:
    """Return the lines of a label. Where they do not fit, return its first word, or nothing."""
    columns = max(1, int(width / _CHARACTER_WIDTH) - 1)
    lines = wrap(label, columns, break_long_words=False)
    for choice in (lines, label.split()[:1]):
        if len(choice) <= _LABEL_LINES_MAX and all(len(line) <= columns for line in choice):
            return choice
    return []


def round_step_s(seconds: float, steps_max: int) -> float:
    """Return the shortest round duration that divides `seconds` into at most `steps_max` steps."""
    steps = (digit * 10.0**power for power in count(-2) for digit in (1, 2, 5))
    return next(step for step in steps if seconds / step <= steps_max)


def _axis(seconds: float, step: float, height: int) -> str:
    every = round_step_s(seconds, 20)
    # A label in the last 4% would be cut off.
    moments = (number * every for number in range(math.ceil(seconds * 0.96 / every)))
    ticks = (f'<text class="tick" x="{at * step:.1f}" y="{height + 11}">{at:g} s</text>' for at in moments)
    return f'<line class="axis" x1="0" x2="{WIDTH}" y1="{height}" y2="{height}"/>' + "".join(ticks)


def _svg(title: str, height: int, parts: Iterable[str]) -> str:
    return f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{escape(title)}">{"".join(parts)}</svg>'
