"""The operations of Dapr's state API on top of `kvclient`, shared by HTTP, gRPC and the pluggable component.

Writes follow Dapr's reference semantics:

| ETag | concurrency | effect |
|---|---|---|
| none | unspecified or last-write | unconditional write |
| none | first-write | create: ETAG_MISMATCH if the key exists and has not expired |
| given | any | compare-and-set: ETAG_MISMATCH if the key has another ETag or does not exist |

Conditional operations, transactions and integer adds (R72) are always strong, regardless of `consistency`. So are
saves and deletes that say `eventual`, unless the store has a number for `w` (R256). An option that neither the request
nor the `DaprStore` specifies comes from the cluster's configuration.

A bulk call is not atomic: its items are written independently, but a malformed item fails the call before anything is
written. Writes to the same key within one call are applied in order.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import copy
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from itertools import batched
from typing import Literal, NamedTuple, TypeVar

import kvclient
from kvclient import Consistency, Item, KvError, RawJson
from kvclient.content import encode, is_valid_json
from kvclient.internal import (
    IN_FLIGHT_MAX,
    OPERATIONS_MAX,
    BoundedAdd,
    Glob,
    Partitions,
    UnmergedItem,
    each,
    folders,
    open_listing,
    scan_span,
)
from kvnode.dapr import errors
from kvnode.dapr.errors import Call, StateError
from kvnode.dapr.options import Delete, Operation, Save, check_count, check_key, wants_siblings
from kvnode.dapr.served_stores import current_type
from kvnode.dapr.settings import SEPARATOR, DaprStore, GatewaySettings

PAGE_LIMIT = 50
PAGE_LIMIT_MAX = 1000
PAGE_EXAMINED_MAX = 10_000
"""Number of keys after which a page of a listing ends, even if few of them have matched its pattern."""
BULK_BYTES_MAX = 64 * 1024 * 1024
"""Maximum total bytes of the values in one bulk response.

The limit is needed because a small request can ask for the largest value thousands of times.
"""
BULK_S_MAX = 30.0
"""Seconds after which a bulk call without a deadline stops starting new items."""
_NO_ETAG = "?"
"""An ETag that never matches, so that a write only checks the key, with the replicas of a conditional write."""
_NULL = RawJson("null")

Request = TypeVar("Request", Save, Delete)
Result = TypeVar("Result")
Reserve = Callable[[int, Call], None]
"""A callback that reserves a number of bytes of memory for an API call.

It raises StateError if the process's limit on buffered bytes would be exceeded.
"""


class Entry(NamedTuple):
    """The result of a read: a value with its ETag and expiry time."""

    data: bytes
    """The raw bytes or the UTF-8 JSON text, exactly as stored."""
    is_json: bool
    etag: str
    expires: str
    """The expiry time in Dapr's format (RFC 3339, UTC, whole seconds), or "" if the value never expires."""


class States:
    """The stores that one gateway serves, by Dapr store name."""

    def __init__(self, kv: kvclient.Kv, settings: GatewaySettings) -> None:
        """Create a `StateStore` for each store in `settings`.

        Raises kvclient.InvalidRequest if a store's settings are out of range.
        """
        self._kv = kv
        self._app_id = settings.app_id
        self._served = settings.stores
        self._stores = {name: StateStore(kv, store) for name, store in settings.stores.items()}

    def store(self, name: str, call: Call | None = None) -> StateStore:
        """Return the store with the Dapr name `name`.

        Raises StateError if there is no such store. The error code depends on whether `call` belongs to the state, lock
        or configuration API.
        """
        settings = self._served.get(name)
        if settings is None:
            self._stores.pop(name, None)
            raise errors.no_store(name, self._app_id, has_stores=bool(self._served), call=call)
        store = self._stores.get(name)
        if store is None:
            store = self._stores[name] = StateStore(self._kv, settings)
        return store.with_current_type()


class StateStore:
    """The state operations of one Dapr store. All operations report failures as StateError."""

    def __init__(self, kv: kvclient.Kv, settings: DaprStore, *, has_prefixed_keys: bool = False) -> None:
        """Create the store. Raises kvclient.InvalidRequest if its settings are out of range.

        `has_prefixed_keys` means that a sidecar has already prefixed the keys, so they may contain `||`.
        """
        self.name = settings.name
        self.settings = settings
        self._kv = kv
        self._session: kvclient.Session | None = None
        self._store = self._open_store(kv)
        self._prefix = settings.key_prefix
        self._has_prefixed_keys = has_prefixed_keys
        self._siblings: Literal["refuse", "all", "latest"] = "refuse"
        """What a read does with a key that has several siblings."""
        self._deadline_s: float | None = None
        self._last_start_s: float | None = None

    def _open_store(self, session: kvclient.Session) -> kvclient.Store:
        settings = self.settings
        ttl: kvclient.Ttl | None = "never" if settings.ttl_s == 0 else settings.ttl_s
        return session.store(settings.store, consistency=settings.consistency, ttl=ttl)

    def with_current_type(self) -> StateStore:
        """Reopen the underlying `kvclient.Store` if the store's configured `type` has changed (R121). Return `self`."""
        if current_type(self._kv, self.settings.store) != self._store.type:
            self._store = self._open_store(self._kv)
        return self

    def in_session(self, token: str | None) -> StateStore:
        """Return a view of this store that continues the session `token`. "" starts a session, and None uses none."""
        if token is None:
            return self
        view = copy.copy(self)
        view._session = session = self._kv.session(token)
        view._store = self._open_store(session)
        return view

    def with_siblings(self, metadata: Mapping[str, str]) -> StateStore:
        """Return a view of this store whose reads return all siblings as a JSON array, if `metadata` asks for that."""
        if not wants_siblings(metadata):
            return self
        view = copy.copy(self)
        view._siblings = "all"
        return view

    def with_latest_sibling(self) -> StateStore:
        """Return a view whose reads return the latest sibling instead of failing, for an API that cannot save."""
        view = copy.copy(self)
        view._siblings = "all" if self._siblings == "all" else "latest"
        return view

    def with_consistency(self, consistency: Consistency) -> StateStore:
        """Return a view of this store with another default consistency, which also applies to listings."""
        view = copy.copy(self)
        view.settings = replace(self.settings, consistency=consistency)
        view._store = view._open_store(self._session or self._kv)
        return view

    @property
    def cluster_store(self) -> kvclient.Store:
        """The underlying `kvclient.Store`. Its methods add no key prefix, and raise KvError instead of StateError."""
        return self._store

    @property
    def max_offset_s(self) -> float:
        """The largest offset between the nodes' clocks that the cluster tolerates, in seconds (R5)."""
        return Partitions(self._kv).table.max_offset_s

    @property
    def session_token(self) -> str:
        """The token with which the caller continues the session after this request, or "" if there is no session."""
        return "" if self._session is None else self._session.token

    def within(self, timeout_s: float | None) -> StateStore:
        """Return a view of this store whose operations share a deadline `timeout_s` seconds from now.

        With None, each operation uses the cluster's default timeout. No operation exceeds the cluster's maximum
        timeout.
        """
        if timeout_s is None:
            return self
        limited = copy.copy(self)
        limited._deadline_s = asyncio.get_running_loop().time() + timeout_s
        return limited

    def left_s(self) -> float | None:
        """Return the timeout in seconds for the next operation, or None if the caller set no deadline.

        Raises kvclient.DeadlineExceeded if the deadline or the time limit of a bulk call has passed.
        """
        if self._deadline_s is None:
            if self._last_start_s is not None and asyncio.get_running_loop().time() >= self._last_start_s:
                raise kvclient.DeadlineExceeded(f"the bulk call exceeded {BULK_S_MAX:g} s before this item was started")
            return None
        left_s = self._deadline_s - asyncio.get_running_loop().time()
        if left_s <= 0:
            raise kvclient.DeadlineExceeded("the deadline passed before the operation started; nothing was sent")
        return min(left_s, self._store.timeout_max)

    # -- reads

    async def get(
        self, key: str, consistency: Consistency | None = None, max_age_s: float | None = None
    ) -> Entry | None:
        """Return the current entry of `key`, or None if the key is missing, deleted or expired.

        The read of a key with several siblings fails, except in a view from `with_siblings` or `with_latest_sibling`.
        """
        name = self._cluster_key(key)
        try:
            item = await self._store.get(name, consistency=consistency, timeout=self.left_s(), max_age=max_age_s)
            return None if item is None else self._entry(item)
        except KvError as error:
            raise errors.failed(Call.GET, self.name, key, error) from error

    async def get_many(
        self,
        keys: Sequence[str],
        parallelism: int = 0,
        consistency: Consistency | None = None,
        reserve: Reserve | None = None,
    ) -> list[Entry | StateError | None]:
        """Read several keys. Return, in order, each key's entry, None if it is missing, or the error of its read.

        At most `parallelism` reads run concurrently; 0 or less selects the gateway's own limit. Values beyond a total
        of `BULK_BYTES_MAX` are replaced with errors. `reserve` is called with the size of each value before more keys
        are read, and can abort the whole call by raising StateError.
        """
        check_count(len(keys))
        names = {key: self._cluster_key(key) for key in keys}
        limited = self._with_bulk_time_limit()
        read_size = _ResponseSize(reserve)

        async def read(batch: Sequence[str]) -> dict[str, Entry | KvError | None]:
            try:
                read_size.add(0)  # raises if the limit is already reached, so that no further value is fetched
                left_s = limited.left_s()
                items = await self._store.get_many(
                    map(names.__getitem__, batch),
                    consistency=consistency,
                    timeout=left_s,
                    total_timeout=left_s,
                    raise_errors=False,
                )
            except KvError as error:
                return dict.fromkeys(batch, error)
            return {key: read_size.fit(self._entry_or_error(items[names[key]])) for key in batch}

        async def one(key: str) -> Entry | None:
            if isinstance(result := (await read([key]))[key], KvError):
                raise result
            return result

        in_flight_max = min(parallelism, IN_FLIGHT_MAX) if parallelism > 0 else IN_FLIGHT_MAX
        found: dict[str, Entry | KvError | None] = {}
        for batch in batched(names, in_flight_max, strict=False):
            found |= await read(batch)
            if any(isinstance(found[key], KvError) for key in batch):
                # In a partial outage, each further batch would wait for the timeout of its slowest key.
                found |= await each([key for key in names if key not in found], one, in_flight_max)
                break
        read_size.add_duplicates(found, keys)
        if read_size.rejection is not None:
            raise read_size.rejection
        # Count again, because a key that was requested several times appears several times.
        response_size = _ResponseSize()
        return [self._convert_error(Call.GET, key, response_size.fit(found[key])) for key in keys]

    async def keys(
        self,
        prefix: str = "",
        limit: int = PAGE_LIMIT,
        token: str = "",
        folder_of: folders.FolderOf | None = None,
        *,
        match: str = "",
        after: str = "",
        before: str = "",
        reverse: bool = False,
        complete: bool | None = None,
    ) -> tuple[list[str], str]:
        """Return one sorted page of the keys that start with `prefix`, and the token for the next page.

        Pass the token back as `token` to continue; it is "" after the last page. `match`, `after`, `before` and
        `reverse` select and order the keys as in `Store.scan`, and must be the same for every page. `complete` is
        passed to it too. With `match`, a page also ends after `PAGE_EXAMINED_MAX` keys, so it may be short or empty.

        The listing reads as many replicas as the store's consistency asks for (R215). Keys under another app's
        key prefix are omitted, because the caller could not read them.

        With `folder_of`, the page lists each folder once, in place of all its keys.
        """
        if limit < 1:
            raise errors.malformed(f"page_limit must be a positive integer, not {limit}")
        limit = min(limit, PAGE_LIMIT_MAX)
        last = _decode_page_token(token)
        if reverse and token:
            before = min(before, last) if before else last
        elif token:
            after = max(after, last)
        try:
            glob = Glob(match) if match else None
            if (narrowed := glob.narrowed(prefix) if glob else prefix) is None:
                return [], ""
            entries = folders.entries(
                open_listing(self._store, self._prefix + narrowed, complete),
                partial(self._skipped_with, folder_of),
                after=after and self._prefix + after,
                before=before and self._prefix + before,
                reverse=reverse,
                page_keys=folders.PAGE_KEYS_MAX if glob else limit + 1,
            )
            with scan_span(self._store, self._prefix + narrowed, complete):
                async with aclosing(entries):
                    return await self._page(entries, glob, limit)
        except KvError as error:
            raise errors.failed(Call.LIST, self.name, prefix, error) from error

    async def _page(
        self, entries: AsyncIterator[kvclient.Entry], glob: Glob | None, limit: int
    ) -> tuple[list[str], str]:
        """Return the first visible `entries` that match `glob`, and the token for the rest."""
        keys: list[str] = []
        examined = 0
        async for entry in entries:
            key = entry.key[len(self._prefix) :]
            examined = examined + 1
            if self._is_hidden(key):  # not even a token may reveal it
                continue
            if glob is None or glob.matches(key):
                if len(keys) == limit:
                    return keys, _encode_page_token(keys[-1])
                keys.append(key)
            if glob and examined >= PAGE_EXAMINED_MAX:
                return keys, _encode_page_token(key)
        return keys, ""

    def _is_hidden(self, key: str) -> bool:
        """Return whether `key` is under another app's key prefix."""
        return not self._has_prefixed_keys and SEPARATOR in key

    def _skipped_with(self, folder_of: folders.FolderOf | None, name: str) -> str:
        """Return the prefix of the keys that a listing can skip once it has seen the cluster's key `name`, or "".

        Those are the rest of its folder, or of another app's keys. There may be millions.
        """
        key = name[len(self._prefix) :]
        if self._is_hidden(key):
            return self._prefix + key.partition(SEPARATOR)[0] + SEPARATOR
        folder = folder_of(key) if folder_of else ""
        return folder and self._prefix + folder

    # -- writes

    async def save(self, save: Save) -> str:
        """Write one value and return its ETag."""
        name = self._cluster_key(save.key)
        try:
            return await self._put(name, save)
        except KvError as error:
            raise errors.failed(Call.SAVE, self.name, save.key, error) from error

    async def increment(self, save: Save, amount: int) -> Entry:
        """Add `amount` to the integer under `save.key`, and return the sum. `save` may set a minimum and a maximum.

        It is strong in a counter store too, because callers use the sums as ids.
        """
        name = self._cluster_key(save.key)
        try:
            return self._entry(await self._add_or_remove(name, save._replace(consistency="strong"), amount))
        except KvError as error:
            raise errors.failed(Call.SAVE, self.name, save.key, error) from error

    async def save_all(self, saves: Sequence[Save]) -> str:
        """Write the items independently, and raise one combined error if any write fails.

        Return the new ETag if there is exactly one item, and otherwise "".
        """
        if len(saves) == 1:
            return await self.save(saves[0])
        self._check_all(Call.SAVE, saves, await self.save_many(saves))
        return ""

    async def save_many(self, saves: Sequence[Save]) -> list[str | StateError]:
        """Write the items independently. Return each item's ETag or error (see `errors.combine_failures`)."""
        for save in saves:
            self._check_value(save)
        limited = self._with_bulk_time_limit()
        return await limited._each(Call.SAVE, saves, limited._put)

    async def delete(self, delete: Delete) -> None:
        """Delete one key. Deleting a missing key succeeds unless an ETag is given."""
        name = self._cluster_key(delete.key)
        try:
            await self._delete(name, delete)
        except KvError as error:
            raise errors.failed(Call.DELETE, self.name, delete.key, error) from error

    async def delete_all(self, deletes: Sequence[Delete]) -> None:
        """Delete the keys independently, and raise one error if any delete fails."""
        self._check_all(Call.BULK_DELETE, deletes, await self.delete_many(deletes))

    async def delete_many(self, deletes: Sequence[Delete]) -> list[StateError | None]:
        """Delete the keys independently. Return None or the error for each (see `errors.combine_failures`)."""
        limited = self._with_bulk_time_limit()
        return await limited._each(Call.BULK_DELETE, deletes, limited._delete)

    async def transact(self, operations: Sequence[Operation]) -> None:
        """Apply the operations atomically, in order for each key. An empty transaction succeeds."""
        if not operations:
            return
        if len(operations) > OPERATIONS_MAX:
            raise errors.too_many_operations(self.name, len(operations), OPERATIONS_MAX)
        keys = {self._cluster_key(operation.key): operation.key for operation in operations}
        steps: dict[str, list[kvclient.Put | kvclient.Delete | kvclient.Add]] = {name: [] for name in keys}
        for operation in operations:
            steps[self._cluster_key(operation.key)] += _steps(operation)
        try:
            await self._store.transact(steps, timeout=self.left_s())
        except KvError as error:
            key = keys.get(getattr(error, "key", ""), "")  # The key whose condition failed, if any.
            raise errors.failed(Call.TRANSACTION, self.name, key, error) from error

    # -- implementation

    def _entry_or_error(self, result: Item | KvError | None) -> Entry | KvError | None:
        try:
            return self._entry(result) if isinstance(result, Item) else result
        except KvError as error:  # several siblings, or a value that a newer client has written
            return error

    def _check_value(self, save: Save) -> None:
        """Raise StateError if the value cannot be encoded or exceeds the cluster's size limit."""
        try:
            size = len(encode(save.value)) - 1
            limit = self._store.value_bytes_max
        except kvclient.InvalidRequest as error:
            raise errors.malformed(f"the value of {save.key!r:.80} cannot be stored: {error}") from error
        if size > limit:
            raise errors.malformed(f"the value of {save.key!r:.80} has {size} bytes, but the limit is {limit}")

    async def _put(self, name: str, save: Save) -> str:
        if save.amount is not None:
            return (await self._add_or_remove(name, save, save.amount)).etag
        item = await self._store.put(
            name,
            save.value,
            etag=save.etag or None,
            consistency=save.consistency,
            concurrency=save.concurrency,
            ttl=save.ttl,
            timeout=self.left_s(),
        )
        return item.etag

    async def _add_or_remove(self, name: str, save: Save, operand: int | list[str]) -> kvclient.Item:
        left_s = self.left_s()
        consistency = save.consistency
        if save.removes and isinstance(operand, list):
            return await self._store.remove(name, operand, consistency=consistency, timeout=left_s)
        if save.most is not None and isinstance(operand, int):
            return await self._store.incr(name, operand, min=save.least, max=save.most, ttl=save.ttl, timeout=left_s)
        return await self._store.add(
            name, operand, least=save.least, consistency=consistency, ttl=save.ttl, timeout=left_s
        )

    async def _delete(self, name: str, delete: Delete) -> None:
        if delete.concurrency == "first-write" and not delete.etag:
            # First-write without an ETag asserts that the key does not exist, so there is nothing to delete.
            try:
                await self._store.delete(name, etag=_NO_ETAG, consistency=delete.consistency, timeout=self.left_s())
            except kvclient.EtagMismatch as mismatch:
                if mismatch.current is not None:
                    raise kvclient.EtagMismatch("a first-write delete needs the ETag", mismatch.current) from None
            return
        await self._store.delete(
            name,
            etag=delete.etag or None,
            consistency=delete.consistency,
            concurrency=delete.concurrency,
            timeout=self.left_s(),
        )

    async def _each(
        self, call: Call, requests: Sequence[Request], one: Callable[[str, Request], Awaitable[Result]]
    ) -> list[Result | StateError]:
        """Call `one` for each request: in order for the same key, and concurrently for different keys."""
        names = [self._cluster_key(request.key) for request in requests]

        async def numbered(number: int) -> Result:
            return await one(names[number], requests[number])

        results: dict[int, Result | KvError] = {}
        for batch in _split_into_batches(names):
            results |= await each(batch, numbered)
        return [self._convert_error(call, request.key, results[number]) for number, request in enumerate(requests)]

    def _check_all(self, call: Call, requests: Sequence[Request], results: Sequence[Result | StateError]) -> None:
        """Raise a combined StateError if any item of a bulk call failed."""
        error = errors.combine_failures(call, self.name, [request.key for request in requests], results)
        if error is not None:
            raise error

    def _with_bulk_time_limit(self) -> StateStore:
        """Return a view of this store that starts no further item of a bulk call once `BULK_S_MAX` seconds have passed.

        The call therefore ends even if every item times out.
        """
        limited = copy.copy(self)
        limited._last_start_s = asyncio.get_running_loop().time() + BULK_S_MAX
        return limited

    def _entry(self, item: Item) -> Entry:
        expires = "" if item.expires_at is None else item.expires_at.strftime("%Y-%m-%dT%H:%M:%SZ")
        if self._siblings == "all":
            return Entry(_siblings_json(item), True, item.etag, expires)
        if isinstance(item, UnmergedItem) and self._siblings == "refuse":  # the next save would drop the others (R282)
            raise kvclient.SeveralSiblings(
                f"the key has {len(item.apart())} siblings, and so no single value: read them all with the metadata"
                " `siblings: true` (over HTTP, ?metadata.siblings=true), and save the merged value with that ETag"
            )
        return Entry(item.raw, item.is_json, item.etag, expires)

    def _convert_error(self, call: Call, key: str, result: Result | KvError) -> Result | StateError:
        return errors.failed(call, self.name, key, result) if isinstance(result, KvError) else result

    def _cluster_key(self, key: str) -> str:
        return check_key(self.name, self._prefix, key, has_prefix=self._has_prefixed_keys)


class _ResponseSize:
    """Counts the bytes of a bulk get response against `BULK_BYTES_MAX` and the process's limit on buffered bytes."""

    def __init__(self, reserve: Reserve | None = None) -> None:
        self._count = 0
        self._reserve = reserve
        self.rejection: StateError | None = None
        """The error that fails the whole bulk get once the process's limit on buffered bytes is reached, or None."""

    def add(self, size: int) -> None:
        """Count `size` more bytes. Raises kvclient.InvalidRequest if the response is too large."""
        self._count += size
        if self._count > BULK_BYTES_MAX or self.rejection is not None:
            text = f"the values exceed the bulk response limit of {BULK_BYTES_MAX} bytes: get this key separately"
            raise kvclient.InvalidRequest(text)
        self._try_reserve(size)

    def add_duplicates(self, found: Mapping[str, Entry | KvError | None], keys: Sequence[str]) -> None:
        """Reserve memory for the extra copies of values whose key occurs more than once in `keys`.

        Such a value is read and counted only once, but the response contains it once for each occurrence.
        """
        if len(found) < len(keys):
            sizes = {key: len(entry.data) for key, entry in found.items() if isinstance(entry, Entry)}
            every = sum(sizes.get(key, 0) for key in keys)
            once = sum(sizes.values())
            self._try_reserve(min(every, BULK_BYTES_MAX) - once)

    def fit(self, found: Entry | KvError | None) -> Entry | KvError | None:
        """Count the size of the read result `found` and return it, or return an error if the response is too large."""
        if isinstance(found, Entry):
            try:
                self.add(len(found.data))
            except kvclient.InvalidRequest as error:
                return error
        return found

    def _try_reserve(self, size: int) -> None:
        if self._reserve is not None and self.rejection is None:
            try:
                self._reserve(size, Call.BULK_GET)
            except StateError as error:
                self.rejection = error


def _split_into_batches(names: Iterable[str]) -> list[list[int]]:
    """Group the indexes of `names` into batches in which no name occurs twice.

    The first occurrence of each name goes into the first batch, its second occurrence into the second, and so on.
    """
    batches: defaultdict[int, list[int]] = defaultdict(list)
    times = Counter[str]()
    for number, name in enumerate(names):
        batches[times[name]].append(number)
        times[name] += 1
    return list(batches.values())


def _steps(operation: Operation) -> Iterable[kvclient.Put | kvclient.Delete | kvclient.Add]:
    """Convert a Dapr operation to `kvclient` transaction operations."""
    etag = operation.etag or None
    is_first = operation.concurrency == "first-write" and etag is None
    if isinstance(operation, Save) and isinstance(operation.amount, list):
        raise errors.malformed(
            "a transaction cannot change a set, which is a CRDT: send the operation as a separate save"
        )
    if isinstance(operation, Save) and isinstance(operation.amount, int):
        return [BoundedAdd(operation.amount, operation.least, operation.ttl, operation.most)]
    if isinstance(operation, Save):
        create = None if operation.concurrency is None else is_first
        return [kvclient.Put(operation.value, etag=etag, create=create, ttl=operation.ttl)]
    if is_first:  # Assert that the key is absent by creating and deleting it within the transaction.
        return [kvclient.Put(_NULL, create=True), kvclient.Delete()]
    return [kvclient.Delete(etag=etag)]


def _siblings_json(item: Item) -> bytes:
    """Return the concurrent values (siblings) of `item` as a JSON array, with the newest last.

    Binary values become base64 strings, as elsewhere in Dapr's JSON.
    """
    return b"[" + b",".join(map(_sibling_json, item.apart())) + b"]"


def _sibling_json(item: Item) -> bytes:
    if item.is_json and is_valid_json(item.raw):
        return item.raw
    return b'"' + base64.b64encode(item.raw) + b'"'


def _encode_page_token(key: str) -> str:
    return base64.urlsafe_b64encode(key.encode()).decode().rstrip("=")


def _decode_page_token(token: str) -> str:
    try:
        raw = base64.b64decode(token + "=" * (-len(token) % 4), altchars=b"-_", validate=True)
        return raw.decode()
    except (binascii.Error, ValueError) as error:
        raise errors.malformed(f"invalid page_token {token!r:.80}: omit it to start from the first page") from error
