"""Tests of simulated nodes: they start, serve, crash and restart without losing acknowledged writes."""

from __future__ import annotations

import asyncio

import pytest
from simulation.small import CONFIG, inside, put, read, run, serving, start_world

import kvclient
from kvnode.testing.simulation.loop import SimUnhandledError
from kvnode.testing.simulation.world import SimWorld

# -- node lifecycle


@inside(serving)
async def test_killed_node_restarts_with_its_data_and_the_next_incarnation(world: SimWorld) -> None:
    await put(world, "k", "v")
    for index in range(3):
        world.crash(index)
    assert not any(host.is_up for host in world.hosts)
    for index in range(3):
        world.start(index)
    await world.serving()
    assert await read(world, "k") == "v"
    assert [host.incarnation for host in world.hosts] == [2, 2, 2]


@inside(serving)
async def test_node_shuts_down_gracefully_and_the_cluster_keeps_serving(world: SimWorld) -> None:
    await put(world, "k", "v")
    await world.stop(0)
    assert not world.hosts[0].is_up
    assert world.hosts[0].node.lifecycle.state == "stopped"
    assert world.hosts[0].death is None
    assert await read(world, "k") == "v"


@inside(serving)
async def test_powered_off_machine_is_detected_only_by_timeout(world: SimWorld) -> None:
    links = world.hosts[1].node.dialer.links
    world.crash(0, silently=True)
    await asyncio.sleep(CONFIG.limits.link_silence_s / 2)
    assert links[0] is not None
    await asyncio.sleep(2 * CONFIG.limits.link_silence_s)
    assert links[0] is None


@inside(serving)
async def test_paused_node_serves_again_after_resuming(world: SimWorld) -> None:
    await put(world, "k", "v")
    world.pause(0)
    assert await read(world, "k") == "v"
    world.resume(0)
    await asyncio.sleep(1)
    assert world.hosts[0].is_serving


@inside(serving)
async def test_partitioned_minority_rejects_strong_writes_until_healed(world: SimWorld) -> None:
    async with kvclient.connect(world.config.nodes[0].address) as kv:
        pairs = [("n1", "n2"), ("n1", "n3"), ("world", "n2"), ("world", "n3")]
        wires = [world.network.wire(*pair[::way]) for pair in pairs for way in (1, -1)]
        for wire in wires:
            wire.is_blocked = True
        with pytest.raises(kvclient.KvError):
            await kv.put("k", 1, consistency="strong", timeout=3)
        for wire in wires:
            wire.is_blocked = False
        await asyncio.sleep(CONFIG.limits.link_silence_s)
        await kv.put("k", 2, consistency="strong")


def test_events_and_node_logs_go_to_the_event_listener(capfd: pytest.CaptureFixture[str]) -> None:
    world = start_world()
    events: list[tuple[str, ...]] = []
    world.on_event = lambda *details: events.append(details)

    async def main() -> None:
        await world.serving()
        world.crash(0)
        await asyncio.sleep(1)

    run(world, main())
    assert ("crash", "n1") in [(kind, name) for kind, _, name, *_ in events]
    assert any(kind == "log" and details[0] == "n2" and "n1 is down" in details[1] for kind, _, *details in events)
    assert capfd.readouterr().err == ""


# -- clients


@inside(serving)
async def test_killed_client_stops_mid_call_without_cleanup(world: SimWorld) -> None:
    seen: list[str] = []

    async def client() -> None:
        try:
            async with kvclient.connect(world.addresses) as kv:
                while True:
                    await kv.put("k", 1, consistency="strong")
        finally:
            seen.append("finally")

    task = world.spawn("c1", client)
    await asyncio.sleep(0.1)
    world.kill_client("c1")
    await asyncio.sleep(1)
    assert not task.done()
    assert seen == []
    assert await read(world, "k") == 1
    await asyncio.sleep(1)
    assert all(host.node.listener.connections == 2 for host in world.hosts)


def test_unretrieved_client_exception_ends_the_run() -> None:
    world = start_world()

    async def client() -> None:
        raise LookupError("client error")

    async def main() -> None:
        world.spawn("c1", client)
        await asyncio.sleep(1)

    with pytest.raises(SimUnhandledError, match="client error"):
        run(world, main())
