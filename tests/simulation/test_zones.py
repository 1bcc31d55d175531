"""Clients that have a zone, in a cluster whose three zones are far apart (R126, R127)."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import kvclient
from scripts.harness.simulator.mutants import zones
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.round_trips import CALLS, SHARED_CALLS, Deployment, round_trips, shared_rate

RTT_S = 0.06
KEYS = [f"k{number}" for number in range(12)]


async def trips(call):
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    await call
    return round((loop.time() - began_s) / RTT_S)


def in_zone_a(work, nodes_per_zone=1):
    deployment = Deployment(RTT_S, nodes_per_zone)
    return deployment.run(deployment.client("a-client", partial(work, deployment.world)))


@pytest.mark.slow
@pytest.mark.parametrize(("rtt_s", "nodes_per_zone"), [(0.03, 2), (0.15, 1)])
def test_each_call_crosses_zones_only_for_its_quorums(rtt_s, nodes_per_zone):
    counts = round_trips(Deployment(rtt_s, nodes_per_zone), 5, has_zone=True)
    assert [max(counts[name]) for name in CALLS] == [0, 2, 1, 1, 2, 2, 6]


@pytest.mark.slow
def test_a_distant_zone_is_not_degraded_and_does_not_slow_down_the_others():
    """R101, R102."""
    deployment = Deployment(0.03, far_s=0.3)
    counts = round_trips(deployment, 4, has_zone=True)
    assert [max(counts[name]) for name in CALLS] == [0, 2, 1, 1, 2, 2, 6]
    assert [host.node.health.stats()["times_degraded"] for host in deployment.world.hosts] == [0, 0, 0]


def test_without_a_zone_requests_go_to_the_primary():
    deployment = Deployment(RTT_S)

    async def work(kv):
        assert [await trips(kv.get(key, r=1)) for key in KEYS] == [
            int((await kv.explain(key))["preference"][0] != "a0") for key in KEYS
        ]

    deployment.run(deployment.client("a-client", work, has_zone=False))


def test_fast_local_calls_do_not_make_strong_ones_overdue():
    """A hedged strong write would have two coordinators, which preempt each other."""

    async def work(world, kv):
        await kv.put("k", 0, consistency="strong")
        for _ in range(100):
            await kv.put("other", 0)
            await asyncio.sleep(0.01)
        assert await trips(kv.put("k", 1, consistency="strong")) == 1
        assert [world.host(name).node.strong.stats()["begun"] for name in ("b0", "c0")] == [0, 0]

    in_zone_a(work)


def test_a_client_leaves_its_zone_while_the_local_replica_is_down_and_reads_its_writes():
    async def work(world, kv):
        await kv.put("k", 1, w=2)
        await world.stop(0)
        await kv.put("k", 2)
        assert (await kv.get("k", r=1)).value == 2
        world.start(0)
        await asyncio.sleep(8)
        assert (await kv.get("k", r=1)).value == 2  # the restarted node first recovers the key (R65)
        assert await trips(kv.get("k", r=1)) == 0

    in_zone_a(work)


def test_sessions_and_hot_counters_stay_in_the_zone():
    async def work(world, kv):
        session = kv.session()
        await asyncio.gather(*(session.put(key, 1) for key in KEYS))
        assert {await trips(session.get(key)) for key in KEYS} == {0}
        assert {await trips(kv.store("counters", w=1).add(key, 1)) for key in KEYS[:4] * 20} == {0}

    in_zone_a(work)


def rate_with_zones_relative_to_without():
    plain, zoned = (shared_rate(Deployment(RTT_S), SHARED_CALLS["incr"], 12, has_zone=has) for has in (False, True))
    return zoned / plain


@pytest.mark.slow
def test_clients_in_three_zones_increment_one_key_almost_as_fast_as_without_zones():
    assert rate_with_zones_relative_to_without() >= 0.8


@pytest.mark.patches
@pytest.mark.slow
def test_they_do_not_if_contention_is_never_reported():
    with Patcher() as patch:
        zones.contention_is_never_reported(patch)
        assert rate_with_zones_relative_to_without() < 0.8


@pytest.mark.slow
def test_a_client_returns_to_its_zone_after_the_contention():
    deployment = Deployment(RTT_S)

    async def compete(kv):
        for _ in range(5):
            await asyncio.gather(*(kv.incr(key) for key in KEYS[:6]))

    async def stay(kv):
        await compete(kv)
        assert {await trips(kv.get(key, r=1)) for key in KEYS[:6]} == {0, 1}
        await asyncio.sleep(11)
        assert {await trips(kv.get(key, r=1)) for key in KEYS[:6]} == {0}

    async def main():
        await asyncio.gather(deployment.client("a-client", stay), deployment.client("b-client", compete))
        await asyncio.sleep(1)
        assert not any(host.node.contention.clients for host in deployment.world.hosts)

    deployment.run(main())


@pytest.mark.parametrize(
    ("query", "variable", "options", "node"),
    [("", "b", {}, "b0"), ("?zone=c", "b", {}, "c0"), ("?zone=c", "b", {"zone": "a"}, "a0")],
)
def test_the_argument_overrides_the_url_and_that_the_variable(monkeypatch, query, variable, options, node):
    monkeypatch.setenv("KVNODE_ZONE", variable)

    async def work(world, _):
        async with kvclient.connect(f"kvnode://{world.addresses}{query}", **options) as kv:
            await asyncio.gather(*map(kv.get, KEYS))
        assert world.host(node).node.stats()["ops"]["strong get"] == len(KEYS)

    in_zone_a(work)


def test_an_unknown_zone_is_reported_once_and_requests_succeed(caplog):
    async def work(world, _):
        async with kvclient.connect(world.addresses, zone="A") as kv:
            await kv.put("k", 1)

    in_zone_a(work)
    assert caplog.text.count("no node is in zone 'A', so requests go to any zone; the zones are 'a', 'b', 'c'") == 1


@pytest.mark.parametrize("zone", [3, "z" * 65, "a\n"])
def test_an_invalid_zone_is_rejected(zone):
    with pytest.raises(kvclient.InvalidRequest, match="zone must be the zone of some"):
        kvclient.connect(zone=zone)
