"""One store of a cluster: every call that users make on keys.

Decides: what each call sends by default and what it gives back.  Leaves to others: bounds (`options`), the way to an
answer (`mutations`, `retries`), and what takes many requests (`turns`, `scan`, `batches`).

The fast path of `get` and `put` makes one future and no task, timer or further check beyond what its arguments need.
"""

from __future__ import annotations

from asyncio import get_running_loop
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, NoReturn, TypeVar, overload

from kvclient import content as contents
from kvclient.errors import DeadlineExceeded, InvalidRequest, KvError
from kvclient.item import Item, item_from_body
from kvclient.net.pool import ConnectionPool
from kvclient.net.routing import Table
from kvclient.operation_ids import OperationId
from kvclient.ops import add, lock, results, retry, update, watch, write
from kvclient.ops import explain as explaining
from kvclient.ops import read as reading
from kvclient.ops import scan as scans
from kvclient.ops import transact as transactions
from kvclient.ops.atomically import Transaction, TxnRetryLoop
from kvclient.ops.batch import each, several
from kvclient.ops.update import Update
from kvclient.ops.update_queue import UpdateQueue
from kvclient.ops.write import Mutation
from kvclient.options import (
    SESSION_READ,
    Concurrency,
    Consistency,
    Copies,
    Options,
    Plans,
    StoreSettings,
    Ttl,
    etag_on_wire,
    key_bytes,
    max_age_s_of,
    parse_ttl_ms,
    seconds,
    select_check,
    store_prefix,
)
from kvclient.state.session import SessionVersions
from kvclient.transaction import Operations
from kvclient.wire.messages import ADD, CHECK_NONE, DELETE, PUT, Conflict, Get
from kvclient.wire.values import KEY_BYTES_MAX, body_version, version_stamp_ms

TOTAL_TIMEOUT_S_MAX = 86_400.0
NOT_PICKLED = "a client cannot be copied or sent to another process: connect there"

Key = TypeVar("Key")
T = TypeVar("T")


