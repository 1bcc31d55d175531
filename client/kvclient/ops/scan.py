"""Scans: a k-way merge of paged key streams from the nodes that hold the partitions.

Each partition is read from its best reachable replica, with one stream per node. If a node fails, its partitions are
reassigned to their next replicas and resume after the last key received. No key is returned twice, and only one page
per stream is held in memory. Such a scan is eventually consistent; see `Store.scan`.

A complete scan reads each partition from a read quorum, and reads a key strongly if the replicas disagree on it. This
is necessary because a node that was down lacks acknowledged writes until it is repaired (R71).

A prefix with a hash tag selects one partition (R164).

A reverse scan works the same way. "After" and "last" then refer to the order of the scan, not to that of the keys.

Invariant: a stream requests its next page only after all keys up to the end of its previous page have been yielded. The
copies of a key therefore always come from different nodes, however often streams are reassigned.
"""

from __future__ import annotations

import asyncio
import logging
import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import chain
from operator import itemgetter
from typing import Any, Final, TypeVar

from kvclient.errors import DeadlineExceeded, InternalError, InvalidRequest, KvError, NotConnected, QuorumUnreachable
from kvclient.item import Item, item_from_body
from kvclient.net.connection import NodeConnection
from kvclient.net.pool import ConnectionPool
from kvclient.net.replies import LOST, Reply
from kvclient.ops.own_writes import OwnWrites, Row
from kvclient.ops.retry import DEATHS_MAX, PAUSE_S, REFUSALS_MAX, make_error
from kvclient.options import check_prefix
from kvclient.wire.client_messages import (
    MIN_VERSION_RANGES,
    MIN_VERSION_UNDECIDED,
    MORE_AFTER_CURSOR,
    SCAN_COMPLETE,
    SCAN_HEADERS,
    SCAN_MARKS,
    SCAN_REVERSE,
    SCAN_SIZES,
    SCAN_STEPS,
    SCAN_TIMESTAMPS,
    SCAN_UNDECIDED,
    SCAN_VALUES,
    Failed,
    Page,
    Scan,
)
from kvclient.wire.lock_keys import TOKENS, is_queue_key
from kvclient.wire.status import NO_QUORUM
from kvclient.wire.values import NO_VERSION

CHUNK = 256
"""Number of items that the sync client passes between threads at once."""
QUORUM_WAIT_S: Final = 1.0
"""How long a scan that can continue without a quorum waits for connections to one.

A replica may be up although the client has no connection to it, as just after `connect` or after its restart.
"""
QUORUM_ERRORS: Final = (QuorumUnreachable, DeadlineExceeded, NotConnected)
"""The ways in which a complete scan fails without a quorum."""
T = TypeVar("T")
Read = Callable[[list[str]], Awaitable[Mapping[str, Item | KvError | None]]]
_log = logging.getLogger("kvclient.ops.scan")


def scan(
    pool: ConnectionPool,
    store: str,
    prefix: str,
    *,
    after: str,
    before: str,
    reverse: bool,
    values: bool,
    limit: int | None,
    timeout_s: float,
    own: OwnWrites,
    read: Read | None = None,
    may_fall_back: bool = False,
    with_tokens: bool = False,
) -> AsyncIterator[Item]:
    """Return an iterator over a store's items. The scan is complete if `read`, a strong batch read, is given.

    With `may_fall_back`, a complete scan that has no quorum continues as an eventual one (R140).
    InvalidRequest is raised at once; other errors are raised during iteration.
    """
    if limit is not None and (type(limit) is not int or limit < 0):
        raise InvalidRequest(f"limit must be a number of items, 0 or more, not {limit!r:.80}")
    check_prefix("a prefix", prefix)
    check_prefix("after", after)
    check_prefix("before", before)
    if type(reverse) is not bool:
        raise InvalidRequest(f"reverse must be True or False, not {reverse!r:.80}")
    start, stop = (before, after) if reverse else (after, before)
    options = SCAN_VALUES | SCAN_REVERSE if reverse else SCAN_VALUES
    if read is not None and not may_fall_back:
        complete = _Scan(pool, store, prefix, options | SCAN_COMPLETE, limit, timeout_s, with_tokens, stop)
        return _first(limit, _complete_pages(complete, start, (), read, own))
    options |= 0 if values else SCAN_HEADERS
    eventual = _Scan(pool, store, prefix, options | SCAN_MARKS, limit, timeout_s, with_tokens, stop)
    if read is None:
        return eventual.items(start, own)
    complete = _Scan(pool, store, prefix, options | SCAN_COMPLETE, limit, timeout_s, with_tokens, stop, QUORUM_WAIT_S)
    return _complete_if_possible(complete, eventual, start, read, own)


