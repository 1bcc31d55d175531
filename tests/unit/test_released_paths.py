"""The pages that released alerts, messages and configuration files name still lead to the answer."""

from __future__ import annotations

import ast
import re
import subprocess
from pathlib import Path

import pytest
from support.old_releases import COMMITS, released_file

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SHIPPED = ("kvnode", "client/kvclient", "scripts/deploy", "cluster.toml")
FORWARDS = "<!-- Released versions name this path. -->"
ANSWERS = {
    "backup.md": ["--store", "--overwrite"],
    "install.md": ["pip install", "systemd", "Compose", "Kubernetes"],
    "monitoring.md": ["/readyz"],
    "operations.md": ["Replace a dead machine"],
    "protocol.md": ["**R1.", "**R44.", "**R48."],
    "security.md": ['"users"', '"open"', "kvnode certs"],
    "how-to/back-up.md": ["--store", "--overwrite"],
    "how-to/change-membership.md": ["Replace a dead machine"],
    "how-to/deploy-in-zones.md": ["systemd", "Compose"],
    "how-to/deploy-on-kubernetes.md": ["create-secrets.sh", "restart-pods.sh"],
    "how-to/install.md": ["pip install", "systemd", "Compose", "Kubernetes"],
    "how-to/limit-store-size.md": ["when_full"],
    "how-to/monitor.md": ["/readyz"],
    "how-to/recover.md": ["kvnode salvage"],
    "how-to/respond-to-alerts.md": ["KvnodeDown"],
    "how-to/secure.md": ['"users"', '"open"', "kvnode certs"],
    "how-to/upgrade.md": ["downtime"],
    "reference/configuration.md": ["[stores."],
}
"""For each page under docs/, the words that a reader who was sent there looks for."""


def named_paths(version: str) -> set[tuple[str, str]]:
    """Return the pages and anchors that a release names, except in the comments and docstrings of its code."""
    released_file(version, "README.md")  # skips the test in a checkout without history
    grep = ["git", "-C", ROOT, "grep", "-l", r"docs/.*\.md", COMMITS[version], "--", *SHIPPED]
    found = set()
    for line in subprocess.check_output(grep, text=True).splitlines():
        text = released_file(version, line.partition(":")[2])
        if line.endswith(".py"):
            nodes = list(ast.walk(ast.parse(text)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            text = " ".join(str(one.value) for one in nodes if isinstance(one, ast.Constant) and one not in docstrings)
        found.update(re.findall(r"\bdocs/([\w/-]+\.md)(?:#([\w-]+))?", text))
    return found


def read(page: Path, anchor: str = "") -> str:
    """Return a page, or its section with this anchor. If the page only forwards, return what it links to."""
    text = whole = page.read_text("utf-8")
    if anchor:
        sections = re.split(r"^##+ ", whole, flags=re.MULTILINE)
        text = "".join(each for each in sections if each.partition("\n")[0].lower().replace(" ", "-") == anchor)
    if not whole.startswith(FORWARDS):
        return text
    return "".join(read(page.parent / file, part) for file, part in re.findall(r"\]\(([^)#]+)#?([^)]*)\)", text))


@pytest.mark.parametrize("version", COMMITS)
def test_every_path_that_a_release_names_leads_to_its_answer(version: str) -> None:
    paths = named_paths(version)
    assert paths
    missing = []
    for page, anchor in sorted(paths):
        text = read(ROOT / "docs" / page, anchor)
        if not anchor:
            missing += [f"{page}: {words}" for words in ANSWERS[page] if words not in text]
        elif not text.lower().replace(" ", "-").startswith(anchor) or len(text.split()) < 10:
            missing.append(f"{page}: the section {anchor}")
    assert missing == []
