"""The interface between `bench.py` and a benchmark, which is a module with `OPTIONS` and `run(arguments) -> Report`."""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from kvnode.config.tables import STORAGE_ENGINES

Option = dict[str, Any]
"""The keyword arguments of argparse's `add_argument`."""


class UsageError(Exception):
    """The options contradict each other, or name something that does not exist."""


class Report(NamedTuple):
    """The result of a benchmark: the document for `--json`, and otherwise a table with notes below it.

    A report without headers is always printed as JSON. If `is_met` is false, the exit status is 1.
    """

    document: Any
    headers: Sequence[str] = ()
    rows: Sequence[tuple[object, ...]] = ()
    notes: Sequence[str] = ()
    is_met: bool = True


def listed(figures: Mapping[str, object]) -> Report:
    """Return a report with one row for each figure."""

    def text(value: object) -> str:
        return f"{value:,.{0 if value >= 100 else 2}f}" if isinstance(value, float) else str(value)

    return Report(figures, ("measure", "value"), [(name, text(value)) for name, value in figures.items()])


def number(default: float | None, text: str, least: float = 1) -> Option:
    """Describe a finite number of at least `least`. It is an integer unless `least` is a float."""
    kind: Callable[[str], float] = type(least)

    def quantity(word: str) -> float:
        if not least <= (value := kind(word)) < math.inf:
            raise argparse.ArgumentTypeError(f"expected at least {least}, got {word}")
        return value

    return {"type": quantity, "default": default, "help": text + (f" (default: {default:,})" if default else "")}


def some_of(choices: Iterable[str]) -> Option:
    """Describe a selection, which by default includes every choice."""
    names = tuple(choices)
    return {"nargs": "+", "choices": names, "default": names, "metavar": "NAME", "help": ", ".join(names)}


def flag(text: str) -> Option:
    """Describe an option without a value."""
    return {"action": "store_true", "default": False, "help": text}


def path(text: str, metavar: str = "FILE") -> Option:
    """Describe a file or a directory."""
    return {"type": Path, "default": None, "metavar": metavar, "help": text}


def saved(text: str) -> Option:
    """Describe a file with earlier `--json` output, which is loaded."""

    def load(file: str) -> Any:
        try:
            return json.loads(Path(file).read_text(encoding="utf-8"))
        except (OSError, ValueError) as error:
            raise argparse.ArgumentTypeError(f"{file} is not valid --json output: {error}") from None

    return path(text) | {"type": load}


_SHARED = {
    "nodes": number(3, "number of nodes"),
    "concurrency": number(64, "requests in flight"),
    "value-bytes": number(100, "value size in bytes", least=0),
    "seconds": number(4.0, "seconds per measurement", least=0.5),
    "keys": number(10_000, "number of keys"),
    "repeat": number(3, "repetitions; medians are reported"),
    "storage-engine": {
        "choices": STORAGE_ENGINES,
        "default": "auto",
        "help": "the database (default: auto)",
    },
    "page": path("write the table into a Markdown page, between its markers"),
    "json": flag("print JSON"),
}
LOAD = "concurrency value-bytes seconds keys"


def options(shared: str = "", **own: Option) -> dict[str, Option]:
    """Return the named shared options, `--json` and a benchmark's own options, by their flags."""
    found = {name: _SHARED[name] for name in (*shared.split(), "json")} | own
    return {f"--{name.replace('_', '-')}": option for name, option in found.items()}
