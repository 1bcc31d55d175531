"""A client's transactions on a busy key share a commit, with the results of one after another (R288). Virtual time."""

from __future__ import annotations

import asyncio
import contextvars
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial

import pytest

import kvclient
import kvnode
from kvclient.ops.transactions import batch
from kvclient.testing import Simulator
from kvnode.config import local
from kvnode.core.acl import make_user
from scripts.harness.simulator.mutants import shared_commits as mutants

CONFIG = replace(local(3), partitions=8)


def simulated(test):
    """Run `test(sim, kv)` once, on nodes that are 1 ms apart. The key "credit" is busy, and has the value 100."""

    def run():
        async def scenario(sim):
            sim.faults.slow(*sim.nodes, delay="1ms")
            async with kvclient.connect() as kv:
                await kv.put("credit", 102)
                assert await together(kv, debit, debit) == [101, 100]
                await test(sim, kv)

        Simulator(CONFIG)(scenario, seeds=1)

    run.__name__ = test.__name__
    return run


async def debit(tx, receipt="", **options):
    left = (await tx.get("credit")).value - 1
    tx.put("credit", left, **options)
    if receipt:
        tx.put(receipt, left)
    return left


def charge(receipt):
    return partial(debit, receipt=receipt)


async def together(kv, *calls):
    """Return the results or errors of transaction functions, or of whole calls, that begin in this order."""
    made = [kv.atomically(each) if callable(each) else each for each in calls]
    return await asyncio.gather(*made, return_exceptions=True)


async def values(kv, *keys):
    return [item and item.value for item in (await kv.get_many(keys)).values()]


async def commits(kv, *receipts):
    """Return how many commits have stored the receipts. The keys of one commit have the same time."""
    return len({item.created_at for item in (await kv.get_many(receipts)).values()})


@simulated
async def test_waiting_calls_see_each_other_in_order_and_commit_once(sim, kv):
    receipts = [f"receipt/{number}" for number in range(20)]
    assert await together(kv, *map(charge, receipts)) == list(range(99, 79, -1))
    assert await values(kv, "credit", *receipts) == [80, *range(99, 79, -1)]
    assert await commits(kv, *receipts) == 1


@simulated
async def test_a_repeated_request_in_the_same_batch_finds_its_receipt(sim, kv):
    async def once(tx):
        if (receipt := await tx.get("receipt")) is not None:
            await tx.get("credit")
            return receipt.value
        return await debit(tx, "receipt")

    assert await together(kv, once, once, once) == [99, 99, 99]
    assert await values(kv, "credit") == [99]


@simulated
async def test_a_function_that_raises_leaves_no_write_and_ends_no_other_call(sim, kv):
    async def regret(tx):
        raise LookupError(await debit(tx, "b"))

    a, b, c = await together(kv, charge("a"), regret, charge("c"))
    assert (a, repr(b), c) == (99, "LookupError(98)", 98)
    assert await values(kv, "credit", "a", "b", "c") == [98, 99, None, 98]
    assert await commits(kv, "a", "c") == 1


@simulated
async def test_no_call_returns_or_raises_what_a_failed_commit_has_shown_it(sim, kv):
    # Another client's put arrives between the batch's read and its commit, which has a writer, a reader and a raiser.
    async def look(tx):
        seen.append((await tx.get("credit")).value)
        if seen[-1] == 99 and not puts:
            puts.append(asyncio.ensure_future(other.put("credit", 50)))
            await asyncio.sleep(0.002)
        return seen[-1]

    async def complain(tx):
        raise LookupError((await tx.get("credit")).value)

    seen, puts = [], []
    async with kvclient.connect() as other:
        await other.get("credit")
        written, read, raised = await together(kv, charge("a"), look, complain)
        await asyncio.gather(*puts)
    assert (written, read, repr(raised)) == (49, 49, "LookupError(49)")
    assert seen == [99, 49]


