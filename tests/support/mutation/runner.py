"""Runs tests against the mutants of one module, without writing any mutant to a file.

The tests are imported once, and first run unmutated, which shows the lines that each reaches. For each mutant, a forked
child then replaces the code of one function in memory. It runs the tests that reach the mutated statement, and exits at
the first failure. mutmut's own runner would collect the tests again for each mutant, and it skips properties.
"""

from __future__ import annotations

import difflib
import gc
import os
import signal
import sys
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any

import pytest

_SPARE_CPU_S = 0.5
"""A test fails once it has used this much CPU time more than twice its traced run. That ends an endless loop."""
_WAIT_S_MAX = 60
"""A test that waits forever uses no CPU time, so it fails after this long."""


@dataclass(frozen=True)
class Mutant:
    """A module's source with one mistake."""

    source: str
    function_line: int
    """The line of the mutated function's `def`."""
    lines: range
    """The lines of the mutated statement in the original source."""

    def describe(self, original: str) -> str:
        """Return the number of the first line that differs from `original`, and the lines before and after."""
        before, after = original.splitlines(), self.source.splitlines()
        opcodes = difflib.SequenceMatcher(a=before, b=after, autojunk=False).get_opcodes()
        changes = [bounds for tag, *bounds in opcodes if tag != "equal"]
        first, _, first_after, _ = changes[0]
        _, end, _, end_after = changes[-1]
        removed = [f"  - {line.strip()}" for line in before[first:end]]
        added = [f"  + {line.strip()}" for line in after[first_after:end_after]]
        return "\n".join([str(first + 1), *removed, *added])


@dataclass
class _Test:
    item: pytest.Item
    cpu_s: float = 0.0
    lines: set[int] = field(default_factory=set)
    last_kill: int = -1
    """The number of the latest mutant that this test has killed."""


class Runner:
    """A pytest plugin that replaces pytest's loop over the tests."""

    def __init__(
        self,
        file: Path,
        mutants: Sequence[Mutant],
        test_files: Sequence[Path],
        on_survivor: Callable[[Mutant, bool], None],
    ) -> None:
        """`on_survivor` receives each mutant that no test fails on, and whether any test reaches its statement."""
        self._file = str(file)
        self._mutants = mutants
        self._test_files = test_files
        self._on_survivor = on_survivor
        self._is_child = False

    def run(self, folder: Path) -> bool:
        """Test all mutants with the tests of the quick suite in `folder`. Return False if the unmutated tests fail."""
        options = ["-qq", "-oconsole_output_style=classic", "-pno:cacheprovider", "--capture=sys"]
        options += ["-k", "not rocksdb"]  # a forked child would wait forever for the threads of RocksDB
        return pytest.main([str(folder), *options], plugins=[self]) == pytest.ExitCode.OK

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self) -> None:
        """Keep Hypothesis from shrinking a failure, because the run needs only to know that a test failed."""
        from hypothesis import Phase, settings  # pytest warns about a plugin that was imported before it started

        settings.register_profile("mutants", settings(), phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutants")

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Select the test files here, because a file that is named as an argument would also run its slow tests."""
        return None if any(file.is_relative_to(collection_path) for file in self._test_files) else True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        """End a child at its first failure, before pytest spends time on a report."""
        is_failure = call.excinfo and not call.excinfo.errisinstance((pytest.skip.Exception, pytest.xfail.Exception))
        if self._is_child and is_failure:
            os._exit(0)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Run the tests unmutated, and then against each mutant."""
        tests = [self._trace(item) for item in session.items]
        if session.testsfailed:
            return True
        tests = [test for test in tests if test.lines]
        if not tests:
            pytest.exit("none of these tests of the quick suite runs a line of the file", pytest.ExitCode.USAGE_ERROR)
        gc.unfreeze()  # `get_objects` omits what conftest.py has frozen
        functions = [
            each for each in gc.get_objects() if type(each) is FunctionType and each.__code__.co_filename == self._file
        ]
        # A test that cannot be repeated in a child would seem to kill every mutant.
        if failed := self._first_failure(tests, lambda: None):
            pytest.exit(
                f"{failed.item.nodeid} fails when it is repeated in a forked child", pytest.ExitCode.TESTS_FAILED
            )
        print()
        for number, mutant in enumerate(self._mutants):
            reaching = [test for test in tests if not test.lines.isdisjoint(mutant.lines)]
            # Neighbouring mutants tend to fail the same test.
            reaching.sort(key=lambda test: (-test.last_kill, test.cpu_s))
            if reaching and (failed := self._first_failure(reaching, self._planter(mutant, functions))):
                failed.last_kill = number
            else:
                self._on_survivor(mutant, bool(reaching))
        return True

    def _trace(self, item: pytest.Item) -> _Test:
        test = _Test(item)
        file = self._file

        def on_event(frame: FrameType, event: str, argument: object) -> Any:
            if frame.f_code.co_filename != file:
                return None
            test.lines.add(frame.f_lineno)
            return on_event

        began_s = time.process_time()
        sys.settrace(on_event)
        try:
            item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
        finally:
            sys.settrace(None)
        test.cpu_s = time.process_time() - began_s
        return test

    def _planter(self, mutant: Mutant, functions: list[FunctionType]) -> Callable[[], None]:
        """Return a function that gives the mutated function its new code, which also affects those who imported it."""
        with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
            module = compile(mutant.source, self._file, "exec")
        # The code of a decorated function begins at its first decorator.
        begun = [
            code for code in _codes(module) if code.co_firstlineno <= mutant.function_line and "<" not in code.co_name
        ]
        code = max(begun, key=lambda each: each.co_firstlineno)
        targets = [
            function
            for function in functions
            if (function.__code__.co_name, function.__code__.co_firstlineno) == (code.co_name, code.co_firstlineno)
        ]
        assert targets, f"no function has the code of {code.co_qualname}"

        def plant() -> None:
            for function in targets:
                function.__code__ = code

        return plant

    def _first_failure(self, tests: list[_Test], plant: Callable[[], None]) -> _Test | None:
        """Call `plant` and run `tests` in a child process. Return the test in which it failed or died, if any."""
        reader, writer = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                self._run_in_child(tests, plant, writer)
            finally:
                os._exit(0)
        os.close(writer)
        with open(reader, "rb") as progress:
            passed = len(progress.read())
        os.waitpid(child, 0)
        return tests[passed] if passed < len(tests) else None

    def _run_in_child(self, tests: list[_Test], plant: Callable[[], None], progress: int) -> None:
        """Write one byte to the file descriptor `progress` for each test that passes."""
        silence = os.open(os.devnull, os.O_WRONLY)
        for stream in (1, 2):
            os.dup2(silence, stream)
        self._is_child = True
        plant()
        for test in tests:
            # Both signals end the process, because they have no handler.
            signal.setitimer(signal.ITIMER_PROF, 2 * test.cpu_s + _SPARE_CPU_S)
            signal.alarm(_WAIT_S_MAX)
            test.item.ihook.pytest_runtest_protocol(item=test.item, nextitem=None)
            if test.item.session.testsfailed:
                return
            os.write(progress, b".")


def _codes(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes(constant)
