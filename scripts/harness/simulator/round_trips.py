"""Count the round trips between zones that each call takes, on virtual time, with and without `connect(zone=)`.

Three zones are equally far apart, and everything else takes almost no time, so a call's duration divided by the round
trip is its count. The second table compares the rates of clients in all three zones that write the same key.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any, TypeVar

import kvclient
from kvclient import runtime
from kvclient.wire.stores import MAJORITY
from kvnode.config import local
from kvnode.testing.simulation.world import SimWorld

T = TypeVar("T")
Call = Callable[[kvclient.Kv, str], Awaitable[object]]

ZONES = ("a", "b", "c")
PAUSE_S = 2.5
"""The time between two kinds of call, in which commits and a transaction's cleanup complete."""


async def _lock(kv: kvclient.Kv, key: str) -> None:
    async with kv.lock(f"lock/{key}", ttl=30):
        pass


CALLS: dict[str, Call] = {
    "eventual get": lambda kv, key: kv.get(key, consistency="eventual"),
    "default put": lambda kv, key: kv.put(f"default/{key}", 1),
    "strong get": lambda kv, key: kv.get(key, consistency="strong"),
    "strong put, known key": lambda kv, key: kv.put(key, 1, consistency="strong"),
    "strong put, new key": lambda kv, key: kv.put(f"new/{key}", 1, consistency="strong"),
    "transaction of two known keys": lambda kv, key: kv.transact(
        {key: kvclient.Put(1), f"other/{key}": kvclient.Put(1)}
    ),
    "lock and unlock, uncontended": _lock,
}
SHARED_CALLS: dict[str, Call] = {
    "incr": lambda kv, key: kv.incr(key),
    "update": lambda kv, key: kv.update(key, lambda value: value + 1, default=0),
    "transaction": lambda kv, key: kv.transact({f"own/{runtime.fraction()}": kvclient.Put(1), key: kvclient.Put(1)}),
}


class Deployment:
    """A simulated cluster in three zones. A host's zone is the first letter of its name."""

    def __init__(
        self, rtt_s: float, nodes_per_zone: int = 1, seed: int = 1, far_s: float = 0.0, w: int | str = MAJORITY
    ) -> None:
        """Start the nodes, whose stores all have this `w`.

        `far_s`, if given, replaces the round trip `rtt_s` to and from zone c.
        """
        config = local(len(ZONES) * nodes_per_zone)
        config = replace(config, stores={name: replace(store, w=w) for name, store in config.stores.items()})
        nodes = [
            replace(node, id=f"{ZONES[at % 3]}{at // 3}", zone=ZONES[at % 3]) for at, node in enumerate(config.nodes)
        ]
        self.world = SimWorld(seed, replace(config, nodes=tuple(nodes), partitions=16))
        self.world.loop.step_s = 2e-6
        self.rtt_s, self._far_s = rtt_s, far_s or rtt_s
        self._hosts: list[str] = []
        for host in self.world.hosts:
            self._connect(host.name)
            self.world.start(host.index)

    def _connect(self, name: str) -> None:
        for other in self._hosts:
            rtt_s = self._far_s if "c" in (name[0], other[0]) else self.rtt_s
            for wire in (self.world.network.wire(name, other), self.world.network.wire(other, name)):
                wire.latency_s, wire.jitter_s = 0.00005 if name[0] == other[0] else rtt_s / 2, 0.00001
        self._hosts.append(name)

    async def client(self, name: str, work: Callable[[kvclient.Kv], Awaitable[T]], *, has_zone: bool = True) -> T:
        """Run `work` with a client on a new host called `name`, and return its result."""

        async def main() -> T:
            async with kvclient.connect(self.world.addresses, zone=name[0] if has_zone else "") as kv:
                await asyncio.sleep(1)
                return await work(kv)

        self._connect(name)
        await self.world.serving()
        await asyncio.sleep(1)
        task = self.world.spawn(name, main)
        await asyncio.wait((task,))
        return task.result()

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        """Run `main` to its end, and then end the simulation."""
        try:
            return self.world.run(main)
        finally:
            self.world.close()


def round_trips(deployment: Deployment, keys: int, *, has_zone: bool) -> dict[str, set[int]]:
    """Return the counts of each of `CALLS` over `keys` keys, for the only client of the cluster."""
    counts: dict[str, set[int]] = {name: set() for name in CALLS}
    loop = deployment.world.loop

    async def work(kv: kvclient.Kv) -> None:
        names = [f"k{number}" for number in range(keys)]
        await _lock(kv, "first")  # creates the counter of fencing tokens
        await asyncio.gather(*(CALLS["transaction of two known keys"](kv, key) for key in names))
        for name, call in CALLS.items():
            await asyncio.sleep(PAUSE_S)
            for key in names:
                began_s = loop.time()
                await call(kv, key)
                counts[name].add(round((loop.time() - began_s) / deployment.rtt_s))

    deployment.run(deployment.client("a-client", work, has_zone=has_zone))
    return counts


def shared_rate(deployment: Deployment, call: Call, seconds: float, clients: int = 1, *, has_zone: bool) -> float:
    """Return the calls per second that `clients` clients in each zone complete on one key, each in a closed loop."""
    loop = deployment.world.loop

    async def work(kv: kvclient.Kv) -> int:
        done, until_s = 0, loop.time() + seconds
        while loop.time() < until_s:
            with suppress(kvclient.KvError):  # a distant client can lose every compare-and-swap until it times out
                await call(kv, "shared")
                done += loop.time() <= until_s
        return done

    async def main() -> float:
        names = [f"{zone}-client{number}" for zone, number in product(ZONES, range(clients))]
        return (
            sum(await asyncio.gather(*map(partial(deployment.client, work=work, has_zone=has_zone), names))) / seconds
        )

    return deployment.run(main())


def main() -> None:
    """Print both tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rtt-ms", type=float, default=60, help="round trip between two zones")
    parser.add_argument("--nodes", type=int, default=2, help="nodes in each zone")
    parser.add_argument("--seconds", type=float, default=30, help="virtual duration of each run on the shared key")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    deploy = partial(Deployment, options.rtt_ms / 1000, options.nodes, options.seed)
    columns = [round_trips(deploy(), 24, has_zone=has_zone) for has_zone in (False, True)]
    print("| Round trips between zones | Without a zone | With a zone |\n|---|---|---|")
    for name in CALLS:
        cells = [" to ".join(map(str, sorted({min(column[name]), max(column[name])}))) for column in columns]
        print(f"| {name} | {' | '.join(cells)} |")
    print("\n| Calls per second on one key | Without zones | With zones | Ratio |\n|---|---|---|---|")
    for name, call in SHARED_CALLS.items():
        plain, zoned = (shared_rate(deploy(), call, options.seconds, has_zone=has_zone) for has_zone in (False, True))
        print(f"| {name} | {plain:.1f} | {zoned:.1f} | {zoned / plain:.2f} |")


if __name__ == "__main__":
    main()
