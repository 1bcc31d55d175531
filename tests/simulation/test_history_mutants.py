"""`kvnode.History` catches deliberate bugs with only the public interface, and raises no alarm without them."""

import asyncio
import os
import random
from contextlib import suppress
from dataclasses import replace
from itertools import product

import pytest

import kvclient
import kvnode
from kvnode.config import local
from kvnode.testing.simulated import Simulator
from scripts.harness.recorded_program import Program
from scripts.harness.simulator.mutants import find_mutant
from scripts.harness.simulator.patching import Patcher

KEYS = "abcdef"
"""Enough keys for different nodes to coordinate them."""


async def each(call, *arguments, **options):
    await asyncio.gather(*(call(key, *arguments, **options) for key in KEYS), return_exceptions=True)


async def use_deleted_keys(sim, kv, other):
    await each(kv.delete)
    await each(kv.touch, 60)
    await each(kv.incr, create=False)


async def pop_together(sim, kv, other):
    await asyncio.gather(each(kv.pop), each(other.pop))


async def mix_levels(sim, kv, other):
    await each(kv.put, 5, consistency="quorum")
    await each(other.get)
    await each(other.incr)
    await each(kv.get, consistency="quorum")


async def lose_replies(sim, kv, other):
    sim.faults.hold_answers(*sim.nodes)
    calls = asyncio.gather(each(kv.incr), each(other.incr))
    await asyncio.sleep(0.05)
    sim.faults.reset_connections(*sim.nodes)
    sim.faults.heal()
    await calls


async def cut_the_power(sim, kv, other):
    await kv.put("a", 1)
    sim.faults.cut_power(*sim.nodes)


async def lose_the_majority(sim, kv, other):
    sim.faults.partition("n1/n2/n3")
    await each(kv.put, 1)


async def change_sides(sim, kv, other):
    session = kv.session()
    sim.faults.partition("n3")
    sim.faults.disconnect("n3")
    await each(session.put, 1)
    sim.faults.heal()
    sim.faults.partition("n3")
    sim.faults.kill("n1", "n2")
    await each(session.get)
    await each(other.get)
    await each(other.incr)


async def lose_the_only_acceptor(sim, kv, other):
    """A coordinator that has just written a key skips the prepare phase, so only its accept quorum protects it."""
    sim.faults.partition("n1/n2/n3")
    await each(kv.put, 1)
    sim.faults.kill("n1")
    sim.faults.partition("n1")
    await asyncio.sleep(3)
    await each(other.get)


async def interrupt_slow_syncs(sim, kv, other, level="strong"):
    for host in sim._world.hosts[1:]:  # a usual sync ends before the reply arrives, which would hide the bug
        host.disk.sync_s = 0.1
    for value in range(1, 11):  # a power cut loses only some of the unsynced writes
        await each(kv.put, 0)
        await asyncio.sleep(0.5)
        writes = asyncio.create_task(each(kv.put, value, consistency=level))
        await asyncio.sleep(0.01)
        sim.faults.cut_power(*sim.nodes)
        sim.faults.restart("n2", "n3")
        await writes
        await each(other.get)
        sim.faults.heal()
        await asyncio.sleep(2)


async def interrupt_slow_syncs_of_quorum_writes(sim, kv, other):
    await interrupt_slow_syncs(sim, kv, other, "quorum")


async def transact_with_one_false_condition(sim, kv, other):
    for value, (slow, taken) in enumerate(product(sim.nodes, KEYS), 1):
        sim.faults.slow(slow, delay=0.05)  # the refusal arrives after the other keys' replies
        with suppress(kvclient.KvError):
            puts = {key: kvclient.Put(value, create=key == taken) for key in KEYS}
            await kv.transact({"primary": kvclient.Check(None), **puts})
        await each(other.get)


async def skew_writes(sim, kv, other):
    """Each transaction writes a key that the other only checks. Its first key chooses its coordinator."""

    async def change(client, first, checked, written):
        items = await client.get_many([first, checked])
        steps = {key: kvclient.Check(item.etag) for key, item in items.items()}
        await client.transact({**steps, written: kvclient.Put(random.randrange(10**6))})

    sim.faults.slow(*sim.nodes, delay=0.01)
    for _ in range(10):
        a, b, *others = random.sample(KEYS, 4)
        await asyncio.gather(change(kv, others[0], a, b), change(other, others[1], b, a), return_exceptions=True)
        await asyncio.sleep(0.2)


async def read_after_a_commit(sim, kv, other):
    for value, node in enumerate(sim.nodes, 1):
        sim.faults.slow(*sim.nodes, delay=0.01)
        await kv.transact(dict.fromkeys(KEYS, kvclient.Put(value)))
        sim.faults.kill(node)  # one of them is the coordinator, which has not yet told the other keys
        await each(other.get)
        sim.faults.heal()
        await asyncio.sleep(2)


async def delete_the_token_counter(sim, kv, other):
    for client in (kv, other):
        async with client.lock("leader", ttl=5):
            await client.delete("lock-tokens")


