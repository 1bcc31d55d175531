"""Read, apply, write only over what was read: what lies behind `Store.update` (R69, R70).

Decides: what one call is, and how the outcome of an earlier one is settled.  Leaves to others: the turns of many calls
(`turns`).

An operation id that a call is given says what it continues:

- One of `new_operation_id()` names the call itself.  The first-write runs under it; if it loses its race it goes on
  under the next id of a chain that everybody computes alike (`OperationId.next`).  So whoever asks, in whatever
  process, finds the one attempt that was applied, or makes it: the function takes effect once.
- One of OutcomeUnknown names a write and which of its calls this was (`OperationId.part`).  First of all the client
  makes sure that this write is never applied any more, unless it was; then the function is applied anew.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from types import CoroutineType
from typing import Any, Final

from kvclient import content as contents
from kvclient import runtime
from kvclient.errors import DeadlineExceeded, EtagMismatch, InvalidRequest, KvError, NotConnected, OutcomeUnknown
from kvclient.item import Item, item_content
from kvclient.net.pool import ConnectionPool
from kvclient.operation_ids import OperationId, operation_id_of
from kvclient.ops import results
from kvclient.ops import write as mutations
from kvclient.ops.write import Mutation
from kvclient.wire.messages import CHECK_ABSENT, CHECK_ETAG, DELETE, PUT, Applied
from kvclient.wire.values import Version

RACE_PAUSE_S: Final = 0.008

Read = Callable[[int | None, float], Awaitable[Item | None]]
"""A strong read of the key, given `r` and the seconds that it has."""


@dataclass(eq=False)
class Update:
    """One call of `update`: what it asks for, and how far it is."""

    key: str
    name: bytes
    function: Callable[[Any], Any]
    default: Any
    encode: Callable[[Any], bytes]
    read: Read
    r: int | None
    ttl_ms: int
    timeout_s: float

    def __post_init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.deadline_s = loop.time() + self.timeout_s
        self.outcome: asyncio.Future[Item | BaseException] = loop.create_future()
        self.since = 0
        """How many requests had been sent for the key when the call began."""
        self.made = b""
        self.raised: BaseException | None = None
        """What the function did when it ran last: it made a content, or raised what may not count yet."""
        self.operation_id: OperationId | None = None
        """Names the write under way that holds what the function made."""
        self.lost: EtagMismatch | None = None
        self.races = 0
        self._context = contextvars.copy_context()

    def apply(self, content: bytes) -> bytes:
        """Return the content that the function makes of `content` (empty: the key is absent).

        Raises what it raises, and InvalidRequest for a result that cannot be stored.
        """
        value = contents.decode(content) if content else copy.deepcopy(self.default)
        made = self._context.run(self.function, value)
        if type(made) is CoroutineType:
            made.close()
            raise InvalidRequest("update takes a plain function, not an async one: await what it needs before the call")
        if made is None and isinstance(value, list | dict):
            before = contents.decode(content) if content else self.default
            if value != before:  # as `list.append` does; None would take the place of the whole value
                raise InvalidRequest("the function of update changed the value and returned None: return the value")
        self.made = self.encode(made)
        return self.made

    def change(self, base: Item | None) -> Mutation:
        """Return the first-write of what the function made, over what it was made of."""
        check, etag = (CHECK_ABSENT, "") if base is None else (CHECK_ETAG, base.etag)
        return Mutation(self.name, PUT, check, etag, self.made, self.ttl_ms)

    def end(self, outcome: Item | BaseException) -> None:
        """Give the call its outcome, if it still waits for one."""
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    def fail(self, error: KvError) -> None:
        """End the call with an error that other calls get as well."""
        own = copy.copy(error)
        own.__cause__ = error.__cause__
        if isinstance(own, OutcomeUnknown):
            own.operation_id = str(self.operation_id)
        self.end(own)

    def expire(self) -> None:
        """End the call because its time is up."""
        if self.operation_id is None:
            self.end(self.late())
        else:
            text = f"the update of {self.key!r:.80} may or may not take effect: ask again with its operation id"
            self.end(OutcomeUnknown(text, str(self.operation_id)))

    def close(self) -> None:
        """End the call because its client was closed."""
        if self.operation_id is None:
            self.end(NotConnected("the client is closed: connect again"))
        else:
            self.expire()

    def lose(self, lost: EtagMismatch) -> None:
        """Take notice that others changed the key first."""
        self.operation_id, self.lost, self.races = None, lost, self.races + 1

    def late(self) -> DeadlineExceeded:
        """Return the error of a call that had no effect in its time."""
        what = f"was changed by others {self.races} times" if self.races else "could not be updated"
        late = DeadlineExceeded(f"{self.key!r:.80} {what} within {self.timeout_s:g} s")
        late.__cause__ = self.lost
        return late

    def left_s(self) -> float:
        """Return the seconds that the call has left, and a little at least."""
        return max(0.001, self.deadline_s - self.outcome.get_loop().time())


async def run(
    cluster: ConnectionPool,
    submit: Callable[[Update], Awaitable[Item]],
    call: Update,
    operation_id: str | OperationId | None,
) -> Item:
    """Return the item that a call makes, or what stands there if an earlier one with this id has made its own."""
    if operation_id is not None:
        operation = operation_id_of(operation_id)
        if operation.part:
            version = await _settle(cluster, call, operation)
        else:
            is_new = not isinstance(operation_id, str) and cluster.issued.claim(operation)
            version = await _run_named(cluster, call, operation, is_new=is_new)
        if version:
            return await _standing(call, operation, version)
    return await submit(call)


async def _settle(cluster: ConnectionPool, call: Update, operation: OperationId) -> Version | None:
    """Return the version that an earlier write made; after None it is never applied.  Raises OutcomeUnknown."""
    write = operation._replace(part=0)
    never = Mutation(call.name, DELETE, CHECK_ETAG, "?", b"", 0)  # no version has this ETag, so it only takes the id
    try:
        answer, _ = await mutations.mutate(cluster, never, call.left_s(), str(write))
    except DeadlineExceeded:  # settled: it was not applied within its time
        return None
    except OutcomeUnknown as error:
        raise _unknown(operation, error, is_retryable=error.retryable) from error
    return answer.version if isinstance(answer, Applied) else None


async def _run_named(cluster: ConnectionPool, call: Update, operation: OperationId, *, is_new: bool) -> Version:
    """Update under an id that the caller chose, unless that was done before; return the version that it made.

    `is_new`: that was certainly not done before.  Else what the function raises may be the work of this very update: a
    withdrawal meets the account that it has emptied.
    """
    try:
        base = await call.read(call.r, call.left_s())
    except KvError as error:
        raise _unknown(operation, error) from error
    name = operation
    while call.deadline_s > cluster.loop.time():
        try:
            call.apply(item_content(base))
        except Exception as error:
            if is_new:
                raise
            raise _unknown(operation, error) from error
        change = call.change(base)
        answer, _ = await mutations.mutate(cluster, change, call.left_s(), str(name))  # text: others may have sent it
        if isinstance(answer, Applied):
            return answer.version
        lost = results.mismatch(cluster.seen, call.key, change, answer)
        call.lose(lost)
        base, name = lost.current, name.next()
        await asyncio.sleep(runtime.fraction() * RACE_PAUSE_S / call.races)
    raise call.late() if is_new else _unknown(operation, call.late())


async def _standing(call: Update, operation: OperationId, version: Version) -> Item:
    """Return the item of the key as it stands now: others may have changed it since `version`."""
    try:
        item = await call.read(call.r, call.left_s())
    except KvError as error:
        raise _unknown(operation, error) from error
    return item or Item(call.key, version, b"", 0, 0)


def _unknown(operation: OperationId, error: Exception, *, is_retryable: bool = True) -> OutcomeUnknown:
    reason = str(error) if isinstance(error, KvError) else f"the function raised {error!r}"
    text = f"the update {operation} may or may not have taken effect: {reason}"
    return OutcomeUnknown(text, str(operation), retryable=is_retryable)
