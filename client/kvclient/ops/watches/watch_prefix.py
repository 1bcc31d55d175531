"""Watches a prefix by list and watch: subscribe, scan, and then read each key that a node reports as changed (R108).

The watch remembers the version of every existing key under its prefix, and yields a key when its version changes. A
node's notification only says which key to read. Every item comes from a quorum scan, a strong read, or a read whose
version a quorum confirms (see `prefix_confirmation`). Scans and reads never overlap, so a key's states are yielded in
order.

The work is done in *steps*, each of which scans or reads one batch of keys. All progress is kept in attributes, so a
step that fails loses nothing. Each step runs in a background task, which outlives a caller that stops waiting. The
watch therefore advances however short the caller's timeouts are.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import accumulate, islice
from math import inf
from typing import Any, Final, NamedTuple, Self

from kvclient.errors import KvError, client_closed
from kvclient.item import Item, V
from kvclient.net.routing.pool import ConnectionPool
from kvclient.ops.listings.scan_reader import read_quorum
from kvclient.ops.watches.iterator import call_on
from kvclient.ops.watches.prefix_confirmation import read_confirmed
from kvclient.ops.watches.prefix_subscriptions import Subscriptions
from kvclient.ops.watches.watch import PAUSE_S, is_outage, report_outage
from kvclient.tasks import let_others_run
from kvclient.wire.lock_keys import TOKENS, is_queue_key
from kvclient.wire.values import NO_VERSION, Version, version_timestamp_ms

BATCH_KEYS: Final = 256
"""Number of keys that a prefix watch scans or reads at a time, which bounds the changes that it buffers."""
SUBSCRIBE_S: Final = 1.0
"""Maximum seconds for which a prefix watch delays its scan while the nodes confirm its subscriptions."""
STRAGGLERS_S: Final = 0.05
"""Seconds for which a prefix watch waits for the remaining nodes after a quorum has confirmed its subscriptions."""
POLL_S: Final = 1.0
"""Extra seconds between the scans of a prefix watch that has too few subscriptions.

Without subscriptions at a quorum of the replicas, the watch must scan repeatedly to find changes.
"""
SCAN_PAUSE_S_MAX: Final = 10.0
"""Maximum pause between two scans, in seconds.

After each scan, the watch pauses for as long as the scan took, to leave time for other work.
"""
RETRY_S: Final = 0.2
"""Pause before a failed scan or read is repeated, and before a key that should have expired is read again."""
_CONFIRM_BYTES_MAX: Final = 32 * 1024
"""Maximum total size of the keys in one `ReadVersions` request, so that it fits every node's frame size limit."""
_CLOCK_S: Final = 1.0
"""Longest time that a watch sleeps while one of its keys has an expiry, because the cluster's clock may jump."""


class KeyChange[V = Any](NamedTuple):
    """A key and its new state, as yielded by `watch_prefix`."""

    key: str
    """The key that changed. It is "" in the one `KeyChange` that marks the end of the initially existing keys."""
    item: Item[V] | None
    """The key's item, or None if it was deleted or has expired."""


@dataclass
class _Scan:
    """A scan in progress. After an error, it resumes with the key that follows the last one received."""

    unseen: set[str]
    """The keys that the watch knew before the scan, and that the scan has not returned yet."""
    started_s: float
    after: str = ""
    items: AsyncIterator[Item] | None = None


