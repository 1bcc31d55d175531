"""Runs `aimed_workload` during a chaos run, in the default store and in a store that evicts.

Real nodes do not show their steps, so an episode waits for about as long as a step takes to come. The shortest
`gc_grace` is a minute, and a strong write is remembered for another, so a run must last several minutes to meet purges.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Final

from kvclient import Kv, KvError
from scripts.harness.aimed_workload import AimedWorkload, Start
from scripts.harness.chaos.cluster import CACHE, CACHE_BYTES, GC_GRACE_S

_EPISODES_PER_S: Final = 8
_WAITS_S: Final = (0.0, GC_GRACE_S + 1.0, GC_GRACE_S + 1.0, 2 * GC_GRACE_S + 3.0)
_STARTS: Final[tuple[tuple[str, Start], ...]] = (("default", "deleted"), ("default", "expiring"), (CACHE, "stored"))


async def run_episodes(
    workload: AimedWorkload, kv: Kv, observer: Kv, rng: random.Random, go: asyncio.Event, stop: asyncio.Event
) -> None:
    """Start episodes while `go` is set, and keep the store that evicts full, until `stop` is set."""

    async def wait_for_step(key: str) -> float:
        with suppress(KvError):
            await kv.store(CACHE).put(f"filler/{key}", bytes(CACHE_BYTES // 10))
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), rng.choice(_WAITS_S) + rng.uniform(0, 4))
        await go.wait()
        return 0.0

    async with asyncio.TaskGroup() as group:
        while not stop.is_set():
            await go.wait()
            store, start = rng.choice(_STARTS)
            group.create_task(workload.run_episode(kv.store(store), observer.store(store), start, wait_for_step))
            await asyncio.sleep(rng.expovariate(_EPISODES_PER_S))
