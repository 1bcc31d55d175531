"""The queue that serves the waiters of a lock in order of arrival (R81).

As in a CLH queue lock, each waiter watches only its predecessor, so a hand-over costs the same number of requests
however many wait. The queue determines only the order. Mutual exclusion rests on the lock's own key, so a queue that is
lost, stale or ignored can cost a waiter its place, but can never admit two holders.

A waiter's place is a number, its *ticket*. The queue is stored in two kinds of key:

    queue key      [[ticket, client], ...] in ticket order, changed by compare-and-swap
    presence key   {"first": ticket, "served": ticket}, one per client and lock, renewed with a TTL

A presence key shows that its client is alive, and how far that client's waiters have advanced. All of the client's
waiters with tickets below `first` have left. `served` is the client's latest ticket that reached the front of the
queue, so all waiters with tickets below `served` have left, whatever their client. A client without a presence key has
left or died. The presence keys of dead clients expire concurrently.

Invariants:

- A client writes its presence key before its tickets appear in the queue.
- A waiter waits only for smaller tickets, and a client's tickets increase, so waiters cannot wait in a cycle.
- Only a client's first waiter makes requests. Waiters that arrive together share a ticket, and are ordered locally.

The one exception to the order is an overloaded lock; see `LockQueue.pass_on_place`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from kvclient import runtime, tasks
from kvclient.errors import EtagMismatch, InternalError, KvError, OutcomeUnknown, client_closed
from kvclient.item import Item
from kvclient.net.routing.pool import task_failure
from kvclient.ops.requests.context import ClientContext
from kvclient.options import Concurrency, Consistency, Ttl
from kvclient.wire.lock_keys import presence_key, queue_key

PRESENCE_S_MIN: Final = 0.1
PRESENCE_S_MAX: Final = 30.0
"""Upper bound on the TTL of a presence key, which a client renews to show that it still waits for a lock.

The TTL is normally the same as the lock's, but at least `PRESENCE_S_MIN`. It limits how long a dead client can delay
the other waiters.
"""
QUEUE_TTL_S: Final = 3600.0
"""TTL of the key that stores a lock's queue, so that the key expires if all its clients die.

Live clients rewrite the key after half of this time.
"""
ENTRIES_MAX: Final = 1024
"""Maximum number of entries in a lock's queue.

If the queue is full, a client adds no entry, but still waits for all listed waiters. Clients that arrive later may then
overtake it.
"""
_ENTRY_BYTES_MAX: Final = 48
RACE_PAUSE_S: Final = 0.008
"""Mean pause after two consecutive write conflicts on a lock's queue. It doubles with each further conflict."""
RETRY_PAUSE_S: Final = 0.2
LEAVE_ATTEMPTS_MAX: Final = 8
"""Maximum number of attempts that a client makes to leave a lock's queue.

If all attempts fail, another client later removes the leftover entries.
"""
LEAVE_S: Final = 2.0
"""The longest time for which a client's last waiter waits until the client has left the queue, which it then does in
the background."""


class LockStore(Protocol):
    """The subset of `Store`'s methods that the implementation of locks uses."""

    @property
    def name(self) -> str:
        """The name of the store."""

    async def get(self, key: str, *, consistency: Consistency, max_age: float, timeout: float | None) -> Item | None:
        """Read a key; see `Store.get`."""

    async def put(
        self,
        key: str,
        value: Any,
        *,
        etag: str | None = None,
        create: bool = False,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        ttl: Ttl,
        timeout: float | None = None,
    ) -> Item:
        """Write `value` if the condition holds; see `Store.put`."""

    async def add(self, key: str, amount: int, *, ttl: Ttl) -> Item:
        """Increment a counter; see `Store.add`."""

    async def delete(
        self,
        key: str,
        *,
        etag: str | None = None,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
    ) -> None:
        """Delete a key if the condition holds; see `Store.delete`."""

    def watch(self, key: str) -> AsyncIterator[Item | None]:
        """Yield the current item and each later one; see `Store.watch`."""


class _Entry(NamedTuple):
    ticket: int
    client: str


class _Presence(NamedTuple):
    first: int
    served: int


class Waiter:
    """One call of `Store.lock`, from its arrival until it has released the lock or given up."""

    def __init__(self, ttl_s: float, half_time_s: float = inf) -> None:
        self.ttl_s = ttl_s
        self.half_time_s = half_time_s
        """The loop time at which half of the call's `wait` has passed."""
        self.ticket = 0
        """The waiter's place in the queue, or 0 while it has none."""
        self.woken = asyncio.Event()


