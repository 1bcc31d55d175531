"""The fast tier selects tests by their folder, and fails those that start a process."""

from __future__ import annotations

import multiprocessing
import os
import subprocess

import pytest
from support import fast_tier


@pytest.mark.parametrize("folder", [*fast_tier.FOLDERS, *fast_tier.EXCLUDED_FOLDERS])
def test_each_folder_exists_and_decides_for_the_files_below_it(folder):
    files = list((fast_tier.TESTS / folder).rglob("test_*.py"))
    assert files
    assert any(map(fast_tier.covers, files)) == (folder in fast_tier.FOLDERS)


@pytest.mark.parametrize(
    "start",
    [
        pytest.param(lambda: subprocess.run(["true"], check=True), id="subprocess"),
        pytest.param(lambda: multiprocessing.get_context("spawn").Process().start(), id="multiprocessing"),
        pytest.param(lambda: os.fork() or os._exit(0), id="fork"),
    ],
)
def test_a_test_that_starts_a_process_fails(start):
    with fast_tier.without_processes(), pytest.raises(pytest.fail.Exception, match="`starts_process`"):
        start()


def test_the_quick_suite_omits_no_counterexample():
    """A long series of cases may be `sampled`, which keeps at least one."""
    files = list(fast_tier.TESTS.glob("counterexamples/test_*.py"))
    assert files
    assert [file.name for file in files if "mark.slow" in file.read_text()] == []
