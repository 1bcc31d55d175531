"""Promises, ballots, acknowledged writes and values that were read all survive a crash (R3-R6, R9, R11, R19, R45).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from support.fixed_schedules import Case, both_ways, catch, claim, put, restart_all, settle, trio

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import durability

# -- R19: cached promises after a restart


def a_restart_forgets_cached_promises() -> None:
    """R19: a coordinator that kept a cached promise across a restart would propose a second record at that ballot."""
    world, a, b, c = trio(old=b"1")
    settle(world, 3.0)  # a writes its commit to the disk, so that the promise still has its base after the restart.
    put(world, b"1", a, "other")  # This syncs that commit.
    world.hold_disk(a)
    to_c = catch(world, m.Accept, source=a, target=c)
    world.put("k", b"2", a)
    world.run()
    to_c.stop()
    world.crash(a)
    world.restart(a)
    put(world, b"3", a)
    claim(world.read("k", b) == b"3", "the second write is not there")
    world.invariants()


# -- R5, R3: ballots are unique


def a_ballot_is_never_issued_twice() -> None:
    """C7, M5: the clock moves backwards during a restart. A reused ballot would carry a second record."""
    world, a, b, c = trio()
    put(world, b"0", b)
    settle(world)
    world.hold_disk(a)
    to_c = catch(world, source=a, target=c)
    world.put("k", b"1", a)
    world.run()
    world.crash(a)  # b has accepted 1, and a has lost it.
    to_c.stop()
    world.restart(a)
    to_b = catch(world, m.PrepareBatch, source=a, target=b)
    world.put("k", b"2", a)
    world.run()
    to_b.stop()
    world.run(3.0)
    claim(world.read("k", c) == world.read("k", b) == b"2", "the last write is not there")


# -- R9, R11: promises survive a crash


def two_winners_for_one_etag(clock_a_ms: int, clock_c_ms: int) -> None:
    """C7, M2: b promises a's higher ballot, loses the promise in a crash, and accepts c's lower ballot."""
    world, a, b, c = trio()
    etag = put(world, b"0", a).etag
    settle(world)
    world.set_clock(a, clock_a_ms)
    world.set_clock(c, clock_c_ms)
    catch(world, m.PrepareBatch, source=c, target=b)
    slow_promise = catch(world, m.Promise, m.BatchReply, source=a, target=c)
    first = world.put("k", b"1", c, etag=etag)
    world.run()
    world.run(0.001)
    to_c = catch(world, source=a, target=c)
    catch(world, m.Accept, source=a, target=b)
    world.hosts[a].node.strong._promises.take(world.row_key("k"))
    second = world.put("k", b"2", a, etag=etag)
    world.run()
    assert any(type(message[2]) is m.Accept for message in to_c.messages), "a has no quorum of promises"
    world.crash(b)
    world.restart(b)
    to_c.stop()
    slow_promise.release()
    world.run()
    to_c.release()
    world.run()
    winners = [call for call in (first, second) if call.kind is m.Applied]
    claim(len(winners) <= 1, "two writers won with one ETag")


def promises_survive_a_crash() -> None:
    two_winners_for_one_etag(0, 0)


def promises_above_the_ceiling_are_synced() -> None:
    two_winners_for_one_etag(480, 400)


# -- R45, R6: replies contain only durable state


def an_acknowledged_write_is_synced() -> None:
    """Every node loses power right after the acknowledgement, which must not have been sent before the fsync."""
    world, a, b, c = trio(old=b"old")
    for index in (a, b, c):
        world.hold_disk(index)
    call = world.put("k", b"new", a)
    world.run()
    was_acknowledged = call.kind is m.Applied
    restart_all(world)
    claim(world.read("k", b) == (b"new" if was_acknowledged else b"old"), "an acknowledged write was lost")


def all_nodes_lose_power_after_an_acknowledgement() -> None:
    """R45: an acknowledged write is on Q2 disks."""
    world, a, b, _c = trio()
    put(world, b"new", a)
    restart_all(world)
    claim(world.read("k", b) == b"new", "an acknowledged write was lost")


def nothing_is_visible_before_it_is_durable() -> None:
    """R6: a value that is read before its sync could be lost in a crash."""
    world, a, b, c = trio(old=b"old")
    world.hold_disk(a)
    world.hold_disk(b)
    catch(world, m.Accept, source=a, target=c)
    world.put("k", b"new", a)
    world.run()
    before = world.get("k", c)
    world.run(0.3)
    restart_all(world)
    after = world.read("k", c)
    claim(not (before.reply and before.value == b"new") or after == b"new", "a value was read and then vanished")


CASES = [
    Case("R19", a_restart_forgets_cached_promises, durability.promise_cache_survives_restart),
    Case("R1, R3, R5", a_ballot_is_never_issued_twice, durability.restart_reuses_incarnation),
    Case("R11", promises_survive_a_crash, durability.restart_ignores_promise_ceiling),
    Case("R9", promises_above_the_ceiling_are_synced, durability.promises_are_never_synced),
    Case("R45", an_acknowledged_write_is_synced, durability.reply_before_sync),
    Case("R45", all_nodes_lose_power_after_an_acknowledgement, durability.disk_never_syncs),
    Case("R6", nothing_is_visible_before_it_is_durable, durability.reads_expose_unsynced_state),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