class LockQueue:
    """Keeps one client's waiters in the cluster-wide queue of one lock.

    It exists while the client waits for that lock or holds it.
    """

    def __init__(self, context: ClientContext, store: LockStore, lock: str) -> None:
        self._context = context
        self._store = store
        self._lock = lock
        self._client = runtime.random_bytes(8).hex()
        self._waiters: deque[Waiter] = deque()
        self._changed = asyncio.Event()
        self._publisher: asyncio.Task[None] | None = None
        """The task that enters this client in the lock's stored queue. It never starts for an uncontended lock."""
        self._is_failing = False
        """Whether an outage has made the latest step of that task fail."""
        self._leaving: asyncio.Future[None] | None = None
        """Resolves when a caller that waits in `until_left` has no more reason to."""
        self._is_withdrawn = False
        self._failure: KvError | None = None
        """The error that has permanently stopped this queue's background task, or None."""
        self._item: Item | None = None
        self._entries: list[_Entry] = []
        """The last known contents of the lock's queue, as (ticket, client) pairs parsed from `_item`."""
        self._gone_up_to: dict[str, int] = {}
        """Maps each other client in the queue to a ticket (queue position).

        All of that client's waiters with this ticket or a lower one have left.
        """
        self._last_ticket = 0
        """The highest ticket (position in the lock's queue) that this client has taken."""
        self._served = 0
        self._latest_left = 0
        """The ticket (queue position) of the most recent waiter that left while it was this client's first waiter."""
        self._published_first = 0
        self._presence_due_s = 0.0
        self._presence_expires_s = inf
        self._queue_due_s = 0.0

    # -- calls of the waiters

    @classmethod
    def enter(cls, context: ClientContext, store: LockStore, lock: str, waiter: Waiter) -> LockQueue:
        """Append `waiter` to this client's waiters for `lock`. The caller must call `leave` on the result."""
        queue: LockQueue | None = context.locks.queues.get((store.name, lock))
        if queue is None or queue._failure is not None:
            queue = context.locks.queues[store.name, lock] = cls(context, store, lock)
        queue._waiters.append(waiter)
        queue._changed.set()
        queue._end_leaving()
        return queue

    def leave(self, waiter: Waiter) -> None:
        """Remove `waiter` and let its successor proceed. Idempotent."""
        if waiter in self._waiters:
            if self._waiters[0] is waiter:
                self._latest_left = waiter.ticket or self._latest_left
            self._waiters.remove(waiter)
            self._changed.set()
            if self._waiters:
                self._waiters[0].woken.set()
            elif self._publisher is None:
                self._retire()

    def pass_on_place(self, waiter: Waiter) -> None:
        """Before `waiter` leaves because its time is up, give its place to a later waiter if the lock is overloaded.

        Under overload, the waiters at the front give up faster than the clients can tell each other so, and the lock
        would stay free (R209). The sign of that is a next waiter that has used half of its time too. The place then
        goes to this client's oldest waiter that has not, or else to its newest.
        """
        waiters = self._waiters
        now_s = self._context.loop.time()
        if len(waiters) < 2 or waiters[0] is not waiter or not waiter.ticket or now_s < waiters[1].half_time_s:
            return
        heir = next((later for later in islice(waiters, 1, None) if now_s < later.half_time_s), waiters[-1])
        waiters.remove(heir)
        waiters.insert(1, heir)
        heir.ticket = waiter.ticket

    async def until_left(self) -> None:
        """If this client has no more waiters, wait until the other clients can see that, except during an outage."""
        if self._publisher is None or self._publisher.done() or self._waiters or self._is_failing:
            return
        self._leaving = self._leaving or self._context.loop.create_future()
        await asyncio.wait((self._leaving,), timeout=LEAVE_S)

    def _end_leaving(self) -> None:
        if self._leaving is not None:
            self._leaving.set_result(None)
            self._leaving = None

    def withdraw(self) -> None:
        """Start to leave the stored queue at the exit. The waiters get no error, which their threads would print."""
        self._is_withdrawn = True
        self._changed.set()

    async def is_empty(self, waiter: Waiter) -> bool:
        """Return True if `waiter` may try the lock without queueing, because no call of any client is ahead of it."""
        return self._publisher is None and self._waiters[0] is waiter and await self._read() is None

    async def is_abandoned(self) -> bool:
        """Return whether this client has no waiters, and all other clients in the queue have left or died."""
        if self._waiters:
            return False
        get = partial(self._store.get, consistency="strong", max_age=0, timeout=None)
        for client in dict.fromkeys(entry.client for entry in _parse_entries(await get(queue_key(self._lock)))):
            if client != self._client and await get(presence_key(self._lock, client)) is not None:
                return False
        return True

    async def wait_for_turn(self, waiter: Waiter) -> None:
        """Wait until all earlier waiters have left. After a KvError, the call can be repeated."""
        if self._publisher is None:
            publisher = self._publisher = self._context.pool.start(self._publish())
            self._context.locks.leases[publisher] = lambda: self._fail(client_closed())
            publisher.add_done_callback(self._on_publisher_done, context=tasks.bare_context())
        while self._failure is None and not (waiter.ticket and self._waiters and self._waiters[0] is waiter):
            waiter.woken.clear()
            await waiter.woken.wait()
        if self._failure is not None:
            raise self._failure
        while (predecessor := self._predecessor(waiter.ticket)) is not None:
            await self._wait_until_gone(predecessor)
        self._served = waiter.ticket

    def _predecessor(self, ticket: int) -> _Entry | None:
        earlier = (entry for entry in reversed(self._entries) if entry.ticket < ticket and entry.client != self._client)
        return next(filter(self._is_waiting, earlier), None)

    async def _wait_until_gone(self, entry: _Entry) -> None:
        async for item in self._store.watch(presence_key(self._lock, entry.client)):
            presence = _parse_presence(item)
            if presence is None:
                self._note_gone(entry)
                await self._read()  # a client that left in good order has removed its predecessors too
                return
            if presence.first > entry.ticket:
                self._note_gone(entry)
                if presence.served == entry.ticket:
                    self._note_gone(*(other for other in self._entries if other.ticket < entry.ticket))
                return

    # -- the known state of the queue

    def _note_gone(self, *entries: _Entry) -> None:
        for ticket, client in entries:
            self._gone_up_to[client] = max(ticket, self._gone_up_to.get(client, 0))

    def _is_waiting(self, entry: _Entry) -> bool:
        if entry.client == self._client:
            return entry.ticket >= self._first_ticket()
        return entry.ticket > self._gone_up_to.get(entry.client, 0)

    def _first_ticket(self) -> int:
        return (self._waiters[0].ticket if self._waiters else 0) or self._last_ticket + 1

    async def _read(self) -> Item | None:
        known = self._item
        item = await self._store.get(queue_key(self._lock), consistency="strong", max_age=0, timeout=None)
        if self._item is known:  # otherwise a concurrent write may have returned a newer state
            self._observe(item)
        return item

    def _observe(self, item: Item | None) -> None:
        """Record `item` as the latest known state of the key that stores the lock's queue.

        If it lists a new ticket (queue position) of this client, give that ticket to the waiters that have none. This
        also works if the reply to the write that added the ticket was lost.
        """
        self._item, self._entries = item, _parse_entries(item)
        self._gone_up_to = {
            client: self._gone_up_to[client] for _, client in self._entries if client in self._gone_up_to
        }
        ticket = max((ticket for ticket, client in self._entries if client == self._client), default=0)
        if ticket > self._last_ticket:
            self._assign(ticket)

    def _assign(self, ticket: int) -> None:
        self._last_ticket = ticket
        for waiter in self._waiters:
            waiter.ticket = waiter.ticket or ticket
        if self._waiters:
            self._waiters[0].woken.set()

    # -- the background task, which makes all writes

    def _on_publisher_done(self, publisher: asyncio.Task[None]) -> None:
        del self._context.locks.leases[publisher]
        self._end_leaving()
        if not publisher.cancelled() and (unexpected := publisher.exception()) is not None:
            self._fail(task_failure(unexpected))
            self._retire()

    async def _publish(self) -> None:
        """Keep this client listed in the lock's queue while it has waiters, and then remove it.

        This background task writes the queue's key, and renews the key that shows other clients that this one is alive.
        """
        conflicts = 0
        while self._waiters and self._failure is None and not self._is_withdrawn:
            self._changed.clear()
            try:
                await self._write_presence()
                if self._needs_ticket() or self._context.loop.time() >= self._queue_due_s:
                    await self._write_queue()
                    conflicts = 0
                    continue
            except EtagMismatch:
                await self._back_off_until_hand_over(conflicts)
                conflicts += 1
                continue
            except KvError as error:
                if not is_transient(error) or self._context.pool.is_closed:
                    self._fail(error)
                self._is_failing = True
                self._end_leaving()
                await asyncio.sleep(RETRY_PAUSE_S * (0.5 + runtime.fraction()))
                continue
            self._is_failing = False
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._presence_due_s):
                    await self._changed.wait()
        self._retire()
        with suppress(KvError):  # the keys will expire instead
            await self._clean_up()

    async def _back_off_until_hand_over(self, conflicts: int) -> None:
        """Back off, but not past a waiter's leaving, because the lock stays free until this task has published that."""
        if conflicts:
            with suppress(TimeoutError):
                async with asyncio.timeout(_pause_s(conflicts)):
                    while not self._blocks_successor():
                        self._changed.clear()
                        await self._changed.wait()

    def _blocks_successor(self) -> bool:
        """Return whether the presence key still shows a waiter that has left."""
        return self._published_first <= self._latest_left < self._first_ticket()

    def _needs_ticket(self) -> bool:
        return bool(self._waiters) and not self._waiters[-1].ticket

    async def _write_presence(self) -> None:
        presence = _Presence(self._first_ticket(), self._served)
        now_s = self._context.loop.time()
        if now_s < self._presence_due_s and not self._blocks_successor():
            return  # no successor can proceed because of this write
        if now_s >= self._presence_expires_s:
            self._presence_expires_s = inf
            self._context.pool.stalls.report(f"later waiters for the lock {self._lock!r:.80} may overtake this client")
        ttl_s = max(PRESENCE_S_MIN, min(PRESENCE_S_MAX, *(waiter.ttl_s for waiter in self._waiters)))
        key = presence_key(self._lock, self._client)
        await self._store.put(key, presence._asdict(), consistency="strong", concurrency="last-write", ttl=ttl_s)
        self._published_first = presence.first
        self._presence_due_s = now_s + ttl_s / 2
        self._presence_expires_s = now_s + ttl_s

    async def _write_queue(self) -> None:
        """Rewrite the lock's stored queue: drop departed waiters, and add one entry for this client's new waiters.

        Raises EtagMismatch if the queue's key has changed since it was last seen.
        """
        entries = [entry for entry in self._entries if self._is_waiting(entry)]
        if self._needs_ticket():
            ticket = max([self._last_ticket, *(entry.ticket for entry in self._entries)]) + 1
            if entries and entries[-1].client == self._client:
                entries.pop()  # a successor needs only the last ticket of a run
            if len(entries) < min(ENTRIES_MAX, self._context.router.table.value_bytes_max // _ENTRY_BYTES_MAX):
                entries.append(_Entry(ticket, self._client))
            else:
                self._assign(ticket)
        key = queue_key(self._lock)
        etag = None if self._item is None else self._item.etag
        try:
            if entries:
                value = [list(entry) for entry in entries]
                self._observe(
                    await self._store.put(
                        key, value, etag=etag, consistency="strong", create=etag is None, ttl=QUEUE_TTL_S
                    )
                )
            elif etag is not None:
                await self._store.delete(key, etag=etag, consistency="strong")
                self._observe(None)
        except EtagMismatch as mismatch:
            self._observe(mismatch.current)
            raise
        self._queue_due_s = self._context.loop.time() + QUEUE_TTL_S / 2

    async def _clean_up(self) -> None:
        self._waiters.clear()  # those that remain have failed, or end with the process
        for conflicts in range(LEAVE_ATTEMPTS_MAX):
            with suppress(EtagMismatch):
                await self._write_queue()
                break
            await _back_off(conflicts)
        key = presence_key(self._lock, self._client)
        await self._store.delete(key, consistency="strong", concurrency="last-write")

    def _fail(self, error: KvError) -> None:
        self._failure = self._failure or error
        self._changed.set()
        for waiter in self._waiters:
            waiter.woken.set()

    def _retire(self) -> None:
        """Remove this object from the client's registry of lock queues.

        The next call for the same lock then creates a new `LockQueue`, with a new client id.
        """
        if self._context.locks.queues.get((self._store.name, self._lock)) is self:
            del self._context.locks.queues[self._store.name, self._lock]


def is_transient(error: KvError) -> bool:
    """Return whether an outage can cause `error`, so that a call that may wait should try again."""
    return error.retryable or isinstance(error, OutcomeUnknown | InternalError)


async def _back_off(conflicts: int) -> None:
    """Sleep for a random time after a failed compare-and-swap; `conflicts` is the number of failures just before it.

    The first failure causes no pause, because it usually means only that the cached queue was stale.
    """
    if conflicts:
        await asyncio.sleep(_pause_s(conflicts))


def _pause_s(conflicts: int) -> float:
    return runtime.fraction() * RACE_PAUSE_S * (1 << min(conflicts, 6))


def _parse_entries(item: Item | None) -> list[_Entry]:
    """Return the entries of a queue key. A malformed value counts as empty, and the next write replaces it."""
    with suppress(msgspec.DecodeError):
        return [] if item is None else msgspec.json.decode(item.raw, type=list[_Entry])
    return []


def _parse_presence(item: Item | None) -> _Presence | None:
    with suppress(msgspec.DecodeError, TypeError):
        return None if item is None else _Presence(**msgspec.json.decode(item.raw, type=dict[str, int]))
    return None