async def delay_a_renewal_and_die(sim, kv, other):
    async def lead():
        async with kvclient.connect(sim.address) as own, own.lock("leader", ttl=6):
            await asyncio.sleep(1.9)
            sim.faults.hold_answers(*sim.nodes)
            await asyncio.sleep(1.8)
            sim.faults.heal()
            await asyncio.sleep(60)

    await sim.crash(lead(), after=5)
    async with other.lock("leader", ttl=6):
        await asyncio.sleep(1)


SCHEDULES = {
    "commit_after_first_prewrite": transact_with_one_false_condition,
    "check_only_key_is_not_locked": skew_writes,
    "strong_reads_ignore_intents": read_after_a_commit,
    "token_counter_can_be_deleted": delete_the_token_counter,
    "lease_is_timed_from_the_reply": delay_a_renewal_and_die,
    "accept_quorum_is_one": lose_the_only_acceptor,
    "reply_before_sync": interrupt_slow_syncs,
    "entries_are_acknowledged_before_sync": interrupt_slow_syncs_of_quorum_writes,
    "touch_succeeds_on_missing_key": use_deleted_keys,
    "increment_creates_missing_key": use_deleted_keys,
    "pop_deletes_unconditionally": pop_together,
    "overlays_are_never_folded": mix_levels,
    "fast_read_ignores_overlays": mix_levels,
    "superseded_overlay_is_visible": mix_levels,
    "dedup_lookup_always_misses": lose_replies,
    "adds_are_not_deduplicated": lose_replies,
    "retried_add_returns_current_value": lose_replies,
    "write_drops_dedup_table": lose_replies,
    "disk_never_syncs": cut_the_power,
    "may_be_chosen_is_never_set": lose_the_majority,
    "may_be_chosen_is_always_cleared": lose_the_majority,
    "read_quorum_is_one": change_sides,
    "read_quorum_is_too_small": change_sides,
    "stale_replica_serves_session_read": change_sides,
}


async def cut_the_power_after_a_default_put(sim, kv, other):
    await kv.put("a", 1, consistency="eventual")
    sim.faults.cut_power(*sim.nodes)


async def read_one_replica_after_a_put_to_all(sim, kv, other):
    sim.faults.slow(*sim.nodes, delay=0.05)
    for node in sim.nodes:
        async with kvclient.connect(sim.address, zone=f"zone{node[1:]}") as reader:
            await kv.put("a", node, consistency="eventual", w=3)
            await reader.get("a", r=1)


DEFAULT_SCHEDULES = {
    "disk_never_syncs": cut_the_power_after_a_default_put,
    "majority_write_is_acknowledged_before_it_is_shown": read_one_replica_after_a_put_to_all,
}
"""These run in a store with the default W, and the others in one with `w = 1`."""


def cluster_with(w):
    config = local(3)
    return replace(config, stores={name: replace(store, w=w) for name, store in config.stores.items()})


def report_of(schedule, seed=0, w=1):
    async def scenario(sim):
        connecting = kvclient.connect(sim.address, consistency="strong")
        async with await connecting as kv, await connecting as other:
            await each(kv.put, 0)
            await asyncio.sleep(0.1)
            await schedule(sim, kv, other)
            sim.faults.heal()
            await asyncio.sleep(1)
            await each(other.get)

    with kvnode.History() as history:
        Simulator(cluster_with(w))(scenario, seeds=[seed])
    return history.check()


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("mutant", SCHEDULES)
def test_a_mutant_is_reported_as_a_violation(mutant, tmp_path):
    with Patcher() as patch:
        find_mutant(mutant)(patch)
        report = report_of(SCHEDULES[mutant])
    assert report.verdict == "violated"
    report.write_html(tmp_path / "page.html")
    assert "Violation 1 of" in (tmp_path / "page.html").read_text()
    with pytest.raises(AssertionError, match="These calls break the promise"):
        report.assert_passed(allow_unchecked=True)


@pytest.mark.slow
@pytest.mark.parametrize("schedule", dict.fromkeys(SCHEDULES.values()))
def test_a_schedule_passes_without_a_mutant(schedule):
    report_of(schedule).assert_passed()


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(("mutant", "schedule"), DEFAULT_SCHEDULES.items())
def test_a_default_write_that_is_lost_or_missed_by_an_overlapping_read_is_a_violation(mutant, schedule):
    report_of(schedule, w="majority").assert_passed(allow_anomalies=False)
    with Patcher() as patch:
        find_mutant(mutant)(patch)
        assert report_of(schedule, w="majority").verdict == "violated"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("KVNODE_HISTORY_SEEDS", "5"))))
def test_a_random_program_under_chaos_raises_no_alarm(seed):
    """`.ci/run-slow campaign` runs 200 seeds. The even ones have the default W."""

    async def scenario(sim):
        report = (await Program.drawn().run(sim)).check()
        report.assert_passed(allow_unchecked=True)
        assert [text for text in report.unchecked if "no recorded call" in text] == []

    Simulator(cluster_with(1 if seed % 2 else "majority"))(scenario, seeds=[seed])
