"""Per-key queues that batch one client's concurrent `update` calls into shared writes.

Suppose that a key holds 5, and that three calls each add 1. The queue reads 5, and runs the functions in order, which
gives 6, 7 and 8. It then writes only 8, with a compare-and-swap, and the calls return 6, 7 and 8. If another client has
written 20 meanwhile, the conflict returns that item, and the functions run again from 20. A hot key therefore costs one
round for each batch, instead of a conflict for each call.

- The effect is as if the calls had run serially. An exception ends only its own call, and the last call's `ttl`
  applies. Only the last item has the current ETag (see `version_before`).
- The next batch usually needs no read, because the queue briefly caches the key's item.
- The cached item may be stale, and so may make a function raise an exception. The caller gets that exception only if
  the batch's write succeeded, or if the key was read after the call started. Otherwise the function runs again.
- A client pauses between some of its writes, so that it does not starve other clients (see `Yielding`).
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

from kvclient.errors import DeadlineExceeded, EtagMismatch, KvError, OutcomeUnknown, Overloaded
from kvclient.item import Item, item_content, item_expires_ms
from kvclient.operation_ids import OperationId
from kvclient.ops.requests import results, strong_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.updates.update import LAST_PART, Update
from kvclient.state.yielding import Yielding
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
WINS_MAX: Final = 64
"""Maximum number of consecutive successful writes before a client pauses to let any contending clients write."""


class UpdateQueue:
    """One client's pending `update` calls, queued by key."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._busy: dict[bytes, _KeyQueue] = {}
        self._idle: dict[bytes, _KeyQueue] = {}
        """The keys that have no pending calls. The key that has been idle longest is evicted first."""

    async def take(self, call: Update) -> Item:
        """Queue a call, wait until it has been applied, and return its item or raise its error."""
        await self._context.pool.check_can_start()
        queue = self._busy.get(call.name) or self._idle.pop(call.name, None) or _KeyQueue(self._context)
        self._busy[call.name] = queue
        timer = self._context.loop.call_at(call.deadline_s + LATE_S, self._expire, call)
        try:
            queue.join(call)
            outcome = await call.outcome
        finally:
            timer.cancel()
            is_idle = queue.leave(call)
            if is_idle:
                del self._busy[call.name]
                self._idle[call.name] = queue
                if len(self._idle) > IDLE_MAX:
                    del self._idle[next(iter(self._idle))]
        if isinstance(outcome, Item):
            return outcome
        if isinstance(outcome, DeadlineExceeded | OutcomeUnknown):
            stalls = self._context.pool.stalls
            stalls.note_timer(call.deadline_s + LATE_S)  # an idle client has no ticks until it sends a request
            raise stalls.explain(outcome)
        raise outcome

    def _expire(self, call: Update) -> None:
        if call.operation_id is not None:
            # Its write is in flight, and the caller may retry with this id. A later write of the same series would
            # tell the nodes to forget the outcome.
            self._context.retire(self._context.series)
        call.expire()


