"""Output of an experiment. Text, tables and diagrams go to the terminal immediately and into the HTML report."""

from __future__ import annotations

import re
import shutil
import textwrap
from collections.abc import Iterable, Sequence
from html import escape
from typing import Any, Protocol

from kvnode.local.statefile import LocalError
from kvnode.tools.lab import diagrams
from kvnode.tools.lab.message_flow import Arrow


class ClaimError(LocalError):
    """The observed result contradicts a claim of the experiment."""


class Reader(Protocol):
    """The user interface that displays an experiment and reads the user's guesses."""

    def show(self, text: str, style: str = "") -> None:
        """Display text in a style: "heading", "seen", "failed", "guess", "aside", "code", or "" for plain text."""

    def table(self, headers: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        """Display a table."""

    async def choose(self, count: int) -> int | None:
        """Prompt the user to choose one of `count` options. Return its zero-based index, or None if the user skips."""


def _width() -> int:
    return shutil.get_terminal_size((120, 0)).columns


class Narrator:
    """Writes an experiment's output to a `Reader`, and collects the fragments of its HTML report in `html`."""

    def __init__(self, reader: Reader) -> None:
        self.html: list[str] = []
        self._reader = reader
        self._solution = ""
        self._legend = diagrams.LEGEND
        self._answer_start = 0
        """The index in `html` of the first fragment after the latest quiz question.

        The report collapses the fragments from there to the answer, because they give the answer away.
        """

    def _emit(self, text: str, style: str = "", tag: str = "p") -> None:
        width = min(100, _width())
        lines = (textwrap.fill(line, width, break_on_hyphens=False) for line in text.splitlines())
        self._reader.show("\n".join([*lines, ""]), style)
        marked = re.sub(r"`(.+?)`", r"<code>\1</code>", escape(text))
        self.html.append(f'<{tag} class="{style}">{marked}</{tag}>')

    def heading(self, text: str) -> None:
        """Start a new section. The first heading becomes the title of the report."""
        self._emit(text, "heading", "h2" if self.html else "h1")

    def narrate(self, text: str) -> None:
        """Print paragraphs separated by blank lines. Other line breaks and indentation are ignored."""
        for paragraph in re.split(r"\n\s*\n", text.strip()):
            self._emit(" ".join(paragraph.split()))

    async def guess(self, question: str, *options: str, answer: str) -> None:
        """Ask the user to predict a result by choosing one of `options`, and wait for the choice, perhaps for minutes.

        `answer` must be one of the options. It is revealed after the next call of `claim`, which reports an
        observation. In the HTML report, everything from the question to the answer is collapsed until the reader opens
        it, because diagrams and results give it away.
        """
        right = options.index(answer)
        listed = "".join(f"\n  {number}. {option}" for number, option in enumerate(options, 1))
        self._emit(f"Guess: {question}{listed}", "guess")
        choice = await self._reader.choose(len(options))
        verdict = "" if choice is None else "You were right. " if choice == right else f"You guessed {choice + 1}. "
        self._solution = f"{verdict}The answer is {right + 1}: {answer}"
        self._answer_start = len(self.html)

    def claim(self, holds: object, text: str) -> None:
        """Assert one of the experiment's claims, and print its description `text`. Raises ClaimError unless `holds`."""
        if not holds:
            self._emit(f"NOT observed: {text}", "failed")
            raise ClaimError(f"the experiment's claim does not hold: {text}")
        self._emit(f"Observed: {text}", "seen")
        if self._solution:
            self._emit(self._solution, "guess")
            self._solution = ""
            self.html.insert(self._answer_start, "<details><summary>Show what happens</summary>")
            self.html.append("</details>")

    def table(self, headers: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
        """Print a table and add it to the report."""
        rows = list(rows)
        self._reader.table(headers, rows)
        lines = [("th", headers), *(("td", row) for row in rows)]
        cells = ("".join(f"<{tag}>{escape(str(cell))}</{tag}>" for cell in line) for tag, line in lines)
        self.html.append(f"<table><tr>{'</tr><tr>'.join(cells)}</tr></table>")

    def example(self, *lines: str) -> None:
        """Print the closing section, with example code that the user can copy."""
        self.heading("Example code")
        code = "\n".join(lines)
        self.html.append(f"<pre>{escape(code)}</pre>")
        if max(map(len, lines)) + 4 > _width():
            code = re.sub(r"(.+)  (# .+)", r"\2\n\1", code)
        self._reader.show(textwrap.indent(code, "    "), "code")

    def draw(self, title: str, lanes: list[str], arrows: list[Arrow]) -> None:
        """Print a sequence diagram and add it to the report. The first diagram includes the legend."""
        self._emit(f"{title}. {self._legend}".strip(), "aside")
        self._legend = ""
        styles = (
            "guess" if not arrow.source else "failed" if arrow.is_error or not arrow.has_arrived else ""
            for arrow in arrows
        )
        for line, style in zip(diagrams.text(lanes, arrows, _width()), ["heading", *styles], strict=True):
            self._reader.show(line, style)
        self._reader.show("")
        self.html.append(diagrams.svg(lanes, arrows, title))
