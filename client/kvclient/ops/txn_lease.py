"""Makes a transaction conditional on a held lock (R218).

The lock's key joins the transaction with a check of its ETag. It becomes the primary, so the check and the commit are
one step, and the transaction never locks the key against a renewal or a takeover. Each renewal changes the ETag, so a
check that fails on the holder's own token is tried again.
"""

from __future__ import annotations

from typing import Any, Final

from kvclient.errors import DeadlineExceeded, EtagMismatch, InvalidRequest, KvError, LockNotAcquired, OutcomeUnknown
from kvclient.item import Item
from kvclient.operation_ids import OperationId, parse_operation_id
from kvclient.ops import id_chain, transact
from kvclient.ops.context import ClientContext
from kvclient.ops.lock import Lease
from kvclient.ops.transact import KeySteps
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_ETAG, KEEP

DERIVED_IDS: Final = 7
"""How often a transaction with a caller's id can be tried again. Clients share the ids, so this must never change."""

Items = dict[Any, Item | None]


class LeaseCondition:
    """Runs the commits of one `transact` or `atomically` call, on condition that its lease is still held."""

    def __init__(self, context: ClientContext, seen: SessionVersions, lease: Lease, name: bytes) -> None:
        self._context = context
        self._seen = seen
        self._lease = lease
        self._name = name
        self._lock = f"the lock {lease._key!r:.80} in store {lease._store.name!r}"
        self._successor: Item | None = None

    def check(self) -> None:
        """Raise LockNotAcquired if the lease is over. The caller must know that nothing was applied."""
        if self._lease.lost:
            text = f"{self._lock} was lost or released, so the transaction was not applied: acquire the lock again"
            lost = LockNotAcquired(text, self._successor)
            lost.retryable = False  # a lease never comes back
            raise lost from None

    async def run(
        self, parts: list[KeySteps], timeout_s: float, operation_id: str | OperationId | None, since_s: float = 0.0
    ) -> Items:
        """Run a transaction as `transact.run` does. A failure after the lock's loss raises LockNotAcquired."""
        if any(part.name == self._name for part in parts):
            raise InvalidRequest(f"`lease` already checks {self._lock}: leave that key out of the transaction")
        deadline_s = self._context.loop.time() + timeout_s
        try:
            if operation_id is None:
                return await self._run_unnamed(parts, deadline_s, since_s)
            return await self._run_named(parts, deadline_s, operation_id)
        except OutcomeUnknown as unknown:
            if operation_id is not None:
                unknown.operation_id = str(operation_id)  # a retry with a derived id would follow another chain
            raise
        except KvError as error:
            # After a pause, a timeout or a successor's write is only a symptom of the loss.
            if error.retryable or isinstance(error, EtagMismatch):
                self.check()
            raise

    async def _run_unnamed(self, parts: list[KeySteps], deadline_s: float, since_s: float) -> Items:
        etag, took_s = self._lease._etag or "", 0.0
        # A try that has less time than the previous one took would probably end with an unknown outcome.
        while not self._lease.lost and (began_s := self._context.loop.time()) + took_s < deadline_s:
            outcome = await self._try(parts, etag, deadline_s, None, since_s)
            if not isinstance(outcome, str):
                return outcome
            etag, took_s = outcome, self._context.loop.time() - began_s
        late = DeadlineExceeded(
            f"the transaction did not commit between two renewals of {self._lock}: increase its ttl, or the timeout"
        )
        raise self._context.pool.stalls.explain(late)

    async def _run_named(self, parts: list[KeySteps], deadline_s: float, operation_id: str | OperationId) -> Items:
        first = parse_operation_id(operation_id)
        chain = [first, *id_chain.derive(first, DERIVED_IDS)]
        # Nodes record a refusal only for the string form of an id (R23), so the chain continues only after that form.
        names = dict.fromkeys([operation_id, *map(str, chain)])
        etag = self._lease._etag or ""
        failure: KvError = DeadlineExceeded(
            f"the operation id {first} is used up, by an earlier refusal or by renewals of {self._lock}: use a new id"
        )
        try:
            for name in names:
                if self._lease.lost:
                    break
                outcome = await self._try(parts, etag, deadline_s, name)
                if not isinstance(outcome, str):
                    return outcome
                etag = outcome
        except EtagMismatch as mismatch:
            failure = mismatch
        except DeadlineExceeded as late:  # it speaks only for one id
            failure = late
        # An earlier call may have committed under a later id, before the loss. Its own writes then fail the conditions.
        applied = await id_chain.cancel(self._context, self._name, chain, 0, self._left_s(deadline_s))
        if applied is None:
            raise failure
        return await self._send(parts, etag, deadline_s, str(applied[0]))

    async def _try(
        self, parts: list[KeySteps], etag: str, deadline_s: float, name: str | OperationId | None, since_s: float = 0.0
    ) -> Items | str:
        """Return the transaction's items or, if the lock's key has refused it, the ETag for the next try."""
        try:
            return await self._send(parts, etag, deadline_s, name, since_s)
        except EtagMismatch as mismatch:
            if any(part.label == mismatch.key for part in parts):
                raise
            current = mismatch.current
        if current is not None and self._lease._owns(current):
            return current.etag
        # The key was deleted, or expired early because of a clock step. The next renewal would find the same.
        self._successor, self._lease.lost.at_s = current, 0.0
        return etag

    async def _send(
        self, parts: list[KeySteps], etag: str, deadline_s: float, name: str | OperationId | None, since_s: float = 0.0
    ) -> Items:
        # The first key that is only checked becomes the primary.
        lock = KeySteps(None, self._lease._key, self._name, [(KEEP, CHECK_ETAG, etag, b"", 0)], lambda item: item, 0)
        left_s = self._left_s(deadline_s)
        return await transact.run(self._context, self._seen, [lock, *parts], left_s, name, since_s=since_s)

    def _left_s(self, deadline_s: float) -> float:
        return max(0.001, deadline_s - self._context.loop.time())
