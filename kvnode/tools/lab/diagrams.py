"""Render sequence diagrams as text or SVG, and build the self-contained HTML page of a lab report."""

from __future__ import annotations

from html import escape
from textwrap import wrap

from kvnode.tools.lab.message_flow import Arrow

LEGEND = (
    "Time runs down. Solid arrows are requests, dashed arrows are replies, and x marks a message that did not arrive."
)
_CHARACTER_PX = 8
_ROW_PX = 28
_LABEL_MIN = 8
_LABEL_MAX = 80
_STYLE = """
body { font: 17px/1.55 system-ui, sans-serif; color: #1f2328; max-width: 52rem; margin: 2rem auto; padding: 0 1rem }
svg { max-width: 100%; height: auto } table { border-collapse: collapse } h2 { margin-top: 2em }
td, th { padding: .3em 1.2em .3em 0; border-bottom: 1px solid #d0d7de; text-align: left }
pre, .seen, .failed, .guess { padding: .6em 1em; background: #f6f8fa; overflow-x: auto; white-space: pre-wrap }
.seen { background: #dafbe1 } .failed { background: #ffebe9 } .guess { background: #fff8c5 } .aside { color: #59636e }
summary { cursor: pointer; color: #0550ae; font-weight: 600 }
"""


def _columns(lanes: list[str], arrows: list[Arrow], label_max: int = _LABEL_MAX) -> dict[str, int]:
    """Return the horizontal position, in characters, of each lane (participant) of a sequence diagram.

    Each lane is as far left as the labels of the arrows allow.
    """
    columns: dict[str, int] = {}
    for lane in lanes:
        least = [at + max(min(10, label_max // 3), len(other), len(lane)) + 2 for other, at in columns.items()]
        for arrow in arrows:
            for one, other in ((arrow.source, arrow.target), (arrow.target, arrow.source)):
                if one == lane and other in columns:
                    least.append(columns[other] + min(len(arrow.label), label_max) + 7)
        columns[lane] = max(least, default=len(lane) // 2 + 2)
    return columns


def text(lanes: list[str], arrows: list[Arrow], width: int = 120) -> list[str]:
    """Render a sequence diagram as ASCII: a header line with the lane names, then one string per arrow.

    Labels are wrapped to fit `width` columns, so a string may span several lines.
    """
    layouts = [_columns(lanes, arrows, label_max) for label_max in range(_LABEL_MAX, _LABEL_MIN, -1)]
    columns = next((each for each in layouts if each[lanes[-1]] + len(lanes[-1]) < width), layouts[-1])
    head = ""
    lifelines = ""
    for lane, at in columns.items():
        head = head.ljust(at - len(lane) // 2) + lane
        lifelines = lifelines.ljust(at) + "|"
    lines = [head]
    for arrow in arrows:
        if not arrow.source:
            lines.append("  " + f" {arrow.label} ".center(len(lifelines), "="))
            continue
        left, right = sorted((columns[arrow.source], columns[arrow.target]))
        *above, label = wrap(arrow.label, right - left - 6)
        shaft = f" {label} ".center(right - left - 2, "." if arrow.is_reply else "-")
        tips = "<>" if arrow.has_arrived else "xx"
        drawn = shaft + tips[1] if columns[arrow.source] == left else tips[0] + shaft
        rows = (lifelines[: left + 1] + row.center(len(drawn)) + lifelines[right:] for row in (*above, drawn))
        lines.append("\n".join(rows))
    return lines


def svg(lanes: list[str], arrows: list[Arrow], title: str) -> str:
    """Render a sequence diagram as an SVG element, which is also valid as a standalone file."""
    columns = {lane: at * _CHARACTER_PX for lane, at in _columns(lanes, arrows).items()}
    span = min(columns.values()) + max(columns.values())
    width = max([span, *(len(arrow.label) * _CHARACTER_PX for arrow in arrows)]) + 48
    xs = {lane: x + (width - span) // 2 for lane, x in columns.items()}
    height = (len(arrows) + 2) * _ROW_PX + 8
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        f' role="img" font-family="monospace" font-size="13" text-anchor="middle"><title>{escape(title)}</title>',
        f'<rect width="{width}" height="{height}" rx="6" fill="#fff" stroke="#d0d7de"/>',
    ]
    for lane, x in xs.items():
        parts.append(f'<path d="M{x} 32V{height - 8}" stroke="#d0d7de" stroke-width="2"/>')
        parts.append(f'<text x="{x}" y="24" font-size="15" font-weight="bold">{escape(lane)}</text>')
    for row, arrow in enumerate(arrows):
        y = (row + 2) * _ROW_PX + 6
        label = escape(arrow.label)
        if not arrow.source:
            parts.append(f'<rect x="8" y="{y - 18}" width="{width - 16}" height="22" rx="4" fill="#fff1b8"/>')
            parts.append(f'<text x="{width // 2}" y="{y - 3}">{label}</text>')
            continue
        start = xs[arrow.source]
        end = xs[arrow.target]
        back = 8 if end < start else -8
        colour = "#1a7f37" if arrow.is_reply else "#0550ae"
        tip = f"m{back} -4l{-back} 4l{back} 4"
        weight = ""
        if arrow.is_error:  # bold as well as red, for readers who cannot distinguish red from green
            colour = "#cf222e"
            weight = ' font-weight="bold"'
        if not arrow.has_arrived:
            colour = "#cf222e"
            tip = "m-5 -5l10 10m0 -10l-10 10"
            end = end + 2 * back
        parts.append(
            f'<g stroke="{colour}" stroke-width="1.5" fill="none"><path d="M{end} {y}{tip}"/>'
            f'<path d="M{start} {y}H{end}" stroke-dasharray="{4 if arrow.is_reply else 0}"/></g>'
            f'<text x="{(start + end) // 2}" y="{y - 6}" fill="{colour}" stroke="#fff" stroke-width="4"'
            f' paint-order="stroke"{weight}>{label}</text>'
        )
    return "\n".join([*parts, "</svg>"])


def page(title: str, parts: list[str]) -> str:
    """Return a complete HTML page that contains the given HTML fragments."""
    head = '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
    return "\n".join([head, f"<title>{escape(title)}</title><style>{_STYLE}</style>", *parts, "</html>\n"])
