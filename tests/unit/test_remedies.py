"""Every remedy of `kvnode status`, of the troubleshooting page and of `MESSAGES` has a test with the marker `remedy`.

The marker quotes a part of the message. The test creates the situation, follows the advice, and ends healthy.
"""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/how-to/troubleshoot.md"
STATUS_MODULES = (
    "admin/diagnosis.py",
    "admin/file_differences.py",
    "admin/locations.py",
    "admin/pending_edits.py",
    "admin/store_summary.py",
    "admin/survival.py",
    "cli/status.py",
    "cli/status_query.py",
    "cli/status_report.py",
    "cli/status_table.py",
)
MESSAGES = (
    "the host of ADDRESS does not resolve",
    "a certificate or a token requires TLS",
    "a local cluster admits only the account that runs it",
    "listens on the port of your local cluster",
    "the gateway was not started",
    "this client belongs to another event loop",
    "the client is closed",
    "belongs to another client",
    "runs a release before",
    "which the nodes no longer serve",
    "belongs to another cluster with the name",
    "no cluster is running in DIRECTORY",
    "A default write needs a majority of the replicas",
    "n2 is down",
    "n2 is degraded",
    "has a different cluster file",
    "the disk of n2 is full",
    "is full and refuses writes",
    "differs from the cluster's store settings",
    "has edits that need a restart",
    "has no address of that cluster",
    "the cluster has changed since the plan was shown",
    "n2 cannot connect to this node",
    "this node is receiving data for ring N",
    "the disk of this node is full",
    "port in use: ADDRESS of node n2",
    "is not an address of this machine",
    "processes of an earlier ... are still running in DIRECTORY without a supervisor",
    'belongs to the cluster "NAME", not to',
    "the node cannot rejoin empty under its old identity",
    "has format N, but this version reads up to",
    "--restore needs a new data directory, but DIRECTORY has been in use",
    "the restore into DIRECTORY was interrupted",
    "were not restored from the same backup and cluster file",
    "the machine was restarted while DIRECTORY was in use",
    "a lock needs a key of its own",
    "connection refused by ADDRESS (is the node up?)",
    "rejects further clients",
    "most clocks were set back",
    "the cluster's date is ... ahead of the clocks",
)
"""Further messages that name their remedy, and so have no entry on the page. They are written as entries are."""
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
    page = PAGE.read_text()
    assert "\n|" not in page, "write an entry as a paragraph that starts with its message or symptom in bold"
    entries = re.findall(r"^\*\*(.+?)\*\*", page, re.MULTILINE | re.DOTALL)
    entries += re.findall(r"^\| \[(`\w+`)\]", (ROOT / "docs/reference/errors.md").read_text(), re.MULTILINE)
    entries += [f"`{message}`" for message in MESSAGES]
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


def test_every_quoted_message_exists() -> None:
    """On the page, a message is the code span that starts a bold entry or a list item.

    Capitals, numbers, `n2` and `...` stand for its variable parts.
    """
    source = "".join(path.read_text() for root in ("kvnode", "client/kvclient") for path in (ROOT / root).rglob("*.py"))
    source = re.sub(r"""["']\s*\n\s*f?["']""", "", source)  # joins the lines of a string
    messages = [*MESSAGES, *re.findall(r"^(?:\*\*|- )`([^`]+)`", PAGE.read_text(), re.MULTILINE)]
    assert len(messages) > len(MESSAGES) + 10
    parts = [part.strip() for text in messages for part in re.split(r"\.\.\.|\b(?:[A-Z]+|n?\d+)\b", text)]
    assert [part for part in parts if part not in source] == []


def test_only_advice_counts_as_a_remedy() -> None:
    source = 'a = f"{name} is hot: cool it"; b = "n1 is slow; it recovers"; remedy = "wait a bit"'
    assert texts(ast.parse(source)) == ["{} is hot: cool it", "wait a bit"]
