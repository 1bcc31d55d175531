"""The same interface without async: `with kvclient.sync.connect("127.0.0.1:7401") as kv: kv.put("k", 1)`.

Decides: how a plain program waits.  What calls mean, their options and their errors are those of `kvclient.Store`; only
`connect` connects at once.  Leaves to others: where the work runs (`thread`).

Any number of threads may share a client.  So may the children of `os.fork` (multiprocessing, the workers of a web
server or of a task queue): each makes connections of its own at its first call.

Caveat: do not call it on an event loop's thread, which it blocks, unless nothing else runs there (a notebook).
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import cache, wraps
from inspect import iscoroutinefunction
from typing import Any, Concatenate, NoReturn, ParamSpec, TypeVar, cast, overload

from kvclient import client as aio
from kvclient.errors import InvalidRequest, KvError, NotConnected
from kvclient.health import Health
from kvclient.item import Item
from kvclient.net.credentials import File
from kvclient.operation_ids import OperationId
from kvclient.ops.atomically import Transaction as AsyncTransaction
from kvclient.ops.batch import several
from kvclient.ops.lock import Lease
from kvclient.ops.scan import CHUNK, next_chunk
from kvclient.options import Concurrency, Consistency, Copies, Ttl
from kvclient.state.read_cache import BYTES_MAX
from kvclient.store import NOT_PICKLED
from kvclient.store import Store as AsyncStore
from kvclient.sync_runner import Shared, Thread
from kvclient.transaction import Operations

P = ParamSpec("P")
T = TypeVar("T")
Key = TypeVar("Key")


def connect(
    where: str | os.PathLike[str] | Iterable[str],
    *,
    cluster: str = "",
    ca: File = "",
    cert: File = "",
    key: File = "",
    token: str = "",
    consistency: Consistency | None = None,
    concurrency: Concurrency | None = None,
    r: int | None = None,
    w: Copies | None = None,
    ttl: Ttl | None = None,
    timeout: float | None = None,
    exactly_once: bool | None = None,
    max_age: float | None = None,
    cache_bytes_max: int = BYTES_MAX,
    connect_timeout: float = aio.CONNECT_TIMEOUT_S,
) -> Kv:
    """Connect to a cluster and return the client: close it, or use it in `with`.  Arguments as `kvclient.connect`.

    Raises InvalidRequest, ConfigError or NotConnected.
    """
    connecting = aio.connect(
        where,
        cluster=cluster,
        ca=ca,
        cert=cert,
        key=key,
        token=token,
        consistency=consistency,
        concurrency=concurrency,
        r=r,
        w=w,
        ttl=ttl,
        timeout=timeout,
        exactly_once=exactly_once,
        max_age=max_age,
        cache_bytes_max=cache_bytes_max,
        connect_timeout=connect_timeout,
    )

    return Kv(Shared(connecting), lambda kv: kv)


def _waiting(
    call: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], doc: str, *, has_effect: bool = False
) -> Callable[Concatenate[Any, P], T]:
    """Return the method that takes the arguments of `call`, a method of the same store with async, and waits for it."""

    @wraps(call, assigned=("__name__", "__qualname__", "__annotations__"))
    def wait(self: Store, /, *arguments: P.args, **options: P.kwargs) -> T:
        thread, store = self._here()
        work: Coroutine[Any, Any, T] = getattr(store, call.__name__)(*arguments, **options)  # also what took its place
        return thread.run(work, options.get("timeout"), has_effect=has_effect)

    wait.__doc__ = doc
    return wait


class Store:
    """The keys of one store, without async: see `kvclient.Store` for what each call does, takes and raises."""

    def __init__(self, shared: Shared, find: Callable[[aio.Kv], AsyncStore]) -> None:
        """`find` returns this store of a connected client; it is asked once in each process."""
        self._shared = shared
        self._find = find
        self._found: tuple[Thread, AsyncStore] | None = None
        self._here()

    def _here(self) -> tuple[Thread, AsyncStore]:
        """Return the thread that works for this process, and this store there."""
        thread = self._shared.here()
        if self._found is None or self._found[0] is not thread:
            self._found = thread, thread.call(lambda: self._find(thread.kv))
        return self._found

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    @property
    def name(self) -> str:
        """The name of this store."""
        return self._here()[1].name

    @property
    def timeout_max(self) -> float:
        """The longest `timeout` that the cluster takes, in seconds."""
        return self._here()[1].timeout_max

    get = _waiting(AsyncStore.get, "Return the item of `key`, or None if it is absent, deleted or expired.")

    def get_many(
        self,
        keys: Iterable[str],
        *,
        consistency: Consistency | None = None,
        r: int | None = None,
        timeout: float | None = None,
        total_timeout: float | None = None,
        max_age: float | None = None,
    ) -> dict[str, Item | KvError | None]:
        """Return for each key its item, None if it is absent, or the error of its read."""
        listed = several(keys)  # a generator must run on the caller's thread
        thread, store = self._here()
        found = store.get_many(
            listed, consistency=consistency, r=r, timeout=timeout, total_timeout=total_timeout, max_age=max_age
        )
        return thread.run(found, timeout)

    def scan(
        self,
        prefix: str = "",
        *,
        after: str = "",
        values: bool = True,
        limit: int | None = None,
        complete: bool = False,
        timeout: float | None = None,
    ) -> Iterator[Item]:
        """Iterate over the items whose key begins with `prefix`, in key order: an eventual view."""
        thread, store = self._here()

        def scanned() -> AsyncIterator[Item]:
            return store.scan(prefix, after=after, values=values, limit=limit, complete=complete, timeout=timeout)

        return self._chunks(thread, thread.call(scanned))

    def watch(self, key: str, *, timeout: float | None = None) -> Iterator[Item | None]:
        """Iterate over the states of `key`: the item as it is now (None: absent), then each latest one, without end."""
        thread, store = self._here()
        return self._chunks(thread, thread.call(lambda: store.watch(key, timeout=timeout)), 1)

    def _chunks(self, thread: Thread, items: AsyncIterator[T], count: int = CHUNK) -> Iterator[T]:
        while chunk := thread.run(next_chunk(items, count)):  # holds `self`: a client that nobody holds closes itself
            yield from chunk

    explain = _waiting(
        AsyncStore.explain, "Return where `key` lives, what each replica holds of it, and what a strong read would do."
    )
    put = _waiting(AsyncStore.put, "Write `value` and return the item that it became.", has_effect=True)
    put_many = _waiting(
        AsyncStore.put_many, "Put each key with its value, and return for each its item or its error.", has_effect=True
    )
    delete = _waiting(AsyncStore.delete, "Delete `key`.  That it is absent already is no error.", has_effect=True)
    add = _waiting(
        AsyncStore.add, "Add `amount` to the integer under `key`, and return the item with the sum.", has_effect=True
    )
    remove = _waiting(
        AsyncStore.remove, "Remove elements of a set, and return the item with the others.", has_effect=True
    )
    update = _waiting(
        AsyncStore.update,
        "Replace the value of `key` by `function(value)`; it runs on the client's thread and must not block.",
        has_effect=True,
    )

    @overload
    def transact(
        self,
        key: str,
        operations: Operations,
        *,
        timeout: float | None = None,
        operation_id: str | OperationId | None = None,
    ) -> Item | None: ...

    @overload
    def transact(
        self,
        key: Mapping[Key, Operations],
        *,
        timeout: float | None = None,
        operation_id: str | OperationId | None = None,
    ) -> dict[Key, Item | None]: ...

    def transact(
        self,
        key: Any,
        operations: Operations = (),
        *,
        timeout: float | None = None,
        operation_id: str | OperationId | None = None,
    ) -> Any:
        """Change one key, or several in a mapping of keys to operations, all or nothing."""
        thread, store = self._here()
        work = store.transact(key, operations, timeout=timeout, operation_id=operation_id)
        return thread.run(work, timeout, has_effect=True)

    def atomically(self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Run `function(tx)` as one transaction over whatever keys it reads and writes, and return its result.

        It runs on the caller's thread, perhaps several times, so it must do nothing else.
        """
        if iscoroutinefunction(function):  # else it would never begin, and nobody be told
            raise InvalidRequest("atomically() of kvclient.sync takes a plain function: write def, and no await")
        thread, store = self._here()
        tries = thread.call(lambda: store._tries(timeout))
        try:
            while True:
                transaction = Transaction(thread, thread.call(tries.begin))
                try:
                    result = function(transaction)
                except Exception as error:
                    thread.run(tries.judge(error), timeout)
                else:
                    if thread.run(tries.commit(), timeout, has_effect=True):
                        return result
        finally:
            with suppress(NotConnected):  # a client that is closed has no turns, and what ended the call says more
                thread.call(tries.end)

    def snapshot(self, keys: Iterable[Key], *, timeout: float | None = None) -> dict[Key, Item | None]:
        """Return for each key its item, None if it is absent, as they all stood at one moment; strong."""
        listed = several(keys)  # a generator must run on the caller's thread
        thread, store = self._here()
        return thread.run(store.snapshot(listed, timeout=timeout), timeout)

    @contextmanager
    def lock(self, key: str, *, ttl: float, wait: float | None = None, value: Any = None) -> Iterator[Lease]:
        """Hold a lock, which one client at a time can: `with kv.lock("leader", ttl=5) as lease`."""
        thread, store = self._here()
        held = thread.call(lambda: store.lock(key, ttl=ttl, wait=wait, value=value))
        lease = thread.run(_entered(held), has_effect=True)
        try:
            yield lease
        finally:
            thread.run(_left(held), has_effect=True)