class _KeyQueue:
    """The queued calls for one key, and the task that processes them."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._loop = context.loop
        self._task: asyncio.Task[None] | None = None
        self._calls: dict[Update, None] = {}
        """An ordered set of all calls whose callers still wait, including the batch that is being written."""
        self._waiting: deque[Update] = deque()
        """The calls that are not yet in a batch."""
        self._requests_sent = 0
        self._base: Item | None = None
        """The key's last known item. Until `_known_until_s`, updates start from it instead of reading the key."""
        self._known_until_s = 0.0
        self._paused_until_s = 0.0
        self._yielding = Yielding(WINS_MAX)

    def join(self, call: Update) -> None:
        """Add a call to the queue. Raises Overloaded, or NotConnected if the client is closed."""
        if len(self._calls) >= WAITING_MAX:
            raise Overloaded(f"{WAITING_MAX} updates of {call.key!r:.80} are already queued: send fewer at once")
        if self._task is None:
            self._task = self._context.pool.start(self._serve())
        self._calls[call] = None
        call.requests_before = self._requests_sent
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
            self._forget_item()
        return True

    async def _serve(self) -> None:
        """Write one batch after another until no call waits, and read the key whenever its item is not known."""
        try:
            while self._has_waiting_calls():
                now_s = self._loop.time()
                if now_s < self._paused_until_s:
                    await asyncio.sleep(self._paused_until_s - now_s)
                elif self._can_skip_read(now_s):
                    await self._write(self._apply_batch())
                else:
                    await self._read(list(self._waiting))
            self._task = None
        except asyncio.CancelledError:
            if self._context.pool.is_closed:
                for call in self._calls:
                    call.close()
            raise

    def _has_waiting_calls(self) -> bool:
        """Drop finished and expired calls from the head of the queue, and return whether any call is waiting."""
        waiting = self._waiting
        while waiting and (waiting[0].outcome.done() or waiting[0].deadline_s <= self._loop.time()):
            waiting.popleft().expire()
        return bool(waiting)

    def _can_skip_read(self, now_s: float) -> bool:
        """Return whether the cached item is recent, and a node is available for the write."""
        return now_s < self._known_until_s and self._context.router.pick(self._waiting[0].name) is not None

    def _remember_item(self, item: Item | None) -> None:
        """Cache the key's item. None means that the key is absent."""
        self._base = item
        self._known_until_s = self._loop.time() + KNOWN_S

    def _forget_item(self) -> None:
        self._base = None
        self._known_until_s = self._loop.time()

    async def _read(self, calls: list[Update]) -> None:
        """Read the key's current item for the waiting updates `calls`. If the read fails, they all get its error."""
        asked = [call.r for call in calls if call.r is not None]
        self._requests_sent += 1
        try:
            self._remember_item(await calls[0].read(max(asked) if asked else None, _longest_left_s(calls)))
        except KvError as error:
            for call in calls:
                call.fail(error)

    def _apply_batch(self) -> list[Update]:
        """Run the waiting calls' functions in order, each on the previous result, and return those calls."""
        until_s = self._loop.time() + APPLYING_S
        content = b""
        batch: list[Update] = []
        while self._waiting:
            if batch:
                is_out_of_time = self._loop.time() >= until_s
                needs_other_quorum = self._waiting[0].w != batch[0].w
                if is_out_of_time or needs_other_quorum:
                    break
            call = self._waiting.popleft()
            if call.outcome.done():
                continue
            batch.append(call)
            call.raised = None
            try:
                content = call.apply(self._base, content)
            except BaseException as error:  # including SystemExit, which belongs to the caller and not to this task
                call.raised = error
        return batch

    async def _write(self, batch: list[Update]) -> None:
        """Write the final value of a batch of updates, provided that the key has not changed since it was read."""
        writers = [call for call in batch if call.raised is None]
        if not writers:
            self._deliver_exceptions(batch)
            return
        last = writers[-1]
        change = last.change(self._base, earlier=writers[:-1])
        self._requests_sent += 1
        began_s = self._loop.time()
        try:
            reply, issued_at_ms = await strong_write.mutate(
                self._context, change, _longest_left_s(writers), named=partial(_assign_ids, writers)
            )
        except KvError as error:
            if any(map(_has_ended_unsent, writers)):
                # Nothing was sent, so the other calls can run again without the change of the call that has ended.
                self._requeue(batch)
                return
            for call in writers:
                call.fail(error)
            # A function that raised an exception may have seen a value that was never stored.
            self._requeue([call for call in batch if call.raised is not None])
            return
        if isinstance(reply, Applied):
            version = results.version_applied(self._context.seen, last.key, change, reply)
            self._deliver_results(batch, version, issued_at_ms)
            self._paused_until_s = self._loop.time() + self._yielding.win(self._loop.time() - began_s)
        else:
            self._retry_after_conflict(batch, results.mismatch(self._context.seen, last.key, change, reply))

    def _deliver_exceptions(self, batch: list[Update]) -> None:
        """Pass each call's exception to its caller, after all update functions of a batch have raised exceptions.

        A call that started after the key was read is retried instead, because its function may have seen a stale value.
        """
        maybe_stale: list[Update] = []
        for call in batch:
            if call.requests_before == self._requests_sent:
                maybe_stale.append(call)
            elif call.raised is not None:
                call.end(call.raised)
        self._requeue(maybe_stale)

    def _requeue(self, calls: list[Update]) -> None:
        """Put calls back at the head of the queue, and force a new read."""
        self._waiting.extendleft(reversed(calls))
        self._forget_item()

    def _deliver_results(self, batch: list[Update], version: Version, issued_at_ms: int) -> None:
        """After a successful write, complete each call with its own item or exception."""
        # Expiries follow the order of the calls, because a kept expiry is that of the previous call.
        expiries: dict[Update, int] = {}
        expires_ms = None if self._base is None else item_expires_ms(self._base)
        for call in batch:
            if call.raised is None:
                expires_ms = call.expiry_after(expires_ms, issued_at_ms)
                expiries[call] = expires_ms

        # Only the last result was stored. The others get earlier versions, so that their ETags cannot overwrite it.
        stored: Item | None = None
        for later_calls, call in enumerate(reversed(batch)):
            if call.raised is not None:
                call.end(call.raised)
            elif stored is None:
                stored = Item(call.key, version, call.content, expiries[call], issued_at_ms)
                call.end(stored)
            else:
                earlier_version = version_before(version, later_calls)
                call.end(Item(call.key, earlier_version, call.content, expiries[call], issued_at_ms))
        self._remember_item(stored)

    def _retry_after_conflict(self, batch: list[Update], conflict: EtagMismatch) -> None:
        """Queue a batch again, to start from the item that another client has written."""
        for call in batch:
            call.note_conflict(conflict)
        self._requeue(batch)
        self._remember_item(conflict.current)
        self._yielding.lose()


def _longest_left_s(calls: list[Update]) -> float:
    """Return the seconds until the latest deadline of `calls`."""
    return max(map(Update.left_s, calls))


def _has_ended_unsent(call: Update) -> bool:
    """Return whether `call` has expired, or was cancelled, while its batch waited to be sent.

    Its change must not be sent. The caller was told that it is not applied, or may have read the key since (R281).
    """
    return call.operation_id is None and call.outcome.done()


def _assign_ids(calls: list[Update], operation_id: OperationId) -> None:
    """Give each call of a batch the operation id of their shared write, with the call's position as its `part`.

    The last call gets `LAST_PART`, so that its retry knows that the key shows its result (R283).

    Raises DeadlineExceeded, which prevents the write, if it contains the change of a call that has ended (R21).
    """
    for call in calls:
        if _has_ended_unsent(call):
            raise call.timeout_error()
    for part, call in enumerate(calls, 1):
        call.operation_id = operation_id._replace(part=LAST_PART if call is calls[-1] else part)
