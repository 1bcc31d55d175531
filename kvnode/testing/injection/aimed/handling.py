"""Follows an injected error through a Python program, to tell cleaning up from going on.

A call cleans up if it comes from an `except`, `finally` or `__exit__` that the error has reached. Python shows that in
`sys.exception()`. It leaves an exception that nobody has caught in `sys.last_value`, and so does pytest.
"""

from __future__ import annotations

import atexit
import sys
import threading
from asyncio import CancelledError
from contextvars import Context, ContextVar
from functools import partial
from typing import Final, NamedTuple

from kvclient import KvError
from kvnode.testing.history.recording import callers
from kvnode.testing.injection.aimed import runners
from kvnode.testing.injection.aimed.trace import Trace, Uncaught
from kvnode.testing.injection.disturbance import CAUSE

CHAIN_MAX: Final = 100
_MARK: Final = "_kvnode_injected"
_BUGS: Final = (AssertionError, ArithmeticError, AttributeError, IndexError, KeyError, NameError, TypeError)
"""The exceptions with which no program reports an outage."""


class Stack(NamedTuple):
    """What only the calling thread can know about a call."""

    is_handling: bool
    is_main_thread: bool


inherited: Final[ContextVar[Stack | None]] = ContextVar("the stack of the program's call", default=None)


def stack() -> Stack:
    """Describe the call that begins now."""
    error = sys.exception()
    is_main_thread = threading.current_thread() is threading.main_thread()
    is_exit_handler = is_main_thread and not threading.main_thread().is_alive()
    is_handling = is_exit_handler or isinstance(error, CancelledError) or is_injected(error)
    return inherited.get() or Stack(is_handling, is_main_thread)


def copy_context() -> Context:
    """Return the context for a call that another thread is about to take over."""
    context = callers.context_with_origin()
    context.run(inherited.set, stack())
    return context


def mark(error: BaseException) -> None:
    """Count `error` as injected, although the client or the program may have raised it, as after a lost lock."""
    if not isinstance(error, _BUGS):
        vars(error)[_MARK] = True


def report_uncaught(trace: Trace) -> None:
    """Let the trace know later which exception has ended this test or process."""
    # Another thread or a web framework passes the error on as a result, about which an assertion may then fail.
    report = partial(_report, trace, is_direct=stack().is_main_thread and not runners.is_in_web_request())
    if not runners.after_pytest_test(report) and not runners.is_runner():
        atexit.register(report)


def _report(trace: Trace, *, is_direct: bool) -> None:
    error = getattr(sys, "last_value", None)
    is_bug = isinstance(error, _BUGS)
    if is_injected(error):
        if not is_bug:  # a handler may have retried, and then failed its check
            trace.add(Uncaught(is_injected=True))
    elif is_direct and is_bug:
        trace.add(Uncaught(is_injected=False))


def is_injected(error: BaseException | None) -> bool:
    """Return whether `error` is the injected error, contains it, or was raised while it was handled."""
    chain = [] if error is None else [error]
    for each in chain:
        if _MARK in vars(each) or (isinstance(each, KvError) and CAUSE in str(each)):
            return True
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        if len(chain) < CHAIN_MAX:
            chain += [other for other in (each.__cause__, each.__context__, *members) if other is not None]
    return False