async def _complete_if_possible(
    complete: _Scan, eventual: _Scan, after: str, read: Read, own: OwnWrites
) -> AsyncIterator[Item]:
    complete.pool.check_loop()
    try:
        async for item in _first(complete.limit, _complete_pages(complete, after, (), read, own)):
            yield _key_only(item.key) if complete.options & SCAN_HEADERS else item
            after = item.key
            if eventual.limit is not None:
                eventual.limit -= 1
    except QUORUM_ERRORS as error:
        warn_incomplete("scan", complete.store, error)
    else:
        return
    async for item in eventual.items(after, own):
        yield item


def warn_incomplete(call: str, store: str, error: KvError) -> None:
    """Log that a scan or count of a strong store continues without a quorum."""
    _log.warning("the %s of store %r is not complete and may miss acknowledged writes: %s", call, store, error)


def _key_only(key: str) -> Item:
    return Item(key, NO_VERSION, b"", 0, 0)


def pages(
    pool: ConnectionPool, store: str, read: Read, timeout_s: float, *, prefix: str = "", after: str = "",
    partitions: Sequence[int] = (), keys_max: int | None = None, with_tokens: bool = True, own: OwnWrites | None = None,
) -> AsyncIterator[list[Item]]:  # fmt: skip
    """Return the pages of a complete scan of `partitions` (empty: all). A page may be empty."""
    reading = _Scan(pool, store, prefix, SCAN_VALUES | SCAN_COMPLETE, keys_max, timeout_s, with_tokens)
    return _complete_pages(reading, after, partitions, read, own)


async def _complete_pages(
    reading: _Scan, after: str, partitions: Sequence[int], read: Read, own: OwnWrites | None
) -> AsyncIterator[list[Item]]:
    async for batch in reading.rows(after, partitions):
        rows = reading.listed(batch if own is None else own.doubted(batch))
        unsure = [key for key, body in rows if not body]
        found = await read(unsure) if unsure else {}
        for result in found.values():
            if isinstance(result, KvError):
                raise result
        items = [item_from_body(key, body) if body else found[key] for key, body in rows]
        yield [item for item in items if isinstance(item, Item)]


async def headers(
    pool: ConnectionPool, store: str, prefix: str, timeout_s: float,
    *, complete: bool, timestamps: bool = False, patient: bool = True,
) -> AsyncGenerator[list[Row], None]:  # fmt: skip
    """Yield pages of the keys under `prefix` without their values, leaving out internal keys (R107).

    In a complete scan, a key with an empty header needs a strong read. Otherwise all headers are empty, except
    that with `timestamps` a node may put a timestamp for an eventual write in their place. Unless `patient` is set,
    the scan waits only briefly for connections to a quorum.
    """
    options = SCAN_VALUES | SCAN_HEADERS | SCAN_COMPLETE if complete else SCAN_TIMESTAMPS if timestamps else 0
    listing = _Scan(pool, store, prefix, options, None, timeout_s, pool.table.settings(store).type != "value")
    listing.wait_s = math.inf if patient else QUORUM_WAIT_S
    async with aclosing(listing.rows("")) as batches:
        async for rows in batches:
            yield listing.listed(rows)


async def marked_headers(
    pool: ConnectionPool, store: str, prefix: str, timeout_s: float, node: str = "", partitions: Sequence[int] = ()
) -> AsyncGenerator[list[Row], None]:
    """Yield pages of the keys under `prefix` with their headers as SCAN_MARKS gives them, leaving out internal keys.

    If `node` is given, only that node is read, and a node that ignores SCAN_MARKS gives an undecided key no header.
    """
    options = SCAN_VALUES | SCAN_HEADERS | SCAN_MARKS
    listing = _Scan(pool, store, prefix, options, None, timeout_s, pool.table.settings(store).type != "value")
    if node:
        listing.node, listing.wait_s = node, 0.0
    async with aclosing(listing.rows("", partitions)) as batches:
        async for rows in batches:
            yield listing.listed(rows)


