"""Follows an injected error through a Python program, to tell cleaning up from going on.

    try:
        kv.incr("orders")    # raises the injected error
    finally:
        kv.delete("busy")    # cleans up

A call cleans up if it comes from an `except`, `finally` or `__exit__` that the error has reached. Python shows that in
`sys.exception()`, which `stack` reads as each call begins.

It also matters which exception ends the program. Python leaves one that nobody has caught in `sys.last_value`, and so
does pytest. If that is the injected error, the program has given up, which it may. If it is a bug, such as a failed
assertion, the program has gone on and found damage. `report_uncaught` writes that to the trace.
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
"""The number of an exception's causes after which `is_injected` adds no more, because they can form a cycle."""
_MARK: Final = "_kvnode_injected"
_BUGS: Final = (AssertionError, ArithmeticError, AttributeError, IndexError, KeyError, NameError, TypeError)
"""The exceptions with which no program reports an outage."""


class Stack(NamedTuple):
    """What only the calling thread can know about a call."""

    is_handling: bool
    """Whether the caller cleans up: after the injected error, after a cancellation, or at the interpreter's exit."""
    is_main_thread: bool


inherited: Final[ContextVar[Stack | None]] = ContextVar("the stack of the program's call", default=None)
"""The stack with which the program's call began. A blocking call continues in the client's thread, which lacks it."""


def stack() -> Stack:
    """Describe the call that begins now."""
    error = sys.exception()
    is_main_thread = threading.current_thread() is threading.main_thread()
    # Python marks the main thread as ended before it runs the `atexit` functions in it.
    is_exit_handler = is_main_thread and not threading.main_thread().is_alive()
    is_handling = is_exit_handler or isinstance(error, CancelledError) or is_injected(error)
    return inherited.get() or Stack(is_handling, is_main_thread)


def copy_context() -> Context:
    """Return the context for a call that another thread is about to take over."""
    context = callers.context_with_origin()
    context.run(inherited.set, stack())
    return context


def mark(error: BaseException) -> None:
    """Count `error` as injected, although it does not name the injection.

    A lost lock injects no error itself. The client or the program raises one of its own when it notices the loss.
    """
    if not isinstance(error, _BUGS):
        vars(error)[_MARK] = True


def report_uncaught(trace: Trace) -> None:
    """Let the trace know later which exception has ended this test or process. Call this when the fault happens."""
    # Another thread or a web framework passes the error on as a result, about which an assertion may then fail.
    # That assertion does not show that the program has gone on.
    raises_to_top = stack().is_main_thread and not runners.is_in_web_request()
    report = partial(_report, trace, raises_to_top=raises_to_top)
    reports_after_test = runners.after_pytest_test(report)
    # A test runner catches the exceptions of its tests, so its exit says nothing about this one.
    if not reports_after_test and not runners.is_runner():
        atexit.register(report)


def _report(trace: Trace, *, raises_to_top: bool) -> None:
    """Trace the uncaught exception, if it shows what the program did. Otherwise the program's later calls decide."""
    error = getattr(sys, "last_value", None)
    is_bug = isinstance(error, _BUGS)
    if is_injected(error):
        # A bug in the error's handler is no proof of giving up: the handler may have retried, and failed its check.
        if not is_bug:
            trace.add(Uncaught(is_injected=True))
    elif raises_to_top and is_bug:
        trace.add(Uncaught(is_injected=False))


def is_injected(error: BaseException | None) -> bool:
    """Return whether `error` is the injected error, contains it, or was raised while it was handled."""
    chain = [] if error is None else [error]
    for each in chain:  # a breadth-first search, which extends the list
        if _MARK in vars(each) or (isinstance(each, KvError) and CAUSE in str(each)):
            return True
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        if len(chain) < CHAIN_MAX:
            chain += [other for other in (each.__cause__, each.__context__, *members) if other is not None]
    return False
