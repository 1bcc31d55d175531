"""The handle that a transaction function gets, and the reads and buffered writes of one run of that function."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar, overload

from kvclient.errors import InvalidRequest, KvError
from kvclient.handle import Other, StoreHandle
from kvclient.item import Item, V, item_from_body
from kvclient.ops.requests.batch import each, unique_keys
from kvclient.ops.transactions.buffered import BufferedWrite, NotStoredYet
from kvclient.ops.transactions.transact import STEP_CONTENT, KeySteps, Step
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
from kvclient.wire.values import NO_VERSION, body_is_absent, body_version, format_etag

Key = TypeVar("Key")
MakeSteps = Callable[[Any, Sequence[Operation]], KeySteps]
"""A function that converts a key (a string or `(store, key)`) and its transaction operations into `KeySteps`."""
Found = bytes | BufferedWrite
"""What a read finds: a key's encoded version and value, or the write of an earlier call in the same batch."""
_NO_STEP: Final[Step] = KEEP, CHECK_NONE, "", b"", 0


class Reader(Protocol):
    """Supplies the reads of a run. `check` says whether the commit will validate the read."""

    def at_hand(self, run: Run, name: bytes, *, check: bool) -> Found | None:
        """Return what a read of the key `name` finds, or None if the read has to wait."""

    async def read(self, run: Run, name: bytes, *, check: bool) -> Found:
        """Read the key `name`."""


def condition_for(body: bytes) -> tuple[int, str]:
    """Return the check and the ETag which require that a key still has `body`."""
    return (CHECK_ABSENT, "") if body_is_absent(body) else (CHECK_ETAG, format_etag(body_version(body)))


class Touched:
    """A key that the transaction function has read, written, or both."""

    __slots__ = ("body", "buffered", "is_checked", "is_typed", "part")

    def __init__(self, part: KeySteps, found: Found | None = None) -> None:
        self.part = part
        """A `KeySteps` that holds the key's name and the transaction's last buffered write to the key, if any."""
        self.body = None if isinstance(found, BufferedWrite) else found
        """The encoded version and value that were read, or None if no stored ones were read."""
        self.buffered = found if isinstance(found, BufferedWrite) else None
        """The earlier call's write that was read instead, if any."""
        self.is_checked = self.buffered is not None  # that write may never be committed
        """Whether the commit must validate that the key is unchanged since it was read."""
        self.is_typed = False
        """Whether the function has read the key through a model, which hides the fields that it does not know."""

    def item(self, run: Run) -> Item | None:
        """Return the item that the function sees: its own write if there is one, otherwise the value read."""
        if self.part.steps:
            content = self.part.steps[0][STEP_CONTENT]
            return Item(self.part.key, NO_VERSION, content, expires_ms=0, created_ms=0) if content else None
        if self.buffered is not None:
            return self.buffered.item(run.need_commit)
        return item_from_body(self.part.key, self.body or b"")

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

        If the key was read with `check=True`, the operation requires that the key is unchanged. After a read of a
        buffered write, the ETag is "*", and only an observer gets the operation.
        """
        action, check, etag, content, ttl_ms = self.part.steps[0] if self.part.steps else _NO_STEP
        if self.buffered is not None:
            check, etag = (CHECK_ETAG, "*") if self.buffered.content else (CHECK_ABSENT, "")
        elif self.is_checked:
            check, etag = condition_for(self.body or b"")
        elif check == CHECK_PRESENT and self.body is not None and body_is_absent(self.body):
            check = CHECK_NONE  # the function knows that it creates the key
        part = self.part
        return KeySteps(part.label, part.key, part.name, [(action, check, etag, content, ttl_ms)], part.present, part.w)


class Run(dict[bytes, Touched]):
    """The keys that one run of a transaction function has read or written, indexed by store-qualified key."""

    is_over = False
    overwritten: str | None = None
    """A key that the function read, and then wrote through the client instead of the transaction."""
    has_shared_reads = False
    """Whether the function has got a body that was read for its batch, perhaps before this call began."""
    needs_commit = False
    """Whether the function has asked for more of a buffered write than its value, so that the run is void."""

    @property
    def has_writes(self) -> bool:
        """Whether the function has put or deleted a key."""
        return any(touched.part.steps for touched in self.values())

    @property
    def has_buffered_reads(self) -> bool:
        """Whether the function has seen a write that is not known to be committed."""
        return any(touched.buffered for touched in self.values())

    def checked_bodies(self) -> dict[bytes, bytes | None]:
        """Return the body of each key whose read must be validated."""
        return {name: touched.body for name, touched in self.items() if touched.is_checked}

    def need_commit(self, key: str) -> None:
        """Void this run, and raise NotStoredYet, unless the function has already ended."""
        if not self.is_over:
            self.needs_commit = True
            raise NotStoredYet(key)

    def adopt_commits(self) -> None:
        """Turn each read of a buffered write that has since been stored into a read of the stored body."""
        for touched in self.values():
            if touched.buffered is not None and touched.buffered.body is not None:
                touched.body = touched.buffered.body
                touched.buffered = None

    def discard_writes(self) -> None:
        """Keep only the reads, because the function has raised."""
        for touched in self.values():
            touched.part.steps = []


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
        touched = self._at_hand(part, check=check) or await self._read(part, check=check)
        return self._shown(part, touched, check=check)

    def _at_hand(self, part: KeySteps, *, check: bool) -> Touched | None:
        if (touched := self._run.get(part.name)) is not None:
            return touched
        found = self._reader.at_hand(self._run, part.name, check=check)
        return None if found is None else self._run.setdefault(part.name, Touched(part, found))

    async def _read(self, part: KeySteps, *, check: bool) -> Touched:
        read = Touched(part, await self._reader.read(self._run, part.name, check=check))
        # A concurrent read of the key may have finished first. One that outlasts the function must not change its run.
        return read if self._run.is_over else self._run.setdefault(part.name, read)

    def _shown(self, part: KeySteps, touched: Touched, *, check: bool) -> Item | None:
        touched.is_checked = touched.is_checked or (check and touched.body is not None)
        touched.is_typed = touched.is_typed or part.carry_over is not None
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
        found = {key: touched for key, part in parts.items() if (touched := self._at_hand(part, check=check))}
        missing = [key for key in parts if key not in found]
        if len(missing) == 1:  # a task would cost more than the read
            found[missing[0]] = await self._read(parts[missing[0]], check=check)
        elif missing:
            found |= unwrap(await each(missing, lambda key: self._read(parts[key], check=check)))
        return {key: self._shown(part, found[key], check=check) for key, part in parts.items()}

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
        if isinstance(operation, Put) and part.carry_over and touched.is_typed and (old := touched.item(self._run)):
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
