"""What `scripts/simulate.py` prints."""

from __future__ import annotations

import io
import sys
from unittest.mock import Mock

import pytest
from rich.console import Console

from scripts.harness.simulator import campaign, catches
from scripts.harness.simulator.explain import Line
from scripts.harness.simulator.run import Problem, Verdict
from scripts.harness.simulator.swarm import draw


@pytest.mark.parametrize(
    ("text", "shown"), [("f[/x]", "f[/x]"), ("u:100:", "u:100:"), ("\x1b[m\u202e", "\\u001b[m\\u202e")]
)
def test_keys_stay_text_in_verdicts_and_timelines(monkeypatch: pytest.MonkeyPatch, text: str, shown: str) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])  # the script puts the source before a compiled build
    from scripts import simulate

    printed = io.StringIO()
    monkeypatch.setattr(simulate, "console", Console(file=printed, width=200))
    simulate.print_verdict(Verdict(draw(0), Problem("check", f"a{text}", (f"b{text}",)), "", 0, 0, []))
    simulate.print_timeline(f"c{text}", [Line(0, "client", "n1", f"d{text}")])
    assert all(place + shown in printed.getvalue() for place in "abcd")


@pytest.mark.patches
@pytest.mark.parametrize("is_json", [False, True])
def test_a_run_of_all_mutants_reports_the_error_of_a_patch(monkeypatch, capsys, is_json: bool) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    from scripts import simulate

    name = simulate.MUTANTS[0].name
    monkeypatch.setattr(campaign, "apply_mutant", Mock(side_effect=AttributeError("no method [/x]")))
    monkeypatch.setattr(catches, "find_all", lambda known, jobs: [(name, catches.find(name))])
    assert simulate.run_all_mutants(None, 1, is_json=is_json) == 1
    printed = capsys.readouterr().out
    assert "AttributeError: no method [/x]" in printed
    assert "not caught" not in printed
