"""`Transaction`, the handle through which the function passed to `Store.atomically` reads and writes keys.

The handle sends nothing itself. It gets each key once from a `Reader`, which is the call's retry loop, and records the
reads and the writes in a `Run` for the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol, TypeVar, overload

from kvclient.errors import InvalidRequest, KvError
from kvclient.handle import Other, StoreHandle
from kvclient.item import Item, V
from kvclient.ops.requests.batch import each, unique_keys
from kvclient.ops.transactions.run_state import Found, Run, Touched
from kvclient.ops.transactions.transact import KeySteps
from kvclient.options import PutTtl
from kvclient.transaction import Delete, Operation, Put

Key = TypeVar("Key")
MakeSteps = Callable[[Any, Sequence[Operation]], KeySteps]
"""A function that converts a key (a string or `(store, key)`) and its transaction operations into `KeySteps`."""


class Reader(Protocol):
    """Supplies the reads of a run. `check` says whether the commit will validate the read."""

    def read_if_ready(self, run: Run, name: bytes, *, check: bool) -> Found | None:
        """Return what a read of the key `name` finds, or None if the read has to wait."""

    async def read(self, run: Run, name: bytes, *, check: bool) -> Found:
        """Read the key `name`."""


class Transaction[V = Any]:
    """The handle through which the function passed to `Store.atomically` reads and writes keys.

    Writes are buffered, and committed after the function returns. Reads raise the same errors as a strong `get`; the
    function should let them propagate.
    """

    def __init__(self, run: Run, make_steps: MakeSteps, reader: Reader, store: str | StoreHandle | None = None) -> None:
        self._run = run
        self._make_steps = make_steps
        self._reader = reader
        self._store = store

    def store(self, name: str | StoreHandle[Other]) -> Transaction[Other]:
        """Return a view of this transaction that accesses another store.

        Args:
            name: The name of the other store, or a handle from `kv.store` of the same client. With a handle, the view
                has its model or merge function, and its default `ttl`. With a name, it has only the client's defaults.

        Returns:
            A `Transaction` whose reads and writes are committed together with those of this one.
        """
        return Transaction(self._run, self._make_steps, self._reader, name)

    async def get(self, key: str, *, check: bool = True) -> Item[V] | None:
        """Read `key` with strong consistency.

        Repeated reads return the same item. If this transaction has written the key, the written value is returned,
        without an ETag.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            check: If False, the commit does not validate this read, so other clients may change the key in the
                meantime. This avoids contention on keys that are read often and changed rarely.

        Returns:
            The item, or None if the key does not exist.

        Raises:
            InvalidRequest: An argument is invalid, or the transaction has ended.
            KvError: The read failed. Let the error propagate out of the transaction function.
        """
        part = self._part(key)
        touched = self._read_if_ready(part, check=check) or await self._read(part, check=check)
        return self._item_to_return(part, touched, check=check)

    def _read_if_ready(self, part: KeySteps, *, check: bool) -> Touched | None:
        if (touched := self._run.get(part.name)) is not None:
            return touched
        found = self._reader.read_if_ready(self._run, part.name, check=check)
        return None if found is None else self._run.setdefault(part.name, Touched(part, found))

    async def _read(self, part: KeySteps, *, check: bool) -> Touched:
        read = Touched(part, await self._reader.read(self._run, part.name, check=check))
        # A concurrent read of the key may have finished first. One that outlasts the function must not change its run.
        return read if self._run.is_over else self._run.setdefault(part.name, read)

    def _item_to_return(self, part: KeySteps, touched: Touched, *, check: bool) -> Item | None:
        touched.is_checked = touched.is_checked or (check and touched.body is not None)
        touched.was_read_through_model = touched.was_read_through_model or part.carry_over is not None
        item = touched.item(self._run)
        return item and part.present(item)  # the key may have been accessed through another handle before

    @overload
    async def get_many(self, keys: Iterable[str], *, check: bool = True) -> dict[str, Item[V] | None]: ...

    @overload
    async def get_many(self, keys: Iterable[Key], *, check: bool = True) -> dict[Key, Item | None]: ...

    async def get_many(self, keys: Iterable[Any], *, check: bool = True) -> dict[Any, Item | None]:
        """Read several keys concurrently, as `get` does.

        Args:
            keys: The keys to read.
            check: If False, the commit does not validate these reads.

        Returns:
            For each key, its item, or None if the key does not exist.

        Raises:
            InvalidRequest: An argument is invalid, or the transaction has ended.
            KvError: One of the reads failed. Let the error propagate out of the transaction function.
        """
        parts = {key: self._part(key) for key in unique_keys(keys)}
        found = {key: touched for key, part in parts.items() if (touched := self._read_if_ready(part, check=check))}
        missing = [key for key in parts if key not in found]
        if len(missing) == 1:  # a task would cost more than the read
            found[missing[0]] = await self._read(parts[missing[0]], check=check)
        elif missing:
            found |= unwrap(await each(missing, lambda key: self._read(parts[key], check=check)))
        return {key: self._item_to_return(part, found[key], check=check) for key, part in parts.items()}

    def put(self, key: str, value: V, *, ttl: PutTtl | None = None) -> None:
        """Buffer a write of `value` to `key`, to be applied at commit.

        If the transaction has read the key, the commit requires it to be unchanged. Otherwise the write is
        unconditional. If it has read the key through a model, the stored fields that the model does not know are kept.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            value: `bytes` or a JSON-compatible value, or an instance of the store's model.
            ttl: Seconds until the key expires, "never", or "keep" for the key's current expiry. None uses the store's
                default. With "keep", the key must exist, unless the transaction has read it as absent. Otherwise
                `atomically` raises `EtagMismatch`.

        Raises:
            InvalidRequest: An argument is invalid, or the transaction has ended.
        """
        self._write(key, Put(value, create=False, ttl=ttl))

    def delete(self, key: str) -> None:
        """Buffer a deletion of `key`, to be applied at commit. Deleting a missing key is not an error.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.

        Raises:
            InvalidRequest: An argument is invalid, or the transaction has ended.
        """
        self._write(key, Delete())

    def _write(self, key: str, operation: Operation) -> None:
        part = self._part(key, operation)
        touched = self._run.get(part.name) or Touched(part)
        if (
            isinstance(operation, Put)
            and part.carry_over
            and touched.was_read_through_model
            and (old := touched.item(self._run))
        ):
            action, check, etag, content, ttl_ms = part.steps[0]
            part.steps = [(action, check, etag, part.carry_over(old._content, content), ttl_ms)]
        touched.write(part)
        self._run[part.name] = touched

    def _part(self, key: Any, *operations: Operation) -> KeySteps:
        if self._run.is_over:
            raise InvalidRequest("this transaction has ended: use it only while its function is running")
        return self._make_steps(key if self._store is None else (self._store, key), operations)


def unwrap[Key, Result](replies: dict[Key, Result | KvError]) -> dict[Key, Result]:
    """Return the results of a batch of reads, or raise the first error among them."""
    found: dict[Key, Result] = {}
    for key, reply in replies.items():
        if isinstance(reply, KvError):
            raise reply
        found[key] = reply
    return found
