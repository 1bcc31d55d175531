"""Each saved script passes, and fails with the mutant that a line `# mutant: NAME` names.

If a change of the message flow outdates a script, `scripts/search.py FILE --trace` shows the new flow.
"""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

from scripts.harness.search.runner import EXCEPTION, Runner
from scripts.harness.search.script import parse

SCRIPTS = {file.stem: file.read_text("utf-8") for file in sorted(Path(__file__).with_name("scripts").glob("*.txt"))}
MUTANTS = [(name, mutant) for name, text in SCRIPTS.items() for mutant in re.findall(r"# mutant: (\S+)", text)]


@pytest.fixture(scope="module")
def runner():
    with closing(Runner()) as runner:
        yield runner


@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.both_builds
def test_a_saved_script_passes_and_reaches_its_holds(runner, name) -> None:
    script = parse(SCRIPTS[name])
    outcome = runner.run(script)
    assert not outcome.failure, str(outcome)
    assert [set(step.hold) for step in outcome.script.steps] == [set(step.hold) for step in script.steps]


@pytest.mark.patches
def test_a_trace_shows_the_messages_of_a_membership_change(runner, capfd) -> None:
    outcome = runner.run(parse(SCRIPTS["new_replica_gets_a_write_that_was_not_streamed"]), is_traced=True)
    assert not outcome.failure, str(outcome)
    assert "digest 16 bytes" in capfd.readouterr().out


@pytest.mark.patches
def test_a_trace_shows_the_reply_to_a_strong_crdt_operation(runner, capfd) -> None:
    outcome = runner.run(parse(SCRIPTS["disk_has_both_parts_of_a_join"]), is_traced=True)
    assert not outcome.failure, str(outcome)
    assert "applied <>+" in capfd.readouterr().out


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(("name", "mutant"), MUTANTS)
def test_a_saved_script_catches_its_mutant(name, mutant) -> None:
    with closing(Runner(mutant)) as runner:
        outcome = runner.run(parse(SCRIPTS[name]))
    assert outcome.check not in ("", EXCEPTION), str(outcome)


@pytest.mark.slow
@pytest.mark.patches
def test_a_node_makes_the_default_put_of_a_client_without_the_flag_strong() -> None:
    """R256: the mutant makes the client behave as one that has not learned of a change of `w`."""
    with closing(Runner("default_write_is_sent_as_eventual")) as runner:
        outcome = runner.run(parse(SCRIPTS["default_put_is_strong"]))
    assert (outcome.failure, outcome.results) == ("", {0: "ok"})
