"""Finds the `Origin` of a call, which is its thread or task and the program's line, by walking the stack.

`asyncio.gather` and its relatives run a call in a task of its own, whose stack does not reach the program. The walk
then continues in the tasks that wait for it, which `waiters` finds.
"""

from __future__ import annotations

import asyncio
import os
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, ContextVar, copy_context
from functools import lru_cache
from inspect import CO_COROUTINE
from itertools import dropwhile, takewhile
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import ref

import kvclient
import kvnode
from kvclient.tasks import carried
from kvnode.testing.history.recording.records import Origin
from kvnode.testing.history.recording.waiters import chains, find_chain
from kvnode.util import current_request

_OBSERVERS: Final = tuple(os.path.join(kvnode.__path__[0], "testing", name, "") for name in ("history", "injection"))
_OWN_CODE: Final = (os.path.dirname(kvclient.__file__) + os.sep, *_OBSERVERS, "<frozen ")
_COMMAND_LINE: Final = tuple(os.path.join(kvnode.__path__[0], "tools", name, "") for name in ("admin", "bulk", "cli"))
_STANDARD_LIBRARY: Final = os.path.dirname(threading.__file__) + os.sep
_SCRIPTS: Final = sysconfig.get_path("scripts") + os.sep

inherited: Final[ContextVar[Origin | None]] = carried(ContextVar("origin of the recorded call", default=None))
"""The origin of the calls that the client makes on the program's behalf, in its own threads and tasks."""
carried(current_request.served)  # the writes of a lock's key belong to the gateway's request


class _Source(NamedTuple):
    """Where a frame's code comes from."""

    file: str
    """Empty for the client and the standard library, whose lines no report names."""
    is_installed: bool
    """Whether pip has installed the file, so that it belongs to a library and not to the program."""


def origin() -> Origin:
    """Return the origin of the call that this function's caller is recording."""
    given = inherited.get()
    if given is not None and given.is_lock:
        return given
    task = _current_task()
    caller = threading.current_thread() if task is None else task
    callers, waiters = chains.get(caller) or find_chain(caller)
    if request := current_request.served.get():
        return Origin(callers, request.name, is_anonymous=True)
    frame = sys._getframe(1)
    outer = frame.f_back
    # Usually the program itself has called. In a task, a frame that is no coroutine may be the event loop's.
    if outer is not None and (task is None or outer.f_code.co_flags & CO_COROUTINE):
        file, is_installed = _source(outer.f_code.co_filename)
        if file and not is_installed:
            return Origin(callers, f"{file}:{outer.f_lineno}")
    site = _site(_running_frames(frame, None)) if task is None else _site_in_task(frame, task, waiters)
    if site.startswith(_COMMAND_LINE):
        return Origin(callers, _command(), is_anonymous=True)
    return given if given is not None and not site else Origin(callers, site)


def _command() -> str:
    import click  # only the command line needs it

    context = click.get_current_context(silent=True)
    return "kvnode" if context is None else f"kvnode {context.command.name}"


def full_origin() -> Origin:
    """Return `origin` with its `called_from` and `library_line`, which cost a walk of the whole stack."""
    found = origin()
    if found.is_anonymous or found is inherited.get():
        return found
    # Beyond a suite there is only the script that has started the tests, such as Django's manage.py.
    stack = takewhile(lambda frame: frame.f_globals.get("__name__") != "unittest.suite", _stack(sys._getframe(1)))
    frames = [frame for frame in stack if _source(frame.f_code.co_filename).file]
    from_site = list(dropwhile(lambda frame: _site([frame]) != found.site, frames))
    # A test runner or a framework is no caller that the user would recognize.
    own = (frame for frame in _beyond_function(from_site) if not _source(frame.f_code.co_filename).is_installed)
    in_library = frames[: len(frames) - len(from_site)]
    return found._replace(called_from=_site(own), library_line=_site(in_library))


