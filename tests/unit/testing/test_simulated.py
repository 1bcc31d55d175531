"""The guarantees that the `simulated` fixture gives to application tests."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import pytest

import kvclient
from kvclient.testing import SimulatedFaults, Simulation, Simulator
from kvnode.config import local
from kvnode.testing.simulation.loop import SimStuck
from kvnode.testing.simulation.world import MAIN

simulated = Simulator(local(3))
Inject = Callable[[SimulatedFaults], None]
ALL = ("n1", "n2", "n3")
OUTAGES: dict[str, Inject] = {
    "kill": lambda faults: faults.kill("n1", "n2"),
    "pause": lambda faults: faults.pause("n1", "n2"),
    "partition": lambda faults: faults.partition("n1/n2/n3"),
    "slow": lambda faults: faults.slow("n1", "n2", delay=6),
    "disconnect": lambda faults: faults.disconnect(*ALL),
    "hold_answers": lambda faults: faults.hold_answers(*ALL),
    "cut_power": lambda faults: faults.cut_power(*ALL),
    "fill_disk": lambda faults: faults.fill_disk(*ALL),
    "fail_disk": lambda faults: faults.fail_disk(*ALL),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OUTAGES)
def test_an_outage_stops_strong_writes_until_it_is_healed(name: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with kvclient.connect(sim.address, consistency="strong") as kv:
            await kv.put("before", 1)
            OUTAGES[name](sim.faults)
            with suppress(kvclient.KvError):  # a node notices a full disk only when it writes
                await kv.put("k", 1)
            with pytest.raises(kvclient.KvError):
                await kv.put("k", 2)
            sim.faults.heal()
            await asyncio.sleep(10)
            await kv.put("k", 3)
            assert (await kv.get("before")).value == 1

    simulated(scenario, seeds=1)


def test_connect_without_an_address_reaches_the_simulated_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(sim: Simulation) -> None:
        assert os.environ["KVNODE_URL"] == f"kvnode://{sim.address}"
        async with kvclient.connect() as kv:
            assert await kv.get("k") is None

    monkeypatch.setenv("KVNODE_URL", "kvnode://own.invalid")
    simulated(scenario, seeds=1)
    assert os.environ["KVNODE_URL"] == "kvnode://own.invalid"


@pytest.mark.slow
def test_the_seed_determines_the_faults_and_the_programs_randomness() -> None:
    runs, before = [], random.getstate()

    async def scenario(sim: Simulation) -> None:
        async with kvclient.connect(sim.address) as kv, sim.chaos():
            while sim.now < 20:
                await asyncio.sleep(random.random())
                with suppress(kvclient.KvError):
                    sim.note((await kv.put("k", 1, consistency="strong")).etag)
        runs.append(list(sim.events))

    simulated(scenario, seeds=[1, 2, 1])
    assert runs[0] == runs[2] != runs[1]
    assert random.getstate() == before


@pytest.mark.parametrize(("after_s", "is_killed"), [(1, True), (3, False)])
def test_a_program_that_is_killed_does_not_clean_up(after_s: float, is_killed: bool) -> None:
    async def program(address: str) -> None:
        async with kvclient.connect(address) as kv, kv.lock("lock", ttl=30):
            await asyncio.sleep(2)

    async def scenario(sim: Simulation) -> None:
        assert await sim.crash(program(sim.address), after=after_s) == is_killed
        await asyncio.sleep(5)
        async with kvclient.connect(sim.address) as kv:
            assert (await kv.get("lock", consistency="strong") is not None) == is_killed

    simulated(scenario, seeds=1)


def test_a_scenario_that_never_ends_fails_with_its_seed() -> None:
    async def scenario(sim: Simulation) -> None:
        async with sim.chaos():
            await asyncio.Event().wait()

    with pytest.raises(SimStuck, match=r"(?s)scenario \(test_simulated.py:\d+\) > wait .*--kv-seed=7"):
        simulated(scenario, seeds=[7], timeout=5)


@pytest.mark.parametrize(
    ("inject", "words"),
    [
        (lambda faults: faults.kill("n4"), "no node 'n4'; the nodes are n1, n2, n3"),
        (lambda faults: faults.cut_power(), "at least one node"),
        (lambda faults: faults.partition("n1,n2,n3"), "all nodes on one side"),
        (lambda faults: faults.slow("n1", delay=200), "seconds, not 200"),
        (lambda faults: faults.slow("n1", delay=timedelta(minutes=2)), "seconds, not 120"),
        (lambda faults: faults.slow("n1", delay="200"), 'a unit such as "200ms"'),
        (lambda faults: faults.kill(["n1"]), r"write \*\['n1'\] instead"),
    ],
)
def test_invalid_fault_arguments_are_rejected(inject: Inject, words: str) -> None:
    async def scenario(sim: Simulation) -> None:
        inject(sim.faults)

    with pytest.raises(ValueError, match=words):
        simulated(scenario)


def test_an_empty_set_of_seeds_is_rejected() -> None:
    with pytest.raises(ValueError, match="would run nothing"):
        simulated(lambda sim: asyncio.sleep(0), seeds=0)


def test_starting_a_thread_is_rejected() -> None:
    with pytest.raises(NotImplementedError, match="threads cannot be simulated"):
        simulated(lambda sim: asyncio.to_thread(print))


async def test_a_running_event_loop_is_rejected() -> None:
    with pytest.raises(RuntimeError, match="its own event loop"):
        simulated(lambda sim: asyncio.sleep(0))


def test_simulated_addresses_cannot_resolve_to_a_real_cluster() -> None:
    async def scenario(sim: Simulation) -> None:
        assert all(".invalid:" in address for address in sim.address.split(","))

    simulated(scenario, seeds=1)


@pytest.mark.parametrize("heals", [False, True])
def test_only_the_latest_delay_is_felt(heals: bool) -> None:
    async def scenario(sim: Simulation) -> None:
        async with kvclient.connect(sim.address, w=3) as kv:
            sim.faults.slow("n2", delay=20)
            with pytest.raises(kvclient.KvError):
                await kv.put("tea", 1, timeout=0.5)
            if heals:
                sim.faults.heal()
            sim.faults.slow("n2", delay="20ms")
            began = sim.now
            await kv.put("tea", 2)
            assert 0.04 <= sim.now - began < 0.5

    simulated(scenario, seeds=1)


@pytest.mark.parametrize("after_s", [1, 21], ids=["request", "reply"])
def test_a_delay_of_the_tcp_handshake_ends_with_heal(after_s: float) -> None:
    async def scenario(sim: Simulation) -> None:
        for link in ((MAIN, "n1"), ("n1", MAIN)):
            sim._world.network.wire(*link).latency_s = 20
        node = sim._world.config.nodes[0]
        loop = asyncio.get_running_loop()
        loop.call_later(after_s, sim.faults.heal)
        began = sim.now
        await loop.create_connection(asyncio.Protocol, node.host, node.port)
        assert sim.now - began == pytest.approx(after_s, abs=0.1)

    Simulator(local(1))(scenario, seeds=1)
