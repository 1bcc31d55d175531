"""An acknowledged default write is lost only to a competing write, and a strong delete is final (R109-R111).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import (
    Case,
    applied,
    both_ways,
    catch,
    claim,
    finished,
    isolated,
    propose_and_die,
    put,
    read_local,
    settle,
    trio,
    write,
)
from support.world import World

from kvclient.wire.integers import INTEGER_MIN, operand_pack
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import lost_writes


def claim_everywhere(world: World, value: bytes | None) -> None:
    settle(world, 3.0)
    found = [read_local(world, at) for at in world.owners("k")] + [world.read("k")]
    claim(found == [value] * 4, f"the replicas and a strong read return {found}, not {value!r}")


def a_put_survives_the_expiry_of_the_value_before_it() -> None:
    """C16."""
    world, a, _b, c = trio()
    put(world, b"old", a, ttl_ms=500)
    settle(world)
    with isolated(world, c):
        world.run(0.4)
        write(world, b"new", c)
        assert world.read("k", a) is None
    claim_everywhere(world, b"new")


def a_delete_survives_a_touch_that_did_not_see_it() -> None:
    """C16, for a value that was itself an eventual write."""
    world, a, _b, c = trio()
    write(world, b"session", a, w=3)
    with isolated(world, c):
        write(world, None, c)
        applied(world, world.mutate("k", m.TOUCH, b"", a, ttl_ms=60_000))
    claim_everywhere(world, None)


def a_strong_delete_supersedes_a_write_that_its_quorum_lacks() -> None:
    """C17."""
    world, a, _b, c = trio()
    with isolated(world, c):
        write(world, b"secret", c)
        applied(world, world.delete("k", a))
    claim_everywhere(world, None)


def a_delete_is_final_if_its_transaction_has_read_the_key_as_absent() -> None:
    delete = [[m.DELETE, m.CHECK_ABSENT, "", b"", 0]]
    for steps in ({"other": b"1", "k": delete}, {"k": delete, "other": b"1"}):
        world, a, _b, c = trio()
        with isolated(world, c):
            write(world, b"secret", c)
            assert finished(world, world.transact(steps, a)).kind is m.Committed
        claim_everywhere(world, None)


def a_delete_in_a_transaction_is_final_too() -> None:
    world, a, _b, c = trio()
    with isolated(world, c):
        write(world, b"secret", c)
        assert finished(world, world.transact({"other": b"1", "k": None}, a)).kind is m.Committed
    claim_everywhere(world, None)


def a_strong_delete_supersedes_an_abandoned_proposal() -> None:
    """C17."""
    world, a, _b, c = trio()
    with world.silenced(a):
        propose_and_die(world, c, lambda: world.put("k", b"unknown", c))
    with isolated(world, c):
        applied(world, world.delete("k", a))
    claim_everywhere(world, None)


def an_add_sees_the_write_at_its_coordinator_while_that_disk_is_slow() -> None:
    """R111: the other two replicas promise first, and the write has not reached them."""
    world, a, _b, _c = trio()
    entries = catch(world, m.Entry, source=a)
    applied(world, world.request(a, m.Write, b"default\0k", 1, 5000, b"\x0140", 0, b"", b""))
    entries.stop()
    world.hold_disk(a)
    added = applied(world, world.mutate("k", m.ADD, operand_pack(2, INTEGER_MIN), a))
    claim(added.reply.version_and_sum()[1] == 42, str(added.reply))


CASES = [
    Case("R109", a_put_survives_the_expiry_of_the_value_before_it, lost_writes.housekeeping_takes_the_rounds_ballot),
    Case("R109", a_delete_survives_a_touch_that_did_not_see_it, lost_writes.housekeeping_takes_the_rounds_ballot),
    Case(
        "R110",
        a_strong_delete_supersedes_a_write_that_its_quorum_lacks,
        lost_writes.delete_of_absent_key_writes_nothing,
    ),
    Case(
        "R110",
        a_delete_is_final_if_its_transaction_has_read_the_key_as_absent,
        lost_writes.delete_after_a_read_of_absence_writes_nothing,
    ),
    Case("R110", a_delete_in_a_transaction_is_final_too, lost_writes.delete_of_absent_key_writes_nothing),
    Case("R110", a_strong_delete_supersedes_an_abandoned_proposal, lost_writes.delete_of_absent_key_writes_nothing),
    Case(
        "R111",
        an_add_sees_the_write_at_its_coordinator_while_that_disk_is_slow,
        lost_writes.round_ignores_its_own_replica,
    ),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


def test_a_retried_touch_reports_a_version_that_the_key_has() -> None:
    """R109: the deduplication table cannot hold the timestamp of the version."""
    world, a, b, _c = trio()
    write(world, b"v", a, w=3)
    first = applied(world, world.mutate("k", m.TOUCH, b"", a, sequence=7, ttl_ms=1000))
    again = applied(world, world.mutate("k", m.TOUCH, b"", b, sequence=7, ttl_ms=1000, attempt=2))
    assert again.etag == first.etag == finished(world, world.get("k")).etag


@pytest.mark.reaches("round-retried-in-reserve")
def test_full_disks_take_the_tombstones_of_absent_and_stored_keys() -> None:
    """R110, R68."""
    world, a, _b, _c = trio(old=b"v")
    for host in world.hosts:
        host.engine.writable = False
    applied(world, world.delete("missing"))
    settle(world)
    assert all(world.register(at, "missing").latest.committed.is_tombstone for at in range(3))
    applied(world, world.delete("k", a))
    assert world.register(a, "k").latest.committed.is_tombstone
