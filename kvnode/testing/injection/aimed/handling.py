"""Follows an injected error through a Python program, to tell cleaning up from going on.

    try:
        kv.incr("orders")    # raises the injected error
    finally:
        kv.delete("busy")    # cleans up

A call cleans up if it comes from an `except`, `finally` or `__exit__` that the error has reached. Python shows that in
`sys.exception()`, which `stack` reads as each call begins.

It also matters which exception ends the program or its test, and `report_uncaught` writes that to the trace. If it is
the injected error, the program has given up, which it may. If it is a bug, such as a failed assertion, the program has
gone on and found damage.

But a framework can turn the error into a result, and a test then fails its assertion about that result:

    response = client.put("/names/7")    # the service gets the error, and answers 503
    assert response.status_code == 200

No list of frameworks is needed to recognize this. The functions of installed packages that were in progress at the
fault have ended since, and their variables still hold the response, or the exception that they have caught. The later
calls then decide. The response's status does not, because a form or a GraphQL reply reports its error with 200.
"""

from __future__ import annotations

import atexit
import sys
import threading
from asyncio import CancelledError
from collections.abc import Sequence
from contextlib import suppress
from contextvars import Context, ContextVar
from inspect import getattr_static
from types import FrameType
from typing import Any, Final, NamedTuple

from kvclient import KvError
from kvclient.tasks import carried
from kvnode.testing.history.recording import callers
from kvnode.testing.injection.aimed import runners
from kvnode.testing.injection.aimed.trace import Meaning, Trace, Uncaught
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


inherited: Final[ContextVar[Stack | None]] = carried(ContextVar("the stack of the program's call", default=None))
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
    call = stack()
    packages = callers.package_frames([frame for _, frame in runners.main_frames()]) if call.is_main_thread else []

    def report(error: BaseException | None) -> None:
        if error is None:
            return
        meaning = meaning_of(error, packages, is_main_thread=call.is_main_thread)
        # A handler may have retried, and so charged twice, before it raised an exception of its own. Only the later
        # calls show that. They also blame a handler that undoes its write with the same call, so this is a trade-off.
        # The manual promises the stricter verdict under unittest, and the milder one elsewhere.
        if meaning == "gave up" and runner == "unittest" and not _is_fault(error):
            meaning = "nothing"
        trace.add(Uncaught(meaning))

    runner = runners.on_test_failure(report)
    # A test runner catches the exceptions of its tests, so its exit says nothing about this one.
    if runner is None and not runners.is_runner():
        atexit.register(lambda: report(getattr(sys, "last_value", None)))


def meaning_of(error: BaseException, packages: Sequence[FrameType], *, is_main_thread: bool) -> Meaning:
    """Return what an uncaught exception shows. `packages` and `is_main_thread` describe the call with the fault."""
    if not isinstance(error, _BUGS):
        return "gave up" if is_injected(error) else "nothing"
    if is_injected(error):  # the error's handler may have given up, or may have retried and failed its check
        return "nothing"
    if not is_main_thread:  # another thread can pass the error on only as a result, about which an assertion may fail
        return "nothing"
    variables = [(frame, value) for frame in packages for value in list(frame.f_locals.values())]
    # So can a web framework, or a package that keeps the exception, as click's `CliRunner` does.
    is_result = any(_is_response(value) or _has_caught(frame, value) for frame, value in variables)
    return "nothing" if is_result else "went on"


def _has_caught(frame: FrameType, value: Any) -> bool:
    """Return whether `value` is the injected error or its effect, and has travelled no further than to `frame`."""
    if not issubclass(type(value), BaseException):  # `isinstance` would evaluate a lazy object
        return False
    return value.__traceback__ is not None and value.__traceback__.tb_frame is frame and is_injected(value)


def _is_response(value: Any) -> bool:
    """Return whether `value` is an HTTP response."""
    if issubclass(type(value), type):  # a class has only a default status
        return False
    with suppress(Exception):  # it may be any object, with any property
        # The static lookup leaves lazy objects alone.
        if getattr_static(value, "status_code", None) is not None:
            return int(value.status_code) > 0
        # Many other objects have a `status`, and that of Celery's results would make a call.
        if getattr_static(value, "headers", None) is not None:
            return int(value.status) > 0
    return False


def _is_fault(error: BaseException) -> bool:
    """Return whether `error` itself is the injected error."""
    return _MARK in vars(error) or (isinstance(error, KvError) and CAUSE in str(error))


def is_injected(error: BaseException | None) -> bool:
    """Return whether `error` is the injected error, contains it, or was raised while it was handled."""
    chain = [] if error is None else [error]
    for each in chain:  # a breadth-first search, which extends the list
        if _is_fault(each):
            return True
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        if len(chain) < CHAIN_MAX:
            chain += [other for other in (each.__cause__, each.__context__, *members) if other is not None]
    return False
