"""Draw the results of `compare.py` as an SVG bar chart, with one bar per store and measurement.

A bar shows the median of all rounds. The thin line on it spans the minimum to the maximum.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any, Final

PANELS: Final = (("put_per_s", "puts per second"), ("get_per_s", "gets per second"), ("put_ms", "put latency, ms"))
WIDTH: Final = 860
TOP: Final = 62
ROW: Final = 42
PANEL_X: Final = 290
PANEL_WIDTH: Final = 188
BAR_WIDTH: Final = 118
COLOURS: Final = {"kvnode": "#1f7a5c", "floor": "#b9b4a8"}
OTHERS: Final = "#8b6f3a"


def draw(stores: Mapping[str, Mapping[str, Any]], footnote: str) -> str:
    """Return the bar chart as SVG.

    Each store has a `title`, its durability guarantee in `put`, and a list of figures per measurement in `rounds`.
    """
    height = TOP + ROW * len(stores) + 34
    label = "; ".join(
        f"{store['title']}: "
        + ", ".join(f"{format_median(store['rounds'][measure])} {what}" for measure, what in PANELS)
        for store in stores.values()
    )
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}"'
            ' font-family="ui-sans-serif, system-ui, sans-serif" font-size="13" role="img" aria-labelledby="t d">',
            '<title id="t">kvnode compared with other replicated stores</title>',
            f'<desc id="d">{escape(label)}</desc>',
            f'<rect width="{WIDTH}" height="{height}" rx="10" fill="#fbfaf7"/>',
            *_names(stores),
            *(line for number, panel in enumerate(PANELS) for line in _panel(stores, *panel, number)),
            f'<text x="24" y="{height - 16}" fill="#555" font-size="11.5">{escape(footnote)}</text>',
            "</svg>\n",
        )
    )


def format_median(figures: Sequence[float]) -> str:
    """Format the median of the figures."""
    middle = statistics.median(figures)
    return f"{middle:,.0f}" if middle >= 100 else f"{middle:.2f}"


def _names(stores: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    for row, store in enumerate(stores.values()):
        y = TOP + ROW * row
        yield f'<text x="24" y="{y + 13}" fill="#222" font-weight="600">{escape(store["title"])}</text>'
        yield f'<text x="24" y="{y + 28}" fill="#555" font-size="11">{escape(store["put"])}</text>'


def _panel(stores: Mapping[str, Mapping[str, Any]], measure: str, what: str, number: int) -> Iterator[str]:
    x = PANEL_X + PANEL_WIDTH * number
    scale = BAR_WIDTH / max(max(store["rounds"][measure]) for store in stores.values())
    yield f'<text x="{x}" y="38" fill="#222" font-weight="600">{what}</text>'
    for row, (name, store) in enumerate(stores.items()):
        figures = store["rounds"][measure]
        y, colour = TOP + ROW * row, COLOURS.get(name.partition("-")[0], OTHERS)
        end, low, high = (scale * figure for figure in (statistics.median(figures), min(figures), max(figures)))
        yield f'<rect x="{x}" y="{y}" width="{end:.1f}" height="22" rx="3" fill="{colour}"/>'
        yield f'<path d="M{x + low:.1f} {y + 11}H{x + high:.1f}" stroke="#222" stroke-width="1.5"/>'
        yield f'<text x="{x + max(end, high) + 6:.1f}" y="{y + 16}" fill="#222">{format_median(figures)}</text>'
