"""Recognizes the test runners of pytest, unittest and Django from inside their process, and their current test."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Final, NamedTuple

_RUNNERS: Final = ("_pytest.", "unittest.case", "unittest.loader", "unittest.suite", "django.test.runner")
_TEARDOWNS: Final = ("_callTearDown", "doCleanups")
_WEB_CLIENTS: Final = ("django.test.client", "werkzeug.test", "httpx.")


class CurrentTest(NamedTuple):
    """The test on whose behalf a process works."""

    name: str = ""
    is_teardown: bool = False


def _main_frames() -> Iterator[tuple[str, FrameType]]:
    """Yield the frames of the main thread from the inside, each with the name of its module."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        yield str(frame.f_globals.get("__name__")), frame
        frame = frame.f_back


def is_runner() -> bool:
    """Return whether this process runs tests. A worker that a test has forked does not."""
    for module, _ in _main_frames():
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
    for module, frame in _main_frames():
        if module == "unittest.case":
            is_teardown |= frame.f_code.co_name in _TEARDOWNS
            if frame.f_code.co_name == "run":
                return CurrentTest(name or frame.f_locals["self"].id(), is_teardown)
        if module == "unittest.suite":
            return CurrentTest("the fixtures of a class or module")
    return CurrentTest(name, is_teardown)


def is_in_web_request() -> bool:
    """Return whether the main thread is inside a request of a web framework's test client."""
    return any(module.startswith(_WEB_CLIENTS) for module, _ in _main_frames())


def after_pytest_test(function: Callable[[], None]) -> bool:
    """Call `function` once the body of the current pytest test has ended. Return False if there is none."""
    for module, frame in _main_frames():
        if module == "_pytest.runner" and frame.f_code.co_name == "pytest_runtest_call":
            frame.f_locals["item"].addfinalizer(function)
            return True
    return False