class Transaction:
    """What the function of `Store.atomically` reads and writes with: see `kvclient.Transaction`."""

    def __init__(self, thread: Thread, transaction: AsyncTransaction) -> None:
        self._thread = thread
        self._there = transaction

    def store(self, name: str) -> Transaction:
        """Return the same transaction for the keys of another store."""
        return Transaction(self._thread, self._there.store(name))

    def get(self, key: str, *, check: bool = True) -> Item | None:
        """Return the item of `key`, or None if it is absent."""
        return self._thread.run(self._there.get(key, check=check))

    def get_many(self, keys: Iterable[Key], *, check: bool = True) -> dict[Key, Item | None]:
        """Return for each key what `get` does; an error of one ends all."""
        return self._thread.run(self._there.get_many(several(keys), check=check))

    def put(self, key: str, value: Any, *, ttl: Ttl | None = None) -> None:
        """Write `value` over what this transaction has read, else over anything."""
        self._thread.call(lambda: self._there.put(key, value, ttl=ttl))

    def delete(self, key: str) -> None:
        """Delete `key`.  That it is absent already is no error."""
        self._thread.call(lambda: self._there.delete(key))


async def _entered(context: AbstractAsyncContextManager[T]) -> T:
    return await context.__aenter__()


async def _left(context: AbstractAsyncContextManager[Any]) -> None:
    await context.__aexit__(None, None, None)


