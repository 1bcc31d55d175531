"""An acknowledged delete is final on full disks, and the tombstones of absent keys take limited space (R68, R110)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import inside, put, serving

import kvclient
from kvnode.config import StoreConfig, local
from kvnode.core.full_disk import is_stored

DELETES = {
    "delete": lambda kv: kv.delete("k"),
    "delete_many": lambda kv: kv.delete_many(["k", "other"]),
    "transact": lambda kv: kv.transact({"k": kvclient.Delete()}),
}


async def fill(hosts):
    for host in hosts:
        host.disk.is_full, host.engine.writable = True, False
    await asyncio.sleep(1)


@pytest.mark.parametrize("call", DELETES)
@inside(serving)
async def test_a_delete_supersedes_a_put_that_the_full_replicas_have_rejected(world, call):
    await fill(world.hosts[:2])
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", "secret", w=1)
    world.pause(2)
    await asyncio.sleep(3)
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await DELETES[call](kv)
        world.resume(2)
        for host in world.hosts:
            host.disk.is_full = False
        await asyncio.sleep(5)
        assert await kv.get("k", r=3) is None


@pytest.mark.parametrize(("full", "down"), [(3, []), (2, []), (1, [2])])
@inside(serving)
async def test_beyond_the_allowance_only_deletes_of_absent_keys_are_rejected_until_there_is_space(world, full, down):
    await put(world, "stored", 1)
    await put(world, "popped", 2)
    for host in world.hosts:
        host.node.acceptor.disk.backlog_bytes_max = 8000  # two tombstones for each coordinator
    for index in down:
        await world.stop(index)
    await fill(world.hosts[:full])
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        keys = [f"absent{number}" for number in range(12)]
        results = await asyncio.gather(*(kv.delete(key, timeout=1) for key in keys), return_exceptions=True)
        errors = {key: error for key, error in zip(keys, results, strict=True) if isinstance(error, Exception)}
        assert 6 <= len(errors) <= 10
        assert {(type(error), error.outcome) for error in errors.values()} == {(kvclient.Overloaded, "not applied")}
        rows = world.hosts[0].engine.scan(b"\0\0", b"\1\0")
        assert sum(b"absent" in key and is_stored(row) for key, row in rows) == len(keys) - len(errors)
        assert await kv.get(min(errors)) is None
        for _ in range(2):
            await kv.delete("stored")
        assert (await kv.pop("popped")).value == 2

        for host in world.hosts:
            host.disk.is_full = False
        await asyncio.sleep(2)
        await fill(world.hosts[:full])
        await kv.delete(min(errors))


@inside(serving)
async def test_rejected_deletes_of_absent_keys_do_not_delay_a_batch(world):
    await put(world, "stored", 1)
    for host in world.hosts:
        host.node.acceptor.disk.backlog_bytes_max = 3000  # too little for one tombstone
    await fill(world.hosts)
    async with kvclient.connect(world.addresses, consistency="strong") as kv, asyncio.timeout(2):
        with pytest.raises(kvclient.Overloaded):
            await kv.delete_many(["a", "b", "c", "stored"])
        assert await kv.get("stored") is None


@inside(lambda: serving(replace(local(3), partitions=4, stores={"default": StoreConfig("default", type="set")})))
async def test_the_delete_of_an_absent_set_needs_the_allowance_only_with_an_operation_id(world):
    for host in world.hosts:
        host.node.acceptor.disk.backlog_bytes_max = 3000  # too little for one tombstone
    await fill(world.hosts)
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await kv.delete("k")
        with pytest.raises(kvclient.Overloaded):
            await kv.delete("k", operation_id=kv.new_operation_id())
    assert not any(is_stored(row) for _, row in world.hosts[0].engine.scan(b"\0\0", b"\1\0"))


@inside(serving)
async def test_a_check_for_absence_needs_the_allowance_only_with_an_operation_id(world):
    for host in world.hosts:
        host.node.acceptor.disk.backlog_bytes_max = 3000
    await fill(world.hosts)
    async with kvclient.connect(world.addresses) as kv:
        await kv.transact("k", kvclient.Check())
        with pytest.raises(kvclient.Overloaded):
            await kv.transact("k", kvclient.Check(), operation_id=kv.new_operation_id())


async def read_and_delete(tx):
    await tx.get("k")
    tx.delete("k")


REJECTED = {
    "a delete with an id as text": lambda kv: kv.delete("k", operation_id=str(kv.new_operation_id())),
    "a mismatch with an id as text": lambda kv: kv.delete("k", etag="old", operation_id=str(kv.new_operation_id())),
    "a delete after a read": lambda kv: kv.atomically(read_and_delete),
}


@pytest.mark.parametrize("call", REJECTED)
@inside(serving)
async def test_beyond_the_allowance_a_rejected_delete_adds_no_row(world, call):
    for host in world.hosts:
        host.node.acceptor.disk.backlog_bytes_max = 3000
    await fill(world.hosts)
    async with kvclient.connect(world.addresses, consistency="strong", timeout=1) as kv:
        with pytest.raises((kvclient.Overloaded, kvclient.OutcomeUnknown)):
            await REJECTED[call](kv)
    assert not any(is_stored(row) for _, row in world.hosts[0].engine.scan(b"\0\0", b"\1\0"))


@inside(serving)
async def test_beyond_the_allowance_a_late_retry_adds_no_row(world):
    for host in world.hosts:
        host.node.acceptor.disk.backlog_bytes_max = 3000
    await fill(world.hosts)
    async with kvclient.connect(world.addresses, consistency="strong", timeout=1) as kv:
        operation_id = kv.new_operation_id()
        for pause_s in (0, 10):
            await asyncio.sleep(pause_s)
            with pytest.raises(kvclient.KvError) as raised:
                await kv.delete("k", operation_id=operation_id)
            assert raised.value.outcome == "not applied"
    assert not any(is_stored(row) for _, row in world.hosts[0].engine.scan(b"\0\0", b"\1\0"))
