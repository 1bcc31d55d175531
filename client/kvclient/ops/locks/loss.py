"""Defines `Loss`, which tells a program and its forked children whether a lease has ended (R81).

Only the parent renews a lock. Just before a fork, the state of each lease therefore moves into shared memory. A program
that never forks pays nothing for that.
"""

from __future__ import annotations

import asyncio
import mmap
import os
from collections.abc import Generator
from typing import Any, Final, NoReturn
from weakref import WeakValueDictionary

from kvclient import runtime

POLL_S: Final = 0.05
"""The interval at which a task of another process or event loop looks at the lease while it awaits the loss."""
_AT_S: Final = 0
_IS_OVER: Final = 1
_STATE_BYTES: Final = 16
"""The shared state of a lease consists of two doubles, with the indexes above."""

_unshared: Final[WeakValueDictionary[int, Loss]] = WeakValueDictionary()


class Loss:
    """Reports whether a lock has been lost; the type of `Lease.lost`.

    It is truthy once the lock is lost or released, and can be tested from any thread, and in a forked child. Awaiting
    it waits until then. It prints as `True` or `False`.
    """

    def __init__(self) -> None:
        self._at_s = 0.0
        self._has_ended = False
        self._is_known = False
        """Whether this process's program has been told of the loss. The client itself tests `_is_over` instead."""
        self._shared: memoryview[float] | None = None
        self._process = os.getpid()
        self._loop = asyncio._get_running_loop()
        self._event = asyncio.Event()
        _unshared[id(self)] = self

    @property
    def at_s(self) -> float:
        """When the lease expires, on the `runtime.now_s` clock."""
        return self._at_s if self._shared is None else self._shared[_AT_S]

    @at_s.setter
    def at_s(self, at_s: float) -> None:
        self._at_s = at_s
        if self._shared is not None:
            self._shared[_AT_S] = at_s

    @property
    def remaining_s(self) -> float:
        """Seconds until the lease expires unless it is renewed; negative once it has expired."""
        return self.at_s - runtime.now_s()

    def notify(self) -> None:
        """Internal: mark the lock as permanently lost and wake all waiters."""
        self._end()
        self._event.set()

    def _end(self) -> None:
        """Mark the lock as permanently lost. Any thread or process may call this."""
        self._has_ended = True
        if self._shared is not None:
            self._shared[_IS_OVER] = 1.0

    @property
    def _is_over(self) -> bool:
        has_ended_elsewhere = self._shared is not None and self._shared[_IS_OVER]
        if has_ended_elsewhere or self.remaining_s <= 0:  # a stalled process has not been notified yet
            self._end()  # final, even if a renewal in flight succeeds
        return self._has_ended

    def __bool__(self) -> bool:
        if is_over := self._is_over:
            self._is_known = True
        return is_over

    def __str__(self) -> str:
        return str(bool(self))

    def __repr__(self) -> str:
        return f"<Loss: {self._is_over}>"  # a debugger or an error report does not tell the program

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle or copy a lease, because the copy could not follow the lock: pass `lease.token`")

    def __await__(self) -> Generator[Any, None, bool]:
        return self._wait().__await__()

    async def _wait(self) -> bool:
        if self._process == os.getpid() and self._loop is asyncio.get_running_loop():
            await self._event.wait()
        while not self:  # noqa: ASYNC110 (no event reaches another process or loop)
            await asyncio.sleep(POLL_S)
        return True

    def _share(self, state: memoryview[float]) -> None:
        state[_AT_S] = self._at_s
        self._shared = state
        while state[_AT_S] != (at_s := self._at_s):  # the client's thread has renewed the lease meanwhile
            state[_AT_S] = at_s
        if self._has_ended:
            self._end()


def _share_all() -> None:
    taken = [_unshared.pop(id(reference()), None) for reference in _unshared.valuerefs()]
    if losses := [loss for loss in taken if loss is not None and not loss._has_ended]:
        memory = memoryview(mmap.mmap(-1, _STATE_BYTES * len(losses)))
        for number, loss in enumerate(losses):
            loss._share(memory[number * _STATE_BYTES : (number + 1) * _STATE_BYTES].cast("d"))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_share_all)
