"""The retry loop of `Store.atomically` and `Store.snapshot`, which use optimistic concurrency control.

- Each key is read once, strongly. The commit validates every key that was read, including those that are not written.
  If there is nothing to commit, `reads` validates them. After a conflict, the function runs again.
- A conflict makes its key *busy*. This client's transactions that read a busy key queue for it, and share their commits
  (`commit_queue`). A call with a lease also queues, but commits alone. A nested call does not queue, because the
  enclosing one may have the turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from kvclient.errors import DeadlineExceeded, EtagMismatch, InvalidRequest, KvError, OutcomeUnknown, client_closed
from kvclient.item import Item
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.transactions import pauses, transact
from kvclient.ops.transactions.buffered import BufferedWrite
from kvclient.ops.transactions.commit_queue import own_copy
from kvclient.ops.transactions.handle import MakeSteps, Transaction
from kvclient.ops.transactions.reads import Reads
from kvclient.ops.transactions.run_state import Found, Run
from kvclient.ops.transactions.seat import Seat, Verdict
from kvclient.ops.transactions.sharing import Sharing
from kvclient.ops.transactions.transact import STEP_ACTION, STEP_CHECK, KeySteps
from kvclient.ops.transactions.txn_lease import LeaseCondition
from kvclient.ops.transactions.unrun import refuse_unrun
from kvclient.recording import TransactionObserver
from kvclient.state.busy_keys import BusyKey
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_PRESENT, KEEP

SELF_CONFLICTS_MAX: Final = 4
"""Number of consecutive tries in which a transaction function may invalidate its own reads before the call fails.

