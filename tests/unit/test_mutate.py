"""The mutation test of one file. These tests bring their own mutants, because CI does not install mutmut."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.mutation import command
from support.mutation.nearest_tests import NEAREST_TESTS

MODULE = """\
class Counter:
    @property
    def total(self):
        total = 0
        while total < 3:
            total += 1
        return total


def unused():
    return 1
"""
DRIVER = """
import sys
from pathlib import Path
from support.mutation.runner import Mutant, Runner

file = Path("counter.py").resolve()
source = file.read_text()
mistakes = [("< 3", "< 4", 3, 5), ("+= 1", "-= 1", 3, 6), ("< 3", "!= 3", 3, 5), ("return 1", "return 2", 10, 11)]
mutants = [Mutant(source.replace(old, new), start, range(line, line + 1)) for old, new, start, line in mistakes]
report = lambda mutant, is_reached: print("survivor", is_reached, *mutant.describe(source).split())
sys.exit(not Runner(file, mutants, [file.with_name("test_counter.py")], report).run(file.parent))
"""


def test_every_file_in_the_table_of_nearest_tests_exists():
    named = {*NEAREST_TESTS, *(test for tests in NEAREST_TESTS.values() for test in tests)}
    assert [name for name in named if not (command.ROOT / name).is_file()] == [], (
        "edit tests/support/mutation/nearest_tests.py"
    )


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (["kvnode/core/missing.py"], "is not a Python file in kvnode/"),
        (["scripts/chaos.py"], "is not a Python file in kvnode/"),
        (["kvnode/core/ring.py"], "name its test files after it"),
        (["kvnode/core/ring.py", "tests/unit"], "is not a test file"),
    ],
)
def test_a_wrong_file_is_refused_with_its_remedy(files, message, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["mutate", *(str(command.ROOT / file) for file in files)])
    with pytest.raises(SystemExit, match="2"):
        command.main()
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("total", "code", "survivors"),
    [(3, 0, ["True 5 - while total < 3: + while total != 3:", "False 11 - return 1 + return 2"]), (4, 1, [])],
    ids=["passing test", "failing test"],
)
def test_only_the_mutants_that_passing_tests_miss_are_reported(tmp_path, total, code, survivors):
    """The first mutant fails the test, and the second loops forever."""
    (tmp_path / "counter.py").write_text(MODULE)
    test = f"from counter import Counter\ndef test_total():\n    assert Counter().total == {total}\n"
    (tmp_path / "test_counter.py").write_text(test)
    variables = os.environ | {"PYTHONPATH": str(command.ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run([sys.executable, "-c", DRIVER], cwd=tmp_path, env=variables, capture_output=True, text=True)
    reported = [line.removeprefix("survivor ") for line in done.stdout.splitlines() if line.startswith("survivor ")]
    assert (done.returncode, reported) == (code, survivors), done.stdout + done.stderr
    assert (tmp_path / "counter.py").read_text() == MODULE
