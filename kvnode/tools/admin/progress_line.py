"""One line on a terminal that shows how far a step has come, such as "deleting: 12,288 of 500,000 keys (9 s)".

The line is erased when the step ends, and before any other output. Unlike the bars of `output.progress`, it therefore
suits a step that is usually over at once, or that prints its results meanwhile. It also needs no import of `rich`.

The step only changes a count. A thread redraws the line, so the time advances even while the step is in a long call.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, TypeVar

from kvnode.util.sanitize import sanitize_line

REDRAW_S = 0.25
QUIET_S = 1.0
"""How long the line stays away after other output, which a program at the end of a pipe may print with a delay."""
LOG_S = 5.0
_COLUMNS = 80
"""The assumed width of a terminal that does not report one."""

T = TypeVar("T")


class Step:
    """The state of a piece of work. The caller may change `title` and `done` at any time."""

    def __init__(self, title: str, unit: str, total: int | None) -> None:
        self.title = title
        self.done = 0
        self._unit = unit
        self._total = total
        self._began_s = time.monotonic()

    def advance_to(self, done: int) -> None:
        """Set `done`, as a callback."""
        self.done = done

    def counting(self, items: Iterable[T]) -> Iterator[T]:
        """Yield `items`, and count each as done."""
        for item in items:
            self.done += 1
            yield item

    def describe(self) -> str:
        """Return the text of the line. It omits a total that has turned out too low."""
        done = self.done
        total = f" of {self._total:,}" if self._total and done <= self._total else ""
        count = f": {done:,}{total} {self._unit}" if done else ""
        return f"{self.title}{count} ({time.monotonic() - self._began_s:.0f} s)"


class ProgressLine:
    """Draws a step on a terminal. A server passes no terminal and gets log lines, because it must not wait for one."""

    def __init__(self, step: Step, terminal: IO[str] | None) -> None:
        self._step = step
        self._terminal = terminal
        self._drawn_width = 0
        self._lock = threading.RLock()
        self._quiet_until_s = 0.0
        self._has_ended = threading.Event()

    @contextmanager
    def shown(self) -> Iterator[None]:
        """A context manager that keeps the line up to date, and erases it at the end."""
        thread = threading.Thread(target=self._refresh, name="progress", daemon=True)
        self._draw(self._step.describe())
        thread.start()
        try:
            yield
        finally:
            self._has_ended.set()
            thread.join()
            self._draw("")

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """A context manager within which the caller may print whole lines to the terminal."""
        with self._lock:
            self._draw("")
            yield
            self._quiet_until_s = time.monotonic() + QUIET_S

    def _refresh(self) -> None:
        while not self._has_ended.wait(REDRAW_S if self._terminal else LOG_S):
            if self._terminal is None:
                logging.getLogger("kvnode").info("%s", self._step.describe())
            with self._lock:
                if time.monotonic() >= self._quiet_until_s:
                    self._draw(self._step.describe())

    def _draw(self, text: str) -> None:
        if self._terminal is None or not (text or self._drawn_width):
            return
        text = sanitize_line(text)[: _columns(self._terminal) - 1]  # a carriage return cannot undo a wrapped line
        with suppress(OSError):  # a closed terminal must not stop the work
            # The cursor returns to the start, so that a line from the log or from another process replaces this one.
            self._terminal.write(f"\r{text.ljust(self._drawn_width)}\r")
            self._terminal.flush()
        self._drawn_width = len(text)


def _columns(terminal: IO[str]) -> int:
    try:
        return os.get_terminal_size(terminal.fileno()).columns or _COLUMNS
    except OSError:
        return _COLUMNS
