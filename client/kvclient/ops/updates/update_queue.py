"""Per-key queues that batch one client's concurrent `update` calls into shared writes.

- Waiting calls *share a write*: their functions are applied in order, each to the previous result, and the last result
  is written with a compare-and-swap. A hot key therefore costs one round per batch instead of a conflict per call.
- The effect is as if the calls had run serially. An exception ends only its own call, and the last call's `ttl`
  applies. Only the last item has the current ETag (see `version_before`).
- A function's exception reaches the caller only if the function's input was not stale. That is certain if the batch's
  write succeeded, or if the key was read after the call started. Otherwise the function runs again.
- The next batch usually needs no read, because a conflict returns the current item and the result of a write is cached
  briefly.
- The client that wins a conflict could starve the others, because it can send its next write before they learn that
  they lost. After a conflict, a client therefore pauses after each successful write, for about as long as the write
  took. A client that has seen no conflict pauses only occasionally, to detect contention.
- A shared write is tried until the latest deadline of its calls. A call with an earlier deadline raises OutcomeUnknown
  with its own operation id (see `update`).

At most `WAITING_MAX` calls wait per key; further calls fail with Overloaded. The last item is cached for up to
`IDLE_MAX` idle keys.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import Final

from kvclient import runtime
from kvclient.errors import DeadlineExceeded, EtagMismatch, KvError, OutcomeUnknown, Overloaded
from kvclient.item import Item, item_content, item_expires_ms
from kvclient.operation_ids import OperationId
from kvclient.ops.requests import results, strong_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.updates.update import Update
from kvclient.wire.client_messages import Applied
from kvclient.wire.values import Version, version_before

WAITING_MAX: Final = 16_384
IDLE_MAX: Final = 256
IDLE_BYTES_MAX: Final = 16 * 1024
"""Size limit for the value that stays cached for a key with no pending updates."""
KNOWN_S: Final = 1.0
"""Seconds for which updates start from a key's cached item instead of reading the key.

An older item is more likely to cause a write conflict, which costs more than a read.
"""
APPLYING_S: Final = 0.01
"""Maximum seconds spent running the update functions of one batch.

The remaining calls wait for the next write, so that the event loop is not blocked.
"""
LATE_S: Final = 0.05
"""Grace period after a call's deadline, so that the more specific error of its pending request can arrive first."""
WINS_MIN: Final = 8
WINS_MAX: Final = 64
"""Maximum number of consecutive successful writes before a client pauses to let any contending clients write."""


