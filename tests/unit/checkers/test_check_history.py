"""Tests of `scripts/check_history.py`: its output, HTML page and exit codes."""

from __future__ import annotations

import io
import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from unit.checkers.histories import at, dump, eventual_write, good_history, hard_history, history, read, wrote

from kvnode.testing.checker.operation import Operation
from scripts import check_history

BAD = [
    wrote("<a>", 0, 1_000_000),
    wrote("b", 2_000_000, 3_000_000),
    read("<a>", 4_000_000, 5_000_000),
    eventual_write("c", 4_500_000, None),
]


def check(folder: Path, operations: list[Operation], *options: str) -> Result:
    text = io.StringIO()
    dump(operations, text)
    (folder / "history.jsonl").write_text(text.getvalue())
    return CliRunner().invoke(check_history.main, [str(folder / "history.jsonl"), *options])


def test_valid_history_exits_with_0(tmp_path: Path) -> None:
    result = check(tmp_path, good_history(1))
    assert result.exit_code == 0
    assert "violated" not in result.output


def test_violation_exits_with_1_and_prints_the_evidence(tmp_path: Path) -> None:
    result = check(tmp_path, history(*BAD))
    assert result.exit_code == 1
    assert "read -> <a>" in result.output
    assert "violated on 1 key" in result.output


@pytest.mark.parametrize(
    ("text", "shown"),
    [("f[/x]", "f[/x]"), ("u:100:\\", "u:100:\\"), ("\x1b[m\u202e", "\\u001b[m\\u202e"), ("\ud800", "\\ud800")],
)
def test_keys_values_and_node_names_stay_text(tmp_path: Path, text: str, shown: str) -> None:
    stale = [wrote(f"v{text}", 0, 1), wrote("new", 2, 3), read(f"v{text}", 4, 5)]
    operations = [replace(operation, key=f"k{text}", node=f"n{text}") for operation in history(*stale)]
    result = check(tmp_path, operations, "--html", str(tmp_path / "page.html"))
    for output in (result.output, (tmp_path / "page.html").read_text()):
        assert all(kind + shown in output for kind in "knv")
        assert text == shown or text not in output


def test_unreadable_history_exits_with_2_and_names_the_line(tmp_path: Path) -> None:
    (tmp_path / "bad.jsonl").write_text('{"i":0}\n')
    for name, expected in (
        ("bad.jsonl", 'line 1 has "process" None'),
        ("missing.jsonl", "cannot read"),
        (".", "cannot read"),
    ):
        result = CliRunner().invoke(check_history.main, [str(tmp_path / name)])
        assert result.exit_code == 2
        assert expected in " ".join(result.output.split())


def test_key_that_exhausts_the_search_budget_exits_with_3(tmp_path: Path) -> None:
    result = check(tmp_path, hard_history(), "--steps", "100")
    assert result.exit_code == 3
    assert "unknown: too many unknown outcomes" in result.output


@pytest.mark.parametrize(("options", "code"), [("", 1), ("--replicas 5", 0), ("--q1 1 --q2 3", 0), ("--q2 4", 2)])
def test_quorum_sizes_decide_what_a_read_must_include(tmp_path: Path, options: str, code: int) -> None:
    operations = history(at(1, "eventual write", 1, copies=2), at(2, "strong read"))
    assert check(tmp_path, operations, *options.split()).exit_code == code


def test_json_flag_prints_the_report_as_json(tmp_path: Path) -> None:
    report = json.loads(check(tmp_path, history(*BAD), "--json").output)
    assert report["ok"] is False
    assert report["operations"] == 4


def test_key_flag_restricts_the_check(tmp_path: Path) -> None:
    other = replace(wrote("c", 0, 1), key="other")
    assert check(tmp_path, history(*BAD, other), "--key", "other").exit_code == 0
    assert check(tmp_path, history(*BAD, other), "--key", "k", "--key", "other").exit_code == 1


def test_empty_selection_is_an_error(tmp_path: Path) -> None:
    """A misspelt key or an empty file must not pass as a valid history."""
    assert check(tmp_path, history(*BAD), "--key", "other").exit_code == 2
    assert check(tmp_path, []).exit_code == 2


@pytest.fixture
def page(tmp_path: Path) -> str:
    check(tmp_path, history(*BAD), "--html", str(tmp_path / "page.html"))
    return (tmp_path / "page.html").read_text()


def test_html_page_is_self_contained(page: str) -> None:
    addresses = set(re.findall(r"(?:https?:)?//[\w.]+", page))
    assert addresses <= {"http://www.w3.org"}
    assert "<link" not in page
    assert "src=" not in page


def test_html_page_draws_the_operations_and_escapes_their_values(page: str) -> None:
    assert "read \u2192 &lt;a&gt;" in page
    assert "<a>" not in page
    assert page.count("<svg") == page.count("</svg>") >= 2
    assert "operation 2: read -&gt; &lt;a&gt;" in page


def test_operation_without_a_response_is_drawn_open_ended(page: str) -> None:
    assert re.search(
        r'class="operation write eventual open aside"[^>]*data-tip="operation 3: eventual write\(c\)', page
    )
