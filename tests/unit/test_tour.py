"""The guided tour shows the messages that nodes really send, and links to functions that exist.

`--rewrite-transcripts` writes the current message flows into its pages.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest
from support.tour_scenarios import SCENARIOS

PAGES = sorted((Path(__file__).parents[2] / "docs/development/tour").glob("*.md"))
TRANSCRIPT = re.compile(r"(?P<head><!-- transcript: (?P<name>\w+) -->\n```text\n).*?^```$", re.DOTALL | re.MULTILINE)
FUNCTION_LINK = re.compile(r"\[`([\w.]+)(?<!\.py)`\]\(([^)]+\.py)\)")

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)


def missing_functions(page: Path) -> list[str]:
    """Return the functions and methods that a page links to, but that the linked file does not define."""

    def is_defined(name: str, file: str) -> bool:
        scope = ast.parse((page.parent / file).read_text())
        for part in name.split("."):
            scope = next((node for node in scope.body if getattr(node, "name", "") == part), None)
            if scope is None:
                return False
        return True

    return [name for name, file in FUNCTION_LINK.findall(page.read_text()) if not is_defined(name, file)]


@each_page
def test_the_transcripts_show_what_the_nodes_send(page, request):
    shown = page.read_text()
    sent = TRANSCRIPT.sub(lambda block: f"{block['head']}{SCENARIOS[block['name']]().transcript()}\n```", shown)
    if request.config.option.rewrite_transcripts:
        page.write_text(sent)
    else:
        assert sent == shown, "the message flow has changed: run with --rewrite-transcripts, and review the diff"


def test_each_scenario_is_shown_once():
    shown = [block["name"] for page in PAGES for block in TRANSCRIPT.finditer(page.read_text())]
    assert sorted(shown) == sorted(SCENARIOS)


@each_page
def test_every_linked_function_exists(page):
    assert missing_functions(page) == []


def test_a_missing_function_is_found(tmp_path):
    (tmp_path / "a.py").write_text("class A:\n    def f(self): ...\n")
    (page := tmp_path / "a.md").write_text("[`A.f`](a.py) [`A.g`](a.py) [`f`](a.py) [`a.py`](a.py)")
    assert missing_functions(page) == ["A.g", "f"]
