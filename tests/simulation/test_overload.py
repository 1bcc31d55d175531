"""Bursts and slow links, on virtual time (R209-R211).

Work takes no virtual time, so narrow links between the nodes give the cluster its capacity.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import count, cycle, islice, permutations
from math import inf
from unittest.mock import patch

import pytest
from simulation.small import CONFIG, inside, run, serving

import kvclient
from kvclient.state.hot_keys import IN_FLIGHT_MAX
from kvclient.transaction import OPERATIONS_MAX
from kvnode.config import StoreConfig, store_tables
from kvnode.server import messages as m
from kvnode.server.coordinator.scheduling.window import LIMIT_INITIAL, STALLED_S
from kvnode.tools.admin import probe, store_settings
from scripts.harness.simulator.mutants import overload as mutants


def set_links(world, latency_s=0.001, bytes_per_s=inf):
    for source, target in permutations(world.hosts, 2):
        wire = world.network.wire(source.name, target.name)
        wire.latency_s, wire.bytes_per_s = latency_s, bytes_per_s


def keys_at(world, node, prefix, keys):
    """Return keys whose first replica is `node`."""
    names = (f"{prefix}/{number}" for number in count())
    return list(islice((key for key in names if world.owners(f"default\0{key}".encode())[0].name == node), keys))


def puts(world, prefix, keys):
    """Return a transaction that n1 coordinates, because it has the least key. The other keys are anywhere."""
    names = [*keys_at(world, "n1", prefix, 1), *(f"{prefix}~{number}" for number in range(1, keys))]
    return dict.fromkeys(names, kvclient.Put(1))


def rounds(world):
    return sum(host.node.strong.stats()["begun"] for host in world.hosts)


def open_keys(world):
    return sum(host.node.background.txn_recovery.stats()["open"] for host in world.hosts if host.is_up)


async def load(world, call, callers, seconds):
    """Return the rate of successful calls, and the outcome of each call by its number."""
    began_s, outcomes, numbers = world.loop.time(), {}, count()

    async def repeat():
        while world.loop.time() < began_s + seconds:
            number = next(numbers)
            try:
                await call(f"{callers}.{number}")
                outcomes[number] = "done"
            except kvclient.KvError as error:
                outcomes[number] = error.outcome

    await asyncio.gather(*(repeat() for _ in range(callers)))
    return Counter(outcomes.values())["done"] / (world.loop.time() - began_s), outcomes


async def check_burst(world, kv, call, callers):
    """Check a burst of `call`, which writes at least the key with the suffix "~1"."""
    best_per_s, _ = await load(world, call, 2, 2)
    per_s, outcomes = await load(world, call, callers, 6)
    assert per_s >= best_per_s / 2
    assert set(outcomes.values()) == {"done", "not applied"}
    began_s = world.loop.time()
    await kv.transact(puts(world, "small", 2), timeout=60)
    assert world.loop.time() - began_s < 2
    for number, outcome in outcomes.items():
        assert await kv.exists(f"{callers}.{number}~1", consistency="strong") is (outcome == "done")


async def a_burst_of_transactions_keeps_half_of_the_rate(world, kv):
    set_links(world, bytes_per_s=50_000)
    await check_burst(world, kv, lambda prefix: kv.transact(puts(world, prefix, 40)), 40)


async def a_burst_of_large_values_keeps_half_of_the_rate(world, kv):
    set_links(world, bytes_per_s=1_500_000)
    await check_burst(world, kv, lambda prefix: kv.put(f"{prefix}~1", bytes(200_000), consistency="strong"), 200)


async def distant_nodes_run_more_than_the_initial_limit(world, kv):
    set_links(world, 0.02)
    began_s = world.loop.time()
    calls = (kv.transact(puts(world, number, LIMIT_INITIAL), timeout=30) for number in range(12))
    await asyncio.gather(*calls)
    assert world.loop.time() - began_s < 12 * 4 * 0.04, "each takes at least four round trips, so they must overlap"


async def the_limit_recovers_soon_after_the_links_turn_slow(world, kv):
    set_links(world, 0.15)
    await load(world, lambda prefix: kv.transact(puts(world, prefix, 4)), 20, 10)
    _, outcomes = await load(world, lambda prefix: kv.transact(puts(world, f"then-{prefix}", 4)), 20, 1)
    assert set(outcomes.values()) == {"done"}


async def a_small_transaction_passes_large_ones(world, kv):
    set_links(world, 0.02)
    large = [asyncio.create_task(kv.transact(puts(world, number, LIMIT_INITIAL))) for number in range(3)]
    await asyncio.sleep(0.01)
    await kv.transact(puts(world, "small", 2))
    has_passed = not large[1].done()
    await asyncio.gather(*large)
    assert has_passed


async def slow_links_add_no_round_to_a_transaction(world, kv):
    set_links(world, 0.3)
    await asyncio.sleep(3)
    await kv.transact(puts(world, "k", 10), timeout=30)
    await asyncio.sleep(15)
    assert (rounds(world), open_keys(world)) == (2 * 10, 0)


async def recovery_takes_abandoned_transactions_in_turn(world, kv):
    steps = [keys_at(world, "n1", number, 1) + keys_at(world, "n2", number, 250) for number in range(4)]
    await kv.put_many({key: 0 for keys in steps for key in keys})  # the steps of new keys need no message (R291)
    set_links(world, 0.1)
    for host in world.hosts:
        host.node._table[m.ResolveIntent] = lambda link, message: None
    world.hosts[0].node.windows.of_transaction(250)._limit = 1000
    await asyncio.gather(*(kv.transact(dict.fromkeys(keys, kvclient.Put(1)), timeout=30) for keys in steps))
    world.crash(0)
    nodes, most = [host.node for host in world.hosts[1:]], 0
    for node in nodes:
        node._table.update(node.intent_resolver.handlers())
    async with asyncio.timeout(60):
        while open_keys(world):
            most = max(most, *(node.transactions.recovering_keys + node.intent_resolver.blocked_keys for node in nodes))
            await asyncio.sleep(0.05)
    assert 0 < most <= 256 + 250
    assert await kv.count(complete=True) == sum(map(len, steps))


async def a_hot_key_rejects_a_retry_as_not_applied(world, kv):
    """R23: the key's table is full, and evicts outcomes that are younger than the rejected calls."""
    set_links(world, 0.05)
    async with AsyncExitStack() as stack:
        stack.enter_context(
            patch("kvclient.ops.requests.strong_write.IN_FLIGHT_MIN", inf)
        )  # as if each caller had its own client
        clients = cycle([await stack.enter_async_context(kvclient.connect(world.addresses)) for _ in range(8)])
        _, outcomes = await load(world, lambda _: next(clients).incr("hot"), 1500, 2)
    counts = Counter(outcomes.values())
    assert counts["not applied"] > 10 * counts["unknown"], "only a hedged call can lose its outcome"
    assert 0 <= (await kv.get("hot", consistency="strong")).value - counts["done"] <= counts["unknown"]


