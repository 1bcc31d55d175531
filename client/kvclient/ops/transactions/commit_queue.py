"""Lets one client's transactions on a busy key share commits, which is known as group commit (R288, R289).

The queue works in batches. For each one, its task does this:

1. It reads the busy key.
2. It gives the *turn* to each waiting call, oldest first. The call runs its function in its own task or thread, on the
   values of the `Batch`, and then becomes a *member* of it. A call that must read a key from the nodes passes the turn
   on, so that such reads overlap, and comes back when its function has ended.
3. It commits the batch, and only then tells the members. After a conflict, they all wait for the next batch.

Turns only save work. Whatever the order, `Batch.fit` admits no run whose reads disagree with the members before it.

A batch closes once the calls that waited at its start have had their turns, or after about the time of one commit, so
that a slow function does not hold up the members before it.
"""

from __future__ import annotations

import asyncio
import copy
import heapq
from contextlib import suppress
from itertools import chain
from typing import Final

from kvclient.errors import EtagMismatch, KvError, OutcomeUnknown, Overloaded
from kvclient.item import Item
from kvclient.operation_ids import OperationId
from kvclient.ops.requests import read
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.transactions import pauses, transact
from kvclient.ops.transactions.batch import Batch
from kvclient.ops.transactions.seat import Progress, Seat, State, Verdict
from kvclient.ops.updates.update_queue import LATE_S, WAITING_MAX
from kvclient.state.busy_keys import CALLS_MAX, BusyKey
from kvclient.state.unknown_writes import UnknownWrite

OPEN_S_MIN: Final = 0.008
OPEN_S_MAX: Final = 0.1
"""The limits of the time for which a batch takes members."""
COMPANIONS_MAX: Final = 64
"""The most *companions*: keys that several members of the last batch have read, and the next reads in advance."""
COMPANIONS_WAIT_S_MIN: Final = 0.25
"""A batch waits this long for the reads of its companions, or as long as the last commit took."""
BACKLOG_COMMITS: Final = 3
"""If a call still waits after this many commits, they were as large as they could be, and so show the key's rate."""

type _Heap = list[tuple[float, int, Seat]]
"""A heap of (time at which the call began, ticket, seat). It may still list calls that no longer wait."""


class _Withdrawn(KvError):
    """A batch is not sent, because it has the writes of a call that has ended. The other members run again."""


