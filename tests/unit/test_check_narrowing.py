"""Tests of the static check for narrowed types that fail only in the compiled build."""

import subprocess
import sys

import pytest
from support.real_clusters import ROOT

pytestmark = pytest.mark.slow

MODULE = """
from collections.abc import Iterator

class Link:
    def __init__(self, name: str | None) -> None:
        self.name = name
        self.held: list[int] | None = None
        self.is_open = True
        self.table: dict[str, int | None] = {}

    def dispatch(self) -> None:
        self.held = []

    def assigned(self) -> bool:
        self.held = None
        self.dispatch()
        return self.held is not None  # wrong

    def suspended(self) -> Iterator[bool]:
        held = self.held = [1]
        yield True
        yield self.held is held  # wrong

    def repeated(self) -> None:
        if self.held is not None:
            for _ in (1, 2):
                self.held[0] = 1  # wrong
                self.dispatch()

    def in_one_branch(self, flag: bool) -> int:
        assert self.table["a"] is not None
        if flag:
            self.dispatch()
        return self.table["a"]  # wrong

    def flag(self) -> None:
        if self.is_open:
            self.dispatch()
            if not self.is_open:
                raise ValueError  # wrong

    def correct(self) -> int:
        if self.held is None or self.name is None:
            self.dispatch()
            return 0
        held = self.held
        self.dispatch()
        return len(held) + len(self.name)
"""


def test_exactly_the_reads_that_a_call_can_invalidate_are_reported(tmp_path):
    (tmp_path / "link.py").write_text(MODULE)
    command = [sys.executable, ROOT / "scripts/check_narrowing.py", "link.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    reported = [int(line.split(":")[1]) for line in done.stderr.splitlines() if line.startswith("link.py:")]
    assert reported == [number for number, line in enumerate(MODULE.splitlines(), 1) if line.endswith("# wrong")]
    assert done.returncode == 1