async def excess_writes_of_a_hot_key_wait(world, kv):
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(kvclient.connect(world.addresses)) for _ in range(8)]
        began_s = world.loop.time()
        items = await asyncio.gather(*(client.incr("hot") for client in clients * 500))
    assert sorted(item.value for item in items) == list(range(1, 4001))
    assert world.loop.time() - began_s < 0.4


CASES = [
    (excess_writes_of_a_hot_key_wait, mutants.no_key_is_hot),
    (a_hot_key_rejects_a_retry_as_not_applied, mutants.shed_attempt_counts),
    (a_burst_of_transactions_keeps_half_of_the_rate, mutants.windows_admit_everything),
    (a_burst_of_large_values_keeps_half_of_the_rate, mutants.windows_admit_everything),
    (distant_nodes_run_more_than_the_initial_limit, mutants.limit_is_fixed),
    (the_limit_recovers_soon_after_the_links_turn_slow, mutants.target_ignores_latency),
    (a_small_transaction_passes_large_ones, mutants.transactions_share_one_window),
    (slow_links_add_no_round_to_a_transaction, mutants.late_step_is_sent_again),
    (slow_links_add_no_round_to_a_transaction, mutants.timeouts_ignore_round_trips),
    (slow_links_add_no_round_to_a_transaction, mutants.recovery_repeats_own_work),
    (slow_links_add_no_round_to_a_transaction, mutants.recovery_overtakes_live_coordinator),
    (recovery_takes_abandoned_transactions_in_turn, mutants.recovery_is_unlimited),
]


def play(scenario):
    async def main():
        async with kvclient.connect(world.addresses) as kv:
            await asyncio.sleep(0.2)
            await scenario(world, kv)

    world = serving(replace(CONFIG, partitions=16))
    run(world, main())


@pytest.mark.slow
@pytest.mark.parametrize("scenario", list(dict(CASES)))
def test_the_cluster_keeps_its_promise_under_load(scenario):
    play(scenario)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(("scenario", "mutant"), CASES)
