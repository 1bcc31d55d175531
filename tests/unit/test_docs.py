"""The documents are a site: every link leads somewhere, and the pages can be read one after the other."""

from __future__ import annotations

import re
from itertools import pairwise
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).parents[2]
CONTENTS = ROOT / "docs" / "README.md"
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("client/*.md"), *ROOT.glob("docs/**/*.md")])


def parsed(page: Path) -> list[Token]:
    return MarkdownIt().enable("table").parse(page.read_text())


def links_of(page: Path) -> list[str]:
    """Return where a page's links and pictures lead, but for other sites."""
    found = [part.attrs.get("href") or part.attrs.get("src") for block in parsed(page) for part in block.children or ()]
    return [unquote(link) for link in found if link and not urlsplit(link).scheme]


def anchors_of(page: Path) -> set[str]:
    """Return the names that GitHub gives to its headings."""
    titles = [title.content for opening, title in pairwise(parsed(page)) if opening.type == "heading_open"]
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def dead_links_of(page: Path) -> list[str]:
    def is_dead(link: str) -> bool:
        file, _, anchor = link.partition("#")
        target = page.parent / file if file else page
        return not target.exists() or (bool(anchor) and anchor not in anchors_of(target))

    return list(filter(is_dead, links_of(page)))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_leads_to_a_file_and_a_heading_that_are_there(page: Path) -> None:
    assert dead_links_of(page) == []


def test_a_dead_link_is_found(tmp_path: Path) -> None:
    (page := tmp_path / "a.md").write_text("# Is `it` well?\n[a](#is-it-well) [b](a.md#ill) ![c](c.svg) `[d](code)`")
    assert dead_links_of(page) == ["a.md#ill", "c.svg"]


def test_the_contents_name_every_page_and_each_leads_to_the_next() -> None:
    order = [link for link in links_of(CONTENTS) if re.fullmatch(r"[\w-]+\.md", link)]
    assert sorted([*order, CONTENTS.name]) == sorted(page.name for page in CONTENTS.parent.glob("*.md"))
    for page, following in pairwise([*order, CONTENTS.name]):
        assert links_of(CONTENTS.with_name(page))[-1] == following, page
