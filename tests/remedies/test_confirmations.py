"""A command that has a question changes nothing unless it gets --yes, or an answer from a terminal."""

from __future__ import annotations

import sys

import pytest
from click.testing import CliRunner

from kvnode.tools.admin import output
from kvnode.tools.cli.app import cli

pytestmark = pytest.mark.slow
CHANGES = ["leave n4", "apply", "delete --everything", "delete --prefix k", "delete --match k*"]


@pytest.fixture
def edited(site):
    """A cluster with a key, whose file has a new store."""
    site.up(nodes=4)
    site.run(site.kv.put("k", 1, w=3))
    site.file.write_text(site.file.read_text() + "\n[stores.drafts]\n")
    return site


def run(site, command, typed):
    return CliRunner().invoke(cli, [*command.split(), "--config", str(site.file)], typed, catch_exceptions=False)


def state(site):
    return site["n1"].node.view.membership.number, site.run(site.kv.count(complete=True))


@pytest.mark.parametrize("command", CHANGES)
def test_without_a_terminal_the_input_is_no_answer(edited, command):
    before = state(edited)
    result = run(edited, command, "y\n")
    assert (result.exit_code, state(edited)) == (2, before)
    assert "pass --yes" in result.stderr


@pytest.mark.parametrize("command", CHANGES)
def test_the_question_is_asked_although_the_output_goes_to_a_pipe(edited, command, monkeypatch):
    monkeypatch.setattr(output, "is_terminal", lambda stream: stream is sys.stdin)
    before = state(edited)
    result = run(edited, command, "n\n")
    assert (result.exit_code, state(edited)) == (1, before)
    assert "[y/N]" in result.stderr


def test_a_command_that_changes_nothing_needs_no_confirmation(site):
    site.up(nodes=4)
    assert [run(site, command, "").exit_code for command in ("leave n4 --dry-run", "apply --unchanged-ok")] == [0, 0]