def test_a_mutant_breaks_the_promise(scenario, mutant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises((AssertionError, kvclient.KvError)):
        play(scenario)


@pytest.mark.slow
@inside(serving)
async def test_the_largest_transaction_commits_and_is_cleaned_up_over_slow_links(world):
    async with kvclient.connect(world.addresses) as kv:
        set_links(world, 0.15)
        await kv.transact(puts(world, "k", OPERATIONS_MAX), timeout=30)
        await asyncio.sleep(30)
        assert not open_keys(world)
        assert rounds(world) <= 2 * OPERATIONS_MAX


@inside(serving)
async def test_a_step_also_goes_to_another_replica_if_the_first_is_frozen(world):
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(1)
        keys = keys_at(world, "n1", "k", 1) + keys_at(world, "n2", "k", 1)
        world.pause(1)
        await kv.transact(dict.fromkeys(keys, kvclient.Put(1)), timeout=CONFIG.limits.link_silence_s / 2)
        assert (await kv.get(keys[1], consistency="strong")).value == 1


@pytest.mark.slow
@inside(serving)
async def test_a_transaction_that_waits_for_a_silent_replica_loses_its_place(world):
    async with kvclient.connect(world.addresses, timeout=4 * STALLED_S) as kv:
        await asyncio.sleep(0.2)
        await kv.put_many(dict.fromkeys(puts(world, "stalled", LIMIT_INITIAL), 0))  # new keys need no Prewrite (R291)
        world.hosts[1].node._table[m.Prewrite] = lambda link, message: None
        stalled = asyncio.create_task(kv.transact(puts(world, "stalled", LIMIT_INITIAL)))
        await asyncio.sleep(0.1)
        began_s = world.loop.time()
        await kv.transact(dict.fromkeys(keys_at(world, "n1", "k", LIMIT_INITIAL), kvclient.Put(1)))
        stalled.cancel()
        assert world.loop.time() - began_s == pytest.approx(STALLED_S, abs=0.5)


@pytest.mark.slow
@inside(lambda: serving(replace(CONFIG, stores={"default": StoreConfig(bytes_max=8 << 20)})))
async def test_large_writes_that_wait_for_a_place_can_fill_a_budget(world):
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(2)
        keys = keys_at(world, "n1", "k", 7)
        await asyncio.gather(*(kv.put(key, bytes(1 << 20), consistency="strong") for key in keys))
        assert await kv.count(complete=True) == len(keys)


@inside(serving)
async def test_a_rejected_client_stops_hedging_and_resends_a_large_value_less_often(world):
    """R104"""
    attempts = Counter()

    def reject(link, mutate):
        attempts[len(mutate.content) > 1000] += 1
        link.send(m.Failed(mutate.number, kvclient.Overloaded.code, "not applied", 0, "busy"))

    for host in world.hosts:
        host.node._table[m.Mutate] = reject
    async with kvclient.connect(world.addresses, timeout=1) as kv:
        policy = next(iter(kv._pool.links.values())).hedges.policy
        assert policy.spend()
        for size in (1, 1 << 20):
            with pytest.raises(kvclient.Overloaded):
                await kv.put("k", bytes(size), consistency="strong")
        assert attempts[True] <= 2 < attempts[False]
        assert not policy.spend()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("latency_s", [0.3, 0.6])
@pytest.mark.parametrize("setting", [{"ttl_s": 60}, {"type": "counter"}])
@inside(serving)
async def test_apply_succeeds_over_slow_links(world, latency_s, setting):
    tables = store_tables.to_tables({**CONFIG.stores, "s": StoreConfig("s", **setting)})
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(0.2)
        set_links(world, latency_s)
        request = store_settings.message(m.SET_STORES, tables, 0)
        reply = await kv._pool.links["n1"].send_request(request, world.loop.time() + probe.DECISION_TIMEOUT_S)
        assert "refused" not in reply.stats
        assert all("s" in host.node.view.store_tables for host in world.hosts)


@inside(serving)
async def test_an_update_that_times_out_in_a_hot_keys_window_is_not_applied(world):
    """R21: the update shares its write with one that has more time."""
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("hot", 0, consistency="strong")
        hot_keys, name = kv._context.hot_keys, b"default\0hot"
        for _ in range(IN_FLIGHT_MAX):
            await hot_keys.enter(name, inf)
        pending_update = asyncio.ensure_future(kv.update("hot", lambda value: value + 1, timeout=10))
        with pytest.raises(kvclient.DeadlineExceeded):
            await kv.update("hot", lambda value: value + 100, timeout=1)
        hot_keys.leave(name)
        assert (await pending_update).value == 1


@pytest.mark.slow
@inside(serving)
async def test_writes_that_wait_in_a_hot_keys_window_report_a_full_disk(world):
    async with kvclient.connect(world.addresses) as kv:
        for host in world.hosts:
            host.disk.is_full = True
        await asyncio.gather(kv.incr("other"), asyncio.sleep(2), return_exceptions=True)
        for error in await asyncio.gather(*(kv.incr("hot") for _ in range(100)), return_exceptions=True):
            assert isinstance(error, kvclient.Overloaded)
            assert "disk is full" in str(error)
