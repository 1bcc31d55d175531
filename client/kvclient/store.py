"""`Store`: the public operations on keys.

The fast path of `get` and `put` creates one future, no task or timer, and validates only the arguments that are given.
"""

from __future__ import annotations

from asyncio import get_running_loop
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    nullcontext,
)
from functools import partial
from inspect import isawaitable
from typing import Any, Generic, NoReturn, TypeVar, overload

from kvclient import content as contents
from kvclient.errors import DeadlineExceeded, InvalidRequest, KvError
from kvclient.item import Item, V
from kvclient.net.connection import BULK_BYTES, BYTES_PER_S_MIN
from kvclient.net.pool import ConnectionPool
from kvclient.net.routing import Table
from kvclient.operation_ids import OperationId
from kvclient.ops import add, keep_alive, lock, pop, results, transact, update, watch, write
from kvclient.ops import keys as key_ops
from kvclient.ops import scan as scans
from kvclient.ops.atomically import Transaction, TxnRetryLoop, note_write, note_writes
from kvclient.ops.batch import each, pipeline, unique_keys
from kvclient.ops.call import Call, EventualWrite, Read, StrongKeyWrite
from kvclient.ops.explain import explain_key
from kvclient.ops.first_error import raise_first_error
from kvclient.ops.lock import Lease, LockRequest
from kvclient.ops.lock_handle import Lock
from kvclient.ops.lock_keys import is_queue_key
from kvclient.ops.read import cached_or_session
from kvclient.ops.transact import KeySteps
from kvclient.ops.update import Update
from kvclient.ops.update_queue import UpdateQueue
from kvclient.ops.watch_prefix import PrefixWatch
from kvclient.ops.write import Mutation
from kvclient.options import (
    SESSION_READ,
    Concurrency,
    Consistency,
    Copies,
    Options,
    Plans,
    PutTtl,
    Seconds,
    StoreSettings,
    Ttl,
    check_prefix,
    etag_on_wire,
    invalid_argument,
    is_zero,
    key_bytes,
    parse_max_age_s,
    parse_put_ttl,
    parse_ttl_ms,
    seconds,
    select_check,
    store_prefix,
)
from kvclient.state.session import SessionVersions
from kvclient.tracing import Tracer
from kvclient.transaction import Operations
from kvclient.wire.messages import (
    ADD,
    CHECK_NONE,
    CHECK_PRESENT,
    DELETE,
    GET_EXPLAIN,
    MIN_VERSION_EXPIRY,
    PUT,
    PUT_KEEP_TTL,
    TOUCH,
    Conflict,
)
from kvclient.wire.values import KEY_BYTES_MAX

TOTAL_TIMEOUT_S_MAX = 86_400.0
NOT_PICKLED = "a client cannot be copied or pickled: connect separately in each process"

Key = TypeVar("Key")
T = TypeVar("T")


