"""Whose turn it is: the calls of `update` in one client that wait for the same key.

Decides: who shares a write, what becomes of each call, and who waits after a race.

- Calls that wait *share a write*: their functions are applied one after the other, each to what the one before made,
  and the last value is written over what was read.  So a popular key costs a round for all of them, not a race for
  each.  It is as if they had run one after the other: an exception ends its own call alone, the last one's `ttl`
  counts, and only the last item has the ETag that stands (`version_before`).
- An exception counts only if the value that raised it stood while the call was under way: the write over that value was
  applied, or the value was read after the call had begun.  Otherwise the function runs again.
- A lost race brings the current item with it, and what a write made serves the next one for a moment: no other read.
- Whoever has just won is back before the others have heard that they lost, and would win for ever.  So a client that
  knows of others waits after each win for about as long as the write took; one that does not, tries that now and then.
- The write ends with the last deadline of its calls.  A call whose own is earlier is OutcomeUnknown then, with an id of
  its own (`updating`).

Bounds: `WAITING_MAX` calls for a key, then Overloaded; of `IDLE_MAX` keys without calls the last item is remembered.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import Final

from kvclient import runtime
from kvclient.errors import EtagMismatch, KvError, Overloaded
from kvclient.item import Item, item_content
from kvclient.net.pool import ConnectionPool
from kvclient.operation_ids import OperationId
from kvclient.ops import results, write
from kvclient.ops.update import Update
from kvclient.wire.messages import Applied
from kvclient.wire.values import Version, version_before

WAITING_MAX: Final = 16_384
IDLE_MAX: Final = 256
IDLE_BYTES_MAX: Final = 16 * 1024
"""A larger value is not remembered."""
KNOWN_S: Final = 1.0
"""What was seen longer ago is read again: a wrong guess costs more than a read."""
APPLYING_S: Final = 0.01
"""Functions run for so long in one go.  Those that are left wait for the next write, and the event loop has a turn."""
LATE_S: Final = 0.05
"""So long after its deadline a call gives up by itself: what it waits for ends at the deadline and says more."""
WINS_MIN: Final = 8
WINS_MAX: Final = 64
"""After so many wins in a row a client that knows of no others lets them go first, to see whether there are any."""


class UpdateQueue:
    """The calls of one client, by key."""

    def __init__(self, cluster: ConnectionPool) -> None:
        self._cluster = cluster
        self._busy: dict[bytes, _Key] = {}
        self._idle: dict[bytes, _Key] = {}
        """Keys without calls; the one that had none for the longest time makes room."""

    async def take(self, call: Update) -> Item:
        """Return the item that a call makes when it is its turn.  Raises what ends it."""
        key = self._busy.get(call.name) or self._idle.pop(call.name, None) or _Key(self._cluster)
        self._busy[call.name] = key
        timer = self._cluster.loop.call_at(call.deadline_s + LATE_S, self._expire, call)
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
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _expire(self, call: Update) -> None:
        if call.operation_id is not None:  # its write goes on, and must be remembered for whoever asks with this id
            self._cluster.retire(self._cluster.series)
        call.expire()


class _Key:
    """The calls for one key, and the task that serves them while any waits."""

    def __init__(self, cluster: ConnectionPool) -> None:
        self._cluster = cluster
        self._loop = cluster.loop
        self._task: asyncio.Task[None] | None = None
        self._calls: dict[Update, None] = {}
        self._waiting: deque[Update] = deque()
        self._sent = 0
        self._base: Item | None = None
        """What stood there last, as far as this client knows; worth a try until `_known_until_s`."""
        self._known_until_s = 0.0
        self._not_before_s = 0.0
        self._wins = 0
        self._wins_max = WINS_MIN

    def join(self, call: Update) -> None:
        """Take a call.  Raises Overloaded, or NotConnected if the client is closed."""
        if len(self._calls) >= WAITING_MAX:
            raise Overloaded(f"{WAITING_MAX} updates of {call.key!r:.80} wait already: send fewer at once")
        if self._task is None:
            self._task = self._cluster.start(self._serve())
        self._calls[call] = None
        call.since = self._sent
        self._waiting.append(call)

    def leave(self, call: Update) -> bool:
        """Let go of a call that has ended; return True if none is left."""
        self._calls.pop(call, None)
        if self._calls:
            return False
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()  # what is under way has nobody to tell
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
                elif now_s < self._known_until_s and self._cluster.router.pick(self._waiting[0].name) is not None:
                    await self._write(self._apply())
                else:
                    await self._read(list(self._waiting))
            self._task = None
        except asyncio.CancelledError:
            if self._cluster.is_closed:
                for call in self._calls:
                    call.close()
            raise

    def _is_needed(self) -> bool:
        """Return whether a call waits; from the head, those that have ended or are late are dropped."""
        waiting = self._waiting
        while waiting and (waiting[0].outcome.done() or waiting[0].deadline_s <= self._loop.time()):
            waiting.popleft().expire()
        return bool(waiting)

    def _know(self, item: Item | None, *, for_s: float = KNOWN_S) -> None:
        self._base, self._known_until_s = item, self._loop.time() + for_s

    async def _read(self, calls: list[Update]) -> None:
        """Learn what stands there.  An error ends the calls that had begun before."""
        r = max((call.r for call in calls if call.r is not None), default=None)
        self._sent += 1
        try:
            self._know(await calls[0].read(r, max(call.left_s() for call in calls)))
        except KvError as error:
            for call in calls:
                call.fail(error)

    def _apply(self) -> list[Update]:
        """Run the functions of the calls that wait, each on what the one before made, and return these calls."""
        until_s = self._loop.time() + APPLYING_S
        content = item_content(self._base)
        calls: list[Update] = []
        while self._waiting and (not calls or self._loop.time() < until_s):
            call = self._waiting.popleft()
            if call.outcome.done():
                continue
            calls.append(call)
            call.raised = None
            try:
                content = call.apply(content)
            except BaseException as error:  # also SystemExit: it is the caller's, not this task's
                call.raised = error
        return calls

    async def _write(self, calls: list[Update]) -> None:
        """Write the last value that was made, over what it was made of."""
        made = [call for call in calls if call.raised is None]
        if not made:
            self._raise(calls)
            return
        change = made[-1].change(self._base)
        self._sent += 1
        began_s = self._loop.time()
        try:
            answer, issued_at_ms = await write.mutate(
                self._cluster, change, max(call.left_s() for call in made), named=partial(_name, made)
            )
        except KvError as error:
            for call in made:
                call.fail(error)
            self._again([call for call in calls if call.raised is not None])
            return
        if isinstance(answer, Applied):
            version = results.version_applied(self._cluster.seen, made[-1].key, change, answer)
            self._win(calls, version, issued_at_ms)
            self._give_way(self._loop.time() - began_s)
        else:
            self._lose(calls, results.mismatch(self._cluster.seen, made[-1].key, change, answer))

    def _raise(self, calls: list[Update]) -> None:
        """End calls that all raised; but what began after the value was read has another turn."""
        for call in calls:
            if call.since < self._sent and call.raised is not None:
                call.end(call.raised)
        self._again([call for call in calls if call.since == self._sent])

    def _again(self, calls: list[Update]) -> None:
        """Give calls another turn, before all others, on a value that is read anew."""
        self._waiting.extendleft(reversed(calls))
        self._know(None, for_s=0.0)

    def _win(self, calls: list[Update], version: Version, issued_at_ms: int) -> None:
        """End each call with the item that it made, or with what it raised."""
        item: Item | None = None
        for place, call in enumerate(reversed(calls)):
            if call.raised is not None:
                call.end(call.raised)
                continue
            own = version if item is None else version_before(version, place)
            made = Item(call.key, own, call.made, issued_at_ms + call.ttl_ms if call.ttl_ms else 0, issued_at_ms)
            call.end(made)
            item = item or made
        self._know(item)

    def _lose(self, calls: list[Update], lost: EtagMismatch) -> None:
        for call in calls:
            call.lose(lost)
        self._again(calls)
        self._know(lost.current)
        self._wins, self._wins_max = 0, 1

    def _give_way(self, took_s: float) -> None:
        """Let others go first, after as many wins as are due."""
        self._wins += 1
        if self._wins >= self._wins_max:
            self._not_before_s = self._loop.time() + took_s * (0.5 + runtime.fraction())
            self._wins, self._wins_max = 0, min(2 * self._wins_max, WINS_MAX)


def _name(calls: list[Update], operation_id: OperationId) -> None:
    """Let each call know the write that it is part of."""
    for part, call in enumerate(calls, 1):
        call.operation_id = operation_id._replace(part=part)
