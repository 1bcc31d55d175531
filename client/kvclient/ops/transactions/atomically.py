"""Interactive transactions with optimistic concurrency control, for `Store.atomically` and `Store.snapshot`.

- Each key is read once, strongly. The commit validates every key that was read, including those that are not written.
- If the user's function only reads or has raised, there is nothing to commit, and all keys are read a second time.
  Versions are never reused (R58), so if no version has changed, the values were a consistent snapshot. Otherwise the
  function runs again with the new values. If the keys keep changing, they are read under locks on the nodes, which
  gives a snapshot that needs no second read.
- After a conflict on a key, this client's transactions on that key take turns (`KeyTurns`), and run one at a time.
  They reread all keys, because values become stale during the wait. The transaction whose turn it is can still
  conflict with another client. It then backs off for a random time, which shrinks with each conflict.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from kvclient import runtime
from kvclient.errors import DeadlineExceeded, EtagMismatch, InvalidRequest, KvError, OutcomeUnknown
from kvclient.item import Item
from kvclient.ops.requests import read
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.transactions import transact
from kvclient.ops.transactions.handle import MakeSteps, Run, Transaction, unwrap
from kvclient.ops.transactions.transact import KeySteps
from kvclient.ops.transactions.txn_lease import LeaseCondition
from kvclient.ops.transactions.unrun import refuse_unrun
from kvclient.ops.updates.update import RACE_PAUSE_S
from kvclient.recording import TransactionObserver
from kvclient.state.key_turns import KeyTurns
from kvclient.state.session import SessionVersions
from kvclient.transaction import OPERATIONS_MAX
from kvclient.wire.client_messages import (
    CHECK_PRESENT,
    KEEP,
    Get,
)
from kvclient.wire.values import body_version

__all__ = ["Transaction", "TxnRetryLoop", "enclosing", "note_write", "note_writes"]

SELF_CONFLICTS_MAX: Final = 4
"""Number of consecutive tries in which a transaction function may invalidate its own reads before the call fails.

A function that keeps doing so would never commit.
"""
OPTIMISTIC_PASSES: Final = 2
"""Number of conflicts after which a transaction locks its keys while it rereads them."""
PAUSE_COMMITS: Final = 12
"""The longest pause after a conflict with another client, in units of the time that the failed commit took.