def _stack(frame: FrameType) -> Iterator[FrameType]:
    """Yield the frames of this thread or task from `frame` outwards, and then those of the tasks that wait for it."""
    task = _current_task()
    if task is None:
        yield from _running_frames(frame, None)
        return
    yield from _running_in_task(frame, task)
    for reference in chains[task].waiters:
        waiter = reference()
        if isinstance(waiter, asyncio.TaskGroup):  # its parent runs on, so that line would depend on the timing
            return
        if isinstance(waiter, asyncio.Task):
            yield from _suspended_frames(waiter)


def _beyond_function(frames: list[FrameType]) -> list[FrameType]:
    """Return the callers of the first frame. A lambda or comprehension is part of the function that contains it."""
    own = 0
    for number, frame in enumerate(frames):
        code = frames[own].f_code
        if code.co_name.startswith("<") and code in frame.f_code.co_consts:
            own = number
    return frames[own + 1 :]


def _current_task() -> asyncio.Task[Any] | None:
    loop = asyncio._get_running_loop()
    return None if loop is None else asyncio.current_task(loop)


def _running_in_task(frame: FrameType, task: asyncio.Task[Any]) -> Iterator[FrameType]:
    last = getattr(task.get_coro(), "cr_frame", None)
    frames = _running_frames(frame, last)
    if last is None:  # a compiled coroutine has no frame that would mark the event loop's
        return (frame for frame in frames if frame.f_code.co_flags & CO_COROUTINE)
    return frames


def _site_in_task(frame: FrameType, task: asyncio.Task[Any], waiters: list[ref[Any]]) -> str:
    site = _site(_running_in_task(frame, task))
    for reference in waiters:
        if not site and isinstance(waiter := reference(), asyncio.Task):
            site = _site(_suspended_frames(waiter))
    return site


def context_with_origin(find: Callable[[], Origin] = full_origin) -> Context:
    """Return a copy of this context, for a call that another thread is about to take over."""
    context = copy_context()
    context.run(inherited.set, find())
    return context


def _running_frames(frame: FrameType | None, last: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames from `frame` outwards. Those beyond a task's `last` one only run the event loop."""
    while frame is not None:
        yield frame
        frame = None if frame is last else frame.f_back


def _suspended_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    frames: list[FrameType] = []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        frames.append(frame)
        awaited = awaited.cr_await
    return reversed(frames)


def _site(frames: Iterable[FrameType]) -> str:
    """Return the innermost line of the program, or else that of an installed package, such as a framework."""
    fallback = ""
    for frame in frames:
        file, is_installed = _source(frame.f_code.co_filename)
        if file and not is_installed:
            return f"{file}:{frame.f_lineno}"
        if file and not fallback:
            fallback = f"{file}:{frame.f_lineno}"
    return fallback


def package_frames(stack: list[FrameType]) -> list[FrameType]:
    """Return the frames of installed packages in a thread's stack, and in the tasks of its event loop or ours."""
    owners = [frame.f_locals.get("self") for frame in stack if frame.f_code.co_name == "run_forever"]
    if task := _current_task():  # a compiled loop, such as uvloop's, has no frame
        owners.append(task.get_loop())
    loops = {each for each in owners if isinstance(each, asyncio.AbstractEventLoop)}
    suspended = [frame for loop in loops for task in asyncio.all_tasks(loop) for frame in _suspended_frames(task)]
    return [frame for frame in stack + suspended if _source(frame.f_code.co_filename).is_installed]


@lru_cache(maxsize=4096)
def _source(path: str) -> _Source:
    is_installed = f"-packages{os.sep}" in path or path.startswith((_SCRIPTS, *_COMMAND_LINE))
    if path.startswith(_OWN_CODE) or (path.startswith(_STANDARD_LIBRARY) and not is_installed):
        return _Source("", is_installed=False)
    return _Source(path.encode(errors="replace").decode(), is_installed)
