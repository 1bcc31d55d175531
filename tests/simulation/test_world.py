"""Whole nodes in a simulated world: they start, serve, die, come back, and what was acknowledged is there."""

from __future__ import annotations

import asyncio

import pytest
from simulation.small import CONFIG, inside, put, read, run, serving, start_world

import kvclient
from kvnode.simulation.loop import SimDefect
from kvnode.simulation.world import SimWorld

# -- life


@inside(serving)
async def test_a_killed_node_comes_back_with_what_it_had_and_as_its_next_incarnation(world: SimWorld) -> None:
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
async def test_a_node_stops_in_order_and_its_links_say_goodbye(world: SimWorld) -> None:
    await put(world, "k", "v")
    await world.stop(0)
    assert not world.hosts[0].is_up
    assert world.hosts[0].node.state == "stopped"
    assert world.hosts[0].death is None
    assert await read(world, "k") == "v"


@inside(serving)
async def test_a_machine_that_is_off_is_noticed_by_its_silence_only(world: SimWorld) -> None:
    links = world.hosts[1].node.dialer.links
    world.crash(0, silently=True)
    await asyncio.sleep(CONFIG.limits.link_silence_s / 2)
    assert links[0] is not None
    await asyncio.sleep(2 * CONFIG.limits.link_silence_s)
    assert links[0] is None


@inside(serving)
async def test_a_paused_node_goes_on_as_if_nothing_had_been(world: SimWorld) -> None:
    await put(world, "k", "v")
    world.pause(0)
    assert await read(world, "k") == "v"
    world.resume(0)
    await asyncio.sleep(1)
    assert world.hosts[0].is_serving


@inside(serving)
async def test_a_partitioned_minority_does_not_serve_strongly_until_it_is_healed(world: SimWorld) -> None:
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


def test_what_happens_and_what_nodes_log_is_told_to_who_listens(capfd: pytest.CaptureFixture[str]) -> None:
    world = start_world()
    told: list[tuple[str, ...]] = []
    world.on_event = lambda *stats: told.append(stats)

    async def main() -> None:
        await world.serving()
        world.crash(0)
        await asyncio.sleep(1)

    run(world, main())
    assert ("crash", "n1") in [(kind, name) for kind, _, name, *_ in told]
    assert any(kind == "log" and stats[0] == "n2" and "n1 is down" in stats[1] for kind, _, *stats in told)
    assert capfd.readouterr().err == ""


# -- clients


@inside(serving)
async def test_a_client_is_killed_in_the_middle_of_a_call_without_a_word(world: SimWorld) -> None:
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


def test_what_a_client_raises_ends_the_run_if_nobody_asks_for_it() -> None:
    world = start_world()

    async def client() -> None:
        raise LookupError("the client's own")

    async def main() -> None:
        world.spawn("c1", client)
        await asyncio.sleep(1)

    with pytest.raises(SimDefect, match="the client's own"):
        run(world, main())


# -- one seed, one run