async def sizes(
    pool: ConnectionPool, store: str, timeout_s: float, partitions: Sequence[int] = ()
) -> AsyncIterator[list[tuple[str, int]]]:
    """Yield pages of a store's keys with their live sizes, including internal keys (R134)."""
    listing = _Scan(pool, store, "", SCAN_VALUES | SCAN_HEADERS | SCAN_SIZES, None, timeout_s)
    async for rows in listing.rows("", partitions):
        if any(len(size) != 4 for _, size in rows):  # an older node ignores SCAN_SIZES
            raise InvalidRequest("a node runs a release before 0.4, which cannot list the sizes of keys; upgrade it")
        yield [(key, int.from_bytes(size, "big")) for key, size in rows]


async def stores(
    pool: ConnectionPool, *, complete: bool, timeout_s: float, partitions: Sequence[int] = ()
) -> list[str]:
    """Return the names of the stores that have keys in `partitions` (empty: all).

    The names are read from the nodes that replicate the store "default".
    """
    listing = _Scan(pool, "", "", SCAN_COMPLETE if complete else 0, None, timeout_s)
    return [name async for rows in listing.rows("", partitions) for name, _ in rows]


async def undecided(pool: ConnectionPool, store: str, prefix: str, timeout_s: float) -> AsyncIterator[str]:
    """Yield the keys that may have a newer value than the one replica that is read shows (R71).

    If `store` is empty, yield the names of the stores that have any key, even an undecided one. The nodes must support
    SCAN_UNDECIDED.
    """
    listing = _Scan(pool, store, prefix, SCAN_VALUES | SCAN_UNDECIDED, None, timeout_s)
    async for rows in listing.rows(""):
        for key, body in listing.listed(rows):
            if not body:
                yield key


def read_quorum(pool: ConnectionPool, store: str) -> int:
    """Return how many replicas a read needs in order to intersect every strong write quorum and every majority."""
    settings = pool.table.settings(store)
    return settings.replicas - min(settings.q2, settings.majority) + 1


async def _first(limit: int | None, found: AsyncIterator[list[Item]]) -> AsyncIterator[Item]:
    while limit != 0 and (page := await anext(found, None)) is not None:
        for item in page[:limit]:
            yield item
        limit = None if limit is None else max(0, limit - len(page))


async def next_chunk(items: AsyncIterator[T], count: int = CHUNK) -> list[T]:
    """Return the next `count` items, or fewer if the iterator ends."""
    chunk: list[T] = []
    async for item in items:
        chunk.append(item)
        if len(chunk) == count:
            break
    return chunk


@dataclass(slots=True, eq=False)
class _Stream:
    """A paged stream of rows from some partitions on one node."""

    link: NodeConnection
    groups: list[int]
    """The first partition of each group; see `Table.grouped`."""
    after: str
    rows: list[Row] = field(default_factory=list)
    is_last: bool = False

    def take(self, page: Page) -> None:
        """Buffer a page's rows and advance the cursor. Raises KvError if the page makes no progress."""
        rows, more = page.rows, page.more
        if more and (not rows or rows[-1][0] == self.after):
            raise KvError(f"{self.link.name} sent a scan page that is not the last but makes no progress")
        if rows:
            self.after = rows[-1][0]
        if more == MORE_AFTER_CURSOR:
            rows.pop()
        self.rows, self.is_last = rows, not more

    def give(self, last: str, *, reverse: bool) -> list[Row]:
        """Remove and return the buffered rows up to and including the key `last`."""
        if reverse:
            count = bisect_left(self.rows, True, key=lambda row: row[0] < last)
        else:
            count = bisect_right(self.rows, last, key=itemgetter(0))
        given, self.rows = self.rows[:count], self.rows[count:]
        return given


class _RingChanged(Exception):
    """The membership changed, so buffered rows may come from too few replicas or from the wrong ones."""


