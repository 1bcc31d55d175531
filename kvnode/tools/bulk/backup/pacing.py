"""Read many partitions concurrently, page by page, without slowing down the cluster's other clients.

A *window* limits the page requests in flight, as in TCP Vegas. The window grows while a request takes little more than
the network round trip, and shrinks otherwise. Many small partitions are therefore read at once. With large values, a
busy node or a slow output file, the window stays small, so only a few pages are in memory.

With `--pace` below 100, the reader requests small pages in groups, and pauses after each group. The longer a group
takes beyond the round trip, the longer the pause, so a busy cluster is read more slowly.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress

from kvclient import Kv, KvError
from kvclient.internal import Partitions

PAGE_KEYS = 1000
PACED_PAGE_KEYS = 64
"""Keys per page in a throttled backup.

A node is blocked while it builds a page, and a page of this size takes about as long as one write.
"""
WINDOW_MAX = 64
PAUSE_S_MAX = 1.0
"""The longest pause between the page requests of a throttled backup.

The limit is needed because a pause is proportional to the time that the preceding requests took, and that time can be
very long if a node has died.
"""
BUSY_PACE = 0.5
"""The fraction of its time that a backup spends reading by default, while other clients use the cluster."""
BUSY_OPERATIONS_PER_S = 20
"""Operations per second, in the whole cluster, at or above which a backup slows down for other clients."""
_FULL_WINDOW_MIN = 3
"""Minimum number of page requests that an unthrottled backup keeps in flight.

With several requests in flight, the nodes build the next pages while the backup processes the current one.
"""
_DELAY_S, _PACED_DELAY_S = 0.1, 0.01
"""Seconds of delay that a backup tolerates in a page request before it sends fewer requests at once.

The delay is the time that the request takes beyond 1.5 network round trips. `_DELAY_S` applies at full speed, and
`_PACED_DELAY_S` while the backup is throttled.
"""
_OBSERVE_S = 1.0
_FIRST_OBSERVE_S = 0.1


class Pacer:
    """Controls how many pages a scan of all partitions requests at once, and how long it pauses between them."""

    def __init__(self, kv: Kv, pace: float | None) -> None:
        """Create a pacer that limits how fast a scan reads from the cluster.

        `pace` is the fraction of the time to spend reading, in (0, 1]. None adapts it to the cluster's load.
        """
        self._kv = kv
        self._is_adaptive = pace is None
        self._pace = BUSY_PACE if pace is None else pace
        self._now_s = asyncio.get_running_loop().time
        self._window = 1

    @property
    def page_keys(self) -> int:
        """The number of keys to request for the next page."""
        return PACED_PAGE_KEYS if self._pace < 1 else PAGE_KEYS

    async def run(self, readers: Iterable[AsyncIterator[object]]) -> None:
        """Advance all `readers` concurrently until they are exhausted. An error in one stops them all.

        Each iteration of a reader must read and process one page.
        """
        try:
            async with asyncio.TaskGroup() as group:
                observer = group.create_task(self._observe())
                await self._read(group, list(readers))
                observer.cancel()
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _read(self, group: asyncio.TaskGroup, idle: list[AsyncIterator[object]]) -> None:
        running: set[asyncio.Task[None]] = set()
        while idle or running:
            pace = self._pace
            is_throttled = pace < 1
            began_s = self._now_s()
            round_trip_s = self._round_trip_s()
            window = min(WINDOW_MAX, self._window if is_throttled else max(self._window, _FULL_WINDOW_MIN))
            while idle and len(running) < window:
                running.add(group.create_task(self._step(idle.pop(), idle, round_trip_s)))
            until = asyncio.ALL_COMPLETED if is_throttled else asyncio.FIRST_COMPLETED
            _, running = await asyncio.wait(running, return_when=until)
            if is_throttled:
                work_s = self._now_s() - began_s - round_trip_s
                await asyncio.sleep(min(PAUSE_S_MAX, work_s * (1 / pace - 1)))

    async def _step(
        self, reader: AsyncIterator[object], idle: list[AsyncIterator[object]], round_trip_s: float
    ) -> None:
        began_s = self._now_s()
        try:
            await anext(reader)
        except StopAsyncIteration:
            return
        idle.append(reader)
        tolerated_s = _PACED_DELAY_S if self._pace < 1 else _DELAY_S
        is_timely = self._now_s() - began_s <= 1.5 * round_trip_s + tolerated_s  # a long round trip also varies more
        self._window = min(WINDOW_MAX, self._window + 1) if is_timely else max(1, self._window - 1)

    def _round_trip_s(self) -> float:
        return max((link.clock.rtt_s for link in Partitions(self._kv).connections.values()), default=0.0)

    async def _observe(self) -> None:
        """Watch the cluster's load and adjust the pace of reading, until cancelled.

        The pace is full speed while the cluster is idle, and `BUSY_PACE` while other clients use it.
        """
        before: dict[str, int] = {}
        before_s = self._now_s()
        wait_s = _FIRST_OBSERVE_S
        while self._is_adaptive:
            counts = await self._operations()
            now_s = self._now_s()
            added = [abs(count - before[name]) for name, count in counts.items() if name in before]
            is_idle = bool(added) and sum(added) < BUSY_OPERATIONS_PER_S * (now_s - before_s)
            self._pace = 1.0 if is_idle else BUSY_PACE
            before = counts
            before_s = now_s
            await asyncio.sleep(wait_s)
            wait_s = _OBSERVE_S

    async def _operations(self) -> dict[str, int]:
        """Return each reachable node's count of served operations, excluding scans and thus the backup's own reads."""
        with suppress(KvError):
            return {
                name: sum(count for kind, count in status["ops"].items() if kind != "scan")
                for name, status in (await self._kv.status(timeout=_OBSERVE_S)).items()
                if "ops" in status
            }
        return {}
