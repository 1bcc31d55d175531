"""Format and print command output: coloured tables on a terminal, aligned text in a pipe, or JSON.

Results go to stdout, and progress and errors go to stderr, so a pipe carries only results. `rich` is imported only when
writing to a terminal.
"""

from __future__ import annotations

import codecs
import io
import json
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from itertools import repeat
from typing import IO, Any

import click

from kvnode.tools.admin.progress_line import ProgressLine, Step
from kvnode.util import logs
from kvnode.util.sanitize import sanitize, sanitize_line

Row = Sequence[object]
Rows = Sequence[Row]
STYLES = {
    "passed": "green",
    "unclear": "yellow",
    "failed": "bold red",
    "serving": "green",
    "yes": "green",
    "current": "green",
    "stale": "bold yellow",
    "starting": "yellow",
    "joining": "yellow",
    "waiting": "yellow",
    "leaving": "yellow",
    "dead": "bold red",
    "draining": "yellow",
    "stopping": "yellow",
    "paused": "yellow",
    "down": "bold red",
    "unreachable": "bold red",
    "other cluster": "bold red",
    "no": "bold red",
}
_NUMERIC = re.compile(r"-|(>=|[+-])?[0-9][0-9.,]*(%| [A-Za-z]{1,3})?")
_NOT_ASCII = re.compile(r"[^\x00-\x7f]+")
_WORD = re.compile(r" *(?:`[^`]*`|[^ ])+")
"""Matches a word and the spaces before it. A command in backticks is one word, so that it can be copied."""
_UNITS = ((1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
_advisers: list[Callable[[str], str]] = []
"""The functions given to `advising`, of which the last applies."""
_progress_lines: list[ProgressLine] = []
"""The line that `step` is showing, if any."""


def configure_streams() -> None:
    """Make stdout and stderr escape the characters that their encoding lacks, for all code that writes text to them."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def is_terminal(stream: IO[str] | None) -> bool:
    """Return whether `stream` is a terminal.

    A standard stream is None if it was closed before the process started.
    """
    return stream is not None and stream.isatty()


def _may_reach_terminal(stream: IO[str] | None) -> bool:
    """Return whether `stream` is a terminal, or a pipe to a program such as `jq`, which may print there."""
    try:
        return is_terminal(stream) or (stream is not None and stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode))
    except OSError:
        return False


class SafeText(str):
    """Text that is already sanitized and may contain our own colour codes, so `echo` does not escape it."""

    __slots__ = ()


class JsonText(str):
    """A JSON document. `echo` prints it as UTF-8 or as ASCII, because parsers expect no other encoding (RFC 8259)."""

    __slots__ = ()


def echo(text: str = "", *, err: bool = False) -> None:
    """Print a line to stdout, or to stderr with `err`. All text for a terminal must go through this function.

    On a terminal and on stderr, control characters are escaped so that untrusted text cannot inject escape sequences.
    Piped stdout is left unchanged. Characters that the stream cannot encode are escaped too (`configure_streams`).
    """
    stream = sys.stderr if err else sys.stdout
    is_json = isinstance(text, JsonText)
    if not isinstance(text, SafeText) and (err or is_terminal(stream)):
        text = sanitize(text)
    if is_json:
        text = encodable_json(text, stream)
    elif _encoding(stream) == "ascii" and is_terminal(stream):
        # click writes UTF-8 to an ASCII stream. That loses nothing in a pipe, but a terminal cannot display it.
        text = text.encode("ascii", "backslashreplace").decode()
    if not err and (queue := logs.writer()):  # a supervisor prints on its event loop
        queue.print(text)
        return
    # During a progress bar, rich's proxy prints above the bar. click would bypass it, and append the text to the bar.
    proxy = stream if err and hasattr(stream, "rich_proxied_file") else None
    with _progress_lines[0].hidden() if _progress_lines and _may_reach_terminal(stream) else nullcontext():
        click.echo(text, proxy, err=err, color=True)


def encodable_json(text: str, stream: IO[str] | None) -> str:
    r"""Return JSON `text` unchanged for a UTF-8 stream, and in ASCII for any other.

    The stream's own escapes, such as \xe9 and \U0001fad6, would be invalid in JSON.
    """
    return text if _encoding(stream) == "utf-8" else _NOT_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text)


def _encoding(stream: IO[str] | None) -> str:
    return codecs.lookup(getattr(stream, "encoding", None) or "utf-8").name


def try_echo(text: str) -> None:
    """Print a line to stdout, unless its terminal or pipe is closed, which must not stop a cluster."""
    try:
        echo(text)
    except OSError:
        pass


def wrapped(text: str, stream: IO[str]) -> str:
    """Break a line of prose between words if `stream` is a terminal that is too narrow, and indent the continuation."""
    try:
        width = os.get_terminal_size(stream.fileno()).columns if is_terminal(stream) else 0
    except OSError:
        width = 0
    if not 0 < width < len(text):
        return text
    lines = [""]
    for word in _WORD.findall(text):
        if lines[-1] and len(lines[-1] + word) > width:
            lines.append(f"  {word.lstrip()}")
        else:
            lines[-1] += word
    return "\n".join(lines)


@contextmanager
def advising(complete: Callable[[str], str] = str) -> Iterator[None]:
    """Make `complete` the function behind `advised`, until the outermost of these blocks ends.

    An outer block thus keeps the function of a command while it prints that command's error.
    """
    is_outermost = not _advisers
    _advisers.append(complete)
    try:
        yield
    finally:
        if is_outermost:
            _advisers.clear()


def advised(message: str) -> str:
    """Return `message` with the cluster selected in each command that it suggests, as `line` and `notice` print it."""
    return _advisers[-1](message) if _advisers else message


def line(text: str) -> None:
    """Print `text` to stdout as one sanitized line, also in a pipe. Use this for text that contains names."""
    echo(wrapped(sanitize_line(advised(text)), sys.stdout))


def notice(message: str) -> None:
    """Print a warning or other notice to stderr as one line, prefixed with "kvnode: "."""
    echo(wrapped(f"kvnode: {sanitize_line(advised(message))}", sys.stderr), err=True)


def confirm(question: str, *, abort: bool = False) -> bool:
    """Ask a question on stderr, with its control characters escaped. With `abort`, "no" ends the command."""
    return click.confirm(sanitize_line(question), err=True, abort=abort)


def paragraphs(parts: Iterable[str]) -> SafeText:
    """Join `parts` with line breaks into one text that is safe to print.

    Each part is sanitized to a single line, so that an untrusted name in it cannot forge another line. A part that is
    already `SafeText`, such as a table, stays unchanged.
    """
    return SafeText(
        "\n".join(part if isinstance(part, SafeText) else wrapped(sanitize_line(part), sys.stdout) for part in parts)
    )


_to_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def as_json(stats: Any) -> str:
    """Serialize a value as compact, single-line JSON."""
    return JsonText(_to_json(stats))


def table(headers: Sequence[str], rows: Rows, *, may_transpose: bool = False) -> SafeText:
    """Format a table for stdout: with borders and colour on a terminal, or as aligned columns in a pipe.

    With `may_transpose`, rows become columns if the terminal is too narrow.
    """
    if not is_terminal(sys.stdout):
        return SafeText(plain_table(headers, rows))
    return SafeText(_rich_table(headers, rows, may_transpose))


def plain_table(headers: Sequence[str], rows: Rows) -> str:
    """Format a table as aligned columns, two spaces apart. Numeric columns are right-aligned."""
    padded = []
    for header, *values in zip(headers, *rows, strict=True):
        cells = [*map(sanitize_line, map(str, (header, *values)))]
        pad = str.rjust if _is_numeric(cells[1:]) else str.ljust
        padded.append(map(pad, cells, repeat(max(map(len, cells)))))
    return "\n".join(map(str.rstrip, map("  ".join, zip(*padded, strict=True))))


def _is_numeric(column: Sequence[str]) -> bool:
    return bool(column) and all(map(_NUMERIC.fullmatch, column))


def _rich_table(headers: Sequence[str], rows: Rows, may_transpose: bool) -> str:
    from rich.console import Console

    console = Console(file=sys.stdout)
    made = rich_table(headers, rows)
    unlimited = console.options.update(width=1000)
    if console.measure(made, options=unlimited).maximum > console.width:
        made.show_edge = made.pad_edge = False  # four more columns, before a cell has to fold
    if may_transpose and rows and console.measure(made, options=unlimited).minimum > console.width:
        transposed = list(zip(headers, *rows, strict=True))
        made = rich_table([str(cell) for cell in transposed[0]], transposed[1:])
    with console.capture() as capture:
        console.print(made)
    return capture.get().rstrip("\n")


def rich_table(headers: Sequence[str], rows: Rows) -> Any:
    """Build a `rich` table with coloured node states."""
    from rich.box import ROUNDED
    from rich.table import Table
    from rich.text import Text

    cells = [[sanitize_line(str(cell)) for cell in row] for row in rows]
    made = Table(box=ROUNDED, header_style="bold")
    for i, header in enumerate(headers):
        is_numeric = _is_numeric([row[i] for row in cells])
        made.add_column(Text(sanitize_line(header)), justify="right" if is_numeric else "left", overflow="fold")
    for row in cells:
        made.add_row(*(Text(cell, style=STYLES.get(cell, "")) for cell in row))
    return made


def counted(count: int, noun: str) -> str:
    """Format a count with a singular or plural noun: "1 line", "2 lines"."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def size(count: float) -> str:
    """Format a byte count with a binary unit, such as "1.5 MiB"."""
    for unit, name in _UNITS:
        if count >= unit:
            return f"{count / unit:.1f} {name}"
    return f"{count:.0f} B"


def duration(seconds: float) -> str:
    """Format a duration in a suitable unit: "3 s", "4 min", "5.1 h"."""
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"


def describe_read(stats: Mapping[str, Any]) -> str:
    """Describe how a read was served and by which replicas, given `Item.explain`."""
    path = {"eventual": "an eventual read", "digests": "a strong read in one round trip"}.get(stats["path"])
    text = f"{path or 'a strong read, ' + str(stats['path'])}, served by {', '.join(stats.get('answered', ()))}"
    repaired = stats.get("repaired")
    return f"{text}; read repair updated {', '.join(repaired)}" if repaired else text


@contextmanager
def step(title: str, unit: str = "keys", total: int | None = None) -> Iterator[Step]:
    """A context manager that shows the progress of a step on stderr, if that is a terminal, and then erases it.

    The block counts its work in the `Step` that it gets. It may print, but must not start a bar or ask a question.
    A step within another one is not shown.
    """
    work = Step(title, unit, total)
    if not is_terminal(sys.stderr) or _progress_lines:
        yield work
        return
    _progress_lines.append(ProgressLine(work, None if logs.writer() else sys.stderr))
    try:
        with _progress_lines[0].shown():
            yield work
    finally:
        _progress_lines.clear()


Advance = Callable[[int, str], None]
"""Callback that updates a progress bar with the completed count and a short status text."""


@contextmanager
def progress(title: str, total: int | None, done: int = 0, *, estimates: bool = True) -> Iterator[Advance]:
    """A context manager that shows a progress bar on stderr, if stderr is a terminal.

    It yields a callback that takes the completed count and a status text. If `total` is None, the bar shows the text
    directly after the count. For example, 768 and "of 768 ranges" appear as "768 of 768 ranges".

    The bar `estimates` the remaining time from the last 30 seconds, which is too short if the steps are slow.
    """
    if not is_terminal(sys.stderr):
        yield lambda done, words: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    known = (MofNCompleteColumn(), TimeRemainingColumn()) if estimates else (MofNCompleteColumn(),)
    counts = known if total is not None else (TextColumn("{task.completed:,}"),)
    words = TextColumn("{task.fields[words]}", markup=False)
    columns = (TextColumn("{task.description}", markup=False), BarColumn(20), *counts, words)
    with Progress(*columns, console=Console(stderr=True)) as bar:
        task = bar.add_task(sanitize_line(title), total=total, completed=done, words="")
        yield lambda done, words: bar.update(task, completed=done, words=sanitize_line(words))
