"""A store's handle can stand for its name, and brings its model and its defaults."""

import asyncio
from dataclasses import dataclass

import pytest

import kvclient
import kvclient.sync
from kvnode import config
from kvnode.testing.simulated import Simulator


@dataclass
class Order:
    product: str


@dataclass
class Job:
    order: str = ""


def simulate(scenario, *, lazy=False):
    async def connected(simulation):
        async with kvclient.connect(simulation.address, consistency="strong", lazy=lazy) as kv:
            await scenario(kv)

    Simulator(config.local(3))(connected, seeds=1)


@pytest.mark.parametrize("lazy", [False, True])
def test_every_call_that_takes_a_store_takes_a_handle(lazy):
    async def scenario(kv):
        orders, jobs = kv.store("orders", model=Order), kv.store("jobs", model=Job, ttl=60)

        async def check_out(tx):
            tx.put("1", Order("tea"))
            tx.store(jobs).put("1", Job("1"))
            return [(await tx.store(store).get("1")).value for store in (jobs, "jobs")]

        assert await orders.atomically(check_out) == [Job("1"), {"order": "1"}]
        assert (await jobs.get("1")).expires_at is not None
        assert (await orders.get("1")).expires_at is None
        assert (await orders.transact({(jobs, "2"): kvclient.Put(Job("2"))}))[jobs, "2"].value == Job("2")
        found = await orders.snapshot(["1", (jobs, "2")])
        assert [item.value for item in found.values()] == [Order("tea"), Job("2")]
        with pytest.raises(kvclient.EtagMismatch) as mismatch:
            await kv.transact({"k": kvclient.Put(1), (jobs, "2"): kvclient.Check()})
        assert (mismatch.value.key, mismatch.value.current.value) == ((jobs, "2"), Job("2"))
        item = await kv.session().store(jobs, ttl="never").put("3", Job("3"))
        assert (item.value, item.expires_at) == (Job("3"), None)
        assert (await kv.store(jobs).get_or_compute("4", lambda: Job("4"))).value == Job("4")
        assert (await jobs.get("4")).expires_at is not None
        assert list((await kv.usage(jobs))["stores"]) == ["jobs"]
        assert await kv.health([jobs])

    simulate(scenario, lazy=lazy)


@pytest.mark.parametrize("lazy", [False, True])
def test_a_blocking_transaction_takes_a_handle(served, lazy):
    with kvclient.sync.connect(served.nodes[0].address, consistency="strong", lazy=lazy) as kv:
        orders, jobs = kv.store("orders", model=Order), kv.store("jobs", model=Job, ttl=60)
        orders.atomically(lambda tx: tx.store(jobs).put("1", Job("1")))
        assert orders.snapshot([(jobs, "1")])[jobs, "1"].value == Job("1")
        assert kv.session().store(jobs).get("1").value == Job("1")
        assert next(jobs.watch("1", wait_for_cluster=True)).expires_at is not None


async def test_a_handle_of_another_client_is_refused(cluster, kv):
    for other in (await cluster.connect(), kvclient.connect("127.0.0.1:1", lazy=True)):
        with pytest.raises(kvclient.InvalidRequest, match="belongs to another client"):
            await kv.transact({(other.store("jobs"), "1"): kvclient.Put(1)})


def test_listings_of_a_typed_store_omit_held_locks():
    async def scenario(kv):
        jobs = kv.store("jobs", model=Job)
        await jobs.put_many({key: Job(key) for key in "ace"})
        changes = jobs.watch_prefix()
        async with jobs.lock("b", ttl=10):
            assert [(await anext(changes)).key for _ in range(4)] == ["a", "c", "e", ""]
            async with jobs.lock("d", ttl=10, value={"host": "web"}):
                assert [item.value async for item in jobs.scan()] == [Job("a"), Job("c"), Job("e")]
                assert [item.key async for item in jobs.scan(limit=2)] == ["a", "c"]
                assert [item.key async for item in jobs.scan(limit=2, reverse=True)] == ["e", "c"]
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(changes), 5)
        await jobs.put("f", Job("f"))
        assert (await anext(changes)).item.value == Job("f")

    simulate(scenario)


def test_a_value_that_looks_like_a_lock_is_listed_if_it_is_an_instance_of_the_model():
    @dataclass
    class Ticket:
        token: int
        holder: str

    async def scenario(kv):
        tickets = kv.store("tickets", model=Ticket, ttl=60)
        await tickets.put("1", Ticket(1, "ada"))
        assert [item.value async for item in tickets.scan()] == [Ticket(1, "ada")]

    simulate(scenario)
