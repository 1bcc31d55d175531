"""Draw the results of `bench.py steady-state` as SVG, with one panel for each measure and one line for each release."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any, Final

from scripts.benchmarks.chart import COLOURS, OTHERS, WIDTH

PANELS: Final = {
    "writes_per_s": "new keys per second",
    "tombstones": "tombstones and expiring keys",
    "disk_mib": "disk, MiB",
    "memory_mib": "memory, MiB",
    "p99_ms": "p99 of other calls, ms",
}
TOP: Final = 60
HEIGHT: Final = 76
STEP: Final = 96
LEFT: Final = 290
SPAN: Final = WIDTH - LEFT - 40
_LINES: Final = (COLOURS["kvnode"], OTHERS)

Runs = Sequence[Mapping[str, Any]]


def draw(runs: Runs) -> str:
    """Return the chart of one or two runs."""
    bottom, end_s = TOP + STEP * len(PANELS), max(run["samples"][-1]["time_s"] for run in runs)
    label = "; ".join(f"{title}, {_mean(run, name)}" for name, title in PANELS.items() for run in runs)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 20}"'
        ' font-family="ui-sans-serif, system-ui, sans-serif" font-size="13" role="img" aria-labelledby="t d">',
        '<title id="t">A cluster under ever-new expiring keys</title>',
        f'<desc id="d">{label}</desc>',
        f'<rect width="{WIDTH}" height="{bottom + 20}" rx="10" fill="#fbfaf7"/>',
        '<text x="24" y="34" fill="#222" font-weight="600" font-size="15">'
        "Ever-new expiring keys at full speed, with the means of the last third (shaded)</text>",
    ]
    for row, name in enumerate(PANELS):
        lines += _panel(runs, name, TOP + STEP * row, end_s)
    for third in range(4):
        x, minutes = LEFT + SPAN * third // 3, end_s * third / 180
        lines.append(f'<text x="{x}" y="{bottom}" fill="#555" text-anchor="middle">{minutes:.0f} min</text>')
    return "\n".join((*lines, "</svg>\n"))


def _mean(run: Mapping[str, Any], name: str) -> str:
    return escape(f"{run['version']}: {run['last_third'][name]['mean']:,.0f}")


def _panel(runs: Runs, name: str, top: int, end_s: float) -> Iterator[str]:
    base, most = top + HEIGHT, max(sample[name] for run in runs for sample in run["samples"]) or 1
    yield f'<text x="24" y="{top + 26}" fill="#222" font-weight="600">{PANELS[name]}</text>'
    yield f'<rect x="{LEFT + 2 * SPAN // 3}" y="{top}" width="{SPAN // 3}" height="{HEIGHT}" fill="#efece4"/>'
    yield f'<path d="M{LEFT} {top}V{base}h{SPAN}" fill="none" stroke="#b9b4a8"/>'
    for y, figure in ((top + 8, most), (base, 0)):
        yield f'<text x="{LEFT - 6}" y="{y}" fill="#555" font-size="11" text-anchor="end">{figure:,.0f}</text>'
    for at, (run, colour) in enumerate(zip(runs, _LINES, strict=False)):
        points = " ".join(
            f"{LEFT + SPAN * sample['time_s'] / end_s:.1f},{base - HEIGHT * sample[name] / most:.1f}"
            for sample in run["samples"]
        )
        yield f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>'
        yield f'<text x="24" y="{top + 44 + 16 * at}" fill="{colour}">{_mean(run, name)}</text>'