@simulated
async def test_a_refused_condition_or_value_ends_only_its_own_call(sim, kv):
    async def keep_absent(tx):
        await debit(tx, "b")
        tx.put("absent", 1, ttl="keep")

    async def too_large(tx):
        await debit(tx, "c")
        tx.put("large", bytes(CONFIG.limits.value_bytes_max // 2 + 1))

    async def no_json(tx):
        await debit(tx, "d")
        tx.put("odd", object())

    a, *errors, e = await together(kv, charge("a"), keep_absent, too_large, no_json, charge("e"))
    assert list(map(type, errors)) == [kvclient.EtagMismatch, kvclient.InvalidRequest, kvclient.InvalidRequest]
    assert errors[0].key == "absent"
    assert await values(kv, "credit", *"abcde") == [98, a, None, None, None, e]


@simulated
async def test_a_call_with_a_lease_commits_alone_and_a_lost_lease_ends_only_that_call(sim, kv):
    async with kv.lock("old", ttl=30) as lost:
        pass
    async with kv.lock("held", ttl=30) as held:
        leased = [kv.atomically(charge(receipt), lease=lease) for receipt, lease in (("b", held), ("c", lost))]
        results = await together(kv, charge("a"), *leased, charge("d"))
    assert type(results.pop(2)) is kvclient.LockNotAcquired
    assert sorted(results) == [97, 98, 99]
    assert await commits(kv, "a", "b", "d") == 1 + await commits(kv, "a", "d")


@simulated
async def test_a_nested_call_does_not_wait_for_the_turn_of_its_caller(sim, kv):
    async def outer(tx):
        left = await debit(tx, "b")
        return left, (await kv.snapshot(["credit"]))["credit"].value

    a, (left, stored) = await together(kv, charge("a"), outer)
    assert (a, left) == (99, 98)
    assert stored in (100, 99)


@simulated
async def test_each_function_has_the_context_variables_of_its_caller(sim, kv):
    user = contextvars.ContextVar("user")

    async def as_user(name):
        user.set(name)
        return await kv.atomically(lambda tx: debit(tx, user.get()))

    await together(kv, *map(as_user, "abc"))
    assert await values(kv, *"abc") == [99, 98, 97]
    assert await commits(kv, *"abc") == 1


@simulated
async def test_a_call_that_is_cancelled_during_its_function_leaves_no_write_and_ends_no_other(sim, kv):
    async def cancelled(tx):
        await debit(tx, "b")
        asyncio.current_task().cancel()
        await asyncio.sleep(0)

    a, b, c = await together(kv, charge("a"), cancelled, charge("c"))
    assert (a, type(b), c) == (99, asyncio.CancelledError, 98)
    assert await values(kv, "credit", "b") == [98, None]


def after_debit(action):
    """Return a debit that calls `action` at its end."""

    async def function(tx):
        left = await debit(tx, "last")
        action()
        return left

    return function


@simulated
async def test_a_call_that_is_cancelled_before_its_batch_is_sent_leaves_no_write(sim, kv):
    first = asyncio.ensure_future(kv.atomically(charge("a")))
    assert await together(kv, after_debit(first.cancel)) == [99]
    assert (first.cancelled(), await values(kv, "credit", "a")) == (True, [99, None])


@simulated
async def test_a_read_settles_the_commit_of_a_cancelled_call_and_the_others_take_effect_once(sim, kv):
    async def read_after_cancel():
        await asyncio.wait([first])
        return await values(kv, "a")

    first = asyncio.ensure_future(kv.atomically(charge("a")))
    cancel_soon = partial(asyncio.get_running_loop().call_later, 0.0001, first.cancel)
    last, [read] = await together(kv, after_debit(cancel_soon), read_after_cancel())
    assert first.cancelled()
    assert await values(kv, "credit", "a") == [last, read]
    assert last == (99 if read is None else 98)


@pytest.mark.parametrize("calls", [1, 2])
def test_a_read_settles_a_cancelled_call_whose_user_may_only_read_the_primary_key(calls):
    # The price is only checked, so it is the primary key, and the user may not cancel the commit with a write of it.
    # The commit waits at a paused coordinator while its first call is cancelled, and while the receipt is read.
    @simulated
    async def run(sim, kv):
        async def buy(tx, receipt):
            await tx.store("prices").get("tea")
            await debit(tx, receipt)
            if receipt == receipts[-1]:
                sim.faults.pause(coordinator)
                asyncio.get_running_loop().call_later(0.002, tasks[0].cancel)
                asyncio.get_running_loop().call_later(2, sim.faults.heal)

        coordinator = (await kv.store("prices").explain("tea"))["preference"][0]
        user = make_user("shop", [("read", "prices", ""), ("write", "default", "")])
        for link in (link for host in sim._world.hosts for link in host.node.listener.clients):
            link.user = user
        receipts = "ab"[:calls]
        tasks = [asyncio.ensure_future(kv.atomically(partial(buy, receipt=each))) for each in receipts]
        await asyncio.wait(tasks[:1])
        read = await values(kv, "a")
        await asyncio.sleep(3)
        await asyncio.gather(*tasks[1:])
        assert await values(kv, "a", "credit") == [*read, 100 - calls + (read == [None])]

    run()


@simulated
async def test_a_call_ends_at_its_own_deadline_while_the_others_await_a_slow_commit(sim, kv):
    async def hasty():
        began_s = sim.now
        with pytest.raises(kvclient.OutcomeUnknown):
            await kv.atomically(charge("a"), timeout=0.3)
        return sim.now - began_s

    took_s, last = await together(kv, hasty(), after_debit(lambda: sim.faults.slow(*sim.nodes, delay="100ms")))
    assert (round(took_s, 1), last) in ((0.3, 98), (0.4, 98))


@simulated
async def test_an_unknown_outcome_is_reported_to_each_call_that_wrote_and_to_no_other(sim, kv):
    async def look(tx):
        return (await tx.get("credit")).value

    def pause_all():
        for node in sim.nodes:
            sim.faults.pause(node)

    a, read, last = await together(kv, charge("a"), look, after_debit(pause_all))
    assert [type(a), type(last)] == [kvclient.OutcomeUnknown] * 2
    assert a is not last
    assert (a.retryable, read.outcome) == (False, "not applied")


@simulated
async def test_closing_the_client_ends_the_calls_of_a_batch(sim, kv):
    closing = []
    a, _ = await together(kv, charge("a"), after_debit(lambda: closing.append(asyncio.ensure_future(kv.close()))))
    await closing[0]
    assert isinstance(a, kvclient.OutcomeUnknown | kvclient.NotConnected)


@simulated
async def test_a_function_that_needs_the_etag_or_expiry_of_a_buffered_write_gets_the_stored_ones(sim, kv):
    async def inspect(tx):
        item = await tx.get("credit")
        found = item.etag, item.expires_at
        tx.put("credit", item.value, ttl="keep")
        stored = await other.get("credit")
        return item.value, found == (stored.etag, stored.expires_at), item.expires_at is not None

    async with kvclient.connect() as other:
        await other.get("credit")
        assert await together(kv, partial(debit, ttl=60), inspect) == [99, (99, True, True)]


@simulated
async def test_a_returned_item_has_its_times_and_an_etag_that_matches_only_while_it_is_current(sim, kv):
    def get(tx):
        return tx.get("credit")

    calls = partial(debit, ttl=60), get, partial(debit, ttl="keep"), get
    _, replaced, _, last = await together(kv, *calls)
    stored = await kv.get("credit")
    assert (last, last.value, last.expires_at) == (stored, 98, stored.created_at + timedelta(seconds=60))
    assert (replaced.value, replaced.expires_at, stored.expires_at) == (99, last.expires_at, last.expires_at)
    assert replaced.version < last.version
    with pytest.raises(kvclient.EtagMismatch):
        await kv.put("credit", 0, etag=replaced.etag)


@simulated
async def test_a_key_that_an_earlier_call_has_deleted_does_not_pass_on_its_expiry(sim, kv):
    async def delete(tx):
        await debit(tx, "a")
        tx.delete("session")

    async def create(tx):
        await debit(tx, "b")
        if await tx.get("session") is None:
            tx.put("session", 2, ttl="keep")

    await kv.put("session", 1, ttl=60)
    await together(kv, delete, create)
    session = await kv.get("session")
    assert (session.value, session.expires_at, await commits(kv, "a", "b")) == (2, None, 1)


@simulated
async def test_calls_of_other_stores_models_and_sessions_share_a_commit(sim, kv):
    @dataclass
    class Bill:
        total: int

    async def bill(tx):
        await debit(tx.store("default"))
        old = await tx.get("credit")
        tx.put("credit", Bill(old.value.total + 1))

    session = kv.session()
    await kv.store("bills").put("credit", {"total": 0, "note": "kept"})
    bills = session.store("bills", model=Bill)
    await together(kv, charge("a"), bills.atomically(bill), bills.atomically(bill))
    stored = await kv.store("bills").get("credit")
    assert (stored.value, stored.created_at) == ({"total": 2, "note": "kept"}, (await kv.get("a")).created_at)
    assert await values(kv, "credit") == [97]


@simulated
async def test_a_batch_stays_within_the_size_of_one_transaction(sim, kv):
    async def store(tx, key):
        await debit(tx)
        tx.put(key, bytes(CONFIG.limits.value_bytes_max // 5))

    await together(kv, *(partial(store, key=key) for key in "abcde"))
    assert (await values(kv, "credit"), await commits(kv, *"abcde")) == ([95], 3)


@simulated
async def test_a_call_that_is_too_large_is_refused_even_if_the_next_call_replaces_its_value(sim, kv):
    async def store(tx, size):
        await debit(tx)
        tx.put("file", bytes(size))

    large, small = await together(kv, *(partial(store, size=n) for n in (CONFIG.limits.value_bytes_max // 2 + 1, 1)))
    assert (type(large), small, await values(kv, "credit")) == (kvclient.InvalidRequest, None, [99])


@pytest.mark.patches
def test_a_batch_stays_within_its_number_of_keys(monkeypatch):
    @simulated
    async def run(sim, kv):
        assert await together(kv, *map(charge, "abcde")) == [99, 98, 97, 96, 95]
        assert await commits(kv, *"abcde") == 3

    monkeypatch.setattr(batch, "KEYS_MAX", 3)
    run()


@simulated
async def test_a_slow_function_does_not_delay_the_calls_before_it_and_need_not_run_again(sim, kv):
    async def slow(tx):
        runs.append(await debit(tx, "b"))
        await asyncio.sleep(1)
        return runs[-1]

    async def timed(function):
        return await kv.atomically(function), round(sim.now - began_s)

    runs, began_s = [], sim.now
    assert await together(kv, *map(timed, (charge("a"), slow, charge("c")))) == [(99, 0), (98, 1), (97, 1)]
    assert runs == [98]


@simulated
async def test_a_function_that_hangs_loses_its_turn_at_its_deadline(sim, kv):
    async def hang(tx):
        await debit(tx, "a")
        await asyncio.sleep(60)

    hung, last = await together(kv, kv.atomically(hang, timeout=1), charge("b"))
    assert (type(hung), last, await values(kv, "credit", "a")) == (kvclient.DeadlineExceeded, 99, [99, None])


def test_a_key_that_only_earlier_calls_have_read_does_not_hold_up_a_batch_while_its_replicas_are_silent():
    async def scenario(sim):
        def replicas(key):
            return {link.name for link in kv._context.router.replicas(b"default\0" + key.encode())}

        async def priced(tx):
            await debit(tx)
            await tx.get(price)

        async with kvclient.connect() as kv:
            await kv.put("credit", 105)
            others = set(sim.nodes) - replicas("credit")
            price = next(key for key in map(str, range(100)) if others <= replicas(key))
            await together(kv, debit, debit)
            await together(kv, priced, priced, priced)
            for node in sorted(others):
                sim.faults.pause(node)
            assert await together(kv, debit, debit) == [99, 98]

    Simulator(replace(local(5), partitions=16))(scenario, seeds=1)


@simulated
async def test_the_reads_that_follow_the_busy_key_overlap(sim, kv):
    async def call(receipt):
        async def function(tx):
            await tx.get("credit")
            assert await tx.get(receipt) is None
            return await debit(tx, receipt)

        return await kv.atomically(function)

    began_s = sim.now
    await kv.get("absent")
    read_s, receipts = sim.now - began_s, [f"receipt/{number}" for number in range(50)]
    assert sorted(await asyncio.gather(*map(call, receipts))) == list(range(50, 100))
    assert sim.now - began_s < 25 * read_s


@simulated
async def test_a_call_whose_other_key_keeps_changing_does_not_hold_up_the_others(sim, kv):
    async def unlucky(tx):
        await debit(tx)
        await tx.get("restless")
        writes.append(asyncio.ensure_future(other.incr("restless")))

    writes = []
    async with kvclient.connect() as other:
        await other.put("restless", 0)
        assert (await together(kv, charge("a"), kv.atomically(unlucky, timeout=1), charge("b")))[::2] == [99, 98]
        await asyncio.gather(*writes)


@simulated
async def test_a_history_has_each_call_of_a_batch_and_finds_no_violation(sim, kv):
    async def move(tx):
        await debit(tx)
        if await tx.get("token"):
            tx.delete("token")
        else:
            tx.put("token", 1)

    with kvnode.History() as history:
        history.record(kv)
        looks = [lambda tx: tx.get("credit"), lambda tx: tx.get_many(["credit", "token"])]
        await together(kv, *map(charge, "abc"), move, move, move, *looks, debit)
        assert await commits(kv, *"abc") == 1
        assert await values(kv, "credit", "token") == [93, 1]
    history.check().assert_passed(allow_anomalies=False)


@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (mutants.result_precedes_its_commit, test_no_call_returns_or_raises_what_a_failed_commit_has_shown_it),
        (mutants.reader_does_not_await_the_commit, test_no_call_returns_or_raises_what_a_failed_commit_has_shown_it),
        (mutants.failed_call_leaves_its_writes, test_a_function_that_raises_leaves_no_write_and_ends_no_other_call),
        (mutants.batch_admits_stale_reads, test_a_repeated_request_in_the_same_batch_finds_its_receipt),
    ],
)
def test_a_mutant_is_caught(mutant, test, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        test()
