"""Parks the background threads of open sync clients before the interpreter is finalized.

uvloop enters Python from C for each event. If a daemon thread does so after the interpreter is gone, the process dies
with a segmentation fault. A thread that is blocked on a lock is safe.

An ordinary exit handler would park the threads too early, because the program's own handlers may run later and use a
client. CPython releases the handlers after it has called all of them, and before it stops daemon threads. The threads
are therefore parked when this module's handler is released.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable
from typing import Final

parkers: Final[set[Callable[[], None]]] = set()
"""For each running background thread, the function that parks it."""


class _ExitHandler:
    """An exit handler that calls the `parkers` when it is released. Only `atexit` may hold a reference to it."""

    _is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:  # a process that only clears its handlers, as multiprocessing's children do, keeps running
            for park in parkers.copy():
                park()


atexit.register(_ExitHandler())
