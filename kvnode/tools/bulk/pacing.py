"""Read the pages of many partitions at once, without slowing down the cluster's other clients.

A *window* limits the pages in flight, as in TCP Vegas: it grows while a page takes little more than the round trip, and
shrinks otherwise. Small partitions therefore share their round trips, while large values, a busy node or a slow file
leave only a few pages in memory.

With `--pace` below 100 the pages are small, and are read in waves with a pause after each. The pause grows with the
time that its wave took beyond the round trip, so a busy cluster is read more slowly.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress

from kvclient import Kv, KvError
from kvclient.internal import Partitions

PAGE_KEYS = 1000
PACED_PAGE_KEYS = 64
"""Keys per page below full pace. A node is blocked while it builds a page, here about as long as for one write."""
WINDOW_MAX = 64
PAUSE_S_MAX = 1.0
"""The longest pause between page requests. Time spent waiting for a dead node is no reason to pause for longer."""
BUSY_PACE = 0.5
"""The pace of an adaptive backup while the cluster has clients. It is the default of `kvnode backup --pace`."""
BUSY_OPERATIONS_PER_S = 20
"""The rate of operations in the whole cluster from which it counts as having clients."""
_FULL_WINDOW_MIN = 3
"""Minimum number of pages in flight at full pace, so that the nodes build pages while the command processes one."""
_DELAY_S, _PACED_DELAY_S = 0.1, 0.01
"""More pages are requested at once if a page takes at most this much longer than 1.5 round trips.

The first value applies at full pace, and the second below it.
"""
_OBSERVE_S, _FIRST_OBSERVE_S = 1.0, 0.1


class Pacer:
    """Runs the readers of one pass over the partitions."""

    def __init__(self, kv: Kv, pace: float | None) -> None:
        """`pace` is the fraction of the time spent reading, in (0, 1]. None adapts it to the clients' operations."""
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
        """Exhaust `readers`, each step of which reads and processes one page. The first error ends all of them."""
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
            pace, began_s, round_trip_s = self._pace, self._now_s(), self._round_trip_s()
            window = min(WINDOW_MAX, self._window if pace < 1 else max(self._window, _FULL_WINDOW_MIN))
            while idle and len(running) < window:
                running.add(group.create_task(self._step(idle.pop(), idle, round_trip_s)))
            until = asyncio.ALL_COMPLETED if pace < 1 else asyncio.FIRST_COMPLETED
            _, running = await asyncio.wait(running, return_when=until)
            if pace < 1:
                await asyncio.sleep(min(PAUSE_S_MAX, (self._now_s() - began_s - round_trip_s) * (1 / pace - 1)))

    async def _step(
        self, reader: AsyncIterator[object], idle: list[AsyncIterator[object]], round_trip_s: float
    ) -> None:
        began_s = self._now_s()
        try:
            await anext(reader)
        except StopAsyncIteration:
            return
        idle.append(reader)
        # a long round trip also varies more
        is_timely = self._now_s() - began_s <= 1.5 * round_trip_s + (_PACED_DELAY_S if self._pace < 1 else _DELAY_S)
        self._window = min(WINDOW_MAX, self._window + 1) if is_timely else max(1, self._window - 1)

    def _round_trip_s(self) -> float:
        return max((link.clock.rtt_s for link in Partitions(self._kv).connections.values()), default=0.0)

    async def _observe(self) -> None:
        """Adapt the pace until cancelled. It stays at `BUSY_PACE` unless the nodes' counters show an idle cluster."""
        before: dict[str, int] = {}
        before_s, wait_s = self._now_s(), _FIRST_OBSERVE_S
        while self._is_adaptive:
            counts, now_s = await self._operations(), self._now_s()
            added = [abs(count - before[name]) for name, count in counts.items() if name in before]
            is_idle = bool(added) and sum(added) < BUSY_OPERATIONS_PER_S * (now_s - before_s)
            self._pace = 1.0 if is_idle else BUSY_PACE
            before, before_s = counts, now_s
            await asyncio.sleep(wait_s)
            wait_s = _OBSERVE_S

    async def _operations(self) -> dict[str, int]:
        """Return how many operations each reachable node has served. The backup's own pages count as scans."""
        with suppress(KvError):
            return {
                name: sum(count for kind, count in status["ops"].items() if kind != "scan")
                for name, status in (await self._kv.status(timeout=_OBSERVE_S)).items()
                if "ops" in status
            }
        return {}
