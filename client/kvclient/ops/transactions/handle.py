"""The handle that a transaction function gets, and the reads and buffered writes of one run of that function."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, TypeVar, overload

from kvclient.errors import InvalidRequest, KvError
from kvclient.handle import Other, StoreHandle
from kvclient.item import Item, V, item_from_body
from kvclient.ops.requests.batch import each, unique_keys
from kvclient.ops.transactions.transact import KeySteps, Step
from kvclient.options import PutTtl
from kvclient.transaction import Delete, Operation, Put
from kvclient.wire.client_messages import (
    CHECK_ABSENT,
    CHECK_ETAG,
    CHECK_NONE,
    CHECK_PRESENT,
    KEEP,
    PUT,
    PUT_KEEP_TTL,
)
from kvclient.wire.values import NO_VERSION, body_is_absent

Key = TypeVar("Key")
MakeSteps = Callable[[Any, Sequence[Operation]], KeySteps]
"""A function that converts a key (a string or `(store, key)`) and its transaction operations into `KeySteps`."""
Read = Callable[[bytes], Awaitable[bytes]]
_NO_STEP: Final[Step] = KEEP, CHECK_NONE, "", b"", 0


class Touched:
    """A key that the transaction function has read, written, or both."""

    __slots__ = ("body", "is_checked", "is_typed", "part")

    def __init__(self, part: KeySteps, body: bytes | None = None) -> None:
        self.part = part
        """A `KeySteps` that holds the key's name and the transaction's last buffered write to the key, if any."""
        self.body = body
        """The encoded version and value that were read, or None if the key was not read."""
        self.is_checked = False
        """Whether the commit must validate that the key is unchanged since it was read."""
        self.is_typed = False
        """Whether the function has read the key through a model, which hides the fields that it does not know."""

    @property
    def item(self) -> Item | None:
        """The item that the transaction function sees: its own write if there is one, otherwise the value read."""
        written = self.part.last_write
        if written is None:
            return item_from_body(self.part.key, self.body or b"")
        return Item(self.part.key, NO_VERSION, written.content, expires_ms=0, created_ms=0) if written.content else None

    def write(self, part: KeySteps) -> None:
        """Replace the buffered write. If the new one keeps the expiry, it keeps that of a buffered put."""
        action, _, _, content, _ = part.steps[0]
        if action == PUT_KEEP_TTL and (earlier := self.part.last_write) is not None and earlier.action == PUT:
            steps = [(PUT, CHECK_NONE, "", content, earlier.ttl_ms)]
            part = KeySteps(part.label, part.key, part.name, steps, part.present, part.w)
        self.part = part

    @property
    def is_sent(self) -> bool:
        """Whether the commit includes this key."""
        return self.is_checked or bool(self.part.steps)

    @property
    def sent(self) -> KeySteps:
        """The operation that the commit sends for this key: its buffered write, or only a check if it has none.

        If the key was read with `check=True`, the operation requires that the key is unchanged.
        """
        action, check, etag, content, ttl_ms = self.part.steps[0] if self.part.steps else _NO_STEP
        if self.is_checked:
            read = item_from_body(self.part.key, self.body or b"")
            check, etag = (CHECK_ABSENT, "") if read is None else (CHECK_ETAG, read.etag)
        elif check == CHECK_PRESENT and self.body is not None and body_is_absent(self.body):
            check = CHECK_NONE  # the function knows that it creates the key
        part = self.part
        return KeySteps(part.label, part.key, part.name, [(action, check, etag, content, ttl_ms)], part.present, part.w)


class Run(dict[bytes, Touched]):
    """The keys that one run of a transaction function has read or written, indexed by store-qualified key."""

    is_over = False
    overwritten: str | None = None
    """A key that the function read, and then wrote through the client instead of the transaction."""


class Transaction[V = Any]:
    """The handle through which the function passed to `Store.atomically` reads and writes keys.

    Writes are buffered, and committed after the function returns. Reads raise the same errors as a strong `get`; the
    function should let them propagate.
    """

    def __init__(self, run: Run, make_steps: MakeSteps, read: Read, store: str | StoreHandle | None = None) -> None:
        self._run = run
        self._make_steps = make_steps
        self._read = read
        self._store = store

    def store(self, name: str | StoreHandle[Other]) -> Transaction[Other]:
        """Return a view of this transaction that accesses another store.

        Args:
            name: The name of the other store, or a handle from `kv.store` of the same client. With a handle, the view
                has its model or merge function, and its default `ttl`. With a name, it has only the client's defaults.

        Returns:
            A `Transaction` whose reads and writes are committed together with those of this one.
        """
        return Transaction(self._run, self._make_steps, self._read, name)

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
        touched = self._run.get(part.name)
        if touched is None:
            read = Touched(part, await self._read(part.name))
            touched = self._run.setdefault(part.name, read)  # a concurrent read of the key may have finished first
        touched.is_checked = touched.is_checked or (check and touched.body is not None)
        touched.is_typed = touched.is_typed or part.carry_over is not None
        item = touched.item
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
        return unwrap(await each(unique_keys(keys), partial(self.get, check=check)))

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
        if isinstance(operation, Put) and part.carry_over and touched.is_typed and (old := touched.item):
            action, check, etag, content, ttl_ms = part.steps[0]
            part.steps = [(action, check, etag, part.carry_over(old._content, content), ttl_ms)]
        touched.write(part)
        self._run[part.name] = touched

    def _part(self, key: Any, *operations: Operation) -> KeySteps:
        if self._run.is_over:
            raise InvalidRequest("this transaction has ended: use it only while its function is running")
        return self._make_steps(key if self._store is None else (self._store, key), operations)


def unwrap[Key, Found](replies: dict[Key, Found | KvError]) -> dict[Key, Found]:
    """Return the results of a batch of reads, or raise the first error among them."""
    found: dict[Key, Found] = {}
    for key, reply in replies.items():
        if isinstance(reply, KvError):
            raise reply
        found[key] = reply
    return found
