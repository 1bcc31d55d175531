"""No error of a closed client is retryable, because a loop that retries it would never end (R80)."""

from __future__ import annotations

import asyncio

import pytest
from unit.client.every_call import CALLS, KEYS, both

import kvclient
from kvnode import config
from kvnode.testing.simulated import Simulator


@pytest.mark.slow
@pytest.mark.parametrize("pending_s", [None, 0, 0.3], ids=["after the close", "just started", "sent"])
@pytest.mark.parametrize("lazy", [False, True])
def test_no_call_gets_a_retryable_error_from_a_closed_client(pending_s, lazy):
    errors = {}

    async def attempt(name, kv):
        try:
            await CALLS[name](kv)
        except kvclient.KvError as error:
            errors[name] = error

    async def scenario(simulation):
        clients = {name: await kvclient.connect(simulation.address, lazy=lazy) for name in CALLS if "close" not in name}
        await clients["put"].transact(both(0))
        await clients["put"].put_many(dict.fromkeys(["k", "n", *KEYS], 0))
        simulation.faults.hold_answers(*simulation.nodes)
        if pending_s is None:
            await asyncio.gather(*(kv.close() for kv in clients.values()))
        calls = [asyncio.create_task(attempt(name, kv)) for name, kv in clients.items()]
        await asyncio.sleep(pending_s or 0)
        closing = asyncio.gather(*(kv.close() for kv in clients.values()))
        await asyncio.sleep(0.1)
        simulation.faults.heal()  # a client stays open until it has released its locks
        await asyncio.gather(closing, *calls)

    Simulator(config.local(3))(scenario, seeds=1)
    assert not "\n".join(f"{name}: {error!r}" for name, error in errors.items() if error.retryable)
    assert errors.keys() >= {"get", "put", "update", "scan", "watch", "watch_prefix"}


@pytest.mark.slow
@pytest.mark.parametrize("lazy", [False, True])
def test_a_loop_that_retries_any_call_of_a_closed_client_lets_other_tasks_run(lazy):
    freezing = []

    async def scenario(simulation):
        async with kvclient.connect(simulation.address, lazy=lazy) as kv:
            await kv.put("k", 1)
        for name, call in CALLS.items():
            if "close" in name or name == "add, with an id":  # these begin with a function that cannot suspend
                continue
            has_run = asyncio.Event()
            asyncio.get_running_loop().call_soon(has_run.set)
            try:
                await call(kv)
            except kvclient.KvError:
                if not has_run.is_set():
                    freezing.append(name)

    Simulator(config.local(1))(scenario, seeds=1)
    assert freezing == []
