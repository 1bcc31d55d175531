"""Every remedy of `kvnode status` and of the troubleshooting page has a test with the marker `remedy`.

The marker quotes a part of the message. The test creates the situation, follows the advice, and ends healthy.
"""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
STATUS_MODULES = (
    "admin/diagnosis.py",
    "admin/file_differences.py",
    "admin/locations.py",
    "admin/pending_edits.py",
    "admin/store_summary.py",
    "admin/survival.py",
    "cli/status.py",
)
SUBJECTS = "it|the|strong|no|and|background|anti-entropy|cluster|reads|according"
ADVICE = re.compile(rf"`kvnode |[:;] (?!(?:{SUBJECTS})\b)[a-z]")
"""A message states a fact and then its remedy. It advises if it names a command, or a later clause lacks a subject."""


def texts(node: ast.AST, is_remedy: bool = False) -> list[str]:
    """Return the strings below `node` that give advice, or belong to a variable or function that is named a remedy."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return []  # a docstring
    if isinstance(node, ast.Constant | ast.JoinedStr):
        parts = getattr(node, "values", [node])
        text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
        return [text] if ADVICE.search(text) or (is_remedy and " " in text) else []
    if isinstance(node, ast.keyword) and node.arg == "help":
        return []
    name = ast.unparse(node.targets[0]) if isinstance(node, ast.Assign) else getattr(node, "name", None)
    is_remedy = is_remedy or "remed" in str(name).lower()
    return [text for child in ast.iter_child_nodes(node) for text in texts(child, is_remedy)]


@cache
def remedies() -> list[str]:
    page = (ROOT / "docs/how-to/troubleshoot.md").read_text()
    assert "\n|" not in page, "write an entry as a paragraph that starts with its message or symptom in bold"
    entries = re.findall(r"^\*\*(.+?)\*\*", page, re.MULTILINE | re.DOTALL)
    entries += re.findall(r"^\| \[(`\w+`)\]", (ROOT / "docs/reference/errors.md").read_text(), re.MULTILINE)
    sources = [(ROOT / "kvnode/tools" / module).read_text() for module in STATUS_MODULES]
    return entries + [text for source in sources for text in texts(ast.parse(source))]


@cache
def quotes() -> set[str]:
    sources = [text for path in ROOT.glob("tests/**/test_*.py") if "mark.remedy(" in (text := path.read_text())]
    calls = [node for text in sources for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)]
    return {
        ast.literal_eval(each) for call in calls if getattr(call.func, "attr", "") == "remedy" for each in call.args
    }


def test_every_remedy_has_a_test() -> None:
    assert len(remedies()) > 100
    assert [text for text in remedies() if not any(quote in text for quote in quotes())] == []


def test_every_marker_quotes_one_situation() -> None:
    """A message can be on the page and in a few variants in the code. A vaguer quote would cover future remedies."""
    assert [quote for quote in quotes() if not 1 <= sum(quote in text for text in remedies()) <= 3] == []


def test_only_advice_counts_as_a_remedy() -> None:
    source = 'a = f"{name} is hot: cool it"; b = "n1 is slow; it recovers"; remedy = "wait a bit"'
    assert texts(ast.parse(source)) == ["{} is hot: cool it", "wait a bit"]
