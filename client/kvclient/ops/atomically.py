"""A function that reads and writes any keys, as one transaction: what lies behind `Store.atomically` and `snapshot`.

Decides: what the function is shown, what must still stand when it has ended, and when it runs again.  Leaves to others:
the commit (`transaction`).

- A key is read once, strongly.  The commit checks every key that was read, also where nothing is written.
- Where nothing is to be committed, because the function only reads or has raised, all is read a second time.  If every
  version is still the same, all of them stood together in between, for no version is ever given again (R58).  Otherwise
  the function runs again, on what the second time has shown.
- Who has lost a race for a key goes on in turn: calls of one client for such a key run one after the other, as they
  came.  All is read anew then, for it has aged in the line.  Who loses all the same, to another client, waits for a
  random moment, a shorter one each time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from kvclient import runtime
from kvclient.errors import DeadlineExceeded, EtagMismatch, InvalidRequest, KvError, OutcomeUnknown
from kvclient.item import Item, item_from_body
from kvclient.net.pool import ConnectionPool
from kvclient.ops import retry
from kvclient.ops import transact as transactions
from kvclient.ops.batch import each, several
from kvclient.ops.transact import KeySteps, Step
from kvclient.ops.update import RACE_PAUSE_S
from kvclient.options import Ttl
from kvclient.state.session import SessionVersions
from kvclient.transaction import Delete, Operation, Put
from kvclient.wire.messages import CHECK_ABSENT, CHECK_ETAG, CHECK_NONE, KEEP, Get
from kvclient.wire.values import NO_VERSION, body_version

Key = TypeVar("Key")
Found = TypeVar("Found")
PartOf = Callable[[Any, Sequence[Operation]], KeySteps]
"""Of a key, as its caller names it, and what is done there."""
Read = Callable[[bytes], Awaitable[bytes]]
_NO_STEP: Final[Step] = KEEP, CHECK_NONE, "", b"", 0


class _Touched:
    """A key that the function has read, written, or both."""

    __slots__ = ("body", "is_checked", "part")

    def __init__(self, part: KeySteps, body: bytes | None = None) -> None:
        self.part = part
        """What was written there last, if anything."""
        self.body = body
        """What was read there; None: nothing was."""
        self.is_checked = False
        """What was read must still stand when all takes effect."""

    @property
    def item(self) -> Item | None:
        """What the function is shown."""
        written = self.part.stands
        if written is None:
            return item_from_body(self.part.key, self.body or b"")
        return Item(self.part.key, NO_VERSION, written.content, 0, 0) if written.content else None

    @property
    def sent(self) -> KeySteps:
        """What is done there in the end."""
        action, check, etag, content, ttl_ms = self.part.steps[0] if self.part.steps else _NO_STEP
        if self.is_checked:
            read = item_from_body(self.part.key, self.body or b"")
            check, etag = (CHECK_ABSENT, "") if read is None else (CHECK_ETAG, read.etag)
        return self.part._replace(steps=[(action, check, etag, content, ttl_ms)])


class _Run(dict[bytes, _Touched]):
    """The keys that one run of the function has touched, by name."""

    is_over = False


class Transaction:
    """What the function of `Store.atomically` reads and writes with; nothing is written before it has returned.

    Its reads raise what a strong `get` raises: let that through.
    """

    def __init__(self, run: _Run, part_of: PartOf, read: Read, store: str | None = None) -> None:
        self._run = run
        self._part_of = part_of
        self._read = read
        self._store = store

    def store(self, name: str) -> Transaction:
        """Return the same transaction for the keys of another store."""
        return Transaction(self._run, self._part_of, self._read, name)

    async def get(self, key: str, *, check: bool = True) -> Item | None:
        """Return the item of `key`, or None if it is absent; the same however often it is asked for.

        What this transaction has written there is shown, without an ETag.  `check=False`: others may change the key
        before this transaction takes effect, so one that many read and few change holds nobody up.
        """
        part = self._part(key)
        touched = self._run.get(part.name)
        if touched is None:
            read = _Touched(part, await self._read(part.name))
            touched = self._run.setdefault(part.name, read)  # somebody beside this call may have been faster
        touched.is_checked = touched.is_checked or (check and touched.body is not None)
        return touched.item

    async def get_many(self, keys: Iterable[Key], *, check: bool = True) -> dict[Key, Item | None]:
        """Return for each key what `get` does; an error of one ends all."""
        return _found(await each(several(keys), partial(self.get, check=check)))

    def put(self, key: str, value: Any, *, ttl: Ttl | None = None) -> None:
        """Write `value` over what this transaction has read, else over anything; `ttl` as for `Store.put`."""
        self._write(key, Put(value, create=False, ttl=ttl))

    def delete(self, key: str) -> None:
        """Delete `key`.  That it is absent already is no error."""
        self._write(key, Delete())

    def _write(self, key: str, operation: Operation) -> None:
        part = self._part(key, operation)
        self._run.setdefault(part.name, _Touched(part)).part = part

    def _part(self, key: Any, *operations: Operation) -> KeySteps:
        if self._run.is_over:
            raise InvalidRequest("this transaction has ended: read and write only while its function runs")
        return self._part_of(key if self._store is None else (self._store, key), operations)


class TxnRetryLoop:
    """One call of `Store.atomically`: `begin` a run, then `commit` it, or `judge` what the function has raised."""

    def __init__(self, cluster: ConnectionPool, seen: SessionVersions, part_of: PartOf, timeout_s: float) -> None:
        self._cluster = cluster
        self._seen = seen
        self._part_of = part_of
        self._timeout_s = timeout_s
        self._began_s = cluster.loop.time()
        self._run = _Run()
        self._shown: dict[bytes, bytes] = {}
        """What the last run's keys were when they were read a second time."""
        self._races = 0
        self._lost: EtagMismatch | None = None
        self._took_s = 0.0
        """How long the last commit took to lose.  One that has less time would end without an answer."""
        self._turn: asyncio.Lock | None = None
        """Of a key that others want as well; one at most, so nobody waits in a circle."""
        self._has_turn = False

    def begin(self) -> Transaction:
        """Return what the function is to be given.  Raises DeadlineExceeded."""
        if self._races and self._left_s() <= 0:
            raise self._late() from self._lost
        self._run = _Run()
        return Transaction(self._run, self._part_of, self._read)

    async def commit(self) -> bool:
        """Return whether the run counts: its writes have taken effect, or what it read stood together.  Raises what a
        strong write does."""
        if not any(touched.part.steps for touched in self._run.values()):
            return await self._stood()
        self._run.is_over = True
        parts = [touched.sent for touched in self._run.values() if touched.is_checked or touched.part.steps]
        left_s = self._left_s()
        if left_s <= self._took_s:
            raise self._late() from self._lost
        try:
            await transactions.run(self._cluster, self._seen, parts, left_s, since_s=self._began_s)
        except EtagMismatch as lost:
            self._lost, self._races, self._took_s = lost, self._races + 1, left_s - self._left_s()
            name = next(part.name for part in parts if part.said == lost.key)
            if not await self._line_up(self._cluster.turns.setdefault(name, asyncio.Lock())):
                await asyncio.sleep(runtime.fraction() * RACE_PAUSE_S / self._races)
            return False
        except OutcomeUnknown as error:
            text = f"the transaction may or may not take effect ({error.__cause__ or error}): read its keys to see"
            raise OutcomeUnknown(text, retryable=False) from error
        return True

    async def judge(self, error: Exception) -> None:
        """Raise what the function has raised, unless what it had read never stood together: then it runs again."""
        try:
            counts = await self._stood()
        except KvError as unsure:
            raise unsure from error
        if counts:
            raise error

    async def _stood(self) -> bool:
        """Return whether all that the run has read stood at one moment."""
        self._run.is_over = True
        read = {name: touched.body for name, touched in self._run.items() if touched.is_checked}
        if len(read) < 2:
            return True
        self._shown = _found(await each(read, self._ask))
        self._races += self._shown != read
        return self._shown == read

    async def _read(self, name: bytes) -> bytes:
        shown = self._shown.pop(name, None)
        if shown is not None:
            return shown
        turn = self._cluster.turns.get(name)
        if turn is not None and turn.locked() and self._turn is None:
            await self._line_up(turn)
        return await self._ask(name)

    async def _line_up(self, turn: asyncio.Lock) -> bool:
        """Wait for this call's turn at a key, at most until its deadline; False if it is already."""
        if self._turn is turn:
            return False
        self.end()
        self._turn = turn
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, self._left_s())):
                await turn.acquire()
            if self._turn is turn:
                self._has_turn = True
            else:  # the call has ended, and has left this read behind
                turn.release()
        return True

    def end(self) -> None:
        """Let others have their turn."""
        if self._turn is not None and self._has_turn:
            self._turn.release()
        self._turn, self._has_turn = None, False

    async def _ask(self, name: bytes) -> bytes:
        """Return the body that stands there, also of a tombstone."""
        message = Get(0, name, 1, 0, max(1, int(self._left_s() * 1000)), 0)
        try:
            body = (await retry.get(self._cluster, message, self._began_s + self._timeout_s)).body
        except DeadlineExceeded as error:
            if self._races:
                raise self._late() from error
            raise
        if body:
            self._seen.note(name, body_version(body))
        return body

    def _late(self) -> DeadlineExceeded:
        if not self._races:
            return DeadlineExceeded(f"the function took more than {self._timeout_s:g} s: give it a longer timeout")
        text = f"others changed what this transaction had read, {self._races} times within {self._timeout_s:g} s"
        return DeadlineExceeded(text)

    def _left_s(self) -> float:
        return self._began_s + self._timeout_s - self._cluster.loop.time()


def _found(answers: dict[Key, Found | KvError]) -> dict[Key, Found]:
    """Return what many reads have found.  Raises the error of the first that failed."""
    found: dict[Key, Found] = {}
    for key, answer in answers.items():
        if isinstance(answer, KvError):
            raise answer
        found[key] = answer
    return found
