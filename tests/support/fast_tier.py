"""The tier of `scripts/test --fast`: the quick suite's tests of the database and its client, without processes.

A test belongs to it by its folder, so a new test needs no entry here. The constants determine the tier's duration.
`conftest.py` registers this module as a plugin, which fails a test of the tier that starts a process.
"""

from __future__ import annotations

import multiprocessing.process
import os
import subprocess
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import pytest

TESTS = Path(__file__).parents[1]
FOLDERS = ("counterexamples", "unit/client", "unit/config", "unit/core", "unit/server")
EXCLUDED_FOLDERS = ("unit/server/migration", "unit/server/storage")
"""These tests write and sync real files, and a salvage starts a process."""
CASES_MAX = 2
"""The number of cases to run of each `sampled` series."""
EXAMPLES_MAX = 5
"""The number of Hypothesis examples, for the tests that do not set their own."""


def covers(file: Path) -> bool:
    """Return whether a test file is in one of the tier's folders."""

    def is_in(folders: tuple[str, ...]) -> bool:
        return any(file.is_relative_to(TESTS / folder) for folder in folders)

    return is_in(FOLDERS) and not is_in(EXCLUDED_FOLDERS)


def includes(item: pytest.Item) -> bool:
    return covers(item.path) and not item.get_closest_marker("starts_process")


@contextmanager
def without_processes() -> Iterator[None]:
    """Fail the running test if it starts a process through the standard library."""

    def refuse(*arguments: object, **options: object) -> NoReturn:
        pytest.fail("a test of the fast tier started a process: give it the marker `starts_process`")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "_execute_child", refuse)
        patch.setattr(multiprocessing.process.BaseProcess, "start", refuse)
        for name in ("fork", "posix_spawn", "system"):
            patch.setattr(os, name, refuse)
        yield


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Save the time that it takes to import the other test files."""
    return True if collection_path.match("test_*.py") and not covers(collection_path) else None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    with without_processes():
        return (yield)