@dataclass
class _Scan:
    pool: ConnectionPool
    store: str
    prefix: str
    options: int
    limit: int | None
    timeout_s: float
    with_tokens: bool = True
    stop: str = ""
    """The key before which the scan ends, or "" for none."""
    wait_s: float = math.inf
    """How long to wait for a connection to a replica, if that is less than `timeout_s`."""
    node: str = ""
    """The only node to read, or "" for any."""

    def listed(self, rows: list[Row]) -> list[Row]:
        """Drop the keys of lock queues, and the fencing token counter unless it was requested (R81)."""
        hidden = "" if self.with_tokens else TOKENS
        return [row for row in rows if row[0] != hidden and not is_queue_key(row[0])]

    def _take_ring(self, partitions: Sequence[int]) -> None:
        table = self.pool.table
        self._epoch, self._ring = table.epoch, table.ring
        self._groups = table.grouped(partitions or table.prefix_partitions(self.store, self.prefix))
        """The partitions to read. Those with the same replicas are always read together, from the same nodes."""
        self.copies = read_quorum(self.pool, self.store) if self.options & SCAN_COMPLETE else 1
        """Number of replicas from which each partition is read."""
        self._replicas = self.pool.table.settings(self.store).replicas
        self._read_at: defaultdict[int, set[str]] = defaultdict(set)
        """Names of the nodes from which each group is currently being read."""
        self._refusals: dict[str, int] = {}

    def _check_ring(self) -> None:
        if self.pool.table.ring != self._ring:
            raise _RingChanged

    async def items(self, after: str, own: OwnWrites) -> AsyncIterator[Item]:
        """Yield the items that follow the key `after`."""
        self.pool.check_loop()
        if self.limit == 0:
            return
        values = not self.options & SCAN_HEADERS
        async for rows in self.rows(after):
            for key, body in await own.corrected(self.listed(rows), values=values):
                item = item_from_body(key, body) if values else _key_only(key)
                if item is None:
                    continue
                yield item
                if self.limit is not None:
                    self.limit -= 1
                    if self.limit == 0:
                        return

    async def rows(self, after: str, partitions: Sequence[int] = ()) -> AsyncGenerator[list[Row], None]:
        """Yield sorted batches of the rows that follow the key `after`.

        Each batch ends at the last key that all streams have reached. After a membership change, all streams restart
        from the last key yielded.
        """
        reverse = bool(self.options & SCAN_REVERSE)
        while True:
            self._take_ring(partitions)
            with suppress(_RingChanged):
                streams = await self._read(after, [*self._groups] * self.copies)
                while ends := [stream.after for stream in streams if not stream.is_last]:
                    after = max(ends) if reverse else min(ends)
                    yield self._merged([stream.give(after, reverse=reverse) for stream in streams])
                    spent = [stream for stream in streams if stream.after == after and not stream.is_last]
                    for stream in spent:
                        self._leave(stream)
                        streams.remove(stream)
                    streams += await self._read(after, [group for stream in spent for group in stream.groups])
                yield self._merged([stream.rows for stream in streams])
                return

    def _merged(self, parts: list[list[Row]]) -> list[Row]:
        """Merge the streams' rows by key. If a key's copies differ or one is missing, its value is left empty."""
        if parts == parts[:1] * self.copies:
            return parts[0]
        reverse = bool(self.options & SCAN_REVERSE)
        rows = sorted(chain.from_iterable(parts), key=itemgetter(0), reverse=reverse)
        if self.copies == 1:
            return rows
        first = rows[:: self.copies]
        if all(rows[copy :: self.copies] == first for copy in range(1, self.copies)):
            return first
        found = defaultdict(list)
        for key, body in rows:
            found[key].append(body)
        return [(key, bodies[0] if bodies == bodies[:1] * self.copies else b"") for key, bodies in found.items()]

    def _leave(self, stream: _Stream) -> None:
        """Record that the stream's node is no longer being read for its partitions, so it can be chosen again."""
        for group in stream.groups:
            self._read_at[group].discard(stream.link.name)

    async def _read(self, after: str, todo: list[int]) -> list[_Stream]:
        """Fetch the next page of the groups in `todo` concurrently, with failover, and return the new streams."""
        deadline_s = self.pool.loop.time() + self.timeout_s
        read = []
        deaths: Counter[int] = Counter()
        while todo:
            streams = await self._assign(after, todo, deadline_s)
            if self._refusals and any(stream.link.name in self._refusals for stream in streams):
                await asyncio.sleep(PAUSE_S)  # the node may be about to adopt the new ring
            if self.stop or self.options & SCAN_REVERSE:
                self._check_ranges(streams)
            pending = [(stream, self._request_page(stream, deadline_s)) for stream in streams]
            todo, last = [], None
            for stream, future in pending:
                reply = await future
                if isinstance(reply, Page):
                    stream.take(reply)
                    self._refusals.pop(stream.link.name, None)
                    deadline_s = self.pool.loop.time() + self.timeout_s  # progress resets the deadline
                    read.append(stream)
                else:
                    self._leave(stream)
                    last = self._refused(stream, reply)
                    todo += stream.groups
                    if reply is LOST and stream.link.has_died:
                        deaths.update(stream.groups)
            if deaths and max(deaths.values()) >= DEATHS_MAX:
                raise InternalError(f"{DEATHS_MAX} connections broke while this scan was pending: see the nodes' logs")
            self._check_ring()  # a node announces a new ring before it replies
            if last is not None and self._all_replicas_failed(todo):
                raise last
        return read

    def _check_ranges(self, streams: list[_Stream]) -> None:
        if old := sorted(stream.link.name for stream in streams if stream.link.version < MIN_VERSION_RANGES):
            raise NotConnected(
                f"a scan with before or reverse needs release 0.5, but {' and '.join(old)} runs an older one: upgrade"
                " all nodes"
            )

    def _request_page(self, stream: _Stream, deadline_s: float) -> Any:
        limit = self.pool.table.scan_page_max
        if self.limit is not None:
            limit = min(limit, self.limit)
        options = self.options | SCAN_STEPS
        if (options & SCAN_COMPLETE or self.node) and stream.link.version >= MIN_VERSION_UNDECIDED:
            options |= SCAN_UNDECIDED
        partitions = [partition for group in stream.groups for partition in self._groups[group]]
        after, before = (self.stop, stream.after) if options & SCAN_REVERSE else (stream.after, self.stop)
        epoch = self._epoch if len(partitions) == 1 == len(self._groups) else 0  # R164
        message = Scan(0, self.store, self.prefix, partitions, after, limit, options, before, epoch)
        return stream.link.send_request(message.for_version(stream.link.version), deadline_s)

    def _refused(self, stream: _Stream, reply: Reply) -> KvError:
        name = stream.link.name
        self._refusals[name] = self._refusals.get(name, 0) + 1
        error = make_error(stream.link, reply)
        if isinstance(error, InvalidRequest):
            raise error
        if isinstance(reply, Failed) and isinstance(error, NotConnected):
            stream.link.note_serving(False)
        return error

    def _all_replicas_failed(self, partitions: list[int]) -> bool:
        owners = {link.name for partition in partitions for link in self._owners(partition)}
        return bool(owners) and all(self._refusals.get(name, 0) >= REFUSALS_MAX for name in owners)

    def _owners(self, partition: int) -> list[NodeConnection]:
        """Return a partition's usable replicas, best first, except those from which the scan is already reading it."""
        links = self.pool.router.owners(partition, self._replicas)
        return [link for link in links if link.name not in self._read_at[partition] and self.node in ("", link.name)]

    async def _assign(self, after: str, groups: list[int], deadline_s: float) -> list[_Stream]:
        """Assign each group to the available replica with the fewest failures, and return one stream per node."""
        shares: dict[str, _Stream] = {}
        for partition in groups:
            links = self._owners(partition) or await self._await_owner(partition, deadline_s)
            link = min(links, key=lambda link: self._refusals.get(link.name, 0)) if self._refusals else links[0]
            self._read_at[partition].add(link.name)
            if link.name not in shares:
                shares[link.name] = _Stream(link, [], after)
            shares[link.name].groups.append(partition)
        return list(shares.values())

    async def _await_owner(self, partition: int, deadline_s: float) -> list[NodeConnection]:
        pool = self.pool
        deadline_s = min(deadline_s, pool.loop.time() + self.wait_s)
        while not pool.is_closed and (left_s := deadline_s - pool.loop.time()) > 0:
            self._check_ring()
            if links := self._owners(partition):
                return links
            causes = {link.health.degraded for link in pool.router.owners(partition, self._replicas)}
            if self.wait_s != math.inf and causes == {NO_QUORUM}:
                break
            await pool.wait_for_node(left_s)
        if self.copies > 1:
            few = f"fewer than {self.copies} replicas of partition {partition} are connected"
            raise QuorumUnreachable(f"no quorum for a complete scan: {few}")
        raise NotConnected(f"cannot finish the scan: no replica of partition {partition} is connected")
