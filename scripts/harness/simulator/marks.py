"""Coverage marks, as in TigerBeetle and FoundationDB: count how often the rare branches of the product run.

A mark is a comment on a line of its own, which names the statement that follows it:

    if ballot <= self.floor:
        # mark: commit-below-floor
        return Verdict.FLOOR

The product has only the comment, so a mark costs nothing there. `install` compiles each marked module again, with a
counter before every marked statement, and gives the existing functions the new code. The order of imports therefore
does not matter, and line numbers stay the same. The functions of a compiled build cannot be changed, and count nothing.
"""

from __future__ import annotations

import inspect
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

import kvnode
from kvnode.core import marks as product

_COMMENT: Final = re.compile(r"# mark:(.*)")
_NAME: Final = re.compile(r" [a-z0-9]+(-[a-z0-9]+)*")
_COUNTS_NAME: Final = "_mark_counts"
"""The global name under which a marked module finds `_counts`."""
_counts: Final[Counter[str]] = Counter()


class InvalidMark(Exception):
    """A mark is malformed, or is in a place where it cannot be counted."""


@dataclass(frozen=True)
class Mark:
    """A mark, and the position of its comment."""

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
        for number, line in enumerate(source.split("\n") if "# mark:" in source else (), 1):
            if not (comment := _COMMENT.search(line)):
                continue
            mark = Mark(comment[1].strip(), module, number)
            if line[: comment.start()].strip() or not _NAME.fullmatch(comment[1]):
                raise InvalidMark(f"{mark.place}: malformed mark; write `# mark: words-with-hyphens` on its own line")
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
        sources[module] = re.sub(r'(?m)^( +)mark\("(.*)"\)$', r"\1# mark: \2", path.read_text("utf-8"))
    return find_marks(sources)


@cache
def install() -> None:
    """Make the product count its marks from now on. The first call must come before anything patches the product."""
    marks = [] if kvnode.is_compiled() else product_marks().values()
    for module in sorted({mark.module for mark in marks}):
        instrument(import_module(module), [mark for mark in marks if mark.module == module])


@contextmanager
def counting() -> Iterator[Counter[str]]:
    """Yield a counter that, after the block, holds how often the block reached each mark."""
    install()
    before, reached = _counts + product.mark_counts(), Counter[str]()
    try:
        yield reached
    finally:
        reached.update(_counts + product.mark_counts() - before)


def instrument(module: ModuleType, marks: list[Mark]) -> None:
    """Make the functions of `module` count `marks`. Raises InvalidMark."""
    path = Path(inspect.getfile(module))
    source = path.read_text("utf-8")
    lines = source.split("\n")
    marks = [mark for mark in marks if _COMMENT.search(lines[mark.line - 1])]  # a call counts by itself
    # A counter takes the place of its comment, so the parser rejects a mark that is not between statements.
    for mark in marks:
        lines[mark.line - 1] = _COMMENT.sub(f"{_COUNTS_NAME}[{mark.name!r}] += 1", lines[mark.line - 1])
    try:
        code = compile("\n".join(lines), str(path), "exec", dont_inherit=True)
    except SyntaxError as error:
        raise InvalidMark(f"{module.__name__}:{error.lineno}: a mark must come just before a statement") from error
    vars(module)[_COUNTS_NAME] = _counts
    missing = {mark.name: mark for mark in marks}
    for function_code in _functions(code):
        names = missing.keys() & set(_strings(function_code))
        if names and (function := _find_function(module, function_code)):
            function.__code__ = function_code
            missing = {name: mark for name, mark in missing.items() if name not in names}
    for mark in missing.values():
        raise InvalidMark(f"{mark.place}: {mark.name} must be in reachable code of an unpatched function or method")


def _functions(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of the functions and methods that a module or class defines, without nested functions."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from [constant] if constant.co_flags & inspect.CO_NEWLOCALS else _functions(constant)


def _strings(code: CodeType) -> Iterator[str]:
    """Yield the string constants of a function that counts marks, and those of its nested functions."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _strings(constant)
        elif isinstance(constant, str) and _COUNTS_NAME in code.co_names:
            yield constant


def _find_function(module: ModuleType, code: CodeType) -> FunctionType | None:
    """Return the function of `module` that has the same definition as `code`, or None."""
    found: Any = module
    for name in code.co_qualname.split("."):
        found = inspect.getattr_static(found, name, None)
    found = inspect.unwrap(getattr(found, "fget", found))
    is_same = isinstance(found, FunctionType) and found.__code__.co_firstlineno == code.co_firstlineno
    return found if is_same else None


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
