"""Lists the product's coverage marks (`kvnode/core/marks.py`), and counts those that a test or a campaign reaches.

The product knows only the marks that it has reached, so the full list comes from its source.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

import kvnode
from kvnode.core.marks import mark_counts

_CANDIDATE: Final = re.compile(r"(?<![\w.])(?<!def )(marks\.)?mark\(|#\s*mark:")
"""Any call of `mark`, or a comment that looks like a mark but would count nothing."""
_VALID: Final = re.compile(r' +mark\("(?P<name>[a-z0-9]+(-[a-z0-9]+)*)"\)(  # .*)?')
"""Only a literal is a valid name, because a computed one could put a user's data into the log."""


class InvalidMark(Exception):
    """A mark is malformed, or its name is not unique."""


@dataclass(frozen=True)
class Mark:
    """A mark, and the position of its call."""

    name: str
    module: str
    line: int

    @property
    def place(self) -> str:
        """The module and the line, for messages."""
        return f"{self.module}:{self.line}"


def find_marks(sources: Mapping[str, str]) -> dict[str, Mark]:
    """Return the marks in `sources`, which maps module names to their text. Raises InvalidMark."""
    marks: dict[str, Mark] = {}
    for module, source in sources.items():
        for number, line in enumerate(source.split("\n"), 1):
            if "mark" not in line or not _CANDIDATE.search(line):
                continue
            if not (call := _VALID.fullmatch(line)):
                raise InvalidMark(f'{module}:{number}: malformed mark; write mark("hyphenated-words") on its own line')
            mark = Mark(call["name"], module, number)
            if mark.name in marks:
                raise InvalidMark(f"{mark.place}: {marks[mark.name].place} is also marked {mark.name}; rename one")
            marks[mark.name] = mark
    return marks


@cache
def product_marks() -> dict[str, Mark]:
    """Return the marks of all modules of `kvnode`, by name."""
    root, sources = Path(kvnode.__file__).parent, {}
    for path in sorted(root.rglob("*.py")):
        module = ".".join(path.relative_to(root.parent).with_suffix("").parts).removesuffix(".__init__")
        sources[module] = path.read_text("utf-8")
    return find_marks(sources)


@contextmanager
def counting() -> Iterator[Counter[str]]:
    """Yield a counter that, after the block, holds how often the block reached each mark."""
    before, reached = mark_counts(), Counter[str]()
    try:
        yield reached
    finally:
        reached.update(mark_counts() - before)


class MarkTotals:
    """How often the seeds of a campaign reached each mark."""

    def __init__(self) -> None:
        self.times: Counter[str] = Counter()
        self.seeds: Counter[str] = Counter()
        """The number of seeds that reached each mark."""

    def add(self, reached: Mapping[str, int]) -> None:
        """Add the counts of one seed."""
        self.times.update(reached)
        self.seeds.update(reached.keys())

    def rarest_first(self) -> list[Mark]:
        """Return all marks of the product, starting with those that the fewest seeds reached."""
        return sorted(product_marks().values(), key=lambda mark: (self.seeds[mark.name], self.times[mark.name]))

    def describe(self) -> str:
        """Return a summary of one line."""
        return f"marks: {len(self.seeds)} of {len(product_marks())} reached; --marks lists how often"
