"""A thread that runs blocking jobs in order and reports to the event loop.

Unlike an executor, it creates no futures or locks for a job. That matters because every group commit is a job.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from queue import SimpleQueue

from kvnode.server.storage.group_commit import Callback


class Worker:
    """Runs jobs in order on its own thread.

    The queue has no limit, so a caller must wait for its job to finish before it submits another of the same kind.
    """

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[tuple[Callback, Callback | None, Callable[[BaseException], None]] | None]
        self._jobs = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callback, on_done: Callback | None, on_error: Callable[[BaseException], None]) -> None:
        """Run `job` on the thread, and then `on_done` or `on_error` on the event loop."""
        self._jobs.put((job, on_done, on_error))

    async def stop(self) -> None:
        """Wait until all submitted jobs have run and reported, and end the thread."""
        self._jobs.put(None)
        while self._thread.is_alive():
            await self._loop.run_in_executor(None, self._thread.join, 1.0)
        await asyncio.sleep(0)

    def _run(self) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            while (entry := self._jobs.get()) is not None:
                job, on_done, on_error = entry
                try:
                    job()
                except BaseException as error:  # Report any failure, so that no writer waits forever.
                    self._loop.call_soon_threadsafe(on_error, error)
                else:
                    if on_done is not None:
                        self._loop.call_soon_threadsafe(on_done)
