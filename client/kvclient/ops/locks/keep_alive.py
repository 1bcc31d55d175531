"""A key that exists while its owner runs: a heartbeat that rewrites the key with a TTL, as in service registries.

Unlike a lock, the key is not exclusive and is never lost for good: if it expires during an outage or is deleted, the
next heartbeat creates it again. Heartbeats are strong writes, so that one cannot overtake the final delete.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from math import inf
from typing import Final

from kvclient import tasks
from kvclient.errors import KvError, client_closed
from kvclient.item import item_content
from kvclient.net.routing.pool import task_failure
from kvclient.ops.locks.ownership import Ownership
from kvclient.ops.requests import results, strong_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.mutation import Mutation
from kvclient.state.locks import RenewalTimer
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_ETAG, DELETE, Conflict
from kvclient.wire.values import format_etag

BEATS_PER_TTL: Final = 3
RETRIES_PER_TTL: Final = 10

_log = logging.getLogger(__name__)


class Block:
    """A context manager that keeps `key` alive by repeating the unconditional write `put`. It deletes `key` on exit.

    If the program drops it without an exit, the key expires.
    """

    def __init__(
        self, context: ClientContext, seen: SessionVersions, key: str, put: Mutation, timeout_s: float
    ) -> None:
        self._context = context
        self._new_heartbeat = partial(_Heartbeat, context, seen, key, put, timeout_s)
        self._entered: list[tuple[_Heartbeat, asyncio.Task[None], Ownership]] = []

    async def __aenter__(self) -> None:
        await self._context.pool.check_can_start()
        heartbeat = self._new_heartbeat()
        task = self._context.pool.start(heartbeat.run())
        self._context.locks.track(task, heartbeat.timer, heartbeat.timer.stop)  # closing the client deletes the key too
        try:
            if (error := await asyncio.shield(heartbeat.started)) is not None:
                raise error
        except BaseException:
            await self._stop(heartbeat, task)
            raise
        self._entered.append((heartbeat, task, Ownership(self._context, self, heartbeat.let_expire)))

    async def __aexit__(self, *_: object) -> None:
        heartbeat, task, ownership = self._entered.pop()
        ownership.end()
        await self._stop(heartbeat, task)

    async def _stop(self, heartbeat: _Heartbeat, task: asyncio.Task[None]) -> None:
        if asyncio._get_running_loop() is not None and not self._context.loop.is_closed():  # else the key expires
            heartbeat.timer.stop()
            await tasks.finish(lambda: asyncio.wait((task,)))


class _Heartbeat:
    def __init__(
        self, context: ClientContext, seen: SessionVersions, key: str, put: Mutation, timeout_s: float
    ) -> None:
        self._context = context
        self._seen = seen
        self._key = key
        self._put = put
        self._timeout_s = timeout_s
        self._etag = ""
        self._expires_s = inf
        """The loop time until which the latest heartbeat keeps the key alive. Infinite once it has passed."""
        self._last_s = inf
        """The loop time at which the task ends, once the program has dropped the block."""
        self._is_in_doubt = False
        """True if a heartbeat write has had an unknown outcome since the last successful one.

        The key's ETag may then be newer than `_etag`.
        """
        self.started: asyncio.Future[KvError | None] = context.loop.create_future()
        self.timer = RenewalTimer(context.pool.stalls)

    async def run(self) -> None:
        """Write the key until `timer` is stopped, and then delete it. A failure of the first write ends the task."""
        error: KvError = client_closed()
        try:
            await self._write()
            self.started.set_result(None)
            await self._repeat()
            if self.timer.is_stopped:
                self._report_gap()
                await self._delete()
        except KvError as failure:  # if it was the delete that failed, the key expires instead
            error = failure
        except Exception as unexpected:
            error = task_failure(unexpected)
            raise
        finally:
            if not self.started.done() and not self._context.loop.is_closed():
                self.started.set_result(error)

    def let_expire(self) -> None:
        """Write the key for the last time, because the program has dropped the object that could delete it."""
        if not self.timer.is_stopped:
            _log.warning(
                "the program no longer refers to the keep_alive of %.80r, so the key expires in %g s: use it in a"
                " `with` statement",
                self._key,
                self._put.ttl_ms / 1000,
            )
            self._last_s = self._context.loop.time() + self._put.ttl_ms / 1000
            self.timer.drop()

    async def _repeat(self) -> None:
        ttl_s = self._put.ttl_ms / 1000
        loop = self._context.loop
        due_s = loop.time() + ttl_s / BEATS_PER_TTL
        was_failing = False
        while not await self.timer.is_stopped_within(min(due_s, self._last_s) - loop.time()):
            if loop.time() >= self._last_s:
                return
            if due_s == inf:  # the last heartbeat is written, and closing the client still deletes the key
                continue
            try:
                due_s = inf if self.timer.is_dropped else loop.time() + ttl_s / BEATS_PER_TTL
                await self._write()
                was_failing = False
            except KvError as error:
                self._report_gap()
                if not was_failing:
                    _log.warning("cannot refresh %r, which may expire; retrying: %s", self._key, error)
                due_s = loop.time() + ttl_s / RETRIES_PER_TTL
                was_failing = True

    async def _write(self) -> None:
        self._report_gap()
        self._is_in_doubt = True
        began_s = self._context.loop.time()
        reply, _ = await strong_write.mutate(self._context, self._put, self._timeout_s)
        self._etag = format_etag(results.version_applied(self._seen, self._key, self._put, reply))
        self._is_in_doubt = False
        self._expires_s = began_s + self._put.ttl_ms / 1000

    def _report_gap(self) -> None:
        if self._context.loop.time() >= self._expires_s:
            self._expires_s = inf
            self._context.pool.stalls.report(f"keep_alive could not refresh {self._key!r:.80} before it expired")

    async def _delete(self) -> None:
        """Delete the key, unless another client has written it since the last heartbeat."""
        change = Mutation(self._put.name, DELETE, CHECK_ETAG, self._etag, w=self._put.w)
        reply, _ = await strong_write.mutate(self._context, change, self._timeout_s)
        if isinstance(reply, Conflict):
            current = results.current_item(self._seen, self._key, change, reply)
            if current is None or not self._is_in_doubt or item_content(current) != self._put.content:
                return
            change = Mutation(change.name, DELETE, CHECK_ETAG, current.etag, w=change.w)
            reply, _ = await strong_write.mutate(self._context, change, self._timeout_s)
        results.version_applied(self._seen, self._key, change, reply)
