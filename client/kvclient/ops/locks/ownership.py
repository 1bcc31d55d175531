"""Notices that a program has dropped the object with which it could release a lock or a `keep_alive` key (R228).

The client cannot know that the work is over, so it releases nothing. It only stops the renewals. For that to happen,
the background tasks must not refer to the program's object, not even through a context variable or a finished task.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from weakref import ref

from kvclient import tasks
from kvclient.ops.requests.context import ClientContext


class Ownership:
    """Calls `on_dropped` on the client's loop if `handle` is garbage collected before `end`."""

    def __init__(self, context: ClientContext, handle: object, on_dropped: Callable[[], None]) -> None:
        post = context.loop.call_soon if tasks.is_simulated() else context.loop.call_soon_threadsafe
        self._post = partial(post, context=tasks.bare_context())
        self._owned = context.locks.owned
        self._on_dropped = on_dropped
        self._process = os.getpid()
        self._reference: object = ref(handle, self._on_collected)
        self._owned.add(self)
        self._task = asyncio.current_task()
        """The task that has entered the block, until it ends. asyncio would let the collector destroy it meanwhile."""
        if self._task is not None:
            self._task.add_done_callback(self._forget_task, context=tasks.bare_context())

    def end(self) -> None:
        """Stop observing the handle. Idempotent."""
        self._reference = None
        self._owned.discard(self)
        if self._task is not None:
            self._task.remove_done_callback(self._forget_task)
            self._task = None

    def _forget_task(self, _: object) -> None:
        self._task = None  # its result or its traceback may refer to the handle

    def _on_collected(self, _: object) -> None:
        if self._process == os.getpid():  # a forked child leaves its parent's loop alone
            with suppress(RuntimeError):  # the loop is closed
                self._post(self._drop)

    def _drop(self) -> None:
        self.end()
        self._on_dropped()