class PrefixWatch[V = Any]:
    """An endless asynchronous iterator of `KeyChange`, returned by `Store.watch_prefix`.

    It stays usable after an error, a timeout or a cancellation: the next iteration continues where it stopped. One task
    at a time may iterate. The watch ends with `aclose`, or when it is no longer referenced. Once its client is closed,
    each iteration raises `NotConnected`.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        store: str,
        prefix: str,
        scan: Callable[[str], AsyncIterator[Item]],
        read: Callable[..., Awaitable[Mapping[str, Item | KvError | None]]],
        timeout_s: float,
        wait_for_cluster: bool = False,
    ) -> None:
        """Create a watch of the keys in `store` that start with `prefix`.

        The callback `scan(after)` starts a quorum scan of the prefix after the given key. `read` is the store's
        `get_many`.
        """
        self._pool = pool
        self._loop = pool.loop
        self._subscriptions = Subscriptions(pool, store, prefix)
        self._store = store
        self._start_scan = scan
        self._timeout_s = timeout_s
        self._read = partial(read, timeout=timeout_s, max_age=0)
        self._hidden = TOKENS if pool.table.settings(store).type == "value" else ""
        self._waits_for_cluster = wait_for_cluster
        self._is_outage_reported = False
        self._versions: dict[str, Version] = {}
        self._expiries = _Expiries()
        self._ready: deque[KeyChange] = deque()
        self._unread: dict[str, bool] = {}
        """The keys to read, oldest first. A key maps to True if a node reported an eventual write of it."""
        self._postponed: dict[str, bool] = {}
        """The keys that should have expired but still existed when read. They are read again at the time `_retry_s`."""
        self._scan: _Scan | None = None
        self._scanned_s = self._retry_s = -inf
        self._failing_since_s = inf
        self._step: asyncio.Task[None] | None = None
        """The task that scans or reads the current batch of keys. It stays set until a caller has seen it finish."""
        self._failure: Exception | None = None
        """The error of the latest scan or read step, until it is raised to the caller."""
        self._is_synced = self._is_running = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyChange[V]:
        try:
            is_open = await self._fill()
        except Exception:
            await let_others_run()
            raise
        if not is_open:
            raise StopAsyncIteration
        return self._ready.popleft()

    async def aclose(self) -> None:
        """End the watch and free its subscriptions on the nodes. A task that is waiting in it leaves its loop."""
        end_watch(self)

    def _cancel(self) -> None:
        self._subscriptions.close()
        if self._step is not None:
            self._step.cancel()

    def __del__(self) -> None:
        self._subscriptions.is_closed = True  # this may run on any thread, so their own timer cancels them

    async def _fill(self) -> bool:
        """Wait until a change is ready. Return False if the watch is closed."""
        if self._is_running:
            raise RuntimeError("another task is already iterating over this watch")
        self._pool.check_loop()
        self._is_running = True
        try:
            while not (self._ready or self._subscriptions.is_closed):
                if self._pool.is_closed:
                    raise client_closed()
                await self._advance()
        finally:
            self._is_running = False
        return not self._subscriptions.is_closed

    async def _advance(self) -> None:
        """Run the watch's next batch of scanning or reading, and raise its error if it fails.

        If there is nothing to do, wait for a notification instead.
        """
        if self._step is None:
            self._subscriptions.changed.clear()
            if (step := self._next_step()) is None:
                await self._idle()  # not in a task, which would keep an unreferenced watch alive
                return
            self._step = self._pool.start(self._run(step), runs_program_code=True)
        await asyncio.wait((self._step,))
        failure = self._failure
        self._failure = None
        self._step = None
        if failure is not None:
            raise failure

    def _next_step(self) -> Callable[[], Awaitable[None]] | None:
        if self._scan is not None:
            return partial(self._continue_scan, self._scan)
        if self._next_scan_s() <= self._loop.time():
            return self._begin_scan
        return partial(self._read_keys, keys) if (keys := self._keys_to_read()) else None

    async def _run(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run the callback `step`, which scans or reads one batch of keys.

        An error is saved so that the iterator can raise it later. A temporary error is dropped while the watch may
        still retry.
        """
        started_s = self._loop.time()
        try:
            await step()
        except KvError as error:
            if self._failing_since_s == inf:  # a new outage
                self._is_outage_reported = False
            self._failing_since_s = min(self._failing_since_s, started_s)
            is_overdue = self._loop.time() - self._failing_since_s >= self._timeout_s
            if self._waits_for_cluster and is_outage(self._pool, error):
                if is_overdue and not self._is_outage_reported:
                    self._is_outage_reported = True
                    report_outage(error)
                if not self._ready:
                    await asyncio.sleep(PAUSE_S if is_overdue else RETRY_S)
            elif is_overdue or not error.retryable:
                self._failing_since_s = inf
                self._failure = error
            elif not self._ready:
                await asyncio.sleep(RETRY_S)
        except Exception as error:  # for example from the store's merge function
            self._failure = error

    async def _idle(self) -> None:
        """Wait until a scan or a read may be due."""
        if not self._subscriptions.reported:
            expiry_s = min(_CLOCK_S, (self._expiries.first_ms - self._now_ms()) / 1000) if self._expiries else inf
            retry_s = self._retry_s if self._postponed else inf
            await self._wait(min(self._next_scan_s(), retry_s, self._loop.time() + expiry_s))

    async def _wait(self, until_s: float) -> None:
        """Wait for a notification from the subscriptions, or until the loop time `until_s`."""
        changed = self._subscriptions.changed
        timer = None if until_s == inf else self._loop.call_at(until_s + 0.001, changed.set)
        try:
            await changed.wait()
        finally:
            changed.clear()
            if timer is not None:
                timer.cancel()

    def _now_ms(self) -> float:
        """Estimate the cluster's time in Unix milliseconds, as the highest clock reading among the connected nodes."""
        now_s = self._loop.time()
        return max((link.clock.time_ms(now_s) for link in self._pool.links.values()), default=0)

    # -- scans

    def _next_scan_s(self) -> float:
        if self._subscriptions.are_complete:
            return inf
        return self._scanned_s + (0.0 if self._subscriptions.are_enough else POLL_S)

    async def _begin_scan(self) -> None:
        subscriptions = self._subscriptions
        until_s = self._loop.time() + min(SUBSCRIBE_S, self._timeout_s)
        subscriptions.maintain()
        while subscriptions.are_pending and self._loop.time() < until_s:
            if subscriptions.are_enough:
                until_s = min(until_s, self._loop.time() + STRAGGLERS_S)
            await self._wait(until_s)
        subscriptions.on_scan()
        self._scan = _Scan(set(self._versions), self._loop.time())

    async def _continue_scan(self, scan: _Scan) -> None:
        items, scan.items = scan.items or self._start_scan(scan.after), None  # an exception ends the iterator
        for _ in range(BATCH_KEYS):
            item = await anext(items, None)
            self._failing_since_s = inf
            if item is None:
                self._end_scan(scan)
                return
            scan.after = item.key
            scan.unseen.discard(item.key)
            if item.version >= self._versions.get(item.key, NO_VERSION):
                self._update(item.key, item)
            else:  # only a strong read may return a smaller version (R80)
                self._unread[item.key] = False
        scan.items = items

    def _end_scan(self, scan: _Scan) -> None:
        # A scan omits a key that has expired by the replicas' clocks, but only a strong read makes that final (R63).
        self._unread.update(dict.fromkeys(sorted(scan.unseen), False))
        now_s = self._loop.time()
        self._scan = None
        self._scanned_s = now_s + min(max(now_s - scan.started_s, RETRY_S), SCAN_PAUSE_S_MAX)
        if not self._is_synced:
            self._is_synced = True
            self._ready.append(KeyChange("", None))

    # -- reads

    def _keys_to_read(self) -> list[str]:
        """Return the next batch of keys that may have changed or expired since the watch last read them."""
        unread = self._unread
        reported = self._subscriptions.reported
        if self._postponed and self._retry_s <= self._loop.time():
            unread.update(self._postponed)
            self._postponed.clear()
        if self._expiries:
            unread.update(dict.fromkeys(self._expiries.pop_due(self._now_ms()), False))
        # Reports are compared only now, because a read in flight when they arrived may have changed the table.
        for key in list(islice(reported, BATCH_KEYS if len(unread) < BATCH_KEYS else 0)):
            version = reported.pop(key)
            is_changed = version != self._versions.get(key, NO_VERSION)
            if is_changed and key != self._hidden and not is_queue_key(key):
                unread[key] = key not in unread and version_timestamp_ms(Version(version)) != 0
        return list(islice(unread, BATCH_KEYS))

    async def _read_keys(self, keys: list[str]) -> None:
        """Read keys, and queue their changes. Raises the error of a key that could not be read."""
        eventual = [key for key in keys if self._unread[key]]
        sizes = accumulate(len(key.encode()) for key in eventual)
        if eventual := [key for key, size in zip(eventual, sizes, strict=True) if size <= _CONFIRM_BYTES_MAX]:
            await self._confirm(eventual)
        if keys := [key for key in keys if key in self._unread]:
            await self._read_strongly(keys)

    async def _confirm(self, keys: list[str]) -> None:
        read = partial(self._read, consistency="eventual", r=1)
        for key, item in (await read_confirmed(self._subscriptions, read, keys)).items():
            if item.version > self._versions.get(key, NO_VERSION):
                del self._unread[key]
                self._update(key, item)

    async def _read_strongly(self, keys: list[str]) -> None:
        failure = None
        copies = read_quorum(self._pool, self._store)
        for key, found in (await self._read(keys, consistency="strong", r=copies)).items():
            del self._unread[key]
            if isinstance(found, KvError):
                failure = found
                self._unread[key] = False
            else:
                self._update(key, found)
        if failure is not None:
            raise failure
        self._failing_since_s = inf

    def _update(self, key: str, item: Item | None) -> None:
        """Record a key's current item, and queue a `KeyChange` if its version differs from the last one recorded."""
        if (NO_VERSION if item is None else item.version) != self._versions.get(key, NO_VERSION):
            self._ready.append(KeyChange(key, item))
            self._expiries.set(key, None if item is None else item.expires_at)
            if item is None:
                del self._versions[key]
            else:
                self._versions[key] = item.version
        elif item is not None and item.expires_at is not None and key not in self._expiries:
            if not self._postponed:  # it is due by this client's estimate of the time, but not by the cluster's
                self._retry_s = self._loop.time() + RETRY_S
            self._postponed[key] = False


