"""Simulated processes, and the callbacks and tasks that they own on the simulated event loop.

A callback belongs to the process that `CURRENT_PROCESS` names in the context where it was created. Scheduling is in
`loop`.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeVar

from kvclient.internal import carried

T = TypeVar("T")

CURRENT_PROCESS: ContextVar[SimProcess] = carried(ContextVar("process"))


class SimProcess:
    """A simulated process, from its start until it exits or is killed. `on_error` receives its unhandled exceptions."""

    __slots__ = (
        "context",
        "is_dead",
        "is_paused",
        "is_runnable",
        "name",
        "number",
        "on_error",
        "ready",
        "rng",
        "tasks",
    )

    def __init__(
        self, name: str, number: int, rng: random.Random, on_error: Callable[[SimProcess, BaseException], None]
    ):
        self.name = name
        self.number = number
        self.rng = rng
        self.on_error = on_error
        self.ready: deque[SimHandle] = deque()
        self.tasks: list[SimTask[Any]] = []
        self.is_dead = self.is_paused = self.is_runnable = False
        self.context = copy_context()
        self.context.run(CURRENT_PROCESS.set, self)


class SimHandle(asyncio.TimerHandle):
    """A scheduled callback and the simulated process that owns it."""

    __slots__ = ("args", "callback", "context", "is_cancelled", "process")

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: Context, process: SimProcess
    ) -> None:
        self.callback = callback
        self.args = args
        self.context = context
        self.process = process
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True

    def cancelled(self) -> bool:
        return self.is_cancelled

    def __repr__(self) -> str:
        return f"<SimHandle {self.callback!r:.120} in {self.process.name}>"


class SimTask(asyncio.Task[T]):
    """A task that hashes to its sequence number instead of its address, so that sets of tasks iterate
    deterministically.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T], number: int, **options: Any) -> None:
        self.number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self.number
