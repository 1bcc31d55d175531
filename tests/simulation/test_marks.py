"""Coverage marks count only rare branches, and a test cannot claim a mark that it does not reach."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from simulation.small import inside, serving
from support.declared_marks import declared_in, declared_marks

import kvclient
from kvnode.core.marks import mark
from scripts.harness.simulator.marks import InvalidMark, Mark, MarkTotals, counting, find_marks, product_marks


def test_a_block_counts_only_its_own_marks() -> None:
    mark("before")
    mark("both")
    with counting() as reached:
        mark("both")
        mark("both")
    assert dict(reached) == {"both": 2}


def test_a_method_with_the_same_name_is_not_a_mark() -> None:
    source = 'def mark(self, key):\n    self.contention.mark(key)\n    mark("key-busy")  # a reason\n'
    assert find_marks({"sample": source}) == {"key-busy": Mark("key-busy", "sample", 3)}


@pytest.mark.parametrize(
    "line", ["mark(key)", "marks.mark(key)", 'mark(f"a-{key}")', 'mark("a" + key)', 'mark("two words")', "# mark: a"]
)
def test_a_mark_must_be_a_call_with_a_literal_name(line: str) -> None:
    with pytest.raises(InvalidMark, match="sample:2: malformed"):
        find_marks({"sample": f"def f(key):\n    {line}\n"})


def test_two_marks_cannot_share_a_name() -> None:
    with pytest.raises(InvalidMark, match="second:1: first:1 is also marked a"):
        find_marks({"first": '    mark("a")', "second": '    mark("a")'})


@inside(serving)
async def test_uncontended_gets_and_puts_reach_no_mark(world) -> None:
    """Such a mark would slow every request, and fill the debug log of a healthy node."""
    await asyncio.sleep(3)  # until the nodes have finished their recovery
    async with kvclient.connect(world.addresses) as kv:
        with counting() as reached:
            for level in ("eventual", "quorum", "strong"):
                store = kv.store(level, consistency=level)
                for value in range(3):
                    await store.get("key")
                    await store.put("key", value)
                    await asyncio.sleep(0.1)  # until every replica has the write
    assert dict(reached) == {}


def test_totals_list_the_marks_of_the_fewest_seeds_first() -> None:
    first, second, *others = product_marks()
    totals = MarkTotals()
    for reached in ({first: 1, second: 50}, {first: 1}):
        totals.add(reached)
    assert [each.name for each in totals.rarest_first()] == [*others, second, first]
    assert (totals.seeds[second], totals.times[second]) == (1, 50)


@pytest.mark.slow
def test_every_declared_mark_exists() -> None:
    assert not {name: test for name, test in declared_marks().items() if name not in product_marks()}


def test_only_a_function_that_runs_declares_a_mark() -> None:
    functions = [f"@pytest.mark.reaches('{name}')\ndef {name}(): ...\n" for name in ("test_it", "scenario", "unused")]
    assert declared_in("".join(functions) + "Case('R1', scenario, mutant)").keys() == {"test_it", "scenario"}


@pytest.mark.slow
def test_a_test_or_scenario_fails_if_it_does_not_reach_its_mark(tmp_path) -> None:
    marker = f"@pytest.mark.reaches('{next(iter(product_marks()))}')"
    (tmp_path / "test_claims.py").write_text(
        "import pytest\nfrom support.fixed_schedules import Case, both_ways\n"
        f"{marker}\ndef test_it(): ...\n{marker}\ndef scenario(): ...\n"
        "test_holds, _ = both_ways([Case('R1', scenario, print)])\n"
    )
    root = Path(__file__).parents[2]
    options = ["-c", str(root / "pyproject.toml"), "-p", "conftest", "-p", "no:cacheprovider", "-q"]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options, str(tmp_path)], cwd=root, capture_output=True, text=True, check=False
    )
    assert "2 failed" in result.stdout, result.stdout + result.stderr
    assert "did not reach the coverage marks" in result.stdout
