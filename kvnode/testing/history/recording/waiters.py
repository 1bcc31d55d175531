"""Numbers the threads and tasks that make calls, and finds the tasks that wait for each. `callers` uses both.

In `await asyncio.gather(kv.get("a"), kv.get("b"))`, each get runs in a task of its own. That task's callbacks lead to
the task that waits for it, so a history can pair the get with a later put of the waiting task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, ref

WAITERS_MAX: Final = 16
_WAITERS: Final = (asyncio.Future, asyncio.TaskGroup)


class Chain(NamedTuple):
    """A thread or task, and whatever waits for it at its first call."""

    numbers: tuple[int, ...]
    """The value of `Origin.callers`."""
    waiters: list[ref[Any]]
    """The groups and tasks that wait, from the nearest outwards."""


chains: Final[WeakKeyDictionary[object, Chain]] = WeakKeyDictionary()
"""The result of `find_chain` for each thread and task that has made a call."""
_numbers: Final[WeakKeyDictionary[object, int]] = WeakKeyDictionary()
_counter: Final = count(1)


def _number(caller: object) -> int:
    return _numbers.get(caller) or _numbers.setdefault(caller, next(_counter))


def find_chain(caller: object) -> Chain:
    """Return the chain of a thread or task, and keep it in `chains`."""
    numbers = [_number(caller)]
    waiters: list[ref[Any]] = []
    waiter = _waiter(caller) if isinstance(caller, asyncio.Task) else None
    while waiter is not None and len(waiters) < WAITERS_MAX:
        number = _number(waiter)
        numbers.append(number if isinstance(waiter, asyncio.Task) else -number)
        waiters.append(ref(waiter))
        waiter = _waiter(waiter)
    chain = chains[caller] = Chain(tuple(numbers), waiters)
    return chain


def _waiter(awaited: object) -> object:
    """Return the task, task group or future that waits for `awaited`, or None. asyncio has no public way to ask."""
    if isinstance(awaited, asyncio.TaskGroup):
        return getattr(awaited, "_parent_task", None)
    for callback, _ in getattr(awaited, "_callbacks", None) or ():
        found = [each for each in _referents(callback) if isinstance(each, _WAITERS) and each is not awaited]
        if found:  # a callback may know the waiting task too, but only its future shows which tasks run side by side
            return min(found, key=lambda each: isinstance(each, asyncio.Task))
    return None


def _referents(callback: object) -> Iterator[object]:
    yield getattr(callback, "__self__", None)
    if isinstance(callback, partial):
        yield from callback.args
    for cell in getattr(callback, "__closure__", None) or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents
