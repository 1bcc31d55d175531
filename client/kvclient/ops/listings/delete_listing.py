"""Finds the keys that `delete_prefix` must delete, on every replica that the client can reach (R141).

An acknowledged eventual write may exist on only one replica, which even a quorum scan can miss. The client therefore
asks each connected node to list its keys, in addition to the ordinary scan. If a node fails, its listing is dropped. A
k-way merge combines the listings, so no key is deleted twice. The merge keeps only one page of each listing in memory.

A pattern never leaves the client. Nodes get one delete for each matching key, so no release of them can ignore it.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from functools import partial

from kvclient.consistency import ONE_REPLICA, ReadPlan
from kvclient.errors import KvError
from kvclient.item import Item
from kvclient.net.routing.pool import ConnectionPool
from kvclient.ops.listings import scan as scans
from kvclient.ops.listings.counting import Exists
from kvclient.ops.listings.delete_batches import Page
from kvclient.ops.listings.glob import Glob
from kvclient.ops.listings.node_listings import aligned, holdings
from kvclient.ops.listings.own_writes import OwnWrites, Row
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.first_error import raise_first_error
from kvclient.wire import lock_keys
from kvclient.wire.client_messages import UNDECIDED_MARK
from kvclient.wire.values import NO_VERSION, Version, body_version

_log = logging.getLogger(__name__)


async def pages(
    pool: ConnectionPool, own: OwnWrites, store: str, prefix: str, timeout_s: float, exists: Exists,
    *, glob: Glob | None, plan: ReadPlan, with_stamps: bool,
) -> AsyncIterator[Page]:  # fmt: skip
    """Yield pages of the keys under `prefix` that match `glob`, if there is one, and must be deleted.

    The scan reads the replicas of `plan`, and the callback `exists` must test a key with the same consistency. With
    `with_stamps`, a single-replica scan also fetches a stamp for each key, so that each delete needs one round trip
    less.
    """
    await own.settle(prefix, plan)
    scan = scans.headers(pool, store, prefix, timeout_s, plan=plan, with_stamps=with_stamps)
    shares = holdings(pool, store, prefix)
    nodes = [_listed_by(pool, node, store, prefix, timeout_s, held) for node, held in shares.items()]
    replicas = pool.table.settings(store).replicas
    async with AsyncExitStack() as stack:  # an error in one listing leaves the others suspended
        listings = [await stack.enter_async_context(aclosing(listing)) for listing in (scan, *nodes)]
        async for listed in await stack.enter_async_context(aclosing(aligned(listings))):
            scanned, *by_node = (_matching(rows, glob) for rows in listed)
            yield await _to_delete(own, exists, scanned, by_node, replicas, complete=plan != ONE_REPLICA)


async def computing(
    pool: ConnectionPool, store: str, prefix: str, timeout_s: float, get: Callable[[str], Awaitable[Item | None]],
    *, glob: Glob | None, plan: ReadPlan,
) -> set[str]:  # fmt: skip
    """Return the keys under `prefix` that match `glob`, and that a `get_or_compute` may be computing (R205).

    Such a key does not exist yet, but its lock does. The callback `get` reads a lock.
    """
    keys: set[str] = set()
    async for page in scans.all_keys(pool, store, lock_keys.stem(prefix), timeout_s, plan):
        for lock in page:
            key = lock_keys.computed_key(lock)
            if key is not None and lock_keys.is_abbreviated(key):
                held = await get(lock)
                key = None if held is None else held.value["holder"]
            if key and key.startswith(prefix) and (glob is None or glob.matches(key)):
                keys.add(key)
    return keys


def _matching(rows: list[Row], glob: Glob | None) -> list[Row]:
    return rows if glob is None else [row for row in rows if glob.matches(row[0])]


async def _to_delete(
    own: OwnWrites, exists: Exists, scanned: list[Row], by_node: list[list[Row]], replicas: int, *, complete: bool
) -> Page:
    """Return the keys of one key range that `delete_prefix` must delete.

    `scanned` holds the rows that an ordinary scan found in the range. `by_node` holds one list of rows for each node,
    which may include keys that the scan missed. `complete` says that the scan has compared several replicas.
    """
    page = {key: b"" for key, header in scanned if header} if complete else dict(scanned)
    copies = _headers_by_key(scanned, by_node)
    page = {key: stamp for key, stamp in page.items() if not _may_be_deleted(own, key, copies[key])}
    # The scan alone has not decided these keys, or the nodes have different versions of them.
    disputed = [key for key, headers in copies.items() if key not in page or len(set(headers)) > 1]
    doubtful = {}
    for key in disputed:
        version = _newest(copies[key])
        if version != NO_VERSION and own.is_ordered:
            own.note(key, version)
        if key in page:
            continue
        if own.is_ordered and _is_just_written(copies[key], version, replicas) and version >= own.version(key):
            page[key] = b""
        else:
            doubtful[key] = version
    found = raise_first_error(await each(doubtful, partial(_needs_delete, own, exists, doubtful, complete)))
    return page | {key: b"" for key in doubtful if found[key]}


def _headers_by_key(scanned: list[Row], by_node: list[list[Row]]) -> dict[str, list[bytes]]:
    """Return the headers that the nodes list for each key. A key that only the scan has found has none."""
    headers: dict[str, list[bytes]] = {key: [] for key, _ in scanned}
    for rows in by_node:
        for key, header in rows:
            headers.setdefault(key, []).append(header)
    return headers


async def _needs_delete(own: OwnWrites, exists: Exists, listed: dict[str, Version], complete: bool, key: str) -> bool:
    """Return whether `delete_prefix` must delete `key`.

    The result is True if the callback `exists` finds the key. Otherwise it depends on `listed`, which maps each key to
    the newest version that any replica has listed. A key with a listed value must be deleted, unless this client has
    seen a newer version, such as a tombstone.
    """
    is_visible = listed[key] != NO_VERSION
    try:
        if await exists(key):
            return True
    except KvError as error:
        if complete or is_visible or own.version(key) != NO_VERSION:
            raise
        _log.warning("delete_prefix leaves %.80r, which another client's undecided write may create: %s", key, error)
    return is_visible and own.is_ordered and listed[key] >= own.version(key)


def _may_be_deleted(own: OwnWrites, key: str, headers: list[bytes]) -> bool:
    """Return whether the listed `headers` of `key` may predate this client's delete, as just after a transaction."""
    if own.is_ordered:
        return (seen := own.version(key)) != NO_VERSION and seen > _newest(headers)
    return not headers or any(header.startswith(UNDECIDED_MARK) for header in headers)


def _is_just_written(headers: list[bytes], newest: Version, replicas: int) -> bool:
    """Return whether all replicas list a key, and only those that have yet to commit `newest` call it undecided.

    The key then exists: the replica that coordinated a later delete would omit it, or would call `newest` undecided.
    """
    marked = UNDECIDED_MARK + newest
    return len(headers) == replicas and not any(header.startswith(marked) for header in headers)


def _newest(headers: list[bytes]) -> Version:
    """Return the greatest version in `headers`, each of which starts with its version or has none."""
    return body_version(max([header.removeprefix(UNDECIDED_MARK) for header in headers], default=b""))


async def _listed_by(
    pool: ConnectionPool, node: str, store: str, prefix: str, timeout_s: float, partitions: list[int]
) -> AsyncGenerator[list[Row]]:
    try:
        async with aclosing(scans.marked_headers(pool, store, prefix, timeout_s, node, partitions)) as listing:
            async for rows in listing:
                yield rows
    except KvError as error:
        _log.warning("delete_prefix may leave keys of store %r that only %s has: %s", store, node, error)
