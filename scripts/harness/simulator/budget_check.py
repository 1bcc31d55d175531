"""Scenarios that fill, empty and refill two stores with a budget, and check what they refuse and evict (R157-R160).

One client makes strong writes, one at a time, so it knows what each store holds. In between, one node misses a bulk
delete, and receives it slowly. Most clusters have more nodes than replicas, and one value takes a large part of the
budget, so no node's own partitions are a fair sample.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from kvclient import Delete, Kv, Put, Store, StoreFull
from scripts.harness.simulator.aimed import CACHE
from scripts.harness.simulator.scenario import Action, Cluster, Fault, Scenario
from scripts.harness.simulator.violation import fail_check

QUEUE: Final = "queue"
BUDGET: Final = 40_000
"""The budget of each store."""
NODES: Final = (3, 4, 6, 6)
_VALUE: Final = bytes(985)
"""With its key, a value takes at most 1,000 bytes."""
_ONSET_S, _OUTAGE_S = 4.0, 7.0
_NOTICE_S: Final = 3.0
_HINTS_MAX: Final = 2
"""The node that returns gets most deletes only from anti-entropy, some seconds later."""
_TIMEOUT_S: Final = 20.0


def with_budgets(rng: random.Random, seed: int) -> Scenario:
    """Return a scenario with a store that evicts, a store that refuses, and one outage."""
    nodes = rng.choice(NODES)
    cluster = Cluster(
        nodes=nodes,
        partitions=16,
        limits={"hints_max": _HINTS_MAX, "repair_interval_s": 10.0, "tree_rebuild_s": 600.0},
        delay_ms=rng.choice(((0.1, 1.0), (2.0, 5.0))),
        is_fifo=rng.random() < 0.5,
        cache_bytes=BUDGET,
        queue_bytes=BUDGET,
    )
    fault = Fault(
        rng.choice(("crash", "partition", "pause")), 1000 * _ONSET_S, 1000 * _OUTAGE_S, (rng.randrange(nodes),)
    )
    return Scenario(seed, cluster, ((Action("budgets", (CACHE,), timeout_ms=round(1000 * _TIMEOUT_S)),),), (fault,))


async def run_budgets(kv: Kv, began_s: float) -> None:
    """Run the workload around the outage of a scenario whose faults' schedule began at `began_s`."""
    cache, queue = (kv.store(name, consistency="strong", timeout=_TIMEOUT_S) for name in (CACHE, QUEUE))

    async def sleep_until(at_s: float) -> None:
        await asyncio.sleep(max(0.0, began_s + at_s - asyncio.get_running_loop().time()))

    kept, old, new = ([f"{name}{n}" for n in range(count)] for name, count in (("k", 6), ("o", 32), ("n", 33)))
    await _put_each(cache, kept + old)
    await sleep_until(_ONSET_S + _NOTICE_S)
    await cache.delete_many(old)
    await sleep_until(_ONSET_S + _OUTAGE_S + 0.3)
    await _put_each(cache, new)
    await _drain(queue, await _fill(queue))
    await _expect(cache, "store evicts below its budget", kept + new)
    await asyncio.sleep(15.0)  # until the node has caught up, and leads its partitions again
    await _check_order(cache, new + kept)


async def _put_each(store: Store, keys: Iterable[str]) -> None:
    for key in keys:
        await store.put(key, _VALUE)


async def _expect(store: Store, check: str, present: list[str], absent: Iterable[str] = ()) -> None:
    found = {item.key async for item in store.scan()}  # a scan is not a use
    if wrong := [key for key in present if key not in found] + [key for key in absent if key in found]:
        fail_check(check, f"{store.name} is wrong about {', '.join(wrong)}, and holds {', '.join(sorted(found))}")


async def _fill(queue: Store) -> list[str]:
    """Write one large value, and then jobs and tiny values until each is refused. Return the keys of the jobs."""
    await queue.put("large", bytes(BUDGET // 2))
    jobs: list[str] = []
    with suppress(StoreFull):
        while len(jobs) < 30:
            await queue.put(f"job{len(jobs)}", _VALUE)
            jobs.append(f"job{len(jobs)}")
    if not 18 <= len(jobs) <= 22:
        fail_check("store is not full at its budget", f"it admitted {len(jobs)} jobs, and has room for 20")
    for size in (512, 256, 128, 64, 32, 16):
        with suppress(StoreFull):
            await queue.put(f"rest{size}", bytes(size))
    return jobs


async def _drain(queue: Store, jobs: list[str]) -> None:
    """Take a lock in the full store, and replace jobs by results that are only a little smaller."""
    try:
        async with queue.lock("worker", value="w" * 100, ttl=30, wait=0):
            for job in jobs[:4]:
                # The result sorts first and so selects the coordinator, which may not be a replica of the job.
                await queue.transact({f"d{job}": [Put(_VALUE[2:])], job: [Delete()]})
    except StoreFull as error:
        fail_check("full store cannot drain", str(error))


async def _check_order(cache: Store, keys: list[str]) -> None:
    """Use `keys` in order, and write a value for which about half of them must make room."""
    for key in keys:
        await cache.get(key)
        await asyncio.sleep(0.05)
    await asyncio.sleep(1.0)
    await cache.put("large", bytes(BUDGET // 2))
    await asyncio.sleep(2.0)
    await _expect(cache, "eviction does not follow the order of use", ["large", *keys[-12:]], keys[:10])
