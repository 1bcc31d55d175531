"""Makes the first connection of a lazy client, or of a sync client in a new process, for all waiting calls.

The calls share one connection attempt, which lasts up to `connect_timeout`. A call stops waiting when its own timeout
expires, but the attempt continues. After a failure, the next call starts another attempt.

With `fail_fast_after`, calls during a long outage fail at once, without trying to connect. A timer then starts the
attempts, so that the client notices when the cluster is back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from copy import copy
from datetime import timedelta
from functools import partial
from math import inf
from typing import Any, Final, Protocol, TypeVar

from kvclient import runtime, tasks
from kvclient.errors import KvError, NotConnected, client_closed
from kvclient.net.routing.outage import Outage
from kvclient.ops.watches.watch import report_outage
from kvclient.shutdown import loop_end

RETRY_S: Final = 1.0
_TIMEOUT_S_MIN: Final = 0.001


class _Client(Protocol):
    async def close(self) -> None: ...


Client = TypeVar("Client", bound=_Client)
Open = Callable[[Outage, float], Coroutine[Any, Any, Client]]
"""A function that makes one attempt to connect a client.

Its arguments are the client's `Outage` tracker, and the timeout in seconds of the call that starts the attempt.
"""


class FirstConnection[Client: _Client]:
    """Makes the first connection of one client on one event loop, and then holds the connected client.

    Concurrent callers share one connection attempt.
    """

    def __init__(self, open_client: Open[Client], fail_fast_after_s: float) -> None:
        self.client: Client | None = None
        self._open_client = open_client
        self._outage = Outage(fail_fast_after_s)
        self._attempt: asyncio.Task[Client] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def get(self, timeout_s: float) -> Client:
        """Return the client once it has connected. Raises NotConnected, at the latest after `timeout_s`."""
        if self.client is not None:
            return self.client
        if self._is_closed:
            raise client_closed()
        outage = self._outage
        loop = asyncio.get_running_loop()
        if self._attempt is None or self._attempt.done():
            outage.begin(loop.time())
        wait_s = min(timeout_s, wait_left_s := outage.wait_left_s(loop.time()))
        until_s = loop.time() + wait_s
        attempt = self._start(wait_s)
        await asyncio.wait((attempt,), timeout=None if wait_s == inf else wait_s)  # never cancels the attempt
        if not attempt.done():
            if outage.stalls is not None:  # the stall may have come before the attempt began
                outage.stalls.note_timer(until_s)
            raise outage.fail_fast_error() if wait_left_s <= timeout_s else outage.timeout_error()
        if attempt.cancelled():
            raise client_closed()
        if isinstance(error := attempt.exception(), KvError):
            raise copy(error) from error.__cause__
        return attempt.result()

    async def open(self) -> Client:
        """Wait until the connection attempt ends, regardless of `fail_fast_after`, and return the client."""
        return await self._start(inf)

    async def close(self) -> None:
        """Stop connecting, or close the client."""
        self._stop_retrying()
        if self._attempt is not None and self._attempt.cancel():
            await asyncio.wait((self._attempt,))
        if self.client is not None:
            await self.client.close()

    def _stop_retrying(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _start(self, wait_s: float) -> asyncio.Task[Client]:
        """Return the task of the current connection attempt. Start one if there is none, or if the last one failed."""
        if self._attempt is None or (self._attempt.done() and self.client is None):
            if self._timer is not None:
                self._timer.cancel()
            self._attempt = tasks.bare_context().run(tasks.start, self._connect(wait_s))
            cancel_loop_hook = loop_end.register(self._stop_retrying)
            on_done = partial(self._on_attempt_done, cancel_loop_hook)
            self._attempt.add_done_callback(on_done, context=tasks.bare_context())
        return self._attempt

    async def _connect(self, wait_s: float) -> Client:
        self.client = client = await self._open_client(self._outage, wait_s)
        return client

    def _on_attempt_done(self, cancel_loop_hook: Callable[[], object], attempt: asyncio.Task[Client]) -> None:
        cancel_loop_hook()
        error = None if attempt.cancelled() else attempt.exception()
        if self.client is not None or self._is_closed or attempt is not self._attempt:
            return
        if isinstance(error, NotConnected) and self._outage.fail_fast_after_s < inf:
            self._timer = attempt.get_loop().call_later(RETRY_S * (1 + runtime.fraction()), self._start, inf)
        else:
            self._outage.end()  # nothing retries, so the next call must get an attempt


async def wait_for_first_connection[Client: _Client](connect: Callable[[], Awaitable[Client]]) -> Client:
    """Repeat `connect` for as long as no node can be reached, unless the client is closed."""
    is_reported = False
    while True:
        try:
            return await connect()
        except NotConnected as error:
            if not error.retryable:
                raise
            if not is_reported:
                report_outage(error)
            is_reported = True
        await asyncio.sleep(RETRY_S * (1 + runtime.fraction()))


@contextmanager
def unknown_if_retry(operation_id: object) -> Iterator[None]:
    """Give NotConnected the outcome "unknown" if an earlier call may have used `operation_id` (R21)."""
    try:
        yield
    except NotConnected as error:
        if operation_id is not None:
            error.outcome = "unknown"
            error.args = (f"{error}; an earlier call with this operation id may have been applied", *error.args[1:])
        raise


def limit_s(*timeouts: object) -> float:
    """Return the shortest valid one of `timeouts` in seconds, or infinity if there is none."""
    given = [each.total_seconds() if isinstance(each, timedelta) else each for each in timeouts]
    return min((each for each in given if isinstance(each, int | float) and each > 0), default=inf)


def remaining(timeout: Any, waited_s: float) -> Any:
    """Return what is left of a call's `timeout` after it has waited for the connection. None stays None."""
    return timeout if limit_s(timeout) == inf else max(_TIMEOUT_S_MIN, limit_s(timeout) - waited_s)
