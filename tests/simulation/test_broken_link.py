"""A node that has lost only its link to one running peer knows that it is behind (R226)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import ONE_READ, inside, run, serving
from simulation.test_behind import KEYS, LARGE, listed, live_keys, reach_only, values, write

from kvclient.wire.status import CATCHING_UP
from kvnode.config import StoreConfig, local
from kvnode.server.cluster.rpc import sleep
from kvnode.server.cluster.timings import RECOMPARE_S
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import behind

pytestmark = pytest.mark.slow

CACHE = StoreConfig("cache", replicas=1, bytes_max=20 * len(LARGE), when_full="evict")
WITH_CACHE = replace(ONE_READ, partitions=8, stores={**ONE_READ.stores, "cache": CACHE})
FIVE = replace(local(5), partitions=4, stores={"default": StoreConfig(replicas=5, r=1)})


def cut(world: SimWorld, one: str, other: str, *, is_broken: bool = True) -> None:
    world.network.wire(one, other).is_refused = world.network.wire(other, one).is_refused = is_broken
    world.network.reset(one, other)


def causes(world: SimWorld) -> list[str]:
    return [host.node.peers.health.degraded for host in world.hosts if host.is_up]


async def write_at(world: SimWorld, index: int, value: str, **options: object) -> None:
    reach_only(world, world.hosts[index])
    await write(world, value, **options)


async def reads_and_writes_follow_the_majority_without_repair(world: SimWorld) -> None:
    for host in world.hosts:
        host.node.background.anti_entropy.tick = lambda now_s: None
    cut(world, "n1", "n3")
    await asyncio.sleep(5)
    for value in ("first", "second"):
        await write_at(world, 0, value, consistency="quorum")
        await asyncio.sleep(4)
        reach_only(world, world.hosts[2])
        assert await values(world) == {value}
    await write_at(world, 0, "strong", consistency="strong")
    await asyncio.sleep(4)
    await write_at(world, 2, "last")
    assert await values(world, consistency="strong") == {"last"}


async def both_ends_are_behind_until_the_link_is_back(world: SimWorld) -> None:
    cut(world, "n1", "n3")
    await asyncio.sleep(8)
    assert causes(world) == [CATCHING_UP, "", CATCHING_UP, "", ""]
    cut(world, "n1", "n3", is_broken=False)
    await asyncio.sleep(5)
    assert causes(world) == [""] * 5


async def scans_follow_a_peer_that_cannot_connect(world: SimWorld) -> None:
    cut(world, "n1", "n3")
    world.network.wire("n3", "n1").is_refused = False
    await asyncio.sleep(25)
    await write_at(world, 0, "new", consistency="quorum")
    await asyncio.sleep(30)
    reach_only(world, world.hosts[2])
    assert await listed(world) == len(KEYS)


async def the_writes_of_a_peer_that_dies_behind_the_link_arrive(world: SimWorld) -> None:
    await asyncio.sleep(5)
    cut(world, "n1", "n3")
    await asyncio.sleep(2.2)
    await write_at(world, 2, "new", consistency="quorum")
    world.crash(2)
    await asyncio.sleep(25)
    assert live_keys(world.hosts[0]) == len(KEYS)


async def keys_without_another_replica_are_still_evicted(world: SimWorld) -> None:
    cut(world, "n1", "n3")
    await asyncio.sleep(8)
    await write(world, LARGE, "cache", [f"k{number}" for number in range(120)])
    await asyncio.sleep(3)
    assert sum(live_keys(host, "cache") for host in world.hosts) <= 40


CASES = [
    (reads_and_writes_follow_the_majority_without_repair, ONE_READ, behind.broken_link_counts_as_healthy),
    (both_ends_are_behind_until_the_link_is_back, FIVE, behind.broken_link_counts_as_healthy),
    (scans_follow_a_peer_that_cannot_connect, ONE_READ, behind.broken_link_counts_as_healthy),
    (the_writes_of_a_peer_that_dies_behind_the_link_arrive, ONE_READ, behind.survivors_compare_only_once),
    (keys_without_another_replica_are_still_evicted, WITH_CACHE, behind.broken_link_stops_eviction),
]


@pytest.mark.patches
@pytest.mark.parametrize(("scenario", "config", "mutant"), CASES, ids=[case[0].__name__ for case in CASES])
def test_the_scenario_fails_only_with_its_mutant(scenario, config, mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    run(world := serving(config), scenario(world))
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        run(world := serving(config), scenario(world))


@inside(lambda: serving(ONE_READ))
async def test_the_wait_ends_when_the_unheard_peer_dies(world: SimWorld) -> None:
    cut(world, "n1", "n3")
    await asyncio.sleep(8)
    await write_at(world, 2, "new", consistency="quorum")
    world.crash(2)
    await asyncio.sleep(10)
    assert causes(world) == ["", ""]
    assert live_keys(world.hosts[0]) == len(KEYS)


@inside(lambda: serving(FIVE))
async def test_long_sessions_with_some_peers_do_not_starve_the_others(world: SimWorld) -> None:
    anti_entropy = world.hosts[4].node.background.anti_entropy
    session, compared = anti_entropy._session, set()

    def slowly(delivery, store):
        compared.add(anti_entropy._active)
        yield from sleep(RECOMPARE_S)
        yield from session(delivery, store)

    anti_entropy._session = slowly
    cut(world, "n1", "n5")
    await asyncio.sleep(3 * RECOMPARE_S)
    assert compared == {1, 2, 3}