class _Expiries:
    """The expiry times of keys, as a heap with lazy deletion. Nodes send no notification when a key expires (R63)."""

    def __init__(self) -> None:
        self._at_ms: dict[str, int] = {}
        self._heap: list[tuple[int, str]] = []

    def __bool__(self) -> bool:
        return bool(self._heap)

    def __contains__(self, key: str) -> bool:
        return key in self._at_ms

    @property
    def first_ms(self) -> int:
        """A time in Unix milliseconds before which none of the tracked keys expires."""
        return self._heap[0][0]

    def set(self, key: str, expires_at: datetime | None) -> None:
        """Replace the key's expiry time; None removes it."""
        if expires_at is None:
            self._at_ms.pop(key, None)
            return
        self._at_ms[key] = at_ms = round(expires_at.timestamp() * 1000)
        heapq.heappush(self._heap, (at_ms, key))
        if len(self._heap) > 2 * len(self._at_ms) + BATCH_KEYS:
            self._heap = sorted((at_ms, key) for key, at_ms in self._at_ms.items())

    def pop_due(self, now_ms: float) -> Iterable[str]:
        """Remove and yield the keys that have expired at `now_ms`."""
        while self._heap and self._heap[0][0] <= now_ms:
            at_ms, key = heapq.heappop(self._heap)
            if self._at_ms.get(key) == at_ms:
                del self._at_ms[key]
                yield key


def end_watch(watch: PrefixWatch) -> None:
    """Do what `PrefixWatch.aclose` does, from any thread or signal handler."""
    watch._subscriptions.is_closed = True
    call_on(watch._loop, watch._cancel)


async def move_changes(watch: PrefixWatch, ready: deque[KeyChange]) -> None:
    """Wait until the watch has a change, and move all buffered changes to `ready`, for a sync client's thread."""
    await watch._fill()
    ready.extend(watch._ready)
    watch._ready.clear()
