"""The errors and warnings of a call give a true cause, and a remedy that the call accepts."""

from __future__ import annotations

import pytest
from simulation.small import inside, serving

import kvclient
from kvclient.ops.listings.scan_reader import ScanReader
from kvclient.wire.client_messages import SCAN_VALUES
from kvnode.testing.simulation.world import MAIN


@inside(serving)
async def test_a_batch_advises_to_repeat_the_call(world):
    async with kvclient.connect(world.addresses, timeout=0.5) as kv:
        for host in world.hosts:
            world.network.wire(host.name, MAIN).is_blocked = True
        with pytest.raises(kvclient.OutcomeUnknown, match="repeat the call for the keys that failed; 1 of 1 keys"):
            await kv.delete_many(["user/8"])


@inside(serving)
async def test_the_listing_of_one_dead_node_is_not_blamed_on_all_replicas(world):
    async with kvclient.connect(world.addresses) as kv:
        reader = ScanReader(kv._pool, "default", "", SCAN_VALUES, None, 5.0)
        reader.node = "n2"
        world.crash(world.host("n2").index)
        with pytest.raises(kvclient.NotConnected, match="n2 is not usable"):
            await reader.next_rows()
