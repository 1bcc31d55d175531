"""Measure how exactly simulated clusters of several sizes keep a store's budget (R130, R157, R158).

One writer offers twice the budget to a store that refuses, and to one that evicts. Several writers do the same to a
third store, which refuses. They then use a fourth as a cache, with keys from a Zipf distribution, and an exact LRU
cache receives the same keys. The size of a store is taken after every write, from the counts that `usage` reports.

Time is simulated, so the results do not depend on the machine. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
from collections import OrderedDict
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import kvclient
from kvnode.config import StoreConfig, local
from kvnode.testing.simulation.world import SimWorld
from scripts.benchmarks.command import Report, number, options, some_of
from scripts.benchmarks.common import progress
from scripts.benchmarks.load import fill

BUDGET = 1_000_000
PARTITIONS = 64
VALUE_BYTES = 5000
SMALLEST_BYTES, LARGEST_BYTES = 100, 15 * BUDGET // 100
WRITERS = 4
ZIPF = 0.99
PROFILES = ("equal", "mixed", "skewed")
"""Equal values; sizes spread evenly on a logarithmic scale; equal values with every second key in one partition."""
STORES = {"refuse1": "refuse", "refuseN": "refuse", "evicts1": "evict", "evictsN": "evict"}

Item = tuple[str, int]
"""A key and the size of its value."""
OPTIONS = options(
    nodes=number(None, "cluster sizes (default: 3 6 9)") | {"nargs": "+", "default": [3, 6, 9]},
    profiles=some_of(PROFILES),
    requests=number(3000, "requests to the cache; a quarter warm it up"),
    seed=number(1, "seed of the simulation", 0),
)


class Result(NamedTuple):
    """The measurements of one cluster. Sizes are fractions of the budget, and hit rates are percentages."""

    first_refusal: float
    """The size before the first refused write, plus the write's own size."""
    first_eviction: float
    """The largest size until the first eviction, which includes the write that caused it."""
    peak_one: float
    peak_many: float
    largest_value: float
    hit_rate: float
    exact_hit_rate: float

    @property
    def meets_targets(self) -> bool:
        """Whether every measurement is within its target."""
        return (
            min(self.first_refusal, self.first_eviction) >= 0.95
            and self.peak_one <= 1.1 + self.largest_value
            and self.peak_many <= 1.1 + WRITERS * self.largest_value
            and self.hit_rate >= self.exact_hit_rate - 3
        )


class _Store:
    """One store of the simulated cluster, and its largest size."""

    def __init__(self, world: SimWorld, kv: kvclient.Kv, name: str) -> None:
        self.handle, self.name, self.peak_bytes = kv.store(name), name, 0
        self.first_full_bytes = 0
        self._nodes = [host.node for host in world.hosts]
        self._view = self._nodes[0].view

    def items(self, profile: str, rng: random.Random, total_bytes: int) -> list[Item]:
        """Return distinct keys whose values add up to at least `total_bytes`."""
        keys = (f"k{number}" for number in itertools.count())
        crowded = (key for key in keys if self._view.of(f"{self.name}\0{key}".encode()).prefix == b"\0\0")
        items: list[Item] = []
        while total_bytes > 0:
            mixed_bytes = round(SMALLEST_BYTES * (LARGEST_BYTES / SMALLEST_BYTES) ** rng.random())
            key = next(crowded if profile == "skewed" and len(items) % 2 else keys)
            items.append((key, mixed_bytes if profile == "mixed" else VALUE_BYTES))
            total_bytes -= items[-1][1]
        return items

    def live_bytes(self, item: Item) -> int:
        """Return what an item adds to the store."""
        return len(self.name) + 1 + len(item[0]) + item[1]

    def _size_bytes(self) -> int:
        primaries = (self._nodes[self._view.of_partition(self.name, at).owners[0]] for at in range(PARTITIONS))
        parts = (node.usage.partitions[at] for at, node in enumerate(primaries))
        counts = (part.stores.get(self.name.encode()) for part in parts if part is not None)
        return sum(each.live_bytes for each in counts if each is not None)

    def _has_evicted(self) -> bool:
        return any(node.usage.evictions.get(self.name) for node in self._nodes)

    async def put(self, item: Item) -> None:
        """Write an item, and note the store's size."""
        wanted_bytes, is_refused = self._size_bytes() + self.live_bytes(item), False
        try:
            await self.handle.put(item[0], bytes(item[1]))
        except kvclient.StoreFull:
            is_refused = True
        self.peak_bytes = max(self.peak_bytes, self._size_bytes())
        if not self.first_full_bytes and (is_refused or self._has_evicted()):
            self.first_full_bytes = wanted_bytes if is_refused else self.peak_bytes

    async def serve(self, hits: set[int], request: tuple[int, Item]) -> None:
        """Get a numbered request's item, and put it after a miss."""
        position, item = request
        if await self.handle.get(item[0]) is None:
            await self.put(item)
        else:
            hits.add(position)


