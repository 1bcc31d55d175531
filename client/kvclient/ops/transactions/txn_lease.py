"""Makes a transaction conditional on a held lock (R218).

The lock's key joins the transaction with a check of its ETag. It becomes the primary, so the check and the commit are
one step, and the transaction never locks the key against a renewal or a takeover. Each renewal changes the ETag, so a
check that fails on the holder's own token is tried again.
"""

from __future__ import annotations

from typing import Any

from kvclient.errors import DeadlineExceeded, EtagMismatch, InvalidRequest, KvError, LockNotAcquired, OutcomeUnknown
from kvclient.item import Item
from kvclient.operation_ids import OperationId, parse_operation_id
from kvclient.ops.locks.lease import Lease
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.transactions import transact
from kvclient.ops.transactions.transact import KeySteps
from kvclient.ops.updates.id_chain import IdChain
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_ETAG, KEEP

Items = dict[Any, Item | None]


class LeaseCondition:
    """Runs the commits of one `transact` or `atomically` call, on condition that its lease is still held."""

    def __init__(self, context: ClientContext, seen: SessionVersions, lease: Lease, name: bytes) -> None:
        self._context = context
        self._seen = seen
        self._lease = lease
        self._holder = lease._holder
        self._lock_name = name
        self._lock_text = str(lease._holder)
        self._successor: Item | None = None

    def check(self) -> None:
        """Raise LockNotAcquired if the lease is over. The caller must know that nothing was applied."""
        if self._lease.lost:  # this counts as telling the program, so its block raises no LockLost
            text = f"{self._lock_text} was lost or released, so the transaction was not applied: acquire the lock again"
            lost = LockNotAcquired(text, self._successor)
            lost.retryable = False  # a lease never comes back
            raise lost from None

    async def run(
        self, parts: list[KeySteps], timeout_s: float, operation_id: str | OperationId | None, since_s: float = 0.0
    ) -> Items:
        """Run a transaction as `transact.run` does. A failure after the lock's loss raises LockNotAcquired."""
        if any(part.name == self._lock_name for part in parts):
            raise InvalidRequest(f"`lease` already checks {self._lock_text}: leave that key out of the transaction")
        deadline_s = self._context.loop.time() + timeout_s
        try:
            if operation_id is None:
                return await self._commit(parts, deadline_s, since_s=since_s)
            return await self._run_with_id(parts, deadline_s, operation_id)
        except OutcomeUnknown as unknown:
            if operation_id is not None:
                unknown.operation_id = str(operation_id)  # a retry with a derived id would follow another chain
            raise
        except KvError as error:
            # After a pause, a timeout or a successor's write is only a symptom of the loss.
            if error.retryable or isinstance(error, EtagMismatch):
                self.check()
            raise

    async def _run_with_id(self, parts: list[KeySteps], deadline_s: float, operation_id: str | OperationId) -> Items:
        chain = IdChain(self._context, self._lock_name, parse_operation_id(operation_id), 0, deadline_s)
        try:
            return await self._commit(parts, deadline_s, operation_id=operation_id, chain=chain)
        except EtagMismatch, DeadlineExceeded:
            # The error speaks only for one id. An earlier call may have committed under a later one, before the loss,
            # and its own writes then fail the conditions.
            if (applied := await chain.cancel()) is None:
                raise
        return await self._send(parts, self._holder.etag or "", deadline_s, str(applied[0]))

    async def _commit(
        self,
        parts: list[KeySteps],
        deadline_s: float,
        *,
        since_s: float = 0.0,
        operation_id: str | OperationId | None = None,
        chain: IdChain | None = None,
    ) -> Items:
        """Send the transaction until no renewal intervenes. `operation_id` is the first id of `chain`."""
        etag = self._holder.etag or ""
        took_s = 0.0
        # A try that has less time than the previous one took would probably end with an unknown outcome.
        while not self._holder.loss._is_over and (began_s := self._context.loop.time()) + took_s < deadline_s:
            try:
                return await self._send(parts, etag, deadline_s, operation_id, since_s)
            except EtagMismatch as mismatch:
                if any(part.label == mismatch.key for part in parts):
                    raise
                lock_item = mismatch.current
            if lock_item is not None and self._holder.owns(lock_item):  # a renewal has changed the ETag
                etag = lock_item.etag
            else:
                # The key was deleted, or expired early because of a clock step. The next renewal would find the same.
                self._successor = lock_item
                self._holder.lose()
            took_s = self._context.loop.time() - began_s
            if chain is not None:
                # The refusal of an id object may be unrecorded (R23), so the same id is first tried as a string.
                if isinstance(operation_id, str):
                    await chain.advance()
                operation_id = chain.current
        late = DeadlineExceeded(
            f"the transaction did not commit between two renewals of {self._lock_text}: increase its ttl, or the"
            " timeout"
        )
        raise self._context.pool.stalls.explain(late)

    async def _send(
        self,
        parts: list[KeySteps],
        etag: str,
        deadline_s: float,
        operation_id: str | OperationId | None,
        since_s: float = 0.0,
    ) -> Items:
        # The first key that is only checked becomes the primary.
        lock = KeySteps(
            label=None,
            key=self._holder.key,
            name=self._lock_name,
            steps=[(KEEP, CHECK_ETAG, etag, b"", 0)],
            present=lambda item: item,
            w=0,
        )
        left_s = self._left_s(deadline_s)
        return await transact.run(self._context, self._seen, [lock, *parts], left_s, operation_id, since_s=since_s)

    def _left_s(self, deadline_s: float) -> float:
        return max(0.001, deadline_s - self._context.loop.time())