class UpdateQueue:
    """One client's pending `update` calls, queued by key."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._busy: dict[bytes, _Key] = {}
        self._idle: dict[bytes, _Key] = {}
        """The keys that have no pending calls. The key that has been idle longest is evicted first."""

    async def take(self, call: Update) -> Item:
        """Queue a call, wait until it has been applied, and return its item or raise its error."""
        key = self._busy.get(call.name) or self._idle.pop(call.name, None) or _Key(self._context)
        self._busy[call.name] = key
        timer = self._context.loop.call_at(call.deadline_s + LATE_S, self._expire, call)
        try:
            key.join(call)
            outcome = await call.outcome
        finally:
            timer.cancel()
            if key.leave(call):
                del self._busy[call.name]
                self._idle[call.name] = key
                if len(self._idle) > IDLE_MAX:
                    del self._idle[next(iter(self._idle))]
        if isinstance(outcome, DeadlineExceeded | OutcomeUnknown):
            stalls = self._context.pool.stalls
            stalls.note_timer(call.deadline_s + LATE_S)  # an idle client has no ticks until it sends a request
            raise stalls.explain(outcome)
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _expire(self, call: Update) -> None:
        # its write is still in flight, and the nodes must keep the outcome for a retry with this id
        if call.operation_id is not None:
            self._context.retire(self._context.series)
        call.expire()


class _Key:
    """The queued calls for one key, and the task that processes them."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._loop = context.loop
        self._task: asyncio.Task[None] | None = None
        self._calls: dict[Update, None] = {}
        self._waiting: deque[Update] = deque()
        self._sent = 0
        self._base: Item | None = None
        """The key's last known item. Until `_known_until_s`, updates start from it instead of reading the key."""
        self._known_until_s = 0.0
        self._not_before_s = 0.0
        self._wins = 0
        self._wins_max = WINS_MIN

    def join(self, call: Update) -> None:
        """Add a call to the queue. Raises Overloaded, or NotConnected if the client is closed."""
        if len(self._calls) >= WAITING_MAX:
            raise Overloaded(f"{WAITING_MAX} updates of {call.key!r:.80} are already queued: send fewer at once")
        if self._task is None:
            self._task = self._context.pool.start(self._serve())
        self._calls[call] = None
        call.since = self._sent
        self._waiting.append(call)

    def leave(self, call: Update) -> bool:
        """Remove a call that has ended. Return True if no calls remain."""
        self._calls.pop(call, None)
        if self._calls:
            return False
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()  # no caller is left to receive the result
            self._task = None
        if len(item_content(self._base)) > IDLE_BYTES_MAX:
            self._know(None, for_s=0.0)
        return True

    async def _serve(self) -> None:
        try:
            while self._is_needed():
                now_s = self._loop.time()
                if now_s < self._not_before_s:
                    await asyncio.sleep(self._not_before_s - now_s)
                elif now_s < self._known_until_s and self._context.router.pick(self._waiting[0].name) is not None:
                    await self._write(self._apply())
                else:
                    await self._read(list(self._waiting))
            self._task = None
        except asyncio.CancelledError:
            if self._context.pool.is_closed:
                for call in self._calls:
                    call.close()
            raise

    def _is_needed(self) -> bool:
        """Drop finished and expired calls from the head of the queue, and return whether any call is waiting."""
        waiting = self._waiting
        while waiting and (waiting[0].outcome.done() or waiting[0].deadline_s <= self._loop.time()):
            waiting.popleft().expire()
        return bool(waiting)

    def _know(self, item: Item | None, *, for_s: float = KNOWN_S) -> None:
        self._base = item
        self._known_until_s = self._loop.time() + for_s

    async def _read(self, calls: list[Update]) -> None:
        """Read the key's current item for the waiting updates `calls`. If the read fails, they all get its error."""
        r = max((call.r for call in calls if call.r is not None), default=None)
        self._sent += 1
        try:
            self._know(await calls[0].read(r, max(call.left_s() for call in calls)))
        except KvError as error:
            for call in calls:
                call.fail(error)

    def _apply(self) -> list[Update]:
        """Run the waiting calls' functions in order, each on the previous result, and return those calls."""
        until_s = self._loop.time() + APPLYING_S
        content = b""
        calls: list[Update] = []
        while self._waiting and (not calls or (self._loop.time() < until_s and self._waiting[0].w == calls[0].w)):
            call = self._waiting.popleft()
            if call.outcome.done():
                continue
            calls.append(call)
            call.raised = None
            try:
                content = call.apply(self._base, content)
            except BaseException as error:  # including SystemExit, which belongs to the caller and not to this task
                call.raised = error
        return calls

    async def _write(self, calls: list[Update]) -> None:
        """Write the final value of a batch of updates, provided that the key has not changed since it was read."""
        made = [call for call in calls if call.raised is None]
        if not made:
            self._raise(calls)
            return
        change = made[-1].change(self._base, made[:-1])
        self._sent += 1
        began_s = self._loop.time()
        try:
            reply, issued_at_ms = await strong_write.mutate(
                self._context, change, max(call.left_s() for call in made), named=partial(_name, made)
            )
        except KvError as error:
            if any(map(_has_expired_unsent, made)):
                self._again(calls)
                return
            for call in made:
                call.fail(error)
            self._again([call for call in calls if call.raised is not None])
            return
        if isinstance(reply, Applied):
            version = results.version_applied(self._context.seen, made[-1].key, change, reply)
            self._win(calls, version, issued_at_ms)
            self._yield_to_others(self._loop.time() - began_s)
        else:
            self._lose(calls, results.mismatch(self._context.seen, made[-1].key, change, reply))

    def _raise(self, calls: list[Update]) -> None:
        """Pass each call's exception to its caller, after all update functions of a batch have raised exceptions.

        A call that started after the key was read is retried instead, because its function may have seen a stale value.
        """
        for call in calls:
            if call.since < self._sent and call.raised is not None:
                call.end(call.raised)
        self._again([call for call in calls if call.since == self._sent])

    def _again(self, calls: list[Update]) -> None:
        """Put calls back at the head of the queue, and force a new read."""
        self._waiting.extendleft(reversed(calls))
        self._know(None, for_s=0.0)

    def _win(self, calls: list[Update], version: Version, issued_at_ms: int) -> None:
        """After a successful write, complete each call with its own item or exception."""
        item: Item | None = None
        expiries: dict[Update, int] = {}
        expires_ms = None if self._base is None else item_expires_ms(self._base)
        for call in calls:
            if call.raised is None:
                expires_ms = expiries[call] = call.expiry_after(expires_ms, issued_at_ms)
        for place, call in enumerate(reversed(calls)):
            if call.raised is not None:
                call.end(call.raised)
                continue
            own = version if item is None else version_before(version, place)
            made = Item(call.key, own, call.made, expiries[call], issued_at_ms)
            call.end(made)
            item = item or made
        self._know(item)

    def _lose(self, calls: list[Update], lost: EtagMismatch) -> None:
        for call in calls:
            call.lose(lost)
        self._again(calls)
        self._know(lost.current)
        self._wins = 0
        self._wins_max = 1

    def _yield_to_others(self, took_s: float) -> None:
        """Count a successful write. After enough writes, schedule a pause so that other clients get a turn."""
        self._wins += 1
        if self._wins >= self._wins_max:
            self._not_before_s = self._loop.time() + took_s * (0.5 + runtime.fraction())
            self._wins = 0
            self._wins_max = min(2 * self._wins_max, WINS_MAX)


def _has_expired_unsent(call: Update) -> bool:
    """Return whether `call` was reported as not applied while its batch waited to be sent."""
    return call.operation_id is None and call.outcome.done() and not call.outcome.cancelled()


def _name(calls: list[Update], operation_id: OperationId) -> None:
    """Give each call of a batch the operation id of their shared write, with the call's position as its `part`.

    Raises DeadlineExceeded, which prevents the write, if it contains the change of an expired call (R21).
    """
    for call in calls:
        if _has_expired_unsent(call):
            raise call.late()
    for part, call in enumerate(calls, 1):
        call.operation_id = operation_id._replace(part=part)
