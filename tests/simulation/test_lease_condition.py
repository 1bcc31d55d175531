"""A transaction with `lease=` commits only while its lock is held, and a reported loss means "not applied" (R218)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import kvclient
from kvclient import LockNotAcquired, Put
from kvnode.server.coordinator.txn.two_phase_commit import Transactions
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import operation_ids as mutants
from scripts.harness.simulator.run import make_config
from scripts.harness.simulator.scenario import Cluster

pytestmark = pytest.mark.slow


def play(scenario):
    world = SimWorld(1, make_config(Cluster(limits={"max_offset_ms": 100})))

    async def client():
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            await scenario(world, kv)

    async def main():
        for index in range(3):
            world.start(index)
        await world.serving()
        task = world.spawn("client", client)
        await asyncio.wait((task,))
        task.result()

    try:
        world.run(main())
    finally:
        world.close()


async def write(kv, form, lease, key):
    async def function(tx):
        await tx.get(key)
        tx.put(key, lease.token)

    if form == "atomically":
        return await kv.atomically(function, lease=lease, timeout=1)
    name = {"transact": None, "id": kv.new_operation_id(), "saved id": str(kv.new_operation_id())}[form]
    return await kv.transact(key, Put(lease.token), lease=lease, operation_id=name, timeout=1)


FORMS = ("transact", "id", "saved id", "atomically")


def test_renewals_fail_no_transaction():
    async def scenario(world, kv):
        async with kv.store("locks").lock("leader", ttl=0.3) as lease:
            until_s = world.loop.now_s + 0.35

            async def keep_writing(form):
                while world.loop.now_s < until_s:
                    await write(kv, form, lease, form)

            await asyncio.gather(*map(keep_writing, FORMS))
            assert not lease.lost

    play(scenario)


@pytest.mark.parametrize("form", FORMS)
def test_a_paused_holder_writes_nothing_after_the_takeover(form):
    """The pause begins at several points of a transaction."""

    async def pause_after(world, kv, after_s):
        name, outcomes = f"holder{after_s}", []

        async def holder():
            async with kvclient.connect(world.addresses) as own, own.lock("leader", ttl=1) as lease:
                with suppress(LockNotAcquired):
                    while True:
                        outcomes.append("lost")
                        try:
                            await write(own, form, lease, f"{name}/{len(outcomes)}")
                            outcomes[-1] = "applied"
                        except kvclient.OutcomeUnknown:
                            outcomes[-1] = "unknown"

        task = world.spawn(name, holder)
        while not outcomes:
            await asyncio.sleep(0.001)
        await asyncio.sleep(after_s)
        world.loop.pause(world.clients[name])
        async with kv.lock("leader", ttl=1):
            keys = [f"{name}/{number}" for number in range(1, len(outcomes) + 2)]
            at_takeover = await kv.snapshot(keys)
            world.loop.resume(world.clients[name])
            await asyncio.wait((task,))
            task.result()
            assert await kv.snapshot(keys) == at_takeover
        for outcome, item in zip(outcomes, at_takeover.values(), strict=False):
            assert outcome in ("unknown", "applied" if item else "lost")

    async def scenario(world, kv):
        for after_s in (0.0, 0.002, 0.005):
            await pause_after(world, kv, after_s)

    play(scenario)


async def take_over_unnoticed(world, kv):
    for form in FORMS:
        async with kv.lock("leader", ttl=60) as lease:
            await kv.delete("leader")
            async with kv.lock("leader", ttl=60, wait=0, value="next"):
                (error,) = await asyncio.gather(write(kv, form, lease, "k"), return_exceptions=True)
            assert await kv.get("k") is None, "wrong result"
            assert "'leader' in store 'default' was lost" in str(error)
            assert (error.outcome, error.retryable, error.current.value["holder"]) == ("not applied", False, "next")
            await asyncio.wait_for(lease.lost, 1)  # long before the next renewal


def test_the_nodes_refuse_a_holder_that_has_not_noticed_the_takeover():
    play(take_over_unnoticed)


@pytest.mark.parametrize("step_ms", [-100_000, 100_000])
def test_only_one_holder_writes_after_a_clock_step(step_ms):
    async def scenario(world, kv):
        async with kv.lock("leader", ttl=60) as first:
            for host in world.members:
                host.clock.offset_ms += step_ms
            await asyncio.sleep(10)
            lock, leases = kv.lock("leader", ttl=60, wait=0), [first]
            with suppress(LockNotAcquired):
                leases.insert(0, await lock.acquire())
            for lease in leases:
                with suppress(LockNotAcquired):
                    await write(kv, "transact", lease, "k")
            assert (await kv.get("k")).value == leases[0].token
            if len(leases) > 1:
                await lock.release()

    play(scenario)


async def retry_after_a_renewal(world, kv):
    async def retry(lease):
        call = kv.transact(key, put, lease=lease, operation_id=str(name))
        assert await asyncio.gather(call, return_exceptions=True) == [made], "wrong result"

    for key, put in (("plain", Put(1)), ("conditional", Put(1, create=True))):
        name = kv.new_operation_id(timeout=1)
        async with kv.lock("leader", ttl=60) as lease:
            await kv.touch("leader", 60)  # like a renewal whose reply has not arrived yet
            first = str(name) if put.create else name
            made = await kv.transact(key, put, lease=lease, operation_id=first)
            await retry(lease)
        await retry(lease)
        async with kv.lock("leader", ttl=60) as successor:
            await retry(successor)
            await asyncio.sleep(1.5)  # past the id's deadline
            await retry(successor)


def test_a_retry_finds_its_commit_after_a_renewal_a_loss_and_a_takeover():
    play(retry_after_a_renewal)


def test_an_id_that_reported_a_loss_is_not_applied_under_a_new_lease():
    async def scenario(world, kv):
        saved = str(kv.new_operation_id(timeout=60))
        async with kv.lock("leader", ttl=60) as released:
            pass
        with pytest.raises(LockNotAcquired):
            await kv.transact("k", Put(1), lease=released, operation_id=saved)
        async with kv.lock("leader", ttl=60) as lease:
            with pytest.raises(kvclient.DeadlineExceeded, match="an earlier call has cancelled"):
                await kv.transact("k", Put(1), lease=lease, operation_id=saved)
        assert await kv.get("k") is None

    play(scenario)


@pytest.mark.patches
def test_a_retry_after_a_renewal_commits_although_the_first_call_left_an_intent(monkeypatch):
    """The two calls check different ETags, so the nodes see two requests with one id (R53)."""

    async def scenario(world, kv):
        saved = str(kv.new_operation_id(timeout=60))
        async with kv.lock("leader", ttl=0.6) as lease:
            await asyncio.sleep(0.17)
            with monkeypatch.context() as patch, pytest.raises(kvclient.OutcomeUnknown):  # noqa: PT012
                patch.setattr(Transactions, "_submit", lambda *arguments: None)  # the coordinator never commits
                await kv.transact("k", Put(1), lease=lease, operation_id=saved, timeout=0.06)
            assert (await kv.transact("k", Put(1), lease=lease, operation_id=saved)).value == 1

    play(scenario)


def test_a_holder_knows_its_own_renewal_although_its_value_has_changed():
    async def scenario(world, kv):
        status = {"step": 1}
        async with kv.lock("leader", ttl=1, value=status) as lease:
            status["step"] = 2
            await kv.touch("leader", 1)  # like a renewal whose reply was lost
            await asyncio.sleep(0.5)
            assert not lease.lost

    play(scenario)


def test_a_holder_does_not_adopt_the_lock_of_another_with_the_same_token():
    """Two restores of one backup issue the same tokens."""

    async def scenario(world, kv):
        async with kv.lock("leader", ttl=1, value="ada") as lease:
            await kv.put("leader", {"token": lease.token, "holder": "bob"}, ttl=60)
            await asyncio.sleep(0.5)
            assert lease.lost

    play(scenario)


def test_a_failed_condition_is_not_a_lost_lock():
    async def scenario(world, kv):
        async with kv.lock("leader", ttl=60) as lease:
            for name in (None, kv.new_operation_id()):
                with pytest.raises(kvclient.EtagMismatch, match="'k'"):
                    await kv.transact({"k": Put(1, etag="0")}, lease=lease, operation_id=name)

    play(scenario)


def test_wrong_arguments_are_refused():
    async def scenario(world, kv):
        async with (lock := kv.lock("leader", ttl=60)) as lease:
            with pytest.raises(kvclient.InvalidRequest, match="lease must come from"):
                await kv.transact("k", Put(1), lease=lock)
            with pytest.raises(kvclient.InvalidRequest, match="leave that key out"):
                await kv.transact("leader", Put(1), lease=lease)
            with pytest.raises(kvclient.InvalidRequest, match="or with a lease: use atomically"):
                await kv.transact("k", kvclient.Add(1), lease=lease)

    play(scenario)


@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [
        (mutants.takeover_is_taken_for_a_renewal, take_over_unnoticed),
        (mutants.refusal_of_one_id_ends_the_chain, retry_after_a_renewal),
        (mutants.each_retry_has_its_own_chain, retry_after_a_renewal),
    ],
)
def test_the_mutant_is_caught(monkeypatch, mutant, scenario):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="wrong result"):
        play(scenario)
