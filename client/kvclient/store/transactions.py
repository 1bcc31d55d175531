"""The calls that read and write atomically."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from inspect import isawaitable
from typing import Any, TypeVar, cast, overload

from kvclient.errors import InvalidRequest
from kvclient.handle import StoreHandle
from kvclient.item import Item, V
from kvclient.operation_ids import OperationId
from kvclient.ops.locks.lease import Lease
from kvclient.ops.requests.batch import unique_keys
from kvclient.ops.transactions import txn_request
from kvclient.ops.transactions.atomically import TxnRetryLoop, note_write, note_writes
from kvclient.ops.transactions.handle import Transaction
from kvclient.ops.transactions.transact import STEP_ACTION, KeySteps
from kvclient.ops.transactions.txn_lease import LeaseCondition
from kvclient.ops.transactions.txn_steps import make_steps
from kvclient.ops.updates import exactly_once
from kvclient.ops.updates.update import Update
from kvclient.options import (
    PutTtl,
    Seconds,
)
from kvclient.store.keys import KeyCalls
from kvclient.transaction import Operations
from kvclient.wire.client_messages import (
    PUT_KEEP_TTL,
)

Key = TypeVar("Key")
T = TypeVar("T")


class TransactionCalls(KeyCalls[V]):
    """The part of `Store` with updates, transactions and snapshots."""

    async def update(
        self,
        key: str,
        function: Callable[[V], V],
        *,
        default: V | None = None,
        r: int | None = None,
        ttl: PutTtl | None = None,
        timeout: Seconds | None = None,
        operation_id: str | OperationId | None = None,
    ) -> Item[V]:
        """Atomically replace the value of `key` with `function(value)`, so that no concurrent update is lost.

        The call reads the key strongly, calls `function`, and writes the result if the key is unchanged. If the key has
        changed, the call starts again, until the timeout. An exception from `function` propagates, and nothing is
        changed.

        Example:
            item = await kv.update("cart:7", lambda cart: [*cart, "tea"], default=[])
            print(item.value)  # prints: ['tea']

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            function: A plain function that computes the new value. It may run several times, on the client's event
                loop, so it must not block or have side effects.
            default: A copy of this is passed to `function` if the key does not exist.
            r: Number of replicas to read from, if more than the quorum.
            ttl: Seconds until the new value expires, "never" or "keep". None keeps the key's expiry, unless the
                handle, the client or the store has a TTL, which then replaces it. "keep" applies that TTL only to a
                new key.
            timeout: Seconds until the call gives up. None uses the store's timeout, which is 5 unless configured.
            operation_id: Idempotency key; a retry must pass the same function. To retry an update that raised
                `OutcomeUnknown`, pass the id from that error. If the earlier update was applied, the call returns its
                item. Otherwise the call cancels the earlier update and runs it again. With such an id, or
                one from `kv.new_operation_id()`, the update is applied at most once, however many processes retry it.
                The call fails with `DeadlineExceeded` once a new id has expired.

        Returns:
            The item that this update produced. If an earlier call with the `operation_id` has applied the update, and
            the key has changed since, reading the item's value can raise `ResultUnavailable`.

        Raises:
            DeadlineExceeded: The update could not be applied in time, for example because of repeated conflicts.
            Overloaded: 16,384 updates of this key are already waiting in this client.
            InvalidRequest: An argument is invalid, or the result of `function` cannot be stored.
            OutcomeUnknown: The update may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.

        Concurrent updates of one key in the same client are applied in order and batched into one write. Only the last
        item of a batch has the key's current ETag.

        In a retry with an `operation_id` that may have been used before, `function` can be given the result of the
        first attempt. If `function` raises an exception in such a retry, the call therefore raises `OutcomeUnknown`.
        """
        self._defaults.follow_settings()
        ttl_ms, keeps_ttl = self._defaults.update_ttl(ttl)
        timeout_s = self._defaults.timeout(timeout)
        w = self._update_w(r)

        async def read(r: int | None, left_s: float) -> Item | None:
            # The item is shared with the updates of other handles, so each update converts it for itself.
            return await KeyCalls.get(self, key, consistency="strong", r=r, timeout=left_s, max_age=0)

        name = self._defaults.row_name(key)
        encode = self._defaults.encode
        call = Update(key, name, function, default, self._to_update, encode, read, r, w, ttl_ms, timeout_s, keeps_ttl)
        try:
            item = await exactly_once.run(self._context, self._updates.take, call, operation_id)
            note_write(self._context, call.name)
            return item
        finally:  # updates are batched across sessions, so take the observed version from the client
            if version := self._context.seen.version(call.name):
                self._seen.note(call.name, version)

    def _to_update(self, item: Item) -> Item:
        """Return the item whose value the function of an `update` gets. Raises OperationRefused."""
        return self._present(item)

    def _update_w(self, r: int | None) -> int:
        """Return the W of the write of an `update` with the argument `r`. Raises InvalidRequest."""
        return self._defaults.plans.for_write("strong", None, None, r=r).w

    @overload
    async def transact(
        self,
        key: str,
        operations: Operations,
        *,
        timeout: Seconds | None = None,
        operation_id: str | OperationId | None = None,
        lease: Lease | None = None,
    ) -> Item[V] | None: ...

    @overload
    async def transact(
        self,
        key: Mapping[Key, Operations],
        *,
        timeout: Seconds | None = None,
        operation_id: str | OperationId | None = None,
        lease: Lease | None = None,
    ) -> dict[Key, Item | None]: ...

    async def transact(
        self,
        key: str | Mapping[Any, Operations],
        operations: Operations = (),
        *,
        timeout: Seconds | None = None,
        operation_id: str | OperationId | None = None,
        lease: Lease | None = None,
    ) -> Item | dict[Any, Item | None] | None:
        """Apply operations to one or more keys atomically, with strong consistency. Either all take effect, or none.

        Example:
            ada = await kv.put("account/ada", 100)
            transfer = {"account/ada": kvclient.Put(70, etag=ada.etag), "account/bob": kvclient.Put(30, create=True)}
            items = await kv.transact(transfer)  # raises EtagMismatch if a condition fails
            print(items["account/bob"].value)  # prints: 30

        The operations are `Put`, `Delete`, `Check` and, in single-key transactions only, `Add`. The operations on one
        key run in order, each on the result of the previous one. A transaction has at most 4,096 operations. If it has
        several keys, its size is limited to half the maximum value size.

        Args:
            key: One key, or a mapping from keys to their operations. In a mapping, a `(store, key)` tuple names a key
                in another store. `store` is a name or a store object. A store object supplies its own model, merge
                function and defaults.
            operations: One operation or a list of them, if `key` is a single key.
            timeout: Seconds until the call gives up. None uses the store's timeout, which is 5 unless configured.
            operation_id: Idempotency key, as for `put`. If a retry comes so late that the nodes no longer know the
                versions, the returned items have no ETag.
            lease: A lease from `lock`. The transaction commits only while that lock is held. The lock's key counts as
                one more key of the transaction.

        Returns:
            For a single key, the resulting item, or None after a `Delete`. For a mapping, a dictionary that maps
            each changed key to its item, or to None if it was deleted. With several keys or a `lease`, the expiry
            that `ttl="keep"` has kept is read after the commit. If the key has changed again by then, or cannot be
            read, the item has no `expires_at`.

        Raises:
            EtagMismatch: A condition failed or an `Add` was rejected, and nothing was changed. `error.key` is the key.
            LockNotAcquired: The lock of `lease` was lost or released. Nothing was changed.
            InvalidRequest: An argument is invalid.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        if not isinstance(key, (Mapping, str)):
            raise InvalidRequest(
                f"transact takes a key and its operations, or a mapping of keys to them, not {key!r:.80}"
            )
        parts = [self._part(*each) for each in ([(key, operations)] if isinstance(key, str) else key.items())]
        timeout_s = self._defaults.timeout(timeout)
        made = await txn_request.run(self._context, self._seen, parts, timeout_s, operation_id, self._condition(lease))
        note_writes(self._context, parts)
        return made.get(key) if isinstance(key, str) else made

    async def atomically(
        self,
        function: Callable[[Transaction[V]], Awaitable[T]],
        *,
        timeout: Seconds | None = None,
        lease: Lease | None = None,
    ) -> T:
        """Run `await function(tx)` as a serializable transaction, and return its result.

        The function reads and writes keys through `tx`. Its writes are committed atomically if nothing that it read has
        changed. Otherwise the function runs again, until the timeout. An exception from the function propagates, and
        nothing is changed.

        Concurrent calls of one client that contend for a key run their functions in turn, and share one commit. Each
        still has its own result or error, as if they had run one after another.

        Example:
            async def pay(tx):
                ada = await tx.get("account/ada")
                tx.put("account/ada", ada.value - 30)
                tx.put("receipt/1", 30)
                return ada.value - 30

            await kv.put("account/ada", 100)
            print(await kv.atomically(pay))  # prints: 70

        Args:
            function: An async function that reads and writes through the `Transaction` passed to it. It may run several
                times, so it must have no other side effects.
            timeout: Seconds allowed for all runs together. None uses the store's timeout, which is 5 unless configured.
            lease: A lease from `lock`. The transaction commits only while that lock is held.

        Returns:
            The result of the run of `function` that committed.

        Raises:
            EtagMismatch: A put with `ttl="keep"` found no key. Nothing was changed.
            DeadlineExceeded: No run could commit within `timeout`, for example because a key is too busy. Nothing was
                changed.
            Overloaded: 16,384 transactions are already waiting for one key in this client. Nothing was changed.
            LockNotAcquired: The lock of `lease` was lost or released. Nothing was changed.
            InvalidRequest: The result of `function` is a coroutine or a generator, whose code has not run. Also raised
                if `function` keeps invalidating its own reads, by writing through the client instead of the
                transaction.
            OutcomeUnknown: The commit may or may not have been applied. There is no operation id to retry with. To be
                able to check the outcome later, have `function` also write a marker key.
            KvError: A read or the commit failed. Nothing was changed.
        """
        retry_loop = self._txn_retry_loop(timeout, lease)
        try:
            while True:
                transaction = retry_loop.begin()
                try:
                    with retry_loop.running():
                        result = await _awaitable(function(transaction))
                except Exception as error:
                    await retry_loop.handle_error(error)
                else:
                    retry_loop.check_result(result)
                    if await retry_loop.commit():
                        return result
        finally:
            retry_loop.end()

    @overload
    async def snapshot(self, keys: Iterable[str], *, timeout: Seconds | None = None) -> dict[str, Item[V] | None]: ...

    @overload
    async def snapshot(self, keys: Iterable[Key], *, timeout: Seconds | None = None) -> dict[Key, Item | None]: ...

    async def snapshot(self, keys: Iterable[Any], *, timeout: Seconds | None = None) -> dict[Any, Item | None]:
        """Read several keys as of a single point in time, with strong consistency.

        If the keys keep changing, they are briefly locked, provided that they would fit into a transaction.

        Args:
            keys: The keys to read. A `(store, key)` tuple names a key in another store. `store` is a name or a store
                object. A store object supplies its own model or merge function.
            timeout: Seconds until the call gives up. None uses the store's timeout, which is 5 unless configured.

        Returns:
            For each key, its item, or None if the key does not exist.

        Raises:
            DeadlineExceeded: The keys could not be locked, and kept changing until the timeout.
            InvalidRequest: `keys` is a single string, or an argument is invalid.
            KvError: A read failed, for example with `QuorumUnreachable`.
        """
        listed: list[object] = unique_keys(keys)  # `Any` would match both overloads of `get_many`
        return await self.atomically(lambda transaction: transaction.get_many(listed), timeout=timeout)

    def _txn_retry_loop(self, timeout: Seconds | None, lease: Lease | None) -> TxnRetryLoop:
        timeout_s = self._defaults.timeout(timeout)
        condition = self._condition(lease)
        observer = self._context.hook.observer
        recorded = None if observer is None else observer.transaction(lease, timeout_s)
        return TxnRetryLoop(self._context, self._seen, self._part, timeout_s, condition, recorded)

    def _condition(self, lease: Lease | None) -> LeaseCondition | None:
        """Validate the argument `lease`. It may come from any client of this cluster. Raises InvalidRequest."""
        if lease is None:
            return None
        if not isinstance(lease, Lease):
            raise InvalidRequest(f"lease must come from `with kv.lock(...) as lease` or `acquire()`, not {lease!r:.80}")
        store = cast("TransactionCalls[Any]", lease._holder.store)
        if (cluster := store._context.router.table.cluster) != self._context.router.table.cluster:
            raise InvalidRequest(f"the lease belongs to the cluster {cluster!r:.80}: fence with `lease.token`")
        return LeaseCondition(self._context, self._seen, lease, self._part((store.name, lease._holder.key)).name)

    def _part(self, label: Any, operations: Operations = ()) -> KeySteps:
        """Build a transaction's steps for one key, given as a string or as `(store, key)`. Raises InvalidRequest."""
        store, key = label if isinstance(label, tuple) and len(label) == 2 else (self._name, label)
        if store != self._name:
            other: TransactionCalls = (
                self._own_handle(store) if isinstance(store, StoreHandle) else self._other_store(store)
            )
            part = other._part(key, operations)
            w = max(part.w, min(self._defaults.plans.strong_w, other._defaults.settings.replicas))
            part.label = label
            part.w = w
            return part
        name = self._defaults.row_name(key)
        steps = make_steps(operations, self._defaults.ttl_ms, self._defaults.plans.write.check)
        if len(steps) > 1 and self.type != "value":
            raise InvalidRequest(f"store {store!r} holds CRDTs and allows only one operation per key in a transaction")
        if steps and steps[0][STEP_ACTION] == PUT_KEEP_TTL and self.type != "value":
            self._require_values('ttl="keep"')
        return KeySteps(label, key, name, steps, self._present, self._defaults.plans.strong_w)

    def _other_store(self, name: str) -> TransactionCalls[Any]:
        """Return the store `name` of the same session, with the client's default options."""
        raise NotImplementedError


def _awaitable[T](returned: Awaitable[T]) -> Awaitable[T]:
    """Return what a transaction function returned. Raises InvalidRequest if it cannot be awaited."""
    if not isawaitable(returned):
        raise InvalidRequest(
            f"atomically() takes an async function without `yield`, but this one returned {type(returned).__name__}"
            " when it was called: define it with `async def`, or use kvclient.sync"
        )
    return returned
