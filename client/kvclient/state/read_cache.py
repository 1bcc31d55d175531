"""The client-side cache that serves reads with a `max_age` (R78).

Reads in flight are cached too, so concurrent calls for one key share a request.

- An entry's age counts from the start of its request, because the value may have changed while the reply was in
  transit.
- A completed write of this client replaces the key's entry. This includes the entry of a read in flight, because that
  read may have overtaken the write.
- Nodes send no invalidations, so the freshness of an entry never depends on a message that could be lost.

The cache holds at most `bytes_max` bytes and evicts the least recently used entry. The request limits of the
connections bound the number of reads in flight.

The threads of a sync client may call `hit` and `on_written`. Only the event loop calls `read`.
"""

from __future__ import annotations

import asyncio
import copy
from _thread import RLock
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final

from kvclient.consistency import ReadPlan
from kvclient.errors import DeadlineExceeded, KvError
from kvclient.state.stalls import Stalls
from kvclient.wire.client_messages import ItemReply
from kvclient.wire.values import Version, body_version

BYTES_MAX: Final = 16 * 1024 * 1024
_OVERHEAD_BYTES: Final = 600
"""Estimated size of the Python objects of one entry."""


class _Entry:
    """A cache entry: a completed read, or one that is still in flight."""

    __slots__ = ("began_s", "plan", "reply", "size_bytes")

    def __init__(self, began_s: float, plan: ReadPlan, reply: asyncio.Future[ItemReply | KvError | None]) -> None:
        self.began_s = began_s
        self.plan = plan
        """The consistency of the read. The entry can serve reads that require the same or less."""
        self.reply = reply
        """A future for the read's reply or error.

        Several calls may share one read. If the sending call gives up, the future resolves to None, and the other calls
        retry.
        """
        self.size_bytes = 0

    def is_before(self, version: Version) -> bool:
        """Return whether this entry's read has completed with a version older than `version`."""
        found = self.reply.result() if self.reply.done() else None
        return isinstance(found, ItemReply) and body_version(found.body) < version


class ReadCache:
    """One client's cache of read replies, indexed by store-qualified key."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stalls: Stalls) -> None:
        self.bytes_max = BYTES_MAX
        self.is_used = False
        """False until the first read with a `max_age`. Until then, writes need not update the cache."""
        self._loop = loop
        self._stalls = stalls
        self._lock = RLock()
        self._known: OrderedDict[bytes, _Entry] = OrderedDict()
        self._bytes = 0

    def __contains__(self, name: bytes) -> bool:
        return name in self._known

    def hit(self, name: bytes, plan: ReadPlan, seen: Version, max_age_s: float) -> ItemReply | None:
        """Return the cached reply for the key `name`, or None if the cache has no suitable reply.

        The reply must be at most `max_age_s` seconds old, and as consistent as `plan` requires. Its version must be at
        least `seen`.
        """
        entry = self._find(name, plan, seen, max_age_s)
        reply = entry.reply.result() if entry is not None and entry.reply.done() else None
        return reply if isinstance(reply, ItemReply) and body_version(reply.body) >= seen else None

    async def read(
        self,
        name: bytes,
        plan: ReadPlan,
        seen: Version,
        max_age_s: float,
        deadline_s: float,
        fetch: Callable[[], Awaitable[ItemReply]],
    ) -> ItemReply:
        """Return a cached reply for the key `name`, or call `fetch` for a new one.

        A cached reply must be at most `max_age_s` seconds old, and its version must be at least `seen`.
        """
        while (entry := self._find(name, plan, seen, max_age_s)) is not None:
            if not entry.reply.done():
                if not plan.serves(entry.plan):  # that read needs more replicas, so it may fail where this one succeeds
                    break
                await asyncio.wait((entry.reply,), timeout=max(0.0, deadline_s - self._loop.time()))
                if not entry.reply.done():
                    text = "timed out waiting for a read of the same key that is shared with another call"
                    raise self._stalls.explain(DeadlineExceeded(text))
            reply = entry.reply.result()
            if isinstance(reply, KvError):
                raise copy.copy(reply) from reply.__cause__
            if reply is not None and not entry.is_before(seen):
                return reply
        return await self._fetch(name, _Entry(self._loop.time(), plan, self._loop.create_future()), deadline_s, fetch)

    def _find(self, name: bytes, plan: ReadPlan, seen: Version, max_age_s: float) -> _Entry | None:
        with self._lock:
            entry = self._known.get(name)
            if entry is None or not entry.plan.serves(plan):
                return None
            if entry.began_s < self._loop.time() - max_age_s or entry.is_before(seen):
                return None
            self._known.move_to_end(name)
            return entry

    async def _fetch(
        self, name: bytes, entry: _Entry, deadline_s: float, fetch: Callable[[], Awaitable[ItemReply]]
    ) -> ItemReply:
        with self._lock:
            self.is_used = True
            self._forget(name)
            self._known[name] = entry
        outcome: ItemReply | KvError | None = None
        try:
            outcome = reply = await fetch()
            return reply
        except KvError as error:
            if self._loop.time() < deadline_s:  # otherwise only this caller ran out of time, so the error is not shared
                outcome = error
            raise
        finally:
            with self._lock:
                entry.reply.set_result(outcome)
                if self._known.get(name) is entry:
                    self._charge_and_evict(name, entry)

    def on_written(self, name: bytes, began_s: float, plan: ReadPlan, body: bytes) -> None:
        """Update a cached key after a write that started at `began_s`.

        `body` is the encoded version and value that the write stored, or empty if they are unknown.
        """
        with self._lock:
            before = self._forget(name)
            if before is None or not body:
                return
            written = _Entry(began_s, plan, self._loop.create_future())
            written.reply.set_result(ItemReply(0, body, {}))
            is_later = before.reply.done() and not before.is_before(body_version(body))  # a newer write finished first
            self._known[name] = entry = before if is_later else written
            self._charge_and_evict(name, entry)

    def discard(self, name: bytes) -> None:
        """Remove the entry of the key `name`, if there is one."""
        with self._lock:
            self._forget(name)

    def clear(self) -> None:
        """Remove all entries. A read in flight completes for the callers that already wait for it."""
        with self._lock:
            self._known.clear()
            self._bytes = 0

    def _charge_and_evict(self, name: bytes, entry: _Entry) -> None:
        """Add the size of a completed read to the cache's total, and evict entries until the total is within the limit.

        If the read failed, remove its entry instead.
        """
        found = entry.reply.result()
        if not isinstance(found, ItemReply):
            self._forget(name)
            return
        entry.size_bytes = len(name) + len(found.body) + _OVERHEAD_BYTES
        self._bytes += entry.size_bytes
        while self._bytes > self.bytes_max:
            self._forget(next(iter(self._known)))

    def _forget(self, name: bytes) -> _Entry | None:
        entry = self._known.pop(name, None)
        if entry is not None:
            self._bytes -= entry.size_bytes
            entry.size_bytes = 0
        return entry
