"""A write that its own client has read as absent never takes effect (R281)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient import Put
from kvclient.state import unknown_writes
from kvclient.testing import Simulator
from kvnode.config import local
from scripts.harness.simulator.mutants import operation_ids as mutants


def play(scenario):
    async def connected(sim):
        async with kvclient.connect(sim.address, timeout=2) as kv:
            await asyncio.sleep(1)
            await scenario(sim, kv)

    Simulator(replace(local(3), partitions=4))(connected, seeds=1)


async def strand(sim, kv, write):
    """Leave a write of the absent key "k" as a proposal that only one node has. Stop that node."""
    first, second, third = (await kv.explain("k"))["preference"]
    await kv.delete("k")  # `first` now has a promise, so its next round begins with the accept
    await asyncio.sleep(0.1)
    is_blind = write not in ("incr", "update")  # the coordinator of any other write accepts it last (R212)

    def isolate():
        sim.faults.pause(third, *([second] if is_blind else []))
        sim.faults.partition(second, one_way=True)

    if write == "update":  # it must first read the key
        writing = kv.update("k", lambda _: isolate() or 100)
    else:
        isolate()
        writing = WRITES[write](kv)
    with pytest.raises((kvclient.OutcomeUnknown, TimeoutError)):
        await writing
    await asyncio.sleep(0.1)
    sim.faults.kill(*sim.nodes)
    await asyncio.sleep(1)
    holder, other = (first, second) if is_blind else (second, first)
    sim.faults.partition(holder)
    sim.faults.restart(other, third)
    await asyncio.sleep(5)
    return holder, other


async def value_with(sim, returning, stopped):
    """Return the value that a new client reads from a majority that includes the node `returning`."""
    sim.faults.kill(stopped)
    sim.faults.partition(stopped)
    sim.faults.restart(returning)
    await asyncio.sleep(5)
    async with kvclient.connect(sim.address) as other:
        item = await other.get("k")
    return item and item.value


async def lose_requests(sim):
    """Restart the paused nodes, so that they never see what was sent to them."""
    sim.faults.kill(*sim.nodes)
    await asyncio.sleep(1)
    sim.faults.heal()
    await asyncio.sleep(5)


async def put_in_transaction(tx):
    tx.put("k", 100)


async def listed(listing):
    return [each async for each in listing]


WRITES = {
    "incr": lambda kv: kv.incr("k", 100),
    "put": lambda kv: kv.put("k", 100),
    "put with an id": lambda kv: kv.put("k", 100, operation_id=kv.new_operation_id()),
    "put_many": lambda kv: kv.put_many({"k": 100}),
    "cancelled put": lambda kv: asyncio.wait_for(kv.put("k", 100), 0.05),
    "update": None,
    "transact": lambda kv: kv.transact("k", Put(100)),
    "atomically": lambda kv: kv.atomically(put_in_transaction),
}
READS = {
    "get": lambda kv: kv.get("k"),
    "quorum get": lambda kv: kv.get("k", consistency="quorum"),
    "session get": lambda kv: kv.get("k", consistency="session"),
    "cached get": lambda kv: kv.get("k", max_age=60),
    "exists": lambda kv: kv.exists("k"),
    "get_many": lambda kv: kv.get_many(["k", "other"]),
    "snapshot": lambda kv: kv.snapshot(["k"]),
    "atomically": lambda kv: kv.atomically(lambda tx: tx.get("k")),
    "scan": lambda kv: listed(kv.scan("k")),
    "ls": lambda kv: listed(kv.ls()),
    "count": lambda kv: kv.count(),
    "delete_prefix": lambda kv: kv.delete_prefix("k"),
}
CASES = [*((each, "get") for each in WRITES), *(("put", each) for each in READS if each != "get")]


def is_absent(result):
    return not (any(result.values()) if isinstance(result, dict) else result)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(("write", "read"), CASES)
def test_a_write_that_its_client_has_read_as_absent_never_takes_effect(write, read):
    read_and_check(write, read)


def read_and_check(write, read, wait_s=0):
    async def scenario(sim, kv):
        nodes = await strand(sim, kv, write)
        await asyncio.sleep(wait_s)
        assert all(map(is_absent, await asyncio.gather(READS[read](kv), READS[read](kv))))
        assert await value_with(sim, *nodes) is None, "wrong result"

    play(scenario)


@pytest.mark.slow
def test_a_read_settles_a_write_whose_outcome_the_nodes_have_forgotten():
    read_and_check("put", "get", wait_s=70)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(("write", "read"), CASES)
def test_a_read_that_settles_nothing_is_caught(monkeypatch, write, read):
    mutants.unknown_writes_are_not_settled(monkeypatch)
    with pytest.raises(AssertionError, match="wrong result"):
        read_and_check(write, read)


@pytest.mark.slow
def test_a_read_of_any_key_of_a_transaction_settles_it():
    async def scenario(sim, kv):
        await kv.put_many({"a": 0, "k": 0})
        sim.faults.pause(*sim.nodes)
        with pytest.raises(kvclient.OutcomeUnknown):
            await kv.transact({"a": Put(1), "k": Put(1)}, operation_id=kv.new_operation_id(timeout=60))
        await lose_requests(sim)
        assert (await kv.get("k")).value == 1

    play(scenario)


def test_a_read_fails_while_it_cannot_settle_but_an_eventual_read_works():
    async def scenario(sim, kv):
        await kv.put("k", 0)
        sim.faults.pause("n2", "n3")
        with pytest.raises(kvclient.OutcomeUnknown):
            await kv.incr("k", 100)
        with pytest.raises((kvclient.QuorumUnreachable, kvclient.DeadlineExceeded), match="could not settle") as error:
            await kv.get("k")
        assert (error.value.outcome, error.value.retryable) == ("not applied", True)
        assert (await kv.get("k", consistency="eventual")).value == 0

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("before", [None, 0])
def test_reads_and_deletes_work_while_the_disks_have_no_room_to_repeat_a_write(before):
    async def scenario(sim, kv):
        if before is not None:
            await kv.put("k", before)
        sim.faults.fill_disk(*sim.nodes)
        await asyncio.sleep(2)
        saved = str(kv.new_operation_id(timeout=60))
        with pytest.raises(kvclient.OutcomeUnknown):
            await kv.put("k", 1, operation_id=saved)
        item = await kv.get("k")
        assert (item and item.value) == before
        await kv.delete_prefix("k")
        sim.faults.heal()
        await asyncio.sleep(2)
        with pytest.raises(kvclient.EtagMismatch):
            await kv.put("k", 1, operation_id=saved)

    play(scenario)


@pytest.mark.slow
def test_a_listing_settles_more_writes_than_fit_into_one_timeout():
    async def scenario(sim, kv):
        sim.faults.pause(*sim.nodes)
        await asyncio.gather(*(kv.put(f"k{number}", 1) for number in range(1500)), return_exceptions=True)
        await lose_requests(sim)
        sim.faults.slow(*sim.nodes, delay=0.05)
        await asyncio.sleep(2)
        assert await kv.count(timeout=1) == 0

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("busy", [0, 900], ids=["sent", "unsent"])
def test_a_cancelled_update_does_not_land_with_its_batch_after_a_read_has_missed_it(busy):
    # Two updates share a write, which may have to wait behind other writes of the key. One of them is cancelled.
    async def scenario(sim, kv):
        outdated = (await kv.put("k", -1)).etag
        sim.faults.slow(*sim.nodes, delay=0.05)
        await asyncio.sleep(1)
        await kv.update("k", lambda _: 0)  # the next batch needs no read
        others = asyncio.gather(*(kv.delete("k", etag=outdated) for _ in range(busy)), return_exceptions=True)
        await asyncio.sleep(0.001)
        cancelled, kept = (asyncio.create_task(kv.update("k", lambda n, by=by: n + by)) for by in (100, 1))
        await asyncio.sleep(0.001)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        read = await kv.get("k")
        await asyncio.gather(kept, others)
        assert (await kv.get("k")).value == (101 if read.value >= 100 else 1)

    play(scenario)


async def unsent_put(sim, kv):
    saved = kv.new_operation_id(timeout=60)
    sim.faults.pause(*sim.nodes)
    with pytest.raises(kvclient.OutcomeUnknown):
        await kv.put("k", 1, operation_id=saved)
    await lose_requests(sim)
    return saved


def test_a_retry_with_the_callers_id_still_succeeds_after_a_read():
    async def scenario(sim, kv):
        saved = await unsent_put(sim, kv)
        read = await kv.get("k")
        assert (read.value, await kv.put("k", 1, operation_id=saved)) == (1, read)

    play(scenario)


def test_the_retry_of_an_update_does_not_meet_a_result_that_its_own_read_has_stored():
    async def scenario(sim, kv):
        def take_last(stock):
            assert stock == 1, "sold out"
            return 0

        saved = kv.new_operation_id(timeout=60)
        await kv.put("k", 1)
        with pytest.raises(kvclient.OutcomeUnknown):
            await kv.update("k", lambda stock: sim.faults.pause(*sim.nodes) or take_last(stock), operation_id=saved)
        await lose_requests(sim)
        assert (await kv.update("k", take_last, operation_id=saved)).value == 0

    play(scenario)


def test_settling_a_put_does_not_undo_a_later_write_of_its_client():
    async def scenario(sim, kv):
        saved = await unsent_put(sim, kv)
        await kv.put("k", 2)
        assert (await kv.get("k")).value == 2
        with pytest.raises(kvclient.EtagMismatch):
            await kv.put("k", 1, operation_id=saved)

    play(scenario)


def test_the_table_forgets_its_oldest_writes_and_keeps_few_values(monkeypatch):
    monkeypatch.setattr(unknown_writes, "WRITES_MAX", 3)
    monkeypatch.setattr(unknown_writes, "BYTES_MAX", 25)
    table = unknown_writes.UnknownWrites()
    for number in range(1, 5):
        operation = kvclient.OperationId(bytes(8), number, 1, 2)
        table.add(unknown_writes.UnknownWrite(operation, [b"k%d" % number, b"all"], "change", size_bytes=10))
    assert [(each.operation.sequence, each.change) for each in table.of(b"all")] == [
        (2, "change"),
        (3, None),
        (4, None),
    ]
    assert (table.of(b"k1"), len(table.of(b"k", is_prefix=True))) == ([], 3)
    table.clear()
    assert not table.by_name