def _exact_hits(store: _Store, requests: list[Item]) -> set[int]:
    cache, size_bytes, hits = OrderedDict[Item, None](), 0, set()
    for position, item in enumerate(requests):
        if item in cache:
            hits.add(position)
            cache.move_to_end(item)
            continue
        cache[item] = None
        size_bytes += store.live_bytes(item)
        while size_bytes > BUDGET:
            size_bytes -= store.live_bytes(cache.popitem(last=False)[0])
    return hits


async def _measure(world: SimWorld, profile: str, count: int, rng: random.Random) -> Result:
    await world.serving()
    await asyncio.sleep(2)  # until the nodes have counted their rows
    async with kvclient.connect(world.addresses) as kv:
        refuse_one, refuse_many, evict_one, cache = stores = [_Store(world, kv, name) for name in STORES]
        for store in stores[:3]:
            await fill(store.items(profile, rng, 2 * BUDGET), store.put, WRITERS if store is refuse_many else 1)
        keys = cache.items(profile, rng, 10 * BUDGET)
        requests = rng.choices(keys, [rank**-ZIPF for rank in range(1, len(keys) + 1)], k=count)
        hits = set[int]()
        await fill(enumerate(requests), partial(cache.serve, hits), WRITERS)
    warm = range(count // 4, count)
    return Result(
        refuse_one.first_full_bytes / BUDGET,
        evict_one.first_full_bytes / BUDGET,
        max(refuse_one.peak_bytes, evict_one.peak_bytes) / BUDGET,
        max(refuse_many.peak_bytes, cache.peak_bytes) / BUDGET,
        (LARGEST_BYTES if profile == "mixed" else VALUE_BYTES) / BUDGET,
        100 * len(hits.intersection(warm)) / len(warm),
        100 * len(_exact_hits(cache, requests).intersection(warm)) / len(warm),
    )


def measure(nodes: int, profile: str, requests: int, seed: int = 1) -> Result:
    """Run all phases on a new simulated cluster."""
    config = local(nodes)
    stores = {name: StoreConfig(name, bytes_max=BUDGET, when_full=when_full) for name, when_full in STORES.items()}
    world = SimWorld(seed, replace(config, partitions=PARTITIONS, stores={"default": StoreConfig(), **stores}))
    try:
        for index in range(nodes):
            world.start(index)
        return world.run(_measure(world, profile, requests, random.Random(seed)))
    finally:
        world.close()


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    rows, document, is_met = [], [], True
    for nodes, profile in itertools.product(arguments.nodes, arguments.profiles):
        progress(f"{nodes} nodes, {profile} values")
        result = measure(nodes, profile, arguments.requests, arguments.seed)
        rows.append(
            (nodes, profile, *(f"{size:.3f}" for size in result[:4]), *(f"{rate:.1f} %" for rate in result[5:]))
        )
        document.append({"nodes": nodes, "values": profile, **result._asdict()})
        is_met &= result.meets_targets
    sizes = ("First refusal", "First eviction", "Peak, 1 writer", f"Peak, {WRITERS} writers")
    return Report(document, ("Nodes", "Values", *sizes, "Hit rate", "Exact LRU"), rows, is_met=is_met)
