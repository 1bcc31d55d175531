"""A session's read includes what its client wrote or read outside the session (R49)."""

from __future__ import annotations

import asyncio

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from scripts.harness.simulator.mutants import sessions as mutants


@pytest.mark.parametrize("source", ["client", "other session", "read"])
def test_a_session_reads_what_its_client_has_seen(source):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv, kvclient.connect(sim.address) as other:
            writer = {"client": kv, "other session": kv.session(), "read": other}[source]
            await writer.incr("k")
            await asyncio.sleep(1)
            await writer.incr("k")
            if source == "read":
                await kv.get("k", consistency="strong")
            # Concurrent reads spread over the replicas, two of which still await the commit notification.
            items = await asyncio.gather(*[kv.session().get("k") for _ in range(6)])
            assert [item.value for item in items] == [2] * 6, "a session's read is stale"

    Simulator(local(3))(scenario, seeds=1)


@pytest.mark.patches
def test_the_scenario_fails_with_its_mutant(monkeypatch):
    mutants.session_ignores_its_client(monkeypatch)
    with pytest.raises(AssertionError, match="read is stale"):
        test_a_session_reads_what_its_client_has_seen("client")
