"""CI lists the tests that never ran, and fails unless it expects their skips."""

from __future__ import annotations

from pathlib import Path

import pytest
from support import skips


def record(path: Path, test: str, reason: str | None = None) -> None:
    outcome, details = ("skipped", ("file.py", 1, f"Skipped: {reason}")) if reason else ("passed", None)
    report = pytest.TestReport(test, ("file.py", 1, test), {}, outcome, details, "setup" if reason else "call")
    skips.Recorder(path).pytest_runtest_logreport(report)


def test_a_test_that_passes_in_any_run_does_not_count_as_skipped(tmp_path: Path) -> None:
    path = tmp_path / "outcomes"
    record(path, "a.py::test_a[x@y]@a.py", "Chromium is not installed")
    record(path, "a.py::test_a[x@y]")
    record(path, "a.py::test_a[x@y]", "patches the product, which is compiled here")
    assert skips.never_run(path) == {}


@pytest.mark.parametrize(
    ("reason", "options", "code"),
    [
        ("needs Dapr's daprd on the PATH", [], 0),
        ("needs Dapr's daprd on the PATH", ["--expect-none"], 1),
        ("Chromium is not installed", [], 1),
        ("promtool, which comes with Prometheus, is not installed", [], 1),
    ],
)
def test_every_skip_is_listed_and_an_unexpected_one_fails(
    reason: str, options: list[str], code: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    record(tmp_path / "outcomes", "a.py::test_a", reason)
    assert skips.main([str(tmp_path / "outcomes"), *options]) == code
    first, second, *_ = capsys.readouterr().out.splitlines()
    assert first.startswith(reason)
    assert ("NOT EXPECTED" in first) == bool(code)
    assert second == "    a.py::test_a"