class Store:
    """The keys of one store, for any number of tasks.  Take it from `kv.store(name)`.

    Options; what a call does not say is taken from the store's defaults, the client's, the cluster's for the store:

    - `consistency`: "eventual", "quorum" (eventual with r = w = majority), "session" (writes are strong, and reads
      contain whatever this client, or this `kv.session`, has written or read before) or "strong".
    - `concurrency`: "last-write" or "first-write".  A first-write, like any call with `etag=` or `create=True`, is
      always strong; without an ETag it creates.
    - `r`, `w`: how many replicas an eventual request waits for, 1 to N; `w="any"` is one durable copy anywhere.  They
      are raised to what the consistency needs.  Writes take an `r` within these bounds as well, so that one set of
      options serves all calls; only `update`, which reads, has a use for it.
    - `ttl`: seconds until the key counts as absent, above 0, or "never".
    - `timeout`: seconds until the call ends one way or the other, carried to the replicas.
    - `exactly_once`: True (default) lets an eventual write be repeated until it is acknowledged, also by other nodes;
      it has its effect once.  False saves its first round trip: a node that dies meanwhile makes it OutcomeUnknown.
    - `max_age`: an item may come from this client's memory if it was asked for, or written, at most so many seconds
      ago; calls for one key then share a request.  0 (default): always ask.

    Every call may raise `InvalidRequest`, `NotConnected`, `QuorumUnreachable`, `Overloaded`, `DeadlineExceeded` (not
    applied: see `KvError.outcome`), and every call with an effect `OutcomeUnknown`.  Cancelling a call is safe; what
    was sent may still take effect.
    """

    def __init__(
        self, cluster: ConnectionPool, turns: UpdateQueue, name: str, options: Options, seen: SessionVersions
    ) -> None:
        self._cluster = cluster
        self._turns = turns
        self._seen = seen
        self._name = name
        self._options = options
        self._prefix = store_prefix(name)
        self._router = cluster.router
        self._loop = cluster.loop
        self._refresh()

    def _refresh(self) -> None:
        """Compute again what follows from the cluster's settings.  Raises InvalidRequest for defaults out of bounds."""
        self._table: Table = self._cluster.table
        options = self._options
        self._settings: StoreSettings = self._table.settings(self._name)
        self._plans = Plans(self._settings, options)
        self._timeout_s = self._table.timeout_s if options.timeout is None else self._checked_timeout(options.timeout)
        self._max_age_s = max_age_s_of(options.max_age)
        self._ttl_ms = round(self._settings.ttl_s * 1000) if options.ttl is None else parse_ttl_ms(options.ttl)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    @property
    def name(self) -> str:
        """The name of this store."""
        return self._name

    @property
    def is_configured(self) -> bool:
        """True if the cluster's configuration names this store; any other has the settings of "default"."""
        return self._name in self._table.stores

    @property
    def type(self) -> str:
        """What its values are: "value", or of a kind that merges (`MergingStore`)."""
        return self._settings.type

    @property
    def timeout_max(self) -> float:
        """The longest `timeout` that the cluster takes, in seconds."""
        return self._table.timeout_s_max

    @property
    def value_bytes_max(self) -> int:
        """The bytes of the largest value that the cluster takes."""
        return self._table.value_bytes_max

    # -- reads

    async def get(
        self,
        key: str,
        *,
        consistency: Consistency | None = None,
        r: int | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        max_age: float | None = None,
        explain: bool = False,
    ) -> Item | None:
        """Return the item of `key`, or None if it is absent, deleted or expired."""
        name = self._row_name(key)
        plan = self._plans.read if consistency is None and r is None else self._plans.read_of(consistency, r)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        deadline_s = self._loop.time() + timeout_s
        message = Get(0, name, plan.strong, plan.r, int(timeout_s * 1000) or 1, 1 if explain else 0)
        max_age_s = self._max_age_s if max_age is None else max_age_s_of(max_age)
        if max_age_s or plan is SESSION_READ:
            max_age_s = 0.0 if explain else max_age_s
            answer = await reading.known(self._cluster, self._seen, message, plan, max_age_s, deadline_s)
        else:
            answer = await retry.get(self._cluster, message, deadline_s)
        body = answer.body
        if body:  # also a tombstone's: an eventual write of this client must not lose to a delete that it has seen
            self._seen.note(name, body_version(body))
        return item_from_body(key, body, answer.explanation if explain else None)

    async def get_many(
        self,
        keys: Iterable[str],
        *,
        consistency: Consistency | None = None,
        r: int | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        total_timeout: float | None = None,
        max_age: float | None = None,
    ) -> dict[str, Item | KvError | None]:
        """Return for each key its item, None if it is absent, or the error of its read.

        `timeout` is for each key, counted from its turn (128 are read at once); `total_timeout`, up to a day, ends all:
        what was not read by then is DeadlineExceeded.  No order or common moment among the reads.
        """
        next_timeout = self._timeouts(timeout, total_timeout)

        async def one(key: str) -> Item | None:
            return await self.get(key, consistency=consistency, r=r, timeout=next_timeout(), max_age=max_age)

        return await each(several(keys), one)

    def scan(
        self,
        prefix: str = "",
        *,
        after: str = "",
        values: bool = True,
        limit: int | None = None,
        complete: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[Item]:
        """Iterate over the items whose key begins with `prefix`, in key order, at most `limit`.

        `after`: only keys greater than this one, which need not exist: the last key of an earlier page.

        It is *eventual*: each partition is read from one replica, page by page, while others write.  A key that stands
        throughout is seen if that replica has it; what changes meanwhile is seen old, new or not at all.  When a node
        is lost, its partitions go on at their next owner after the last key seen.  With `values=False` only `key` is
        filled. `timeout` is for each page.

        A replica that was away lacks what was written meanwhile until it has been sent that, and one that was killed
        may not know what became of the last writes before.  `complete`: each partition is read from as many replicas as
        a strong read asks, and each key in which they differ strongly.  So what was acknowledged by a quorum before the
        scan is there, for twice the work; without a quorum it ends with QuorumUnreachable.
        """
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        read = self._strong_reader(timeout_s) if complete else None
        return scans.scan(
            self._cluster, self._name, prefix, after=after, values=values, limit=limit, timeout_s=timeout_s, read=read
        )

    def _strong_reader(self, timeout_s: float) -> scans.Read:
        copies = scans.read_quorum(self._cluster, self._name)
        return partial(self.get_many, consistency="strong", r=copies, timeout=timeout_s, max_age=0)

    def watch(self, key: str, *, timeout: float | None = None) -> AsyncIterator[Item | None]:
        """Iterate over the states of `key`: the item as it is now (None: absent), then each latest one, without end.

        States in between may be left out, the last one never is, and none is older than the one before.  (Only an
        eventual write may be taken back, if the one replica that had it is out of reach for long.)  A change that the
        replica asked has missed is found within 30 s.

        It outlives connections and nodes.  Only when no quorum answers within `timeout` it raises what a strong `get`
        does: begin again, and nothing is lost.
        """
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        name = self._row_name(key)
        return watch.watch(self._cluster, self._seen.note, key, name, timeout_s)

    async def explain(self, key: str, *, timeout: float | None = None) -> dict[str, Any]:  # noqa: ASYNC109
        """Return where `key` lives, what each replica holds of it, and who would answer a read, and how.

        Every replica is asked itself; of one that does not answer `error` says why.
        """
        name = self._row_name(key)
        deadline_s = self._loop.time() + (self._timeout_s if timeout is None else self._checked_timeout(timeout))
        return await explaining.explain(self._cluster, self._name, key, name, deadline_s)

    # -- writes

    async def put(
        self,
        key: str,
        value: Any,
        *,
        etag: str | None = None,
        create: bool = False,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        exactly_once: bool | None = None,
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Write `value` and return the item that it became.

        `etag`: only over that very version; `create`: only if the key is absent; EtagMismatch carries what stands
        there. `operation_id`: ask for the outcome of an earlier call with the same arguments, or write under an id of
        your own (`kv.new_operation_id()`); it takes the strong path.
        """
        name = self._row_name(key)
        content = self._encode(value)
        ttl_ms = self._ttl_ms if ttl is None else parse_ttl_ms(ttl)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        self._plans.check_r(r)
        plan = self._plans.write_of(consistency, concurrency, w)
        once = plan.exactly_once if exactly_once is None else exactly_once
        if plan.strong or create or etag is not None or operation_id is not None:
            check = select_check(plan, etag, create)
            change = Mutation(name, PUT, check, etag_on_wire(etag), content, ttl_ms, plan.strong_w)
            answer, issued_at_ms = await write.mutate(self._cluster, change, timeout_s, operation_id)
            return results.item_applied(self._seen, key, change, answer, issued_at_ms)
        answer = await write.write(self._cluster, name, plan.w, content, ttl_ms, timeout_s, exactly_once=once)
        version = answer.version
        self._seen.note(name, version)
        stamp_ms = version_stamp_ms(version)
        explanation = {"superseded": True} if answer.superseded else None
        return Item(key, version, content, stamp_ms + ttl_ms if ttl_ms else 0, stamp_ms, explanation)

    async def put_many(
        self,
        items: Mapping[str, Any],
        *,
        create: bool = False,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        total_timeout: float | None = None,
        exactly_once: bool | None = None,
    ) -> dict[str, Item | KvError]:
        """Put each key with its value, and return for each its item or its error.

        `timeout` and `total_timeout` as for `get_many`.  Each key is a write of its own: some may be applied and others
        not.
        """
        if not isinstance(items, Mapping):
            raise InvalidRequest(f"put_many takes a mapping of keys to values, not {items!r:.80}")
        next_timeout = self._timeouts(timeout, total_timeout)

        async def one(key: str) -> Item:
            return await self.put(
                key,
                items[key],
                create=create,
                consistency=consistency,
                concurrency=concurrency,
                r=r,
                w=w,
                ttl=ttl,
                timeout=next_timeout(),
                exactly_once=exactly_once,
            )

        return await each(items, one)

    async def delete(
        self,
        key: str,
        *,
        etag: str | None = None,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        exactly_once: bool | None = None,
        operation_id: str | OperationId | None = None,
    ) -> None:
        """Delete `key`.  That it is absent already is no error.

        `etag`: only that very version, otherwise EtagMismatch with what stands there (None if absent).  A first-write
        needs it; where first-write is only a default, a delete without `etag` is strong and unconditional.
        """
        name = self._row_name(key)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        self._plans.check_r(r)
        plan = self._plans.write_of(consistency, concurrency, w)
        once = plan.exactly_once if exactly_once is None else exactly_once
        if concurrency == "first-write" and etag is None:
            raise InvalidRequest("delete with concurrency='first-write' needs etag=: which version is to be deleted?")
        if not plan.strong and etag is None and operation_id is None:
            applied = await write.write(self._cluster, name, plan.w, b"", 0, timeout_s, exactly_once=once)
            self._seen.note(name, applied.version)
            return
        check = CHECK_NONE if etag is None else select_check(plan, etag, create=False)
        change = Mutation(name, DELETE, check, etag_on_wire(etag), b"", 0, plan.strong_w)
        answer, _ = await write.mutate(self._cluster, change, timeout_s, operation_id)
        results.version_applied(self._seen, key, change, answer)

    async def add(
        self,
        key: str,
        amount: int | Iterable[str],
        *,
        least: int | None = None,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Add `amount` to the integer under `key` (absent: 0), and return the item with the sum.

        Strong whatever `consistency` says, counted once, and fast however many add to one key.  Of a key that is only
        added to, and does not expire, no two adds of 1 are given the same sum: it may serve as an id.  For counters and
        sets: `MergingStore`.  OperationRefused, and nothing is changed: the sum is below `least` or leaves 64 bits,
        or no integer stands there.

        The value keeps the expiry that it has; `ttl` is for a key that is absent.  The item returned does not tell it.
        `operation_id` as for `put`: who asks again is given the same sum.
        """
        name = self._row_name(key)
        operand = add.operand_of(amount, least)
        ttl_ms = self._ttl_ms if ttl is None else parse_ttl_ms(ttl)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        strong_w = self._plans.write_of(None, None, w).strong_w
        change = Mutation(name, ADD, CHECK_NONE, "", operand, ttl_ms, strong_w, add.VERSION)
        answer, issued_at_ms = await write.mutate(self._cluster, change, timeout_s, operation_id)
        if isinstance(answer, Conflict):
            raise add.refusal(amount, least, results.standing(self._seen, key, change, answer))
        return results.item_applied(self._seen, key, change, answer, issued_at_ms)

    async def remove(
        self,
        key: str,
        elements: Iterable[str],
        *,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Remove elements of a set: see `MergingStore`.  Any other store raises InvalidRequest."""
        raise InvalidRequest(f"store {self._name!r} holds no sets: name one that does, such as 'sets', or use update()")

    def lock(
        self, key: str, *, ttl: float, wait: float | None = None, value: Any = None
    ) -> AbstractAsyncContextManager[lock.Lease]:
        """Hold a lock, which one client at a time can: `async with kv.lock("leader", ttl=5) as lease`.

        `ttl`: seconds after which it is free if its holder stands still, is cut off or has died; while he lives it is
        renewed.  `wait`: how many seconds others may hold it before LockNotAcquired; None is for ever, 0 tries once.
        Nobody stands in line.  `value` says who holds it: `watch(key)` tells the others, as {"token", "holder"}.

        Look at `lease.lost` before each step that only the holder may take, and let `lease.token` guard what he writes:
        see `kvclient.Lease`.  Entering it may raise what a strong write does; then nothing is held for longer than
        `ttl`.
        """
        self._row_name(key)
        if self.type != "value":
            raise InvalidRequest(
                f"the values of store {self._name!r} merge, so nobody can hold a lock there: use another"
            )
        if key == lock.TOKENS:
            raise InvalidRequest(f"{key!r} counts the tokens of this store's locks: give the lock another name")
        ttl_s = seconds("ttl", ttl, TOTAL_TIMEOUT_S_MAX)
        wait_s = wait if wait is None or wait == 0 else seconds("wait", wait, TOTAL_TIMEOUT_S_MAX)
        return lock.hold(self._cluster, self, key, value, ttl_s, min(ttl_s, self._timeout_s), wait_s)

    async def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        *,
        default: Any = None,
        r: int | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Replace the value of `key` by `function(value)`, and return the item that this made.

        Reads strongly, applies, writes only over what was read, and begins again when another writer was faster, until
        the deadline.  So `function` may run several times and must do nothing but compute; it runs on the event loop.
        What it raises ends this call, and nothing is changed.  An absent key passes a copy of `default`.  The new value
        has the expiry of `ttl` or the store's default, not the old one's. `r` is for the read.

        Updates of one key that wait in one client are applied in turn to the value that is read and written once; up to
        16,384 may wait, more are Overloaded.  The ETag of an item that a later update has changed since is a mismatch,
        as always.

        `operation_id` from OutcomeUnknown, with the same function: if that update was applied, the item as it stands
        now is returned; if not, it never will be, and is made anew.  One of `kv.new_operation_id()` names this update
        for whoever has to go on with it: however often it is asked for, it is applied once, or never (DeadlineExceeded)
        when the time of its id is up.  What `function` raises is OutcomeUnknown then, unless the id is certainly new:
        it may have met the value that this very update made.
        """
        ttl_ms = self._ttl_ms if ttl is None else parse_ttl_ms(ttl)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        self._plans.check_r(r)

        async def read(r: int | None, left_s: float) -> Item | None:
            return await self.get(key, consistency="strong", r=r, timeout=left_s, max_age=0)

        call = Update(key, self._row_name(key), function, default, self._encode, read, r, ttl_ms, timeout_s)
        try:
            return await update.run(self._cluster, self._turns.take, call, operation_id)
        finally:  # others may have read what the function was given, and made what the item is a part of
            if version := self._cluster.seen.version(call.name):
                self._seen.note(call.name, version)

    @overload
    async def transact(
        self,
        key: str,
        operations: Operations,
        *,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item | None: ...

    @overload
    async def transact(
        self,
        key: Mapping[Key, Operations],
        *,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> dict[Key, Item | None]: ...

    async def transact(
        self,
        key: str | Mapping[Any, Operations],
        operations: Operations = (),
        *,
        timeout: float | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item | dict[Any, Item | None] | None:
        """Change one key, or several in a mapping of keys to operations, all or nothing; always strong.

            await kv.transact({"ada": Put(70, etag=ada.etag), "bob": Put(130), "old": Delete()})

        Operations are `kvclient.Put`, `Delete`, `Add` (on one key alone) and `Check`, one or a list; those of a key run
        in order, each on the result of the one before.  (store, key) names a key of another store.  At most 4,096, and
        half as many bytes as a value may have if there are several keys.

        Returns the item that stands after it, None if that is a Delete; of a mapping one for each key that it changes.
        EtagMismatch: a check of its `key` failed or an Add was refused, and nothing happened.  `operation_id` as for
        `put`; of whoever asks so late that no node knows the versions any more, the items have no ETag.
        """
        if not isinstance(key, Mapping | str):
            raise InvalidRequest(
                f"transact takes a key and its operations, or a mapping of keys to them, not {key!r:.80}"
            )
        parts = [self._part(*each) for each in (key.items() if isinstance(key, Mapping) else [(key, operations)])]
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        made = await transactions.run(self._cluster, self._seen, parts, timeout_s, operation_id)
        return made if isinstance(key, Mapping) else made.get(key)

    async def atomically(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> T:
        """Run `await function(tx)` as one transaction over whatever keys it reads and writes, and return its result.

        What it has read stands unchanged when its writes take effect, all at one moment; if others were faster it runs
        again, until the deadline.  So it may run several times, and must do nothing but read and write with `tx`, a
        `kvclient.Transaction`, and compute.  What it raises ends the call, and nothing is changed.

        OutcomeUnknown cannot be asked for: a function that must know later writes a key of its own as well.
        """
        tries = self._tries(timeout)
        try:
            while True:
                transaction = tries.begin()
                try:
                    result = await function(transaction)
                except Exception as error:
                    await tries.judge(error)
                else:
                    if await tries.commit():
                        return result
        finally:
            tries.end()

    async def snapshot(self, keys: Iterable[Key], *, timeout: float | None = None) -> dict[Key, Item | None]:  # noqa: ASYNC109
        """Return for each key its item, None if it is absent, as they all stood at one moment; strong.

        (store, key) names a key of another store.
        """
        listed = several(keys)
        return await self.atomically(lambda transaction: transaction.get_many(listed), timeout=timeout)

    # -- arguments

    def _tries(self, timeout: float | None) -> TxnRetryLoop:
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        return TxnRetryLoop(self._cluster, self._seen, self._part, timeout_s)

    def _part(self, said: Any, operations: Operations = ()) -> transactions.KeySteps:
        """Return what a transaction does to one key, which may be one of another store.  Raises InvalidRequest."""
        store, key = said if isinstance(said, tuple) and len(said) == 2 else (self._name, said)
        if store != self._name:
            other = Store(self._cluster, self._turns, store, self._cluster.options, self._seen)
            return other._part(key, operations)._replace(said=said)
        name = self._row_name(key)
        steps = transactions.steps_of(operations, self._ttl_ms, is_first_write=self._plans.write.first_write)
        if self.type != "value" and len(steps) > 1:
            raise InvalidRequest(f"store {store!r} takes one operation at a time, for its values merge")
        return transactions.KeySteps(said, key, name, steps)

    def _row_name(self, key: str) -> bytes:
        if get_running_loop() is not self._loop:
            self._cluster.check_loop()
        if self._table is not self._router.table:
            self._refresh()
        if type(key) is str and key.isascii() and 0 < len(key) <= KEY_BYTES_MAX:
            return self._prefix + key.encode()
        return self._prefix + key_bytes(key)

    def _checked_timeout(self, timeout: float) -> float:
        return seconds("timeout", timeout, self._table.timeout_s_max)

    def _timeouts(self, timeout: float | None, total_timeout: float | None) -> Callable[[], float | None]:
        """Return what gives the next call of a batch its timeout, or raises DeadlineExceeded when all time is up."""
        if total_timeout is None:
            return lambda: timeout
        until_s = self._loop.time() + seconds("total_timeout", total_timeout, TOTAL_TIMEOUT_S_MAX)
        each_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)

        def next_timeout() -> float:
            left_s = until_s - self._loop.time()
            if left_s <= 0:
                raise DeadlineExceeded(
                    f"the {total_timeout:g} seconds for all keys were up before it was this one's turn"
                )
            return min(each_s, left_s)

        return next_timeout

    def _encode(self, value: Any) -> bytes:
        content = contents.encode(value)
        size, most = len(content) - 1, self._table.value_bytes_max
        if size > most:
            raise InvalidRequest(f"the value has {size} bytes, more than the {most} that the cluster takes")
        return content
