"""Write the report of a sweep as an HTML page. `terminal` prints the same report as text."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from kvnode.testing.checker import timeline
from kvnode.testing.checker.timeline import escape
from kvnode.testing.history.reporting import page
from kvnode.tools.chaos.sweep.report import Report, Section

_STYLE: Final = """
pre { background: var(--panel); border: 1px solid var(--line); border-radius: 8px; padding: 10px 14px; margin: 0 0 12px;
  white-space: pre-wrap; font-size: 14px; }
.headline { margin: 16px 0 4px; } .headline code { font-size: 17px; } h2 { margin-top: 24px; }
td + td, th + th { white-space: nowrap; }
"""
_CLASSES: Final = {"passed": "holds", "stopped": "holds", "failed": "violated", "unclear": "unknown"}


def document(report: Report, sections: Sequence[Section]) -> str:
    """Return the page. The first of `sections` is its headline."""
    return timeline.document("kvnode sweep", _parts(report, sections), page.STYLE + _STYLE)


def _parts(report: Report, sections: Sequence[Section]) -> Iterator[str]:
    for section in sections:
        yield f'<p class="headline {_CLASSES.get(section.result, "unknown")}">{_with_code(section.headline)}</p>'
        if section.source:
            yield "<pre>" + "\n".join(map(escape, section.source)) + "</pre>"
        yield f"<p>{_with_code(section.reason)}{' Its last lines:' if section.output else ''}</p>"
        if section.output:
            yield "<pre>" + "\n".join(map(escape, section.output)) + "</pre>"
        if section.remedy:
            yield f"<p>{_with_code(section.remedy)}</p>"
        if section.command:
            yield f'<p class="faint">To repeat this run: <code class="command">{escape(section.command)}</code></p>'
    headings, rows = report.table()
    if sections[0].result != "passed":  # that headline has the counts
        yield f"<h2>{escape(report.summary().removesuffix('.'))}</h2>"
    yield f'<div class="wide"><table><tr>{"".join(f"<th>{each}" for each in headings)}'
    for site, *results in rows:
        cells = (f'<td class="{_CLASSES.get(each, "faint")}">{each}' for each in results)
        yield f"<tr><td>{_with_code(site)}{''.join(cells)}"
    yield "</table></div>"
    yield f'<p class="faint">{"<br>".join(map(escape, report.notes()))}</p>'
    yield '<p class="faint">This page can hold keys, values, arguments and output. Check them before you share it.</p>'


def _with_code(text: str) -> str:
    return re.sub(r"`([\w.-]+)`", r"<code>\1</code>", escape(text))
