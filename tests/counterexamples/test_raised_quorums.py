"""A strong write with a W above its quorums consults W replicas, and is on W when it is acknowledged (R27)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, put, trio, watch, write
from support.world import Call, World

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import majority_writes as mutants

ACCEPTS = m.Accept, m.AcceptBatch


def a_condition_sees_an_eventual_write_on_any_of_w_replicas() -> None:
    for n, holders in ((3, [2]), (4, [2, 3])):
        world = World(n, store=StoreConfig("default", replicas=n), is_repair_held=True)
        etag = put(world, b"old", 0).etag
        world.run(0.2)
        for target in (0, 1):
            catch(world, m.Entry, target=target)
        write(world, b"eventual", 2, w=len(holders))
        with world.silenced(*holders):
            call = world.put("k", b"conditional", 0, etag=etag, w=3)
            world.run()
        claim(finished(world, call).kind is m.Conflict, f"N={n}: an outdated ETag gets {call.reply}")


def a_retry_is_acknowledged_only_with_w_copies() -> None:
    world = World(3, store=StoreConfig("default", w=1))  # with "majority", the reply would also wait for commits (R243)
    a, b, c = world.owners("k")
    catch(world, *ACCEPTS, target=c)
    name = {"sequence": 1, "issued_at_ms": world.now_ms(), "timeout_ms": 500}
    put(world, b"new", a, **name)
    claim(finished(world, world.put("k", b"new", b, attempt=2, w=3, **name), 19).outcome == "unknown", "two suffice")


@pytest.mark.reaches("commit-needs-more-copies")
def a_retried_transaction_is_acknowledged_only_with_w_copies() -> None:
    world, a, _, c = trio()
    world.crash(c)
    steps, name = {"k": b"new", "other": b"new"}, {"sequence": 1, "issued_at_ms": world.now_ms()}
    assert finished(world, world.transact(steps, a, **name)).kind is m.Committed
    claim(finished(world, world.transact(steps, a, attempt=2, w=3, **name)).outcome == "unknown", "two copies suffice")


def without_a_replica_of_the_secondary() -> tuple[World, dict[str, bytes]]:
    world = World(4)
    (dead,) = {0, 1, 2, 3} - set(world.owners("k"))
    secondary = next(key for key in map(str, range(99)) if dead in world.owners(key))
    world.crash(dead)
    return world, {"k": b"new", secondary: b"new"}


def a_transaction_needs_w_replicas_of_each_key() -> None:
    world, steps = without_a_replica_of_the_secondary()
    claim(finished(world, world.transact(steps, w=3)).outcome == "not applied", "two copies suffice")
    assert finished(world, world.transact(steps)).kind is m.Committed


def a_write_that_awaits_a_hung_disk_stops_no_other_call_on_its_key() -> None:
    world, a, _, c = trio()
    etag = put(world, b"old", a).etag
    world.hold_disk(c)
    swap = world.put("k", b"first", a, etag=etag, w=3, timeout_ms=20_000)
    world.run()
    assert world.register(a, "k").durable.accepted.body.endswith(b"first")
    for start in (
        lambda: world.get("k", a),
        lambda: world.transact({"other": b"v", "k": b"second"}, a),
        lambda: world.transact({"k": b"third", "other": b"v"}, a),
        lambda: world.put("k", b"last", a),
    ):
        world.run(0.1)
        call = start()
        world.run(1.2)
        claim(call.kind not in (None, m.Failed), "a call that needs a majority waits for the third replica")
    assert swap.kind is None
    world.release_disk(c)
    assert finished(world, swap).kind is m.Applied
    assert world.read("k") == b"last"


def a_read_that_awaits_a_silent_replica_stops_no_write_of_its_key() -> None:
    world, a, _, c = trio(old=b"old")
    with world.silenced(c):
        read = world.get("k", a, r=3)
        world.run()
        call = world.put("k", b"new", a)
        world.run(1.2)
        claim((read.kind, call.kind) == (None, m.Applied), "a put waits for the third replica")
    assert finished(world, read).value == b"new"


def swap_beside_reads(sync_s: float, read_timeout_ms: int) -> Call:
    """Run a conditional put with W = 3 while one disk is slow, and check that the key's reads succeed meanwhile."""
    world, a, _, c = trio()
    etag = put(world, b"old", a).etag
    world.slow_disk(c, sync_s / 2)  # a group commit takes two disk operations
    swap, reads = world.put("k", b"new", a, etag=etag, w=3, timeout_ms=12_000), []
    while swap.kind is None:
        world.run(0.2)
        reads.append(world.get("k", a, timeout_ms=read_timeout_ms))
    assert all(finished(world, read).kind is m.ItemReply for read in reads)
    return swap


def a_write_that_awaits_a_slow_disk_is_not_postponed_forever() -> None:
    claim(swap_beside_reads(1.2, 5000).kind is m.Applied, "the write is postponed until its deadline")


def test_the_longer_wait_for_a_slow_disk_ends_before_another_call_times_out() -> None:
    assert swap_beside_reads(2.5, 2000).kind is m.Failed


BLOCKS = mutants.raised_quorum_blocks_its_key
test_holds, test_breaks_without_the_rule = both_ways(
    [
        Case("R27", a_condition_sees_an_eventual_write_on_any_of_w_replicas, mutants.condition_consults_only_a_quorum),
        Case("R27", a_retry_is_acknowledged_only_with_w_copies, mutants.strong_write_ignores_w),
        Case("R27", a_retried_transaction_is_acknowledged_only_with_w_copies, mutants.strong_write_ignores_w),
        Case("R27", a_transaction_needs_w_replicas_of_each_key, mutants.strong_write_ignores_w),
        Case("R27", a_write_that_awaits_a_hung_disk_stops_no_other_call_on_its_key, BLOCKS),
        Case("R27", a_read_that_awaits_a_silent_replica_stops_no_write_of_its_key, BLOCKS),
        Case("R27", a_write_that_awaits_a_slow_disk_is_not_postponed_forever, mutants.slow_replica_counts_as_hung),
    ]
)


def test_writes_with_the_same_w_share_rounds() -> None:
    world, a, b, _ = trio()
    accepts = watch(world, *ACCEPTS)
    calls = [world.put("k", b"new", a, w=3) for _ in range(50)]
    assert {finished(world, call).kind for call in calls} == {m.Applied}
    assert [target for _, target, _ in accepts].count(b) == 2


def test_a_full_disk_fails_a_write_to_all_replicas_before_its_deadline() -> None:
    world, a, _, c = trio()
    world.hosts[c].engine.writable = False
    call = finished(world, world.put("k", b"new", a, create=True, w=3), 1.0)
    assert (call.code, call.outcome) == ("overloaded", "not applied")


def test_a_transaction_that_lacks_a_replica_fails_no_other_write_of_its_keys() -> None:
    world, steps = without_a_replica_of_the_secondary()
    secondary = list(steps)[1]
    at = next(index for index in world.owners(secondary) if world.hosts[index].is_up)
    replies = catch(world, m.BatchReply, target=at)
    puts = [world.put(secondary, b"plain", at) for _ in range(2)]
    transaction = world.transact(steps, w=3)
    world.run()
    replies.release()
    assert [finished(world, call).kind for call in (*puts, transaction)] == [m.Applied, m.Applied, m.Failed]
