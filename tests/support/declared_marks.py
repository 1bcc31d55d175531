"""Finds the coverage marks that tests declare with the marker `reaches`, without importing those tests."""

from __future__ import annotations

import ast
import re
from pathlib import Path

MARKER = "pytest.mark.reaches"


def declared_in(source: str) -> dict[str, str]:
    """Return the function that declares each mark. Only tests and the scenarios of a `Case` count, because they run."""
    declared = {}
    for function in ast.parse(source).body if MARKER in source else ():
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        if function.name.startswith("test_") or re.search(rf"\bCase\([^()]*\b{function.name},", source):
            for node in (node for decorator in function.decorator_list for node in ast.walk(decorator)):
                if isinstance(node, ast.Call) and ast.unparse(node.func) == MARKER:
                    declared |= {ast.literal_eval(name): function.name for name in node.args}
    return declared


def declared_marks() -> dict[str, str]:
    """Return the name of a test for each mark that any test declares."""
    sources = [path.read_text("utf-8") for path in sorted(Path(__file__).parents[1].rglob("test_*.py"))]
    return {name: test for source in sources for name, test in declared_in(source).items()}
