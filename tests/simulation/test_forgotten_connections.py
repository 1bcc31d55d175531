"""A client's next call succeeds after a firewall has forgotten its connections (R195, R196), in virtual time."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

import kvclient
from kvclient.net.connections.connection import BULK_BYTES
from kvclient.ops.requests import connection_checks
from kvclient.testing import Simulator
from kvnode.config import local
from kvnode.testing.simulation.world import MAIN
from scripts.harness.simulator.mutants import forgotten_connections as mutants


async def value(call):
    return (await call).value


async def scan(kv):
    return len([item async for item in kv.scan("one", complete=True)])


async def lock(kv):
    async with kv.lock("lock", ttl=30, wait=0):
        return 1


async def large_put(kv):
    return len(await value(kv.put("large", bytes(2 * BULK_BYTES), timeout=5))) == 2 * BULK_BYTES


async def put_many_once(kv):
    return (await kv.put_many(dict.fromkeys("abcdef", 1), exactly_once=False, raise_errors=True))["a"].value


async def health(kv):
    return set((await kv.health()).nodes.values()) == {"serving"}


async def usage(kv):
    return not (await kv.usage())["not_counted"]


CALLS = {
    "get": lambda kv: value(kv.get("one")),
    "session get": lambda kv: value(kv.session().get("one")),
    "put": lambda kv: value(kv.put("k", 1)),
    "put once": lambda kv: value(kv.put("k", 1, w=1, exactly_once=False)),
    "incr": lambda kv: value(kv.incr("sum")),
    "update": lambda kv: value(kv.update("updated", lambda number: number + 1, default=0)),
    "counter": lambda kv: value(kv.store("counters").add("sum", 1)),
    "count": lambda kv: kv.count("one"),
    **{call.__name__: call for call in (scan, lock, large_put, put_many_once, health, usage)},
}
"""Calls that return 1 if they take effect once."""


def call_behind_firewall(failure_mode, names, nodes=3, idle_s=2):
    async def scenario(simulation):
        network = simulation.faults._world.network
        for name in names:
            async with kvclient.connect(simulation.address) as kv:
                await kv.put("one", 1, w=min(nodes, 3))
                if name == "large_put":
                    await large_put(kv)
                await asyncio.sleep(idle_s)
                for node in kv._pool.table.names:
                    (network.black_hole if failure_mode == "drop" else network.reset_at_next_packet)(MAIN, node)
                assert await CALLS[name](kv) == 1, name

    Simulator(local(nodes))(scenario, seeds=1, timeout=600)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "idle_s"), [(3, 2), (1, 8), (5, 2)])
@pytest.mark.parametrize("failure_mode", ["drop", "reset"])
def test_the_next_call_succeeds_within_the_default_timeout(failure_mode, nodes, idle_s):
    call_behind_firewall(failure_mode, CALLS, nodes, idle_s)


def test_steady_writes_that_are_sent_once_wait_for_one_ping():
    async def scenario(simulation):
        async with kvclient.connect(simulation.address) as kv:
            await asyncio.sleep(2)
            with patch.object(connection_checks, "confirmed", wraps=connection_checks.confirmed) as confirmed:
                for _ in range(6):
                    await kv.put("k", 1, w=1, exactly_once=False)
                    await asyncio.sleep(0.5)
            assert confirmed.call_count == 1

    Simulator(local(1))(scenario, seeds=1)


def test_a_stalled_node_keeps_its_connection_and_answers_a_write_that_cannot_be_repeated():
    async def scenario(simulation):
        async with kvclient.connect(simulation.address) as kv:
            link = kv._pool.router.pick(b"default\0k")
            simulation.faults.pause(link.name)
            asyncio.get_running_loop().call_later(3, simulation.faults.resume, link.name)
            await kv.put("k", 1, exactly_once=False)
            await asyncio.sleep(1)
            assert (link.is_usable, kv._pool._lanes) == (True, [])

    Simulator(local(3))(scenario, seeds=1)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "failure_mode", "name", "error"),
    [
        (mutants.silent_connections_are_kept, "drop", "get", kvclient.NotConnected),
        (mutants.retries_use_unchecked_connections, "reset", "get", kvclient.InternalError),
        (mutants.single_attempts_use_unchecked_connections, "reset", "counter", kvclient.OutcomeUnknown),
        (mutants.single_attempts_use_unchecked_connections, "reset", "put once", kvclient.OutcomeUnknown),
    ],
)
def test_the_call_fails_with_a_mutant(mutant, failure_mode, name, error, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(error):
        call_behind_firewall(failure_mode, [name])
