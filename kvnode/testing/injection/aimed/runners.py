"""Recognizes the test runners of pytest, unittest and Django from inside their process, and their current test."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import Any, Final, Literal, NamedTuple

_RUNNERS: Final = ("_pytest.", "unittest.case", "unittest.loader", "unittest.suite", "django.test.runner")
_TEARDOWNS: Final = ("_callTearDown", "doCleanups")


class CurrentTest(NamedTuple):
    """The test on whose behalf a process works."""

    name: str = ""
    is_teardown: bool = False


def main_frames() -> Iterator[tuple[str, FrameType]]:
    """Yield the frames of the main thread from the inside, each with the name of its module."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        yield str(frame.f_globals.get("__name__")), frame
        frame = frame.f_back


def is_runner() -> bool:
    """Return whether this process runs tests. A worker that a test has forked does not."""
    for module, _ in main_frames():
        if module.startswith(_RUNNERS):
            return True
        if module == "multiprocessing.process":
            return False
    # A runner also makes calls while it imports the application, and when it exits.
    is_django = "django" in sys.modules and sys.argv[1:2] == ["test"]
    is_unittest = any(hasattr(sys.modules["__main__"], name) for name in ("unittest", "TestCase", "__unittest"))
    return is_django or is_unittest or "_pytest.config" in sys.modules


def current_test() -> CurrentTest:
    """Return the test in progress. A subprocess belongs to the pytest test that has started it."""
    name, _, phase = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")
    if phase == "(setup)" and not is_runner():  # a fixture's server may serve later tests too
        return CurrentTest()
    is_teardown = phase == "(teardown)"
    for module, frame in main_frames():
        if module in ("unittest.case", "unittest.async_case"):
            is_teardown |= frame.f_code.co_name in _TEARDOWNS
            if frame.f_code.co_name == "run":
                return CurrentTest(name or frame.f_locals["self"].id(), is_teardown)
        if module == "unittest.suite":
            return CurrentTest("the fixtures of a class or module")
    return CurrentTest(name, is_teardown)


def on_test_failure(function: Callable[[BaseException], None]) -> Literal["pytest", "unittest"] | None:
    """Pass on the exception with which the current test, or one of its subtests, first fails.

    Return the test's runner, or None if no test is running.
    """
    unittest_run = None
    for module, frame in main_frames():
        if module == "_pytest.runner" and frame.f_code.co_name == "pytest_runtest_call":
            item = frame.f_locals["item"]
            item.config.pluginmanager.register(_Failures(item, function))
            return "pytest"
        if module == "unittest.case" and frame.f_code.co_name == "run":  # pytest, further out, may be running it
            unittest_run = unittest_run or frame.f_locals
    if unittest_run is None:
        return None
    _Failures(unittest_run["self"], function).follow(unittest_run["result"])
    return "unittest"


class _Failures:
    """Waits for the first failure of a test, as a plugin of pytest or through a `unittest.TestResult`."""

    def __init__(self, test: object, function: Callable[[BaseException], None]) -> None:
        self._test: object = test
        self._function = function

    def _note(self, test: object, error: BaseException | None) -> None:
        if test is self._test and error is not None:
            self._test = None
            self._function(error)

    def pytest_runtest_makereport(self, item: object, call: Any) -> None:
        """pytest calls this after each phase of a test, and after each subtest."""
        self._note(item, None if call.excinfo is None else call.excinfo.value)

    def follow(self, result: object) -> None:
        """Intercept the methods through which unittest reports a failure. Each gets `sys.exc_info()` last."""

        def add(method: Callable[..., object], test: object, *arguments: Any) -> object:
            self._note(test, arguments[-1] and arguments[-1][1])
            return method(test, *arguments)

        for name in ("addError", "addFailure", "addSubTest"):
            if hasattr(result, name):
                setattr(result, name, partial(add, getattr(result, name)))
