"""Replacing the links between nodes, as a certificate rotation does, fails and stalls no request (S7)."""

from __future__ import annotations

import asyncio
import random

import pytest
from simulation.small import CONFIG, inside

import kvclient
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.txn_workload import ACCOUNTS, CALLS, TxnWorkload

pytestmark = pytest.mark.slow

LISTS = [f"list{number}" for number in range(4)]


def start(seed):
    world = SimWorld(seed, CONFIG)
    for index in range(3):
        world.start(index)
    world.run(world.serving())
    return world


@pytest.mark.parametrize("seed", range(2))
@inside(start)
async def test_contended_transactions_neither_fail_nor_stall_while_links_are_replaced(world, seed) -> None:
    loop, rng = world.loop, random.Random(seed)
    ledger, until_s, latencies_s = TxnWorkload(loop.time), loop.time() + 1.0, []
    for host in world.hosts:
        for number in range(10):
            loop.post(host.process, loop.time() + 0.1 * (number + rng.random()), host.node.dialer.renew)

    async def transact(kv: kvclient.Kv) -> None:
        while (began_s := loop.time()) < until_s:
            what = rng.choice(CALLS)
            await ledger.operate(kv, what, tuple(rng.sample(ACCOUNTS if what == "move" else LISTS, 2)), 3.0)
            latencies_s.append(loop.time() - began_s)

    async def verify(kv: kvclient.Kv) -> None:
        assert await ledger.verify(kv.store("default", consistency="strong").get) == ""

    await asyncio.gather(*(world.run_client(f"c{number}", transact) for number in range(3)))
    assert all(sum(peer.losses for peer in host.node.peers.nodes) >= 10 for host in world.hosts)
    assert ledger.failures == []
    assert max(latencies_s) < CONFIG.limits.round_timeout_s
    await world.run_client("last", verify)