class Store(Generic[V]):
    """A named keyspace. Get one from `kv.store(name)`; any number of tasks may share it.

    An option that a call does not specify is taken from the store's defaults, then from the client's, and then from the
    cluster's settings for the store. The options are:

    - `consistency`: "eventual"; "quorum" (eventual, with `r` and `w` set to a majority); "session" (writes are strong,
      and reads reflect everything that this client or session has written or read); or "strong" (linearizable).
    - `concurrency`: "last-write" or "first-write". A first-write is conditional: without an ETag it succeeds only if
      the key does not exist. Like every write with `etag=` or `create=True`, it is always strong.
    - `r`, `w`: the number of replicas that an eventual read or write waits for, from 1 to the replication factor.
      `w="any"` accepts one durable copy on any node. Both are raised to what the consistency level requires. Writes
      also accept `r`, so that one set of options suits all calls, but only `update` uses it.
    - `ttl`: seconds until the key expires, greater than 0, or "never". **A write replaces the key's expiry**, so a
      `put` or `update` without a `ttl` makes a key permanent unless the store has a default. Pass `ttl="keep"` to these
      calls to keep the expiry.
    - `timeout`: seconds until the call gives up. The deadline is propagated to the replicas. If no timeout is set, a
      `put` of more than 256 KiB gets one more second for each MiB.
    - `exactly_once`: if True (the default), an eventual write is retried, on other nodes if necessary, until it is
      acknowledged, and takes effect once. False saves a round trip, but a node failure during the write then raises
      `OutcomeUnknown`.
    - `max_age`: a read may be served from this client's cache if the item was requested or written at most this many
      seconds ago. Concurrent reads of one key then share a request. 0 (the default) bypasses the cache.

    Wherever seconds are expected, a `datetime.timedelta` is accepted too.

    Every call can raise `InvalidRequest`, `AccessDenied`, `NotConnected`, `QuorumUnreachable`, `Overloaded` or
    `DeadlineExceeded`, all of which mean that it was not applied (see `KvError.outcome`). Every write can also raise
    `OutcomeUnknown`. Cancelling a call is safe, but a write that was already sent may still be applied.
    """

    def __init__(
        self, cluster: ConnectionPool, updates: UpdateQueue, name: str, options: Options, seen: SessionVersions
    ) -> None:
        self._cluster = cluster
        self._updates = updates
        self._seen = seen
        self._name = name
        self._options = options
        self._prefix = store_prefix(name)
        cluster.store_names.check(name, cluster.table.stores)
        self._router = cluster.router
        self._loop = cluster.loop
        self._refresh()
        self._tracer: Tracer | None = None
        if options.tracing:
            level = options.consistency or self._settings.consistency
            self._tracer = Tracer(self._table.cluster, name, self.type, level, with_keys=options.tracing == "keys")
            self._tracer.instrument(self)

    def _refresh(self) -> None:
        """Recompute the defaults from the current routing table. Raises InvalidRequest if they are invalid."""
        self._table: Table = self._cluster.table
        options = self._options
        self._settings: StoreSettings = self._table.settings(self._name)
        self._plans = Plans(self._settings, options)
        self._timeout_s = self._table.timeout_s if options.timeout is None else self._checked_timeout(options.timeout)
        self._max_age_s = parse_max_age_s(options.max_age)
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
        """True if the cluster's configuration names this store. Other stores have the settings of "default"."""
        return self._name in self._table.stores

    @property
    def type(self) -> str:
        """The type of the store's values: "value", or "counter", "set" or "siblings" for a `MergingStore`."""
        return self._settings.type

    @property
    def timeout_max(self) -> float:
        """The longest `timeout` that the cluster accepts, in seconds."""
        return self._table.timeout_s_max

    @property
    def value_bytes_max(self) -> int:
        """The size of the largest value that the cluster accepts, in bytes."""
        return self._table.value_bytes_max

    # -- reads

    async def get(
        self,
        key: str,
        *,
        consistency: Consistency | None = None,
        r: int | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        max_age: Seconds | None = None,
        explain: bool = False,
    ) -> Item[V] | None:
        """Read the item stored under `key`.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            r: Number of replicas to read from, raised to what the consistency level requires.
            timeout: Seconds until the call gives up. None uses the store's default.
            max_age: Accept an item from this client's cache if it is at most this many seconds old. 0 bypasses the
                cache.
            explain: Bypass the cache, and report in `Item.explain` how the read was served.

        Returns:
            The item, or None if the key does not exist or has expired.

        Raises:
            InvalidRequest: An argument is invalid.
            KvError: The read failed, for example with `QuorumUnreachable` or `DeadlineExceeded`.
        """
        call = self._read_call(key, consistency, r, timeout, explain)
        max_age_s = self._max_age_s if max_age is None else parse_max_age_s(max_age)
        if max_age_s or call.plan is SESSION_READ:
            max_age_s = 0.0 if explain else max_age_s
            reply = await cached_or_session(
                self._cluster, self._seen, call.message, call.plan, max_age_s, call.deadline_s
            )
            return call.finish(reply)
        return await write.run(call)

    async def get_many(
        self,
        keys: Iterable[str],
        *,
        consistency: Consistency | None = None,
        r: int | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        total_timeout: Seconds | None = None,
        max_age: Seconds | None = None,
        raise_errors: bool = False,
    ) -> dict[str, Item[V] | KvError | None]:
        """Read several keys concurrently.

        Up to 128 keys are read at once. The reads are independent and unordered; use `snapshot` for a consistent view.

        Args:
            keys: The keys to read. Duplicates are read once.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            r: Number of replicas to read from, raised to what the consistency level requires.
            timeout: Seconds allowed for each key, counted from the start of its read.
            total_timeout: Seconds allowed for the whole call, at most one day. Keys not read by then get
                `DeadlineExceeded`.
            max_age: Accept an item from this client's cache if it is at most this many seconds old. 0 bypasses the
                cache.
            raise_errors: Raise the error of the first key that failed, instead of returning errors as values.

        Returns:
            For each key, its item, None if the key does not exist, or the `KvError` with which its read failed.

        Raises:
            InvalidRequest: `keys` is a single string, or `total_timeout` is invalid.
            KvError: A read failed, and `raise_errors` is set.
        """
        next_timeout = self._timeouts(timeout, total_timeout)

        async def one(key: str) -> Item | None:
            return await self.get(key, consistency=consistency, r=r, timeout=next_timeout(), max_age=max_age)

        listed = unique_keys(keys)
        is_session = (consistency or self._options.consistency or self._settings.consistency) == "session"
        is_cached = self._max_age_s if max_age is None else max_age != 0
        if is_session or is_cached or not self._is_inherited("get"):
            found = await each(listed, one)
        else:
            found = await pipeline(listed, lambda key: self._read_call(key, consistency, r, next_timeout(), False))
        if raise_errors:
            raise_first_error(found)
        return found

    async def exists(
        self,
        key: str,
        *,
        consistency: Consistency | None = None,
        r: int | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
    ) -> bool:
        """Test whether `key` exists, without transferring its value. The client's cache is not used.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            r: Number of replicas to read from, raised to what the consistency level requires.
            timeout: Seconds until the call gives up. None uses the store's default.

        Returns:
            True if `get` would return an item.

        Raises:
            InvalidRequest: An argument is invalid.
            KvError: The read failed, for example with `QuorumUnreachable` or `DeadlineExceeded`.
        """
        name = self._row_name(key)
        plan = self._plans.for_read(consistency, r)
        return await key_ops.exists(self._cluster, self._seen, name, plan, self._timeout_or_default(timeout))

    async def count(self, prefix: str = "", *, complete: bool = False, timeout: Seconds | None = None) -> int:  # noqa: ASYNC109
        """Count the keys that start with `prefix`, without transferring values. The time grows with their number.

        The count is not a snapshot. It is exact if no key is created, deleted or expires during the call and the
        replicas are up to date. Otherwise each such key is counted once or not at all, as in a `scan`.

        Args:
            prefix: Count only keys that start with this prefix.
            complete: Reflect every write that a quorum acknowledged before the call, even if a replica lags. This is
                about as slow as a complete scan.
            timeout: Seconds allowed for each batch of keys. None uses the store's default.

        Returns:
            The number of keys, without those that locks use internally.

        Raises:
            InvalidRequest: An argument is invalid.
            KvError: A partition could not be read, for example because of `NotConnected` or `QuorumUnreachable`.
        """
        self._cluster.check_loop()
        check_prefix("a prefix", prefix)
        timeout_s = self._timeout_or_default(timeout)
        check = self._strong_check(timeout_s) if complete else None
        return await key_ops.count(self._cluster, self._name, prefix, timeout_s, check)

    def scan(
        self,
        prefix: str = "",
        *,
        after: str = "",
        values: bool = True,
        limit: int | None = None,
        complete: bool = False,
        internal: bool = False,
        timeout: Seconds | None = None,
    ) -> AsyncIterator[Item[V]]:
        """Iterate over the store's items in key order.

        By default the scan is eventually consistent: each partition is read page by page from one replica. A key that
        exists throughout the scan is returned if that replica has it. A key that changes during the scan may be
        returned with its old value, with its new value, or not at all. A replica that was down lacks recent writes
        until it is repaired, and one that crashed may not know the outcome of its last writes. If a node fails, its
        partitions continue on the next replica after the last key received.

        With `complete=True`, each partition is read from a read quorum, and keys on which the replicas disagree are
        read strongly. This takes about twice the work.

        Args:
            prefix: Return only keys that start with this prefix.
            after: Return only keys greater than this one, which need not exist. Pass the last key of a page to get the
                next page.
            values: If False, only `Item.key` is filled in.
            limit: Maximum number of items. None means no limit.
            complete: Include every write that a quorum acknowledged before the scan started.
            internal: Include "lock-tokens", the store's fencing token counter. Set this when you copy a store, so that
                tokens keep increasing in the copy.
            timeout: Seconds allowed for each page. None uses the store's default.

        Returns:
            An asynchronous iterator of items.

        Raises:
            InvalidRequest: An argument is invalid. Raised at once; all other errors are raised during iteration.
            QuorumUnreachable: `complete` is set and a partition has no read quorum.
            KvError: A page could not be read, for example because of `NotConnected` or `DeadlineExceeded`.
        """
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        read = self._strong_reader(timeout_s) if complete else None
        return scans.scan(
            self._cluster,
            self._name,
            prefix,
            after=after,
            values=values,
            limit=limit,
            timeout_s=timeout_s,
            read=read,
            with_tokens=internal or self.type != "value",  # a CRDT store has no locks, so the key is the user's
        )

    def _strong_reader(self, timeout_s: float) -> scans.Read:
        copies = scans.read_quorum(self._cluster, self._name)
        return partial(self.get_many, consistency="strong", r=copies, timeout=timeout_s, max_age=0)

    def _strong_check(self, timeout_s: float) -> key_ops.Exists:
        copies = scans.read_quorum(self._cluster, self._name)
        return partial(self.exists, consistency="strong", r=copies, timeout=timeout_s)

    def watch(self, key: str, *, timeout: Seconds | None = None) -> AsyncIterator[Item[V] | None]:
        """Iterate over the states of `key`: first its current item, and then the latest item after each change.

        Intermediate states may be skipped, but the latest is always delivered, and states never go back in time. The
        one exception is an eventual write whose only replica stays unreachable for a long time. A change that the
        watched replica has missed is detected within 30 s. The watch survives connection and node failures.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            timeout: Seconds allowed for each strong read that the watch makes. None uses the store's default.

        Returns:
            An endless asynchronous iterator of items, with None when the key does not exist.

        Raises:
            InvalidRequest: An argument is invalid.
            KvError: No quorum replied within `timeout`; raised during iteration. It is safe to start a new watch.
        """
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        name = self._row_name(key)
        return watch.watch(self._cluster, self._seen.note, key, name, timeout_s)

    def watch_prefix(self, prefix: str = "", *, timeout: Seconds | None = None) -> PrefixWatch:
        """Iterate over the keys that start with `prefix`: first every existing key, and then each change.

        The iterator yields pairs of a key and its item, or None for a key that was deleted or has expired. The pair
        `("", None)` follows the existing keys once, and marks the initial state as complete.

        For each key, the promise is that of `watch`: intermediate states may be skipped, the latest is always
        delivered, and states never go back in time. There is no order between keys, and the keys of one transaction may
        arrive separately. The watch survives node failures and membership changes, and keeps the version of every
        existing key under the prefix in memory.

        Args:
            prefix: Watch the keys that start with this prefix. "" watches the whole store.
            timeout: Seconds for which the watch retries a scan or read that fails. None uses the store's default.

        Returns:
            An endless asynchronous iterator of `KeyChange` pairs.

        Raises:
            InvalidRequest: An argument is invalid.
            AccessDenied: The user may not read every key with this prefix; raised during iteration.
            KvError: No quorum replied within `timeout`; raised during iteration. Iterate over the same object again to
                continue without missing a change.
        """
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        check_prefix("a prefix", prefix)
        return PrefixWatch(
            self._cluster,
            self._name,
            prefix,
            lambda after: self.scan(prefix, after=after, complete=True, timeout=timeout_s),
            self.get_many,
            timeout_s,
        )

    async def explain(self, key: str, *, timeout: Seconds | None = None) -> dict[str, Any]:  # noqa: ASYNC109
        """Report where `key` is stored, the state of each replica, and how a read would be served now.

        Every replica is queried directly.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            timeout: Seconds until the call gives up. None uses the store's default.

        Returns:
            The report. `partition` and `preference` give the placement. `replicas` lists the state of each replica,
            with the reason in `error` for one that did not reply, and `agree` is True if all replied and are equal.
            `strong_read` describes what a strong read would do.

        Raises:
            InvalidRequest: An argument is invalid.
            AccessDenied: The user is not allowed to inspect the key.
        """
        name = self._row_name(key)
        deadline_s = self._loop.time() + (self._timeout_s if timeout is None else self._checked_timeout(timeout))
        return await explain_key(self._cluster, self._name, key, name, deadline_s)

    # -- writes

    async def put(
        self,
        key: str,
        value: V,
        *,
        etag: str | None = None,
        create: bool = False,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        ttl: PutTtl | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        exactly_once: bool | None = None,
        operation_id: str | OperationId | None = None,
    ) -> Item[V]:
        """Store `value` under `key` and return the new item.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            value: `bytes`, a JSON-compatible value, or an instance of the store's `model`.
            etag: Write only if this is the key's current ETag.
            create: Write only if the key does not exist.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            concurrency: "last-write" or "first-write". None uses the store's default.
            r: Validated but unused, so that one set of options can be passed to reads and writes.
            w: Number of replicas that must acknowledge the write, or "any" for one durable copy on any node.
            ttl: Seconds until the key expires, "never" or "keep". None uses the store's default, not the old value's
                expiry. "keep" keeps the expiry of an existing key, and gives a new key the default. It makes the write
                strong, so it can supersede an eventual write that its quorum has not seen yet.
            timeout: Seconds until the call gives up. None uses the store's default.
            exactly_once: Whether an eventual write is retried safely after a failure (the default). False saves a round
                trip, but a node failure then raises `OutcomeUnknown`.
            operation_id: Idempotency key; makes the write strong. Pass the id of an earlier call with the same
                arguments to learn its outcome, or a new one from `kv.new_operation_id()`.

        Returns:
            The item that was written, with its new ETag.

        Raises:
            EtagMismatch: The `etag` or `create` condition failed. `error.current` is the current item.
            InvalidRequest: An argument is invalid, or the value is too large or cannot be serialized.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        call = self._put_call(
            key, value, etag, create, consistency, concurrency, r, w, ttl, timeout, exactly_once, operation_id
        )
        item = await write.run(call)
        note_write(self._cluster, call.name)
        return item

    async def put_many(
        self,
        items: Mapping[str, V],
        *,
        create: bool = False,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        ttl: PutTtl | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        total_timeout: Seconds | None = None,
        exactly_once: bool | None = None,
        raise_errors: bool = False,
    ) -> dict[str, Item[V] | KvError]:
        """Write several keys concurrently.

        Each key is a separate write, so some may be applied and others not; use `transact` for an atomic write.

        Args:
            items: A mapping from keys to values.
            create: Write each key only if it does not exist.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            concurrency: "last-write" or "first-write". None uses the store's default.
            r: Validated but unused, so that one set of options can be passed to reads and writes.
            w: Number of replicas that must acknowledge the write, or "any" for one durable copy on any node.
            ttl: Seconds until the keys expire, "never", or "keep" as for `put`. None uses the store's default.
            timeout: Seconds allowed for each key, counted from the start of its write.
            total_timeout: Seconds allowed for the whole call, at most one day. Keys not started by then get
                `DeadlineExceeded`.
            exactly_once: Whether an eventual write is retried safely after a failure (the default). False saves a round
                trip, but a node failure then raises `OutcomeUnknown`.
            raise_errors: Raise the error of the first key that failed, instead of returning errors as values. All keys
                are still tried, and the error's `outcome` is that of its own key.

        Returns:
            For each key, the new item or the `KvError` with which its write failed.

        Raises:
            InvalidRequest: `items` is not a mapping, or `total_timeout` is invalid.
            KvError: A write failed, and `raise_errors` is set.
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

        def prepare(key: str) -> Call[Item]:
            return self._put_call(
                key, items[key], None, create, consistency, concurrency, r, w, ttl, next_timeout(), exactly_once, None
            )

        written = await (self._write_many(items, prepare) if self._is_inherited("put") else each(items, one))
        if raise_errors:
            raise_first_error(written)
        return written

    async def delete(
        self,
        key: str,
        *,
        etag: str | None = None,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        exactly_once: bool | None = None,
        operation_id: str | OperationId | None = None,
    ) -> None:
        """Delete `key`. Deleting a missing key is not an error.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            etag: Delete only if this is the key's current ETag.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            concurrency: "last-write" or "first-write". Passing "first-write" requires `etag`. If first-write is only
                the store's default, a delete without `etag` is strong and unconditional.
            r: Validated but unused, so that one set of options can be passed to reads and writes.
            w: Number of replicas that must acknowledge the write, or "any" for one durable copy on any node.
            timeout: Seconds until the call gives up. None uses the store's default.
            exactly_once: Whether an eventual write is retried safely after a failure (the default). False saves a round
                trip, but a node failure then raises `OutcomeUnknown`.
            operation_id: Idempotency key; makes the write strong. Pass the id of an earlier call with the same
                arguments to learn its outcome, or a new one from `kv.new_operation_id()`.

        Raises:
            EtagMismatch: The `etag` condition failed. `error.current` is the current item, or None if there is none.
            InvalidRequest: An argument is invalid.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        call = self._delete_call(key, etag, consistency, concurrency, r, w, timeout, exactly_once, operation_id)
        await write.run(call)
        note_write(self._cluster, call.name)

    async def delete_many(
        self,
        keys: Iterable[str],
        *,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
    ) -> None:
        """Delete several keys concurrently. Missing keys, and those that locks use internally, are ignored.

        Each key is a separate delete; use `transact` for an atomic one. After an error, it is safe to repeat the call.

        Args:
            keys: The keys to delete.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            w: Number of replicas that must acknowledge each delete, or "any" for one durable copy on any node.
            timeout: Seconds allowed for each key. None uses the store's default.

        Raises:
            InvalidRequest: `keys` is a single string, or an argument is invalid.
            KvError: The error of the first key whose delete failed. All keys have been tried.
        """
        listed = {key: b"" for key in unique_keys(keys) if not self._is_internal(key)}
        await self._delete_page(consistency, w, timeout, listed)

    async def _delete_page(
        self,
        consistency: Consistency | None,
        w: Copies | None,
        timeout: Seconds | None,
        listed: key_ops.Page,
    ) -> None:
        if not self._is_inherited("delete"):
            raise_first_error(await each(listed, partial(self.delete, consistency=consistency, w=w, timeout=timeout)))
            return

        def prepare(key: str) -> Call[Item]:
            call = self._delete_call(key, None, consistency, None, None, w, timeout, None, None)
            key_ops.use_timestamp(call, listed[key])
            return call

        raise_first_error(await self._write_many(listed, prepare))

    async def delete_prefix(
        self,
        prefix: str,
        *,
        everything: bool = False,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
    ) -> int:
        """Delete the keys that start with `prefix`, except those that locks use internally.

        The keys are listed and deleted in batches, not atomically, so a key that is written during the call may remain.
        After an error, it is safe to repeat the call. The key of a held lock is deleted like any other.

        Args:
            prefix: The prefix of the keys to delete.
            everything: Must be True if `prefix` is empty.
            consistency: The level of the deletes; None uses the store's default. With "eventual", the keys are listed
                as by `scan`, and otherwise as by `scan(complete=True)`.
            w: Number of replicas that must acknowledge each delete, or "any" for one durable copy on any node.
            timeout: Seconds allowed for each page and for each key. None uses the store's default.

        Returns:
            The number of keys that were found and deleted.

        Raises:
            InvalidRequest: `prefix` is empty without `everything`, or an argument is invalid.
            KvError: A page could not be read or a delete failed. Other keys may have been deleted.
        """
        self._cluster.check_loop()
        check_prefix("a prefix", prefix)
        key_ops.check_deletable(prefix, everything=everything)
        timestamps = not self._plans.for_write(consistency, None, w).strong and self._is_inherited("delete")
        timeout_s = self._timeout_or_default(timeout)
        is_eventual = (consistency or self._options.consistency or self._settings.consistency) == "eventual"
        check = None if is_eventual else self._strong_check(timeout_s)
        listed = key_ops.pages(self._cluster, self._name, prefix, timeout_s, check, timestamps=timestamps)
        return await key_ops.delete_pages(listed, partial(self._delete_page, consistency, w, timeout))

    async def pop(self, key: str, *, timeout: Seconds | None = None) -> Item[V] | None:  # noqa: ASYNC109
        """Delete `key` and return the item that it had. Of several concurrent callers, exactly one gets the item.

        The call is always strong.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            timeout: Seconds until the call gives up. None uses the store's default.

        Returns:
            The deleted item, or None if the key does not exist.

        Raises:
            InvalidRequest: An argument is invalid, or the store holds CRDTs.
            OutcomeUnknown: The key may or may not have been deleted. If it was, no caller gets the item; where that
                matters, use `get` and `delete(etag=...)`.
            KvError: Nothing was deleted, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        name = self._row_name(key)
        self._require_values("pop", key)
        timeout_s = self._timeout_or_default(timeout)
        deadline_s = self._loop.time() + timeout_s
        item = await self.get(key, consistency="strong", timeout=timeout_s, max_age=0)
        item = await pop.take(self._cluster, self._seen, name, item, deadline_s, self._plans.write.strong_w)
        if item is not None:
            note_write(self._cluster, name)
        return item

    async def touch(
        self,
        key: str,
        ttl: Ttl,
        *,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> bool:
        """Set or remove the expiry of `key` in one request, without transferring its value.

        The key gets a new ETag. This is a strong write, so it can supersede an eventual write that its quorum has not
        seen yet: write the keys that you touch with "quorum" or "strong".

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            ttl: Seconds from now until the key expires, or "never".
            timeout: Seconds until the call gives up. None uses the store's default.
            operation_id: Idempotency key, as for `put`.

        Returns:
            True if the key exists. False if it does not; it is not created.

        Raises:
            InvalidRequest: An argument is invalid, or the store holds CRDTs.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        name = self._row_name(key)
        self._require_values("touch", key)
        w = self._plans.write.strong_w
        change = Mutation(name, TOUCH, CHECK_NONE, "", b"", parse_ttl_ms(ttl), w, MIN_VERSION_EXPIRY)
        reply, _ = await write.mutate(self._cluster, change, self._timeout_or_default(timeout), operation_id)
        if isinstance(reply, Conflict):
            results.current_item(self._seen, key, change, reply)
            return False
        results.version_applied(self._seen, key, change, reply)
        note_write(self._cluster, name)
        return True

    async def incr(
        self,
        key: str,
        amount: int = 1,
        *,
        min: int | None = None,  # noqa: A002
        max: int | None = None,  # noqa: A002
        create: bool = True,
        ttl: Ttl | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item[int]:
        """Atomically add `amount` to the integer stored under `key`. This is `add`, with more conditions.

        In a counter store it is `MergingStore.add`, which supports none of the conditions.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            amount: A signed 64-bit integer.
            min: Reject the change if the sum would be below this.
            max: Reject the change if the sum would be above this.
            create: If True, a missing key counts as 0. If False, the change is rejected if the key does not exist.
            ttl: Seconds until the key expires, or "never". Applies only if the key does not exist yet.
            timeout: Seconds until the call gives up. None uses the store's default.
            operation_id: Idempotency key, as for `put`. A retry returns the same sum.

        Returns:
            The item with the sum as its value, and the key's expiry.

        Raises:
            OperationRefused: A condition failed, or the value is not an integer. Nothing was changed, and
                `error.current` is the current item, or None if the key does not exist.
            InvalidRequest: An argument is invalid.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        name = self._row_name(key)
        operand = add.make_operand(amount, min, max, least_name="min")
        if self.type != "value":
            if min is not None or max is not None or not create or self.type != "counter":
                self._require_values("incr with min, max or create=False" if self.type == "counter" else "incr")
            return await self.add(key, amount, ttl=ttl, timeout=timeout, operation_id=operation_id)
        ttl_ms = self._ttl_ms if ttl is None else parse_ttl_ms(ttl)
        check = CHECK_NONE if create else CHECK_PRESENT
        version = add.VERSION if create and max is None else MIN_VERSION_EXPIRY
        change = Mutation(name, ADD, check, "", operand, ttl_ms, self._plans.write.strong_w, version)
        reply, issued_at_ms = await write.mutate(self._cluster, change, self._timeout_or_default(timeout), operation_id)
        if isinstance(reply, Conflict):
            raise add.make_error(amount, min, results.current_item(self._seen, key, change, reply), max, create=create)
        note_write(self._cluster, name)
        return results.item_applied(self._seen, key, change, reply, issued_at_ms)

    async def add(
        self,
        key: str,
        amount: int | Iterable[str],
        *,
        least: int | None = None,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Atomically add `amount` to the integer stored under `key`. A missing key counts as 0.

        The add is always strong, is applied exactly once, and stays fast under contention. If a key is changed only by
        adding 1 and never expires, each call returns a different sum, which can serve as a unique id. For counter and
        set stores, see `MergingStore.add`.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            amount: A signed 64-bit integer.
            least: Reject the add if the sum would be below this minimum.
            consistency: Ignored, except by a `MergingStore`.
            w: Number of replicas that must acknowledge the write, if more than the quorum.
            ttl: Seconds until the key expires, or "never". Applies only if the key does not exist yet.
            timeout: Seconds until the call gives up. None uses the store's default.
            operation_id: Idempotency key, as for `put`. A retry returns the same sum.

        Returns:
            The item with the sum as its value, and the key's expiry, which nodes before release 0.3 do not report.

        Raises:
            OperationRefused: The current value is not an integer, or the sum would be below `least` or overflow 64
                bits. Nothing was changed.
            InvalidRequest: An argument is invalid.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        name = self._row_name(key)
        operand = add.make_operand(amount, least)
        ttl_ms = self._ttl_ms if ttl is None else parse_ttl_ms(ttl)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        strong_w = self._plans.for_write(None, None, w).strong_w
        change = Mutation(name, ADD, CHECK_NONE, "", operand, ttl_ms, strong_w, add.VERSION)
        reply, issued_at_ms = await write.mutate(self._cluster, change, timeout_s, operation_id)
        if isinstance(reply, Conflict):
            raise add.make_error(amount, least, results.current_item(self._seen, key, change, reply))
        note_write(self._cluster, name)
        return results.item_applied(self._seen, key, change, reply, issued_at_ms)

    async def remove(
        self,
        key: str,
        elements: Iterable[str],
        *,
        consistency: Consistency | None = None,
        w: Copies | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item:
        """Remove elements from a set. Only a store of type "set" supports this; see `MergingStore.remove`.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            elements: One string or an iterable of strings.
            consistency: "eventual", "quorum", "session" or "strong". None uses the store's default.
            w: Number of replicas that must acknowledge the write, or "any" for one durable copy on any node.
            timeout: Seconds until the call gives up. None uses the store's default.
            operation_id: Idempotency key; makes the write strong. Pass the id of an earlier call with the same
                arguments to learn its outcome, or a new one from `kv.new_operation_id()`.

        Returns:
            The item with the remaining elements.

        Raises:
            InvalidRequest: The store does not hold sets, or an argument is invalid.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        raise InvalidRequest(
            f"store {self._name!r} is not a set store: use one that is, such as 'sets', or call update()"
        )

    def lock(self, key: str, *, ttl: Seconds, wait: Seconds | None = None, value: Any = None) -> Lock:
        """Acquire a distributed lock: `async with kv.lock("leader", ttl=5) as lease`.

        The lock is a lease that the client renews in the background. Check `lease.lost` before each step that requires
        the lock, and use `lease.token` as a fencing token for what you write; see `kvclient.Lease`. Waiters are served
        in order of arrival, and keep waiting during an outage of the cluster. The lock is not reentrant.

        Args:
            key: The key that represents the lock.
            ttl: Seconds after which the lock is released if its holder stalls, is cut off or dies.
            wait: Seconds to wait for the lock. None waits indefinitely. 0 tries once, without regard to other waiters.
            value: Identifies the holder. Other clients can read or watch `key`, whose value is `{"token": ...,
                "holder": value}`.

        Returns:
            The lock, not yet acquired. As a context manager, it provides the `Lease` and releases the lock on exit. It
            also has the methods `acquire` and `release`.

        Raises:
            LockNotAcquired: Another client held the lock for all of `wait`.
            InvalidRequest: An argument is invalid, `key` is the reserved key "lock-tokens", or the store holds CRDTs.
                Also raised if `wait` is None and this task already holds the lock through this client.
            KvError: The cluster was unavailable when `wait` ended, or rejected a request. If the lock was taken
                regardless, it expires after `ttl`.
        """
        self._lock_request(key, ttl, wait, value)
        return Lock(key, partial(self._lock, key, ttl, wait, value))

    @asynccontextmanager
    async def _lock(
        self, key: str, ttl: Seconds, wait: Seconds | None, value: Any, thread: object = None
    ) -> AsyncIterator[Lease]:
        """Hold a lock. The sync client passes the calling thread, which then owns the lock instead of a task."""
        hold = lock.hold(self._cluster, self._plain(), self._lock_request(key, ttl, wait, value, thread))
        async with AsyncExitStack() as held:
            with self._span("lock", key):
                lease = await held.enter_async_context(hold)
            yield lease

    def _lock_request(
        self, key: str, ttl: Seconds, wait: Seconds | None, value: Any, thread: object = None
    ) -> LockRequest:
        self._row_name(key)
        if self.type != "value":
            raise InvalidRequest(
                f"store {self._name!r} holds CRDTs and does not support locks: use a store of type 'value'"
            )
        if key == lock.TOKENS:
            raise InvalidRequest(f"{key!r} is reserved for the fencing token counter: choose another lock name")
        ttl_s = seconds("ttl", ttl, TOTAL_TIMEOUT_S_MAX)
        wait_s = None if wait is None else 0.0 if is_zero(wait) else seconds("wait", wait, TOTAL_TIMEOUT_S_MAX)
        return LockRequest(key, value, ttl_s, min(ttl_s, self._timeout_s), wait_s, thread)

    def keep_alive(self, key: str, value: V, ttl: Seconds) -> AbstractAsyncContextManager[None]:
        """Make `key` exist while the block runs and this process lives: `async with kv.keep_alive("web/1", url, 10)`.

        The client writes the key on entry and after every third of `ttl`, and deletes it on exit. If the key expires
        during an outage, or another client deletes or changes it, the next write restores it. Unlike `lock`, this
        excludes no other client, so give each process its own key.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            value: The value, as for `put`.
            ttl: Seconds after which the key expires if this process dies, stalls or is cut off.

        Returns:
            A context manager. When it has been entered, the key exists.

        Raises:
            InvalidRequest: An argument is invalid, or the store holds CRDTs.
            KvError: The first write failed. Later failures are logged and retried.
        """
        name = self._row_name(key)
        self._require_values("keep_alive", key)
        ttl_s = seconds("ttl", ttl, TOTAL_TIMEOUT_S_MAX)
        put = Mutation(name, PUT, CHECK_NONE, "", self._encode(value), parse_ttl_ms(ttl_s))
        return keep_alive.hold(self._cluster, self._seen, key, put, min(ttl_s, self._timeout_s))

    async def update(
        self,
        key: str,
        function: Callable[[V], V],
        *,
        default: V | None = None,
        r: int | None = None,
        ttl: PutTtl | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item[V]:
        """Atomically replace the value of `key` with `function(value)`.

        This is a compare-and-swap loop: it reads the key strongly, calls `function`, writes the result if the key is
        unchanged, and otherwise retries until the timeout. An exception from `function` propagates, and nothing is
        changed.

        Concurrent updates of one key in the same client are applied in order and batched into one write. Only the last
        item of a batch has the key's current ETag.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            function: A plain function that computes the new value. It may run several times, on the client's event
                loop, so it must not block or have side effects.
            default: A copy of this is passed to `function` if the key does not exist.
            r: Number of replicas to read from, if more than the quorum.
            ttl: Seconds until the new value expires, "never", or "keep" as for `put`. None uses the store's default,
                not the old value's expiry.
            timeout: Seconds until the call gives up. None uses the store's default.
            operation_id: Idempotency key, to be used with the same function. With the id from an `OutcomeUnknown`, the
                call returns the key's current item if that update was applied; otherwise it cancels that update and
                runs it again. With an id from `kv.new_operation_id()`, the update is applied at most once, however
                often and by whichever process it is retried, and fails with `DeadlineExceeded` once the id has expired.

        Returns:
            The item that this update produced.

        Raises:
            DeadlineExceeded: The update could not be applied in time, for example because of repeated conflicts.
            Overloaded: 16,384 updates of this key are already waiting in this client.
            InvalidRequest: An argument is invalid, or the result of `function` cannot be stored.
            OutcomeUnknown: The update may or may not have been applied. Also raised if `function` raises and
                `operation_id` may have been used before, because `function` may have been given this update's own
                result.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        ttl_ms, keeps_ttl = self._put_ttl(ttl)
        timeout_s = self._timeout_or_default(timeout)
        self._plans.check_r(r)

        async def read(r: int | None, left_s: float) -> Item | None:
            return await self.get(key, consistency="strong", r=r, timeout=left_s, max_age=0)

        call = Update(key, self._row_name(key), function, default, self._encode, read, r, ttl_ms, timeout_s, keeps_ttl)
        try:
            item = await update.run(self._cluster, self._updates.take, call, operation_id)
            note_write(self._cluster, call.name)
            return item
        finally:  # updates are batched across sessions, so take the observed version from the client
            if version := self._cluster.seen.version(call.name):
                self._seen.note(call.name, version)

    @overload
    async def transact(
        self,
        key: str,
        operations: Operations,
        *,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item | None: ...

    @overload
    async def transact(
        self,
        key: Mapping[Key, Operations],
        *,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> dict[Key, Item | None]: ...

    async def transact(
        self,
        key: str | Mapping[Any, Operations],
        operations: Operations = (),
        *,
        timeout: Seconds | None = None,  # noqa: ASYNC109
        operation_id: str | OperationId | None = None,
    ) -> Item | dict[Any, Item | None] | None:
        """Apply operations to one or more keys atomically, with strong consistency.

        For example::

            await kv.transact({"ada": Put(70, etag=ada.etag), "bob": Put(130), "old": Delete()})

        The operations are `Put`, `Delete`, `Check` and, in single-key transactions only, `Add`. Those of one key run in
        order, each on the result of the previous one. A transaction has at most 4,096 operations. If it has several
        keys, its size is limited to half the maximum value size.

        Args:
            key: One key, or a mapping from keys to their operations. In a mapping, a `(store, key)` tuple names a key
                in another store.
            operations: One operation or a list of them, if `key` is a single key.
            timeout: Seconds until the call gives up. None uses the store's default.
            operation_id: Idempotency key, as for `put`. If a retry comes so late that the nodes no longer know the
                versions, the returned items have no ETag.

        Returns:
            For a single key, the resulting item, or None after a `Delete`. For a mapping, a dictionary with such a
            result for each key that was changed. With several keys, an expiry that was kept is not filled in.

        Raises:
            EtagMismatch: A condition failed or an `Add` was rejected, and nothing was changed. `error.key` is the key.
            InvalidRequest: An argument is invalid.
            OutcomeUnknown: The write may or may not have been applied.
            KvError: The write was not applied, for example because of `QuorumUnreachable` or `DeadlineExceeded`.
        """
        if not isinstance(key, Mapping | str):
            raise InvalidRequest(
                f"transact takes a key and its operations, or a mapping of keys to them, not {key!r:.80}"
            )
        parts = [self._part(*each) for each in (key.items() if isinstance(key, Mapping) else [(key, operations)])]
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        made = await transact.run(self._cluster, self._seen, parts, timeout_s, operation_id)
        note_writes(self._cluster, parts)
        return made if isinstance(key, Mapping) else made.get(key)

    async def atomically(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        timeout: Seconds | None = None,  # noqa: ASYNC109
    ) -> T:
        """Run `await function(tx)` as a serializable transaction, and return its result.

        The transaction is optimistic. Its writes are committed atomically if nothing that it read has changed;
        otherwise `function` runs again, until the timeout. An exception from `function` propagates, and nothing is
        changed.

        Args:
            function: An async function that reads and writes through the `Transaction` passed to it. It may run several
                times, so it must have no other side effects.
            timeout: Seconds allowed for all runs together. None uses the store's default.

        Returns:
            The result of the run of `function` that committed.

        Raises:
            DeadlineExceeded: No run committed within `timeout`. Nothing was changed.
            InvalidRequest: `function` returned a coroutine or a generator instead of running it, or it keeps
                invalidating its own reads by writing through the client instead of the transaction.
            OutcomeUnknown: The commit may or may not have been applied. It has no operation id to retry with, so if you
                need to find out later, have `function` also write a marker key.
            KvError: A read or the commit failed. Nothing was changed.
        """
        retry_loop = self._txn_retry_loop(timeout)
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

    async def snapshot(self, keys: Iterable[Key], *, timeout: Seconds | None = None) -> dict[Key, Item | None]:  # noqa: ASYNC109
        """Read several keys as of a single point in time, with strong consistency.

        Args:
            keys: The keys to read. A `(store, key)` tuple names a key in another store.
            timeout: Seconds until the call gives up. None uses the store's default.

        Returns:
            For each key, its item, or None if the key does not exist.

        Raises:
            DeadlineExceeded: The keys kept changing until the timeout.
            InvalidRequest: `keys` is a single string, or an argument is invalid.
            KvError: A read failed, for example with `QuorumUnreachable`.
        """
        listed = unique_keys(keys)
        return await self.atomically(lambda transaction: transaction.get_many(listed), timeout=timeout)

    # -- the calls behind get, put and delete, which take those methods' arguments and raise InvalidRequest

    def _read_call(
        self, key: str, consistency: Consistency | None, r: int | None, timeout: Seconds | None, explain: bool
    ) -> Read:
        name = self._row_name(key)
        plan = self._plans.read if consistency is None and r is None else self._plans.for_read(consistency, r)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        return Read(self._cluster, self._seen, key, name, plan, timeout_s, GET_EXPLAIN if explain else 0)

    def _put_call(
        self,
        key: str,
        value: Any,
        etag: str | None,
        create: bool,
        consistency: Consistency | None,
        concurrency: Concurrency | None,
        r: int | None,
        w: Copies | None,
        ttl: PutTtl | None,
        timeout: Seconds | None,
        exactly_once: bool | None,
        operation_id: str | OperationId | None,
    ) -> Call[Item]:
        name = self._row_name(key)
        content = self._encode(value)
        ttl_ms, keeps_ttl = (self._ttl_ms, False) if ttl is None else self._put_ttl(ttl)
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        if len(content) > BULK_BYTES and timeout is None and self._options.timeout is None:
            timeout_s = min(self._table.timeout_s_max, timeout_s + len(content) / BYTES_PER_S_MIN)
        if r is not None:
            self._plans.check_r(r)
        plan = self._plans.for_write(consistency, concurrency, w)
        if plan.strong or create or keeps_ttl or etag is not None or operation_id is not None:
            check = select_check(plan, etag, create)
            action, version = (PUT_KEEP_TTL, MIN_VERSION_EXPIRY) if keeps_ttl else (PUT, 1)
            change = Mutation(name, action, check, etag_on_wire(etag), content, ttl_ms, plan.strong_w, version)
            return StrongKeyWrite(self._cluster, self._seen, key, change, timeout_s, operation_id)
        once = plan.exactly_once if exactly_once is None else exactly_once
        return EventualWrite(self._cluster, self._seen, key, name, content, ttl_ms, plan.w, timeout_s, once)

    def _delete_call(
        self,
        key: str,
        etag: str | None,
        consistency: Consistency | None,
        concurrency: Concurrency | None,
        r: int | None,
        w: Copies | None,
        timeout: Seconds | None,
        exactly_once: bool | None,
        operation_id: str | OperationId | None,
    ) -> Call[Item]:
        name = self._row_name(key)
        timeout_s = self._timeout_or_default(timeout)
        self._plans.check_r(r)
        plan = self._plans.for_write(consistency, concurrency, w)
        if concurrency == "first-write" and etag is None:
            raise invalid_argument("etag", "is required to delete with first-write concurrency")
        if not plan.strong and etag is None and operation_id is None:
            once = plan.exactly_once if exactly_once is None else exactly_once
            return EventualWrite(self._cluster, self._seen, key, name, b"", 0, plan.w, timeout_s, once)
        check = CHECK_NONE if etag is None else select_check(plan, etag, create=False)
        change = Mutation(name, DELETE, check, etag_on_wire(etag), b"", 0, plan.strong_w)
        return StrongKeyWrite(self._cluster, self._seen, key, change, timeout_s, operation_id)

    def _is_inherited(self, method: str) -> bool:
        """Return whether a batch may bypass `method`, because neither a subclass nor tracing has replaced it."""
        return getattr(getattr(self, method), "__func__", None) is vars(Store)[method]

    async def _write_many(self, keys: Iterable[str], prepare: Callable[[str], Call[Item]]) -> dict[str, Item | KvError]:
        written = await pipeline(keys, prepare)
        for key, result in written.items():
            if isinstance(result, Item):
                note_write(self._cluster, self._prefix + str.encode(key))
        return written

    # -- helpers

    def _txn_retry_loop(self, timeout: Seconds | None) -> TxnRetryLoop:
        timeout_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)
        return TxnRetryLoop(self._cluster, self._seen, self._part, timeout_s)

    def _part(self, label: Any, operations: Operations = ()) -> KeySteps:
        """Build a transaction's steps for one key, given as a string or as `(store, key)`. Raises InvalidRequest."""
        store, key = label if isinstance(label, tuple) and len(label) == 2 else (self._name, label)
        if store != self._name:
            other = Store(self._cluster, self._updates, store, self._cluster.options, self._seen)
            return other._part(key, operations)._replace(label=label)
        name = self._row_name(key)
        steps = transact.make_steps(operations, self._ttl_ms, is_first_write=self._plans.write.first_write)
        if self.type != "value" and len(steps) > 1:
            raise InvalidRequest(f"store {store!r} holds CRDTs and allows only one operation per key in a transaction")
        if self.type != "value" and steps and steps[0][0] == PUT_KEEP_TTL:
            self._require_values('ttl="keep"')
        return KeySteps(label, key, name, steps)

    def _plain(self) -> Store:
        """Return this store without its model."""
        return self

    def _span(self, operation: str, key: str | None = None) -> AbstractContextManager[None]:
        """Return the span for an operation that `Tracer.instrument` cannot wrap; nothing if tracing is off."""
        return nullcontext() if self._tracer is None else self._tracer.span(operation, key)

    def _is_internal(self, key: object) -> bool:
        return self.type == "value" and isinstance(key, str) and (key == lock.TOKENS or is_queue_key(key))

    def _require_values(self, what: str, key: str = "") -> None:
        """Raise InvalidRequest if the store holds CRDTs, or if `key` is internal, where `what` is not defined."""
        if self.type != "value":
            raise InvalidRequest(
                f"store {self._name!r} is of type {self.type!r} and does not support {what}: use a 'value' store"
            )
        if self._is_internal(key):
            raise InvalidRequest(f"{key!r:.80} is reserved for locks and does not support {what}: use another key")

    def _put_ttl(self, ttl: PutTtl | None) -> tuple[int, bool]:
        """Return the TTL of a put in milliseconds, and whether an existing key keeps its expiry instead."""
        ttl_ms, is_kept = parse_put_ttl(ttl, self._ttl_ms)
        if is_kept:
            self._require_values('ttl="keep"')
        return ttl_ms, is_kept

    def _timeout_or_default(self, timeout: Seconds | None) -> float:
        return self._timeout_s if timeout is None else self._checked_timeout(timeout)

    def _row_name(self, key: str) -> bytes:
        if self._cluster.direct is None and get_running_loop() is not self._loop:
            self._cluster.check_loop()
        if self._table is not self._router.table:
            self._refresh()
        if type(key) is str and key.isascii() and 0 < len(key) <= KEY_BYTES_MAX:
            return self._prefix + key.encode()
        return self._prefix + key_bytes(key)

    def _checked_timeout(self, timeout: Seconds) -> float:
        return seconds("timeout", timeout, self._table.timeout_s_max)

    def _timeouts(self, timeout: Seconds | None, total_timeout: Seconds | None) -> Callable[[], Seconds | None]:
        """Return a function that gives the timeout of a batch's next call, or raises DeadlineExceeded if
        none is left.
        """
        if total_timeout is None:
            return lambda: timeout
        total_s = seconds("total_timeout", total_timeout, TOTAL_TIMEOUT_S_MAX)
        until_s = self._loop.time() + total_s
        each_s = self._timeout_s if timeout is None else self._checked_timeout(timeout)

        def next_timeout() -> float:
            left_s = until_s - self._loop.time()
            if left_s <= 0:
                raise DeadlineExceeded(f"the total_timeout of {total_s:g} s expired before this key was started")
            return min(each_s, left_s)

        return next_timeout

    def _encode(self, value: Any) -> bytes:
        content = contents.encode(value)
        size, most = len(content) - 1, self._table.value_bytes_max
        if size > most:
            raise InvalidRequest(f"the value has {size} bytes, more than the cluster's limit of {most}")
        return content


def _awaitable(returned: Awaitable[T]) -> Awaitable[T]:
    """Return what a transaction function returned. Raises InvalidRequest if it cannot be awaited."""
    if not isawaitable(returned):
        raise InvalidRequest(
            f"atomically() takes an async function without `yield`, but this one returned {type(returned).__name__}"
            " when it was called: define it with `async def`, or use kvclient.sync"
        )
    return returned