class CommitQueue:
    """The calls that wait for one key, and the task that commits them. It exists only while it has calls."""

    def __init__(self, context: ClientContext, key: BusyKey) -> None:
        """Raises NotConnected if the client is closed."""
        self._context = context
        self._loop = context.loop
        self.key = key
        self._task = context.pool.start(self._serve())
        self._task.add_done_callback(self._on_stopped)
        self._changed = asyncio.Event()
        self._seats: dict[Seat, None] = {}
        """All calls, in the order in which they joined."""
        self._tickets = 0
        self._waiting: _Heap = []
        self._waiting_for_head: _Heap = []
        """The calls that need a batch without members. In one heap, each batch would have to pass over all of them."""
        self._holder: Seat | None = None
        self._readers: set[Seat] = set()
        """The calls that have passed their turn in the current batch, and have yet to come back."""
        self.batch = Batch(context.router.table, {})
        self._members: list[Seat] = []
        self._in_flight: UnknownWrite | None = None
        """The batch's commit, from when it is sent until its outcome arrives."""
        self._is_open = False
        self.stale_read_conflicts = 0
        """How many commits have failed on a key that the batch had not just read. Each makes earlier reads suspect."""
        self._commits = self._committed_calls = 0
        self._cycles_s = 0.0, 0.0
        """Seconds from the first read to the end of the commit, for the last two batches."""

    # -- for the calls

    def join(self, seat: Seat) -> None:
        """Add a call. It must `leave` later. Raises Overloaded."""
        if len(self._seats) >= WAITING_MAX:
            key = self.key.name.partition(b"\0")[2].decode()
            raise Overloaded(f"{WAITING_MAX} transactions on {key!r:.80} are already queued: send fewer at once")
        self._tickets += 1
        seat.ticket = self._tickets
        seat.progress_at_join = Progress(self._loop.time(), self._commits, self._committed_calls)
        seat.timer = self._loop.call_at(seat.deadline_s, self._expire, seat)
        self._seats[seat] = None

    def leave(self, seat: Seat) -> None:
        """Remove a call. If its commit is already sent, that may still take effect."""
        self._note_early_end(seat)
        self.step_aside(seat)
        seat.become(State.REFUSED)
        if seat.timer is not None:
            seat.timer.cancel()
        del self._seats[seat]
        if not self._seats:
            self.key.queue = None
            self._task.cancel()  # no caller is left to receive a result

    def backlog_s(self, timeout_s: float) -> float:
        """Return how long a further call would wait, or 0 unless calls have backed up for much of `timeout_s`."""
        oldest = next((seat for seat in self._seats if seat.state is State.WAITING), None)
        if oldest is None:
            return 0.0
        before = oldest.progress_at_join
        waited_s = self._loop.time() - before.at_s
        if waited_s < timeout_s / 4 or self._commits - before.commits < BACKLOG_COMMITS:
            return 0.0
        return len(self._seats) * waited_s / (self._committed_calls - before.calls)

    def commit_needs_s(self, timeout_s: float) -> float:
        """Return the time that a call must have left to commit, which could otherwise end as unknown."""
        # Without the limit, one slow commit would keep all later ones from being sent, and from correcting the figure.
        return min(3 * self.key.commit_s, timeout_s / 4)

    async def take_turn(self, seat: Seat) -> bool:
        """Wait until a call has the turn in a batch that takes members. Return False if it is refused."""
        while seat.state is not State.REFUSED:
            if seat.state is State.HAS_TURN and (self._is_open or seat.is_alone):
                return True
            if seat.state is not State.WAITING:
                self._enqueue(seat)
            await seat.wait_while(State.WAITING)
        return False

    def _enqueue(self, seat: Seat) -> None:
        # If a batch has closed during this call's turn, the call has seen its last writes. They are current only at the
        # head of the next one.
        order_s = float("-inf") if seat.state is State.HAS_TURN else seat.began_s
        self.step_aside(seat)
        if self._task.done() or self._loop.time() >= seat.deadline_s:
            seat.become(State.REFUSED)
            return
        seat.become(State.WAITING)
        self._tickets += 1
        heap = self._waiting_for_head if seat.needs_head else self._waiting
        heapq.heappush(heap, (order_s, self._tickets, seat))
        self._changed.set()

    def step_aside(self, seat: Seat) -> None:
        """End a call's turn if it has one, and do not let the batch wait for the call."""
        if seat is self._holder:
            self._holder = None
            seat.state = State.AWAY
        self._readers.discard(seat)
        self._changed.set()

    def pass_turn_to_read(self, seat: Seat) -> None:
        """Let the next call run while this one reads from the nodes. The batch waits for it while it is open."""
        if seat is self._holder and self._is_open and self._next_in_line() and not seat.needs_head:
            self.step_aside(seat)
            self._readers.add(seat)

    def close_batch(self) -> None:
        """Take no further members into the current batch."""
        self._is_open = False
        self._changed.set()

    async def await_commit(self, seat: Seat, *, writes: bool) -> Verdict:
        """Make the call that has the turn a member, after it has added its run to `batch`, and return its verdict."""
        self.step_aside(seat)
        seat.state = State.MEMBER
        seat.writes = writes
        self._members.append(seat)
        if len(self._members) >= self.key.calls_max:
            self.close_batch()
        await seat.wait_while(State.MEMBER)
        return seat.verdict

    def note_success(self, calls: int, took_s: float) -> None:
        """Record a commit, and sometimes pause for other clients."""
        key = self.key
        key.commit_s = took_s
        key.conflicts = 0
        key.won_s = self._loop.time()
        key.paused_until_s = self._loop.time() + key.yielding.win(took_s)
        self._commits += 1
        self._committed_calls += calls

    def note_conflict(self, took_s: float, left_s: float) -> None:
        """Record a conflict with another client, and back off for a random time, which shrinks with each conflict."""
        key = self._context.busy_keys.add(self.key.name, self._loop.time())
        key.commit_s = took_s
        key.contended_until_s = key.busy_until_s
        key.conflicts += 1
        key.yielding.lose()
        key.paused_until_s = self._loop.time() + pauses.after_conflict_s(took_s, key.conflicts, left_s)

    # -- the task

    async def _serve(self) -> None:
        while True:
            while self._holder is not None or not self._next_in_line():
                await self._next_change()
            await self._pause()
            began_s = self._loop.time()
            self.batch = Batch(self._context.router.table, await self._read_shared_keys())
            fresh = set(self.batch.bodies)
            has_served_all = await self._fill()
            if self._members:
                await self._commit(fresh, has_served_all=has_served_all)
                self._cycles_s = self._cycles_s[1], self._loop.time() - began_s
                self.batch = Batch(self._context.router.table, {})
                self._members = []

    async def _pause(self) -> None:
        if (left_s := self.key.paused_until_s - self._loop.time()) > 0:
            await asyncio.sleep(left_s)
        # A call that has not queued may be committing the key. It can be stuck on another key, hence the limit.
        if (ended := self._context.busy_keys.commits.get(self.key.name)) is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(OPEN_S_MAX):
                    await ended.wait()

    async def _next_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _next_in_line(self) -> _Heap:
        """Return the heap that starts with the oldest call that could join the batch, or an empty one."""
        heaps = [self._waiting] if self._members else [self._waiting, self._waiting_for_head]
        for heap in heaps:
            while heap and heap[0][2].state is not State.WAITING:
                heapq.heappop(heap)
        return min(filter(None, heaps), key=lambda heap: heap[0], default=[])

    async def _read_shared_keys(self) -> dict[bytes, bytes]:
        """Read the busy key and its companions. A call that needs a key whose read fails gets the error by its own."""
        deadline_s = max(seat.deadline_s for seat in self._seats)
        # No waiting call may need a companion, so one whose replicas are silent must not use up the calls' time.
        companions_s = min(deadline_s, self._loop.time() + max(self.key.commit_s, COMPANIONS_WAIT_S_MIN))
        deadlines_s = dict.fromkeys(self.key.companions, companions_s) | {self.key.name: deadline_s}
        names = [self.key.name, *self.key.companions]
        replies = await each(names, lambda name: read.strong_body(self._context, name, deadlines_s[name], value=True))
        bodies = {name: body for name, body in replies.items() if not isinstance(body, KvError)}
        self.key.companions = [name for name in self.key.companions if name in bodies]
        return bodies

    async def _fill(self) -> bool:
        """Give out turns until the batch closes. Return whether all calls that waited at its start have had one."""
        last_ticket = self._tickets  # each newcomer could add a round trip, in which yet another arrives
        passed_over: _Heap = []
        self._is_open = True
        self._readers.clear()
        timer = self._loop.call_later(min(max(self.key.commit_s, OPEN_S_MIN), OPEN_S_MAX), self.close_batch)
        try:
            while self._is_open:
                heap = self._next_in_line()
                if self._holder is not None or (self._readers and not heap):
                    await self._next_change()
                elif not heap:
                    self._is_open = False
                else:
                    entry = heapq.heappop(heap)
                    seat = entry[2]
                    if seat.ticket > last_ticket or (self._members and seat.needs_head):
                        passed_over.append(entry)
                    else:
                        self._give_turn(seat)
        finally:
            timer.cancel()
        for entry in passed_over:
            heapq.heappush(self._waiting_for_head if entry[2].needs_head else self._waiting, entry)
        left = chain(self._waiting, self._waiting_for_head)
        return not any(seat.state is State.WAITING and seat.ticket <= last_ticket for _, _, seat in left)

    def _give_turn(self, seat: Seat) -> None:
        # Under overload, each turn would otherwise go to a call whose time is nearly up, and none would finish.
        if seat.deadline_s - self._loop.time() <= self._turn_needs_s(seat.timeout_s):
            seat.become(State.REFUSED)
            return
        self._holder = seat
        seat.become(State.HAS_TURN)
        if seat.is_alone:
            self._is_open = False

    def _turn_needs_s(self, timeout_s: float) -> float:
        """Return the time that a call must have left to get a turn. One slow batch does not raise it."""
        return min(self.commit_needs_s(timeout_s) + 2 * min(self._cycles_s), timeout_s / 2)

    async def _commit(self, fresh: set[bytes], *, has_served_all: bool) -> None:
        """Commit the batch, and give each member its verdict. The keys `fresh` were read at its start."""
        context, batch, members = self._context, self.batch, self._members
        if len(members) > 1:
            context.busy_keys.add(self.key.name, self._loop.time())
        shared = [name for name, count in batch.readers.items() if count > 1 and name != self.key.name]
        self.key.companions = shared[:COMPANIONS_MAX]
        sent_s = self._loop.time()
        left_s = max(0.001, max(seat.deadline_s for seat in members) - sent_s)
        # The older transaction wins a lock (R54). A long queue must not make a client that keeps winning seem old.
        since_s = max(self.key.won_s, min(seat.began_s for seat in members))
        try:
            made = await self._send(left_s, since_s)
        except _Withdrawn:
            self._tell_all(Verdict())
            return
        except KvError as error:
            if isinstance(error, EtagMismatch) and batch.is_conflict(name := str(error.key).encode()):
                self.stale_read_conflicts += name not in fresh
                self._after_conflict(name, error, self._loop.time() - sent_s)
            else:
                self._after_failure(error)
            return
        batch.complete(made, context.seen)
        self.note_success(len(members), self._loop.time() - sent_s)
        if has_served_all:
            self._pause_for_other_clients(len(members))
        self.key.calls_max = min(2 * self.key.calls_max, CALLS_MAX)
        self._tell_all(Verdict(is_committed=True))

    async def _send(self, timeout_s: float, since_s: float) -> dict[str, Item | None]:
        """Send the batch, and return its items. Raises _Withdrawn, or the errors of a transaction."""
        context = self._context
        parts = transact.primary_first(self.batch.parts())
        ended = asyncio.Event()

        def on_sending(operation: OperationId) -> None:
            if any(seat.writes and seat.state is not State.MEMBER for seat in self._members):
                raise _Withdrawn("a call has left its batch")
            # A read that must settle this commit waits for its end. The user may lack the right to cancel it, and a
            # repeat could apply it while its first attempt reports "not applied".
            names = [part.name for part in parts]
            self._in_flight = UnknownWrite(operation, names, yields=True, settling=ended, awaits_change=True)

        is_decided = False
        try:
            made = await transact.run(context, context.seen, parts, timeout_s, since_s=since_s, named=on_sending)
            is_decided = True
        except KvError as error:
            is_decided = error.outcome == "not applied"
            raise
        finally:
            if (sent := self._in_flight) is not None:
                sent.settling = self._in_flight = None
                if is_decided:
                    context.unknown_writes.remove(sent.operation)
            ended.set()
        return made

    def _note_early_end(self, seat: Seat) -> None:
        """If a call ends before its commit does, let the client's next read of its keys settle the commit (R281)."""
        if seat.state is State.MEMBER and seat.writes and self._in_flight is not None:
            self._context.retire(self._context.series)  # or a later write would let the nodes forget the outcome
            self._context.unknown_writes.add(self._in_flight)

    def _pause_for_other_clients(self, calls: int) -> None:
        """After a commit of `calls` calls, leave the key to any other clients for a while."""
        key = self.key
        now_s = self._loop.time()
        if now_s < key.contended_until_s:
            key.paused_until_s = max(key.paused_until_s, now_s + pauses.after_shared_commit_s(calls, key.commit_s))

    def _after_conflict(self, name: bytes, conflict: EtagMismatch, took_s: float) -> None:
        if name != self.key.name and self.batch.readers[name] < len(self._members):
            # If that key keeps changing, its readers would spoil every batch, so they go to its own queue.
            self._tell_all(Verdict(cause=conflict, other_key=name))
            return
        if name != self.key.name and name not in self.key.companions:
            self.key.companions.append(name)
        self.note_conflict(took_s, min(seat.deadline_s for seat in self._members) - self._loop.time())
        self._tell_all(Verdict(cause=conflict))

    def _after_failure(self, error: KvError) -> None:
        if error.outcome == "not applied" and len(self._members) > 1:
            # The error may be due to one call, such as a write to a full store. Halving the batch isolates that call.
            self.key.calls_max = len(self._members) // 2
            self._tell_all(Verdict(cause=error))
            return
        for seat in self._members:
            # A call that only read may have seen a write that was never stored.
            self._tell(seat, Verdict(error=own_copy(error)) if seat.writes else Verdict())

    def _tell_all(self, verdict: Verdict) -> None:
        for seat in self._members:
            self._tell(seat, verdict)

    def _tell(self, seat: Seat, verdict: Verdict) -> None:
        if seat.state is State.MEMBER:
            seat.verdict = verdict
            seat.become(State.AWAY)

    def _expire(self, seat: Seat) -> None:
        if seat.state is State.WAITING:
            seat.become(State.REFUSED)
        elif seat.state is State.HAS_TURN:  # its function can no longer commit, and may never end
            self.step_aside(seat)
        elif seat.state is State.MEMBER:  # the commit's own error says more, and may be about to arrive
            seat.timer = self._loop.call_later(LATE_S, self._abandon, seat)

    def _abandon(self, seat: Seat) -> None:
        self._note_early_end(seat)
        if seat.state is State.MEMBER:
            is_in_doubt = seat.writes and (self._in_flight is not None or self._task.done())
            seat.verdict = Verdict(
                error=OutcomeUnknown("the call has ended before its commit") if is_in_doubt else None
            )
        if seat.state in (State.MEMBER, State.WAITING):
            seat.become(State.REFUSED)

    def _on_stopped(self, _: object) -> None:
        for seat in self._seats:
            self._abandon(seat)


def own_copy(error: KvError) -> KvError:
    """Return an equal error for one of the calls that share `error`, because raising it changes its traceback."""
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    return own
