"""A key that exists while its owner runs: a heartbeat that rewrites the key with a TTL, as in service registries.

Unlike a lock, the key is not exclusive and is never lost for good: if it expires during an outage or is deleted, the
next heartbeat creates it again. Heartbeats are strong writes, so that one cannot overtake the final delete.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from math import inf
from typing import Final

from kvclient import tasks
from kvclient.errors import KvError, client_closed
from kvclient.item import item_content
from kvclient.net.routing.pool import task_failure
from kvclient.ops.requests import results, strong_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.mutation import Mutation
from kvclient.shutdown import held_keys
from kvclient.state.locks import RenewalTimer
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_ETAG, DELETE, Conflict
from kvclient.wire.values import format_etag

BEATS_PER_TTL: Final = 3
RETRIES_PER_TTL: Final = 10

_log = logging.getLogger("kvclient.ops.keep_alive")


@tasks.context_manager
async def hold(
    context: ClientContext, seen: SessionVersions, key: str, put: Mutation, timeout_s: float
) -> AsyncIterator[None]:
    """A context manager that keeps `key` alive by repeating the unconditional write `put`. It deletes `key` on exit."""
    heartbeat = _Heartbeat(context, seen, key, put, timeout_s)
    task = context.pool.start(heartbeat.run())
    context.locks.track(task, heartbeat.timer)  # closing the client deletes the key too
    held_keys.track(context.pool, task, heartbeat.held)
    try:
        if (error := await asyncio.shield(heartbeat.started)) is not None:
            raise error
        yield
    finally:
        heartbeat.timer.stop()
        await asyncio.wait((task,))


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
        self._is_in_doubt = False
        """True if a heartbeat write has had an unknown outcome since the last successful one.

        The key's ETag may then be newer than `_etag`.
        """
        self.started: asyncio.Future[KvError | None] = context.loop.create_future()
        self.timer = RenewalTimer(context.pool.stalls)
        self.held = held_keys.HeldKey(put.name.partition(b"\0")[0].decode(), key)

    async def run(self) -> None:
        """Write the key until `timer` is stopped, and then delete it. A failure of the first write ends the task."""
        error: KvError = client_closed()
        try:
            await self._write()
            self.started.set_result(None)
            await self._repeat()
            self._report_gap()
            await self._delete()
        except KvError as failure:  # if it was the delete that failed, the key expires instead
            error = failure
        except Exception as unexpected:
            error = task_failure(unexpected)
            raise
        finally:
            if not self.started.done():
                self.started.set_result(error)

    async def _repeat(self) -> None:
        ttl_s = self._put.ttl_ms / 1000
        loop = self._context.loop
        due_s = loop.time() + ttl_s / BEATS_PER_TTL
        was_failing = False
        while not await self.timer.is_stopped_within(due_s - loop.time()):
            try:
                due_s = loop.time() + ttl_s / BEATS_PER_TTL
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
        self.held.note_sent(self._put.content, self._put.ttl_ms / 1000)
        reply, _ = await strong_write.mutate(self._context, self._put, self._timeout_s)
        self._etag = format_etag(results.version_applied(self._seen, self._key, self._put, reply))
        self.held.note_applied(self._etag)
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