A function that keeps doing so would never commit.
"""
OPTIMISTIC_PASSES: Final = 2
"""Number of conflicts after which a transaction locks its keys while it rereads them."""
enclosing: Final[ContextVar[tuple[TxnRetryLoop, ...]]] = ContextVar("enclosing transactions", default=())
"""The `atomically` calls whose transaction functions are running in the current context, outermost first."""

Written = dict[Any, Item | None]
"""The items that a commit has made, by the labels of their keys."""


def note_write(context: ClientContext, name: bytes) -> None:
    """If called from within a transaction function, record that it wrote a key outside its transaction."""
    for transaction in enclosing.get():
        transaction.note_write(context, name)


def note_writes(context: ClientContext, parts: Iterable[KeySteps]) -> None:
    """Tell any enclosing `atomically` calls which keys a separate transaction, made of `parts`, has just changed.

    They use this to detect a transaction function that invalidates its own reads.
    """
    if enclosing.get():
        for part in parts:
            if any(step[0] != KEEP for step in part.steps):
                note_write(context, part.name)


class TxnRetryLoop:
    """The retry loop of one `Store.atomically` call.

    For each run, call `begin`, and run the function inside `running`. Then call `handle_error` if the function raised,
    and otherwise `check_result` and `commit`. After the last run, call `end`.
    """

    def __init__(
        self,
        context: ClientContext,
        seen: SessionVersions,
        make_steps: MakeSteps,
        timeout_s: float,
        lease: LeaseCondition | None,
        observer: TransactionObserver | None,
    ) -> None:
        self._lease = lease
        self._observer = observer
        self._context = context
        self._seen = seen
        self._make_steps = make_steps
        self._timeout_s = timeout_s
        self._is_nested = bool(enclosing.get())
        self._began_s = context.loop.time()
        context.pool.wake()  # an idle client would not notice a stall before the first request
        self._run = Run()
        self._reads = Reads(context, seen, observer, self._began_s, timeout_s)
        self._conflicts = 0
        self._self_conflicts = 0
        self._last_failure: KvError | None = None
        self._took_s = 0.0
        """Seconds that this call's last commit of its own took."""
        self._busy_name = b""
        """The store-qualified key on which this call last had a conflict or had to wait."""
        self._sharing: Sharing | None = None
        """The call's place in the queue of a busy key. It is in at most one queue, so calls cannot deadlock."""

    def begin(self) -> Transaction:
        """Start one try of the transaction, and return the handle to pass to the transaction function.

        Raises DeadlineExceeded, InvalidRequest or LockNotAcquired.
        """
        self._check_lease()
        self._self_conflicts = 0 if self._run.overwritten is None else self._self_conflicts + 1
        if self._self_conflicts >= SELF_CONFLICTS_MAX:
            raise InvalidRequest(
                f"the transaction function reads {self._run.overwritten!r:.80} and then writes it through the client,"
                " so it conflicts with itself and can never commit: write through the transaction instead"
            )
        if self._conflicts and self._reads.left_s() <= 0:
            raise self._deadline_error() from self._last_failure
        self._run = Run()
        if self._sharing is not None:
            self._sharing.begin_run()
        return Transaction(self._run, self._make_steps, self)

    def _check_lease(self) -> None:
        if self._lease is not None:
            self._lease.check()

    @contextmanager
    def running(self) -> Iterator[None]:
        """A context manager that attributes the client calls inside it to the running transaction function."""
        token = enclosing.set((*enclosing.get(), self))
        try:
            yield
        finally:
            enclosing.reset(token)

    def note_write(self, context: ClientContext, name: bytes) -> None:
        """Record that the transaction function has written a key through the client, bypassing the transaction."""
        touched = self._run.get(name) if context is self._context else None
        if touched is not None and touched.is_checked and not self._run.is_over:
            self._run.overwritten = touched.part.key

    def check_result(self, result: object, handle_type: type = Transaction) -> None:
        """Raise InvalidRequest if the transaction function returned a coroutine or generator instead of running it."""
        if not self._run.is_void:
            refuse_unrun(result, handle_type, has_keys=bool(self._run))

    async def commit(self) -> bool:
        """Commit the function's writes, or only validate its reads if it wrote nothing.

        Return False after a conflict; the function must then run again. Raises the same errors as a strong write.
        """
        self._run.is_over = True
        if self._observer is None or self._run.is_void:
            return await self._commit() is not None
        found = {each.sent: each.buffered or each.body for each in self._run.values() if each.is_sent}
        return await self._observer.commit(found, self._commit) is not None

    async def handle_error(self, error: Exception) -> None:
        """Re-raise the transaction function's exception if the function read a consistent snapshot.

        Otherwise return normally, so that the caller runs the function again.
        """
        self._run.is_over = True
        self._run.discard_writes()
        try:
            is_consistent = await self._finish_run() is not None
        except KvError as read_error:
            raise read_error from error
        if is_consistent:
            raise error

    def end(self) -> None:
        """Leave the queue of a busy key, if the call is in one."""
        self._run.is_over = True
        self._leave_queue()

    # -- reads

    def read_if_ready(self, run: Run, name: bytes, *, check: bool) -> Found | None:
        """Return what a read of the key `name` finds, or None if the read has to wait."""
        if (reread := self._reads.reread.pop(name, None)) is not None:
            return reread
        sharing = self._sharing
        if sharing is None or sharing.must_wait_for(name):
            return None
        found = sharing.in_batch(name, check=check)
        if found is None:
            return sharing.own_read(name)
        if not isinstance(found, BufferedWrite):
            run.has_shared_reads = True
            return self._reads.noted(name, found)
        if found.is_opaque:
            run.void(found.key)
        return found

    async def read(self, run: Run, name: bytes, *, check: bool) -> Found:
        """Read a key for the function, after waiting for the turn if the key is busy."""
        sharing = None if run.is_over else self._sharing or self._queue_if_busy(run, name)
        has_turn = sharing is None or not sharing.must_wait_for(name) or await sharing.take_turn()
        if sharing is not None and not run.is_over:  # the function may have left this read behind
            if not has_turn:
                raise self._final_error() from self._last_failure
            if (found := self.read_if_ready(run, name, check=check)) is not None:
                return found
            sharing.before_read(name)
        with self._explaining_deadline():
            body = await self._reads.fetch(name)
        if self._sharing is not None:
            self._sharing.note_read(name, body)
        return body

    @contextmanager
    def _explaining_deadline(self) -> Iterator[None]:
        """A context manager that names the likely cause if a read runs out of time."""
        try:
            yield
        except DeadlineExceeded as error:
            self._check_lease()  # a pause that has cost the lock has often used up the timeout too
            if self._conflicts or self._busy_name:
                raise self._deadline_error() from error
            raise

    # -- the end of a run

    async def _commit(self) -> Written | None:
        self._check_lease()
        try:
            return await self._finish_run()
        except OutcomeUnknown as error:
            reason = error.reason or "the transaction may or may not be applied"
            unknown = OutcomeUnknown(f"{reason}: read its keys with this client, which settles it", retryable=False)
            unknown.reason = reason
            raise self._context.pool.stalls.explain(unknown) from error

    async def _finish_run(self) -> Written | None:
        """Commit or validate the run. Return None if the function must run again."""
        run = self._run
        if self._sharing is None and run.has_writes:
            self._queue_if_overtaken(run)
        sharing = self._sharing
        while sharing is not None and not sharing.seat.is_alone and (run.has_writes or run.has_buffered_reads):
            if run.overwritten is not None:  # it would spoil each batch that it joins
                sharing.go_alone()
            if run.is_void or sharing.seat.is_alone:
                break
            await self._take_turn(sharing)
            run.refresh_buffered_reads()
            if run.has_writes or run.has_buffered_reads:
                self._check_time_for_commit()
                if (verdict := await sharing.commit(run)) is not None:
                    return await self._on_verdict(sharing, verdict)
        if sharing is not None and (run.is_void or run.has_buffered_reads):
            sharing.go_first()
            await self._take_turn(sharing)
            return None
        return await (self._commit_alone() if run.has_writes else self._validate_reads())

    async def _on_verdict(self, sharing: Sharing, verdict: Verdict) -> Written | None:
        """Act on what has become of a run that was offered to a batch."""
        if verdict.is_committed:
            for name in self._run:  # a batch has the calls of all sessions, so it notes its versions in the client's
                if version := self._context.seen.version(name):
                    self._seen.note(name, version)
            return sharing.written
        if isinstance(verdict.error, EtagMismatch):  # only a commit of its own tells whether to report it (R106)
            sharing.go_alone()
        elif verdict.error is not None:
            raise verdict.error
        self._last_failure = verdict.cause or self._last_failure
        self._conflicts += isinstance(verdict.cause, EtagMismatch)
        if verdict.other_key in self._run and self._run[verdict.other_key].is_checked:
            sharing = self._queue_for(self._context.busy_keys.add(verdict.other_key, self._context.loop.time()))
        await self._take_turn(sharing)
        return None

    async def _validate_reads(self) -> Written | None:
        if self._sharing is not None:
            self._sharing.step_aside()
        with self._explaining_deadline():
            if await self._reads.are_consistent(self._run, may_lock=self._conflicts >= OPTIMISTIC_PASSES):
                return {}
        self._conflicts += 1
        if self._sharing is not None:
            self._sharing.forget_reads()
        return None

    async def _commit_alone(self) -> Written | None:
        parts = [touched.sent for touched in self._run.values() if touched.is_sent]
        self._check_time_for_commit()
        left_s = self._reads.left_s()
        try:
            with self._context.busy_keys.committing(
                [part.name for part in parts if part.steps[0][STEP_ACTION] != KEEP]
            ):
                if self._lease is None:
                    written = await transact.run(self._context, self._seen, parts, left_s, since_s=self._began_s)
                else:
                    written = await self._lease.run(parts, left_s, None, self._began_s)
        except EtagMismatch as lost:
            refused = next(part for part in parts if part.label == lost.key)
            if refused.steps[0][STEP_CHECK] == CHECK_PRESENT:
                with self._explaining_deadline():
                    if await self._reads.are_current(self._run):
                        raise  # another run would repeat the put of an absent key with `ttl="keep"`
            self._last_failure = lost
            self._conflicts += 1
            self._took_s = left_s - self._reads.left_s()
            await self._back_off(refused.name)
            return None
        if self._sharing is not None:
            self._sharing.queue.note_success(calls=1, took_s=left_s - self._reads.left_s())
        note_writes(self._context, parts)
        return written

    async def _back_off(self, name: bytes) -> None:
        """Wait before the next run, after a commit of this call's own has conflicted on the key `name`."""
        if self._is_nested:
            self._busy_name = name
            await asyncio.sleep(pauses.after_conflict_s(self._took_s, self._conflicts, self._reads.left_s()))
            return
        sharing = self._sharing
        if sharing is not None and name == self._busy_name:
            sharing.queue.note_conflict(self._took_s, self._reads.left_s())
            sharing.step_aside()
            sharing.forget_reads()
        else:
            key = self._context.busy_keys.add(name, self._context.loop.time())
            key.commit_s = key.commit_s or self._took_s
            sharing = self._queue_for(key)
        await self._take_turn(sharing)

    def _check_time_for_commit(self) -> None:
        """Raise DeadlineExceeded if a commit would probably end with an unknown outcome."""
        needs_s = self._took_s if self._sharing is None else self._sharing.queue.commit_needs_s(self._timeout_s)
        if self._reads.left_s() <= needs_s:
            raise self._final_error() from self._last_failure

    # -- the queue

    def _queue_if_busy(self, run: Run, name: bytes) -> Sharing | None:
        """Join the queue of the key `name` if it is busy. Raises DeadlineExceeded if the wait would be too long."""
        key = self._context.busy_keys.find(name, self._context.loop.time())
        if key is None or self._is_nested:
            return None
        if key.queue is not None and (wait_s := key.queue.backlog_s(self._timeout_s)) > self._reads.left_s() / 2:
            what = f"it would wait for about {wait_s:.3g} s of its timeout of {self._timeout_s:g} s"
            raise DeadlineExceeded(_busy_key_text(name, what))
        sharing = self._queue_for(key)
        sharing.note_reads(run)
        return sharing

    def _queue_if_overtaken(self, run: Run) -> None:
        """Join a queue if another call is committing a key that `run` has read, so that a commit now would conflict."""
        busy_keys = self._context.busy_keys
        if busy_keys.commits and not self._is_nested and self._lease is None:
            name = next((name for name in run.checked_bodies() if name in busy_keys.commits), None)
            if name is not None:
                self._queue_for(busy_keys.add(name, self._context.loop.time())).note_reads(run)

    def _queue_for(self, key: BusyKey) -> Sharing:
        is_alone = self._lease is not None or (self._sharing is not None and self._sharing.seat.is_alone)
        self._leave_queue()
        self._busy_name = key.name
        self._sharing = Sharing(self._context, key, Seat(self._began_s, self._timeout_s, is_alone=is_alone))
        return self._sharing

    def _leave_queue(self) -> None:
        if self._sharing is not None:
            self._sharing.leave()
            self._sharing = None

    async def _take_turn(self, sharing: Sharing) -> None:
        self._reads.reread.clear()
        if not await sharing.take_turn():
            raise self._final_error() from self._last_failure

    def _final_error(self) -> KvError:
        """Return the error of a call that cannot go on. Raises LockNotAcquired."""
        self._check_lease()
        if self._context.pool.is_closed:
            return client_closed()
        is_outage = self._last_failure is not None and self._last_failure.retryable
        return own_copy(self._last_failure) if self._last_failure and is_outage else self._deadline_error()

    def _deadline_error(self) -> DeadlineExceeded:
        spent = f"its timeout of {self._timeout_s:g} s"
        if (left_s := self._reads.left_s()) > 0:
            spent = f"{self._timeout_s - left_s:.3g} s of {spent}, which leaves too little for a commit"
        what = f"conflicted with other writes {self._conflicts} times" if self._conflicts else "waited for its turn"
        if self._busy_name:
            text = _busy_key_text(self._busy_name, f"it {what}, and has spent {spent}")
        elif self._conflicts:
            text = f"the transaction {what}, and has spent {spent}"
        else:
            text = f"the transaction took more than {self._timeout_s:g} s: increase the timeout"
        return self._context.pool.stalls.explain(DeadlineExceeded(text))


def _busy_key_text(name: bytes, what: str) -> str:
    store, _, key = name.decode().partition("\0")
    return (
        f"the key {key!r:.80} in store {store!r} is busy, so the transaction was not applied; {what}: retry later, or"
        " increase the timeout"
    )
