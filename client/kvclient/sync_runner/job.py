"""One call that a blocking caller has passed to the background thread."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Coroutine, Generator
from typing import Any, Final

from kvclient.errors import OutcomeUnknown
from kvclient.net.addressing import threads

CLOSED_DURING_CALL: Final = "the client was closed during the call, which may or may not be applied"


class Job[T]:
    """A coroutine that a caller has passed to the loop, and its outcome."""

    def __init__(
        self, work: Coroutine[Any, Any, T], context: contextvars.Context | None, ended: threads.Signal
    ) -> None:
        self._work = work
        self._context = context
        self.ended = ended
        self._task: asyncio.Task[None] | None = None
        self._result: T
        self._error: BaseException | None = None
        self._has_outcome = False

    def __await__(self) -> Generator[Any, None, T]:
        return self._work.__await__()  # unlike `await work`, this also continues a coroutine that has started

    def start(self) -> None:
        """Run the coroutine in a task. Call this on the loop."""
        self._task = asyncio.get_running_loop().create_task(self._run(), context=self._context)
        self._task.add_done_callback(self._end)

    def cancel(self) -> None:
        """Cancel the task. Call this on the loop."""
        if self._task is not None:
            self._task.cancel()

    def result(self) -> T:
        """Return the coroutine's result or raise its exception, once `ended` is set."""
        if not self._has_outcome:
            raise OutcomeUnknown(CLOSED_DURING_CALL, retryable=False)
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this job

    async def _run(self) -> None:
        try:
            self._result = await self
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # including SystemExit, which would otherwise stop the loop
            self._error = error
        self._has_outcome = True

    def _end(self, _: object) -> None:
        self._work.close()  # in case the task was cancelled before it ran
        self.ended.set()
