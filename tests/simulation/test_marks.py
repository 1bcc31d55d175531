"""Coverage marks count the statements that they name, and a test cannot claim a mark that it does not reach."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest
from reaching import declared_in, declared_marks

from scripts.harness.simulator.marks import InvalidMark, MarkTotals, counting, find_marks, instrument, product_marks

SAMPLE = """
def outer(is_rare):
    def inner():
        # mark: nested
        yield 1
    if is_rare:
        # mark: rare
        return list(inner())
    raise ValueError

class Base:
    @property
    def size(self):
        # mark: getter
        return 2

class Derived(Base):
    def double(self):
        # mark: method
        return 2 * super().size
"""


def load(tmp_path, source, change=lambda module: None):
    """Import `source`, apply `change` to the module, and instrument it."""
    path = tmp_path / "sample.py"
    path.write_text(source)
    spec = importlib.util.spec_from_file_location("sample", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    change(module)
    instrument(module, list(find_marks({"sample": source}).values()))
    return module


def test_marks_count_in_functions_methods_and_properties_that_were_imported_before(tmp_path) -> None:
    imported = []
    module = load(tmp_path, SAMPLE, lambda module: imported.append(module.outer))
    module.outer(True)
    with counting() as reached:
        assert imported[0](True) == imported[0](True) == [1]
        assert module.Derived().double() == 4
    assert reached == {"rare": 2, "nested": 2, "method": 1, "getter": 1}


def test_another_branch_counts_nothing_and_keeps_its_line_number(tmp_path) -> None:
    module = load(tmp_path, SAMPLE)
    with counting() as reached, pytest.raises(ValueError) as raised:
        module.outer(False)
    assert not reached
    assert raised.traceback[-1].lineno == SAMPLE.split("\n").index("    raise ValueError")


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("def f():\n    return 1  # mark: a\n", "sample:2: malformed"),
        ("def f():\n    # mark: two words\n    return 1\n", "sample:2: malformed"),
        ("def f():\n    # mark: a\n    f()\n    # mark: a\n    f()\n", "sample:4: sample:2 is also marked"),
        ("def f():\n    return [\n        # mark: a\n        1,\n    ]\n", "just before a statement"),
        ("# mark: a\nx = 1\n", "sample:1: a must be in reachable code"),
    ],
)
def test_a_mark_that_cannot_be_counted_is_an_error(tmp_path, source, message) -> None:
    with pytest.raises(InvalidMark, match=message):
        load(tmp_path, source)


def test_a_patched_function_is_not_instrumented(tmp_path) -> None:
    with pytest.raises(InvalidMark, match="unpatched"):
        load(tmp_path, SAMPLE, lambda module: setattr(module, "outer", lambda is_rare: None))


def test_totals_list_the_marks_of_the_fewest_seeds_first() -> None:
    first, second, *others = product_marks()
    totals = MarkTotals()
    for reached in ({first: 1, second: 50}, {first: 1}):
        totals.add(reached)
    assert [mark.name for mark in totals.rarest_first()] == [*others, second, first]
    assert (totals.seeds[second], totals.times[second]) == (1, 50)


@pytest.mark.slow
def test_every_declared_mark_exists() -> None:
    assert not {name: test for name, test in declared_marks().items() if name not in product_marks()}


def test_only_a_function_that_runs_declares_a_mark() -> None:
    functions = [f"@pytest.mark.reaches('{name}')\ndef {name}(): ...\n" for name in ("test_it", "scenario", "unused")]
    assert declared_in("".join(functions) + "Case('R1', scenario, mutant)").keys() == {"test_it", "scenario"}


@pytest.mark.slow
@pytest.mark.patches
def test_a_test_or_scenario_fails_if_it_does_not_reach_its_mark(tmp_path) -> None:
    marker = f"@pytest.mark.reaches('{next(iter(product_marks()))}')"
    (tmp_path / "test_claims.py").write_text(
        f"import pytest, schedule\n{marker}\ndef test_it(): ...\n{marker}\ndef scenario(): ...\n"
        "test_holds, _ = schedule.both_ways([schedule.Case('R1', scenario, print)])\n"
    )
    root = Path(__file__).parents[2]
    options = ["-c", str(root / "pyproject.toml"), "-p", "conftest", "-p", "no:cacheprovider", "-q"]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options, str(tmp_path)], cwd=root, capture_output=True, text=True, check=False
    )
    assert "2 failed" in result.stdout, result.stdout + result.stderr
    assert "did not reach the coverage marks" in result.stdout