class Session(Store):
    """What belongs together, such as all that one person does: see `kvclient.Session`.

    A child of `os.fork` does not know what was seen after the session was made: take the `token` there.
    """

    @property
    def token(self) -> str:
        """What this session has seen, as text: `kv.session(token)` goes on from there, in any process."""
        thread, session = self._here()
        return thread.call(lambda: cast(aio.Session, session).token)

    def store(
        self,
        name: str,
        *,
        consistency: Consistency | None = None,
        concurrency: Concurrency | None = None,
        r: int | None = None,
        w: Copies | None = None,
        ttl: Ttl | None = None,
        timeout: float | None = None,
        exactly_once: bool | None = None,
        max_age: float | None = None,
        merge: Callable[[list[Any]], Any] | None = None,
    ) -> Store:
        """Return the store `name` with defaults of its own.  Raises InvalidRequest.

        `merge`, for a store of siblings, runs on the client's thread and must not block.
        """
        options: dict[str, Any] = {"consistency": consistency, "concurrency": concurrency, "r": r, "w": w}
        options |= {"ttl": ttl, "timeout": timeout, "exactly_once": exactly_once, "max_age": max_age, "merge": merge}
        session = cast(Callable[[aio.Kv], aio.Session], self._find)
        return Store(self._shared, lambda kv: session(kv).store(name, **options))


class Kv(Session):
    """A connected client, and its store "default".  Made by `connect`; any number of threads may share it."""

    def session(self, token: str | None = None) -> Session:
        """Return a new session, or one that goes on where another gave its `token`."""
        return Session(self._shared, cache(lambda kv: kv.session(token)))

    def new_operation_id(self, *, timeout: float | None = None) -> OperationId:
        """Return a fresh id for a mutation that may have to be asked for again."""
        thread = self._shared.here()
        return thread.call(lambda: thread.kv.new_operation_id(timeout=timeout))

    stores = _waiting(aio.Kv.stores, "Return for each store, by name, its settings and whether it holds a key.")
    status = _waiting(aio.Kv.status, "Return for each node, by name, what it says about itself.")

    def health(self, stores: Iterable[str] = (aio.DEFAULT_STORE,), *, timeout: float = aio.HEALTH_TIMEOUT_S) -> Health:
        """Return whether every key of these stores can be read and written with a quorum now."""
        thread = self._shared.here()
        return thread.run(thread.kv.health(list(stores), timeout=timeout), timeout)

    def close(self) -> None:
        """Close every connection and end the thread.  Calls of other threads end as lost.  Idempotent."""
        self._shared.close()

    def __enter__(self) -> Kv:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
