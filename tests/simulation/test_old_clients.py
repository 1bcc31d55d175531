"""Nodes order the writes of a client of release 0.8 with strong ones, and name the clients that are older (R245)."""

from __future__ import annotations

import asyncio

import pytest
from simulation.small import inside, run, serving
from simulation.test_converted_writes import repeating, zoned

import kvclient
from kvclient.wire import client_messages as m
from kvclient.wire.write_flags import NOT_CONVERTIBLE
from kvnode.config import local
from kvnode.server.node import old_clients
from kvnode.tools.admin import diagnosis
from scripts.harness.simulator.mutants import turns

pytestmark = [pytest.mark.slow, pytest.mark.patches]


@pytest.fixture
def as_release_0_8(monkeypatch) -> None:
    """Make the clients send what those of 0.8 send."""
    hello = kvclient.net.connections.connection.hello
    monkeypatch.setattr(
        "kvclient.net.connections.connection.hello",
        lambda name, fields: hello(name, {**fields, "version": m.MIN_VERSION_OFFERS}),
    )
    monkeypatch.setattr("kvclient.ops.requests.call.CONVERTIBLE", NOT_CONVERTIBLE)
    monkeypatch.setattr("kvclient.crdt_store.CONVERTIBLE", NOT_CONVERTIBLE)


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_the_reset_of_a_busy_counter_is_kept(as_release_0_8, monkeypatch, is_forwarded: bool) -> None:
    async def is_lost(world) -> bool:
        (outside,) = set(world.hosts) - set(world.owners(b"default\0k"))
        async with kvclient.connect(world.addresses) as one, kvclient.connect(world.addresses) as other:
            if is_forwarded:
                one._pool.router.route = lambda name, hashed: one._pool.links[outside.name]
            await other.incr("k", 10**6)
            async with repeating(lambda: other.incr("k"), lambda: other.incr("k")):
                await one.put("k", 0)
            return (await other.get("k", consistency="strong", r=3)).value >= 10**6

    world = serving(local(4))
    assert not run(world, is_lost(world))
    turns.write_does_not_wait_for_its_turn(monkeypatch)
    turns.offered_version_is_not_reserved(monkeypatch)
    world = serving(local(4))
    assert run(world, is_lost(world))


@pytest.mark.usefixtures("as_release_0_8")
@inside(zoned)
async def test_a_removal_follows_a_running_put_of_its_set(world) -> None:
    async with kvclient.connect(world.addresses) as kv:
        sets = kv.store("sets")
        await sets.put("k", ["admin"], consistency="strong")
        putting = asyncio.ensure_future(sets.put("k", ["admin", "user"], consistency="strong"))
        await asyncio.sleep(0.0001)
        await sets.remove("k", "admin")
        await putting
        assert set((await sets.get("k", consistency="strong", r=3)).value) == {"user"}


@pytest.mark.remedy("run a release before 0.8")
def test_status_and_the_log_name_a_client_before_0_8_until_it_is_upgraded(monkeypatch) -> None:
    async def notices(version: int) -> list[str]:
        monkeypatch.setattr(m, "VERSION", version)
        async with kvclient.connect(world.addresses) as kv:
            return list(diagnosis.unprotected_clients(list((await kv.status()).values())))

    async def scenario() -> None:
        (notice,) = await notices(m.MIN_VERSION_OFFERS - 1)
        assert "run a release before 0.8" in notice
        assert await notices(m.MIN_VERSION_OFFERS - 1) == [notice]
        assert await notices(m.MIN_VERSION_OFFERS) == []
        assert len(logged) == len(world.hosts)

    world, logged = serving(), []
    monkeypatch.setattr(old_clients._log, "warning", lambda text, address: logged.append(address))
    run(world, scenario())