Commits that fail also occupy the key, and take longer the more clients compete. The pause grows with them.
"""
enclosing: Final[ContextVar[tuple[TxnRetryLoop, ...]]] = ContextVar("enclosing transactions", default=())
"""The `atomically` calls whose transaction functions are running in the current context, outermost first."""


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
    and otherwise `check_result` and `commit`.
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
        self._reread: dict[bytes, bytes] = {}
        """The encoded values that the last validation read, by key. The retry uses them instead of reading again."""
        self._snapshot: dict[bytes, bytes] = {}
        """The encoded values that were last read under locks, by store-qualified key.

        They are a consistent snapshot.
        """
        self._conflicts = 0
        self._self_conflicts = 0
        self._last_conflict: EtagMismatch | None = None
        self._took_s = 0.0
        """Seconds that this call's last commit took."""
        self._busy_name = b""
        """The store-qualified key on which this call last had a conflict or had to wait."""
        self._turns: KeyTurns | None = None
        """The turns of the contended key for which this call queues, or None.

        A call has a turn of at most one key, so calls cannot deadlock.
        """
        self._has_turn = False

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
        if self._conflicts and self._left_s() <= 0:
            raise self._deadline_error() from self._last_conflict
        self._run = Run()
        return Transaction(self._run, self._make_steps, self._read)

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
        refuse_unrun(result, handle_type, has_keys=bool(self._run))

    async def commit(self) -> bool:
        """Commit the function's writes, or only validate its reads if it wrote nothing.

        Return False after a conflict; the function must then run again. Raises the same errors as a strong write.
        """
        if self._observer is None:
            return await self._commit() is not None
        bodies = {touched.sent: touched.body for touched in self._run.values() if touched.is_sent}
        return await self._observer.commit(bodies, self._commit) is not None

    async def _commit(self) -> dict[Any, Item | None] | None:
        """Return the items that the commit has made, by the labels of their keys, or None after a conflict."""
        self._run.is_over = True
        self._check_lease()
        if not any(touched.part.steps for touched in self._run.values()):
            return {} if await self._validate_reads() else None
        parts = [touched.sent for touched in self._run.values() if touched.is_sent]
        left_s = self._left_s()
        if left_s <= self._commit_needs_s():
            raise self._deadline_error() from self._last_conflict
        try:
            if self._lease is None:
                written = await transact.run(self._context, self._seen, parts, left_s, since_s=self._began_s)
            else:
                written = await self._lease.run(parts, left_s, None, self._began_s)
        except EtagMismatch as lost:
            refused = next(part for part in parts if part.label == lost.key)
            if refused.steps[0][1] == CHECK_PRESENT and await self._are_reads_current():
                raise  # another run would repeat the put of an absent key with `ttl="keep"`
            self._last_conflict = lost
            self._conflicts = self._conflicts + 1
            self._note_commit(left_s - self._left_s())
            name = self._busy_name = refused.name
            if not await self._take_turn(self._context.locks.keys.setdefault(name, KeyTurns())):
                longest_s = max(RACE_PAUSE_S, PAUSE_COMMITS * self._took_s) / self._conflicts
                await asyncio.sleep(runtime.fraction() * min(longest_s, self._left_s() / 2))
            return None
        except OutcomeUnknown as error:
            text = f"the transaction may or may not be applied ({error.__cause__ or error}): read its keys to check"
            raise OutcomeUnknown(text, retryable=False) from error
        self._note_commit(left_s - self._left_s())
        note_writes(self._context, parts)
        return written

    def _note_commit(self, took_s: float) -> None:
        self._took_s = took_s
        if self._turns is not None and self._has_turn:
            self._turns.commit_s = took_s

    def _commit_needs_s(self) -> float:
        """Return the time that must be left for a commit. With less, it would probably end with an unknown outcome."""
        if self._turns is None or not self._has_turn or not self._turns.commit_s:
            return self._took_s
        return self._turns.commit_needs_s(self._timeout_s)

    async def handle_error(self, error: Exception) -> None:
        """Re-raise the transaction function's exception if the function read a consistent snapshot.

        Otherwise return normally, so that the caller runs the function again.
        """
        try:
            is_consistent = await self._validate_reads()
        except KvError as read_error:
            raise read_error from error
        if is_consistent:
            raise error

    async def _validate_reads(self) -> bool:
        """Reread the keys that the function read. Return True if none changed, which proves a consistent snapshot."""
        self._run.is_over = True
        read = {name: touched.body for name, touched in self._run.items() if touched.is_checked}
        if len(read) < 2 or read.items() <= self._snapshot.items():
            return True
        if self._conflicts >= OPTIMISTIC_PASSES and await self._read_locked(read):
            self._reread = dict(self._snapshot)
        else:
            self._reread = unwrap(await each(read, self._fetch))
        self._conflicts += self._reread != read
        return self._reread == read

    async def _are_reads_current(self) -> bool:
        """Return whether every key that the function read is still unchanged."""
        read = {name: touched.body for name, touched in self._run.items() if touched.is_checked}
        return unwrap(await each(read, self._fetch)) == read

    async def _read_locked(self, read: dict[bytes, bytes | None]) -> bool:
        """Reread the keys of the dictionary `read` while they are locked on the nodes. Return True on success.

        The values form a consistent snapshot, and are stored in `_snapshot`.
        """
        size = sum(len(name) + len(body or b"") for name, body in read.items())
        if len(read) > OPERATIONS_MAX or size > self._context.router.table.value_bytes_max // 2 or self._left_s() <= 0:
            return False
        bodies = await transact.read_locked(self._context, list(read), self._left_s(), self._began_s)
        if bodies is not None:
            self._snapshot = bodies
            for name, body in bodies.items():
                self._seen.note(name, body_version(body))
        return bodies is not None

    async def _read(self, name: bytes) -> bytes:
        reread = self._reread.pop(name, None)
        if reread is not None:
            return reread
        turns = self._context.locks.keys.get(name)
        if turns is not None and turns.is_taken and self._turns is None and not self._is_nested:
            self._busy_name = name
            await self._take_turn(turns)
        return await self._fetch(name)

    async def _take_turn(self, turns: KeyTurns) -> bool:
        """Wait for this call's turn on a contended key, and return True. Raises DeadlineExceeded.

        Return False without waiting if this transaction has already asked for that turn, or if it is nested in another
        transaction, which may have the turn.
        """
        if self._turns is turns or self._is_nested:
            return False
        self.end()
        self._turns = turns
        if not await turns.take(self._began_s + self._timeout_s, self._timeout_s):
            self._check_lease()
            raise self._deadline_error() from self._last_conflict
        if self._turns is turns:
            self._has_turn = True
        else:  # the call ended while this read was still waiting
            turns.give_back()
        return True

    def end(self) -> None:
        """End this call's turn on a contended key, if it has one."""
        if self._turns is not None and self._has_turn:
            self._turns.give_back()
        self._turns = None
        self._has_turn = False

    def _fetch(self, name: bytes) -> Awaitable[bytes]:
        return self._get(name) if self._observer is None else self._observer.read(name, partial(self._get, name))

    async def _get(self, name: bytes) -> bytes:
        """Read a key strongly and return its encoded version and value, which may be a tombstone."""
        message = Get(number=0, name=name, strong=1, r=0, timeout_ms=max(1, int(self._left_s() * 1000)), explain=0)
        try:
            body = (await read.get(self._context, message, self._began_s + self._timeout_s)).body
        except DeadlineExceeded as error:
            self._check_lease()  # a pause that has cost the lock has often used up the timeout too
            if self._conflicts or self._busy_name:
                raise self._deadline_error() from error
            raise
        if body:
            self._seen.note(name, body_version(body))
        return body

    def _deadline_error(self) -> DeadlineExceeded:
        spent = f"its timeout of {self._timeout_s:g} s"
        if (left_s := self._left_s()) > 0:
            spent = f"{self._timeout_s - left_s:.3g} s of {spent}, which leaves too little for a commit"
        what = f"conflicted with other writes {self._conflicts} times" if self._conflicts else "waited for its turn"
        if self._busy_name:
            store, _, key = self._busy_name.decode().partition("\0")
            text = (
                f"the key {key!r:.80} in store {store!r} is busy, so the transaction was not applied; it {what}, and"
                f" has spent {spent}: retry later, or increase the timeout"
            )
        elif self._conflicts:
            text = f"the transaction {what}, and has spent {spent}"
        else:
            text = f"the transaction took more than {self._timeout_s:g} s: increase the timeout"
        return self._context.pool.stalls.explain(DeadlineExceeded(text))

    def _left_s(self) -> float:
        return self._began_s + self._timeout_s - self._context.loop.time()
