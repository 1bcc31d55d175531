"""The part of an `atomically` call that takes part in shared commits, once the call has queued for a busy key (R288).

The retry loop has one `Sharing` while it is in a `CommitQueue`. It answers the function's reads from the current batch,
or from what the call has read earlier, and adds the finished run to the batch.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvclient.item import Item
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.transactions.batch import Fit
from kvclient.ops.transactions.buffered import BufferedWrite
from kvclient.ops.transactions.commit_queue import CommitQueue
from kvclient.ops.transactions.run_state import Run
from kvclient.ops.transactions.seat import Seat, State, Verdict
from kvclient.state.busy_keys import BusyKey
from kvclient.wire.values import Version

STALE_RUNS_MAX: Final = 3
"""After this many consecutive runs that had the turn and still disagreed with their batch, a call commits alone."""


class _OwnRead(NamedTuple):
    body: bytes
    seen: Version
    """The highest version of the key that the client knew after the read."""
    stale_read_conflicts: int
    """The value of `CommitQueue.stale_read_conflicts` after the read."""


class Sharing:
    """A call in the queue of a busy key. It must `leave` in the end."""

    def __init__(self, context: ClientContext, key: BusyKey, seat: Seat) -> None:
        """Raises Overloaded or NotConnected."""
        self._context = context
        if key.queue is None:
            key.queue = CommitQueue(context, key)
        self.queue: CommitQueue = key.queue
        self.queue.join(seat)
        self.seat = seat
        self._own: dict[bytes, _OwnRead] = {}
        """What the call has read from the nodes. Its further runs use that, so that they need no round trip."""
        self._is_rerun = False
        self._sees_batch = False
        """Whether the current run has had the turn."""
        self._stale_runs = 0
        self.written: dict[Any, Item | None] = {}
        """The items that the call's commit has made, by the labels of their keys."""

    def leave(self) -> None:
        """Leave the queue."""
        self.queue.leave(self.seat)

    def begin_run(self) -> None:
        """Note that the function runs again."""
        self._is_rerun = self._is_rerun or bool(self._own)
        self._sees_batch = self.seat.state is State.HAS_TURN

    def must_wait_for(self, name: bytes) -> bool:
        """Return whether a read of the key `name` has to wait for the turn."""
        return name == self.queue.key.name and not self._sees_batch

    async def take_turn(self) -> bool:
        """Wait for the turn. Return False if the call is refused."""
        self._sees_batch = await self.queue.take_turn(self.seat)
        return self._sees_batch

    def in_batch(self, name: bytes, *, check: bool) -> BufferedWrite | bytes | None:
        """Return what the batch has for a key, if the current run may use it."""
        if not self._sees_batch:
            return None
        batch = self.queue.batch
        # A stored body may be older than this call, which only a check would notice.
        return batch.last_write(name) or (batch.bodies.get(name) if check else None)

    def own_read(self, name: bytes) -> bytes | None:
        """Return the body that this call has read earlier, unless it has probably changed."""
        return self._own[name].body if name in self._own and not self._is_outdated(name) else None

    def _is_outdated(self, name: bytes) -> bool:
        read = self._own[name]
        return read.stale_read_conflicts != self.queue.stale_read_conflicts or read.seen < self._context.seen.version(
            name
        )

    def before_read(self, name: bytes) -> None:
        """Note that the function is about to wait for a read from the nodes."""
        # A key that only a later run reads has a name that depends on the batch, such as the next order's number. With
        # the turn passed on, the name would change again.
        if name in self._own or not self._is_rerun:
            self._stale_runs = 0
            self.queue.pass_turn_to_read(self.seat)

    def note_read(self, name: bytes, body: bytes) -> None:
        """Remember a read from the nodes."""
        self._own[name] = _OwnRead(body, self._context.seen.version(name), self.queue.stale_read_conflicts)

    def note_reads(self, run: Run) -> None:
        """Remember what `run` has read before the call joined the queue."""
        for name, touched in run.items():
            if touched.body is not None:
                self.note_read(name, touched.body)

    def forget_reads(self) -> None:
        """Forget all reads, after one of them has turned out to be stale."""
        self._own.clear()
        self._is_rerun = False

    async def commit(self, run: Run) -> Verdict | None:
        """Make `run` a member of the batch in which this call has the turn, and return the verdict of the commit.

        Return None if the batch has no room for it. The call then has to take the turn in the next one.
        """
        batch = self.queue.batch
        unshared = (name for name in run.checked_bodies() if name not in batch.bodies and not batch.last_write(name))
        is_outdated = any(name in self._own and self._is_outdated(name) for name in unshared)
        fit = Fit.STALE if is_outdated else batch.fit(run)
        if fit is Fit.LATER:
            self.queue.close_batch()
            return None
        if fit is Fit.STALE:
            self._stale_runs += 1
            if self._stale_runs > STALE_RUNS_MAX:
                self.go_alone()
            return Verdict()
        self._stale_runs = 0
        writes = batch.add(run)
        verdict = await self.queue.await_commit(self.seat, writes=bool(writes))
        self.written = {label: write.stored for label, write in writes.items()}
        return verdict

    def step_aside(self) -> None:
        """End the call's turn, and do not let the batch wait for it."""
        self.queue.step_aside(self.seat)

    def go_alone(self) -> None:
        """Let the call commit by itself from its next turn on."""
        self.step_aside()
        self.seat.is_alone = True

    def go_first(self) -> None:
        """Let the call's further turns be at the head of a batch."""
        self.step_aside()
        self.seat.goes_first = True
