"""A round that skips its prepare still follows every acknowledged majority write (R10, R19, R212, C20).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from itertools import combinations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, put, settle, trio, watch, write
from support.world import Call, World, keep, put_over

from kvclient.wire.values import format_etag
from kvnode.config import StoreConfig
from kvnode.core.quorum import Quorums, Voters
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import cached_promises as mutants


def write_to_last_majority(world: World, value: bytes | None) -> None:
    """Write "k" to a majority that excludes the first replicas, which never receive the write."""
    owners = world.owners("k")
    w = len(owners) // 2 + 1
    for index in owners[:-w]:
        catch(world, m.Entry, target=index)
    write(world, value, owners[-1], w=w)


def outdated_promise(value: bytes | None = b"second", n: int = 3, q2: int = 0) -> tuple[World, str]:
    """Return a world in which the primary of "k" has a cached promise and has missed `value`, and the old ETag."""
    q2 = q2 or n // 2 + 1
    world = World(n, store=StoreConfig("default", replicas=n, q1=n + 1 - q2, q2=q2))
    first = put(world, b"first", world.owners("k")[0])
    settle(world)
    write_to_last_majority(world, value)
    return world, first.etag


def claim_conflict(world: World, call: Call, value: bytes | None = b"second") -> None:
    claim(finished(world, call).kind in (m.Conflict, m.ConflictAt), f"an outdated condition held: {call.reply}")
    claim(world.read("k") == value, "the majority write is lost")


def an_outdated_etag_is_rejected() -> None:
    """C20."""
    world, etag = outdated_promise()
    claim_conflict(world, world.put("k", b"third", etag=etag))


def an_outdated_etag_is_rejected_by_five_replicas() -> None:
    world, etag = outdated_promise(n=5)
    claim_conflict(world, world.put("k", b"third", etag=etag))


def a_touch_finds_the_key_deleted() -> None:
    world, _etag = outdated_promise(None)
    claim_conflict(world, world.mutate("k", m.TOUCH, b"", ttl_ms=60_000), None)


def a_transaction_checks_its_primary() -> None:
    world, etag = outdated_promise()
    claim_conflict(world, world.transact({"k": put_over(etag, b"third"), "other": b"v"}))


def a_transaction_checks_its_secondary() -> None:
    world, etag = outdated_promise()
    claim_conflict(world, world.transact({"other": b"v", "k": keep(etag)}))


def a_crashed_coordinator_leaves_no_outdated_proposal() -> None:
    world, etag = outdated_promise()
    a = world.owners("k")[0]
    accepts = catch(world, m.Accept, source=a)
    world.put("k", b"third", etag=etag)
    world.run()
    accepts.stop()
    world.crash(a)
    world.restart(a)
    claim(world.read("k", r=3) == b"second", "the majority write is lost")


def after_transaction() -> tuple[World, str]:
    world, _a, _b, _c = trio()
    committed = finished(world, world.transact({"k": b"first", "other": b"v"}))
    settle(world)
    write_to_last_majority(world, b"second")
    return world, format_etag(committed.reply.versions[0])


def a_strong_read_after_a_transaction_is_current() -> None:
    world, _etag = after_transaction()
    claim(world.read("k") == b"second", "a strong read misses a majority write")


def the_etag_of_a_transaction_becomes_outdated() -> None:
    world, etag = after_transaction()
    claim_conflict(world, world.put("k", b"third", etag=etag))


CASES = [
    Case("R212", an_outdated_etag_is_rejected, mutants.coordinator_accepts_its_proposal_first),
    Case("R212", an_outdated_etag_is_rejected_by_five_replicas, mutants.two_replicas_meet_every_majority),
    Case("R212", a_touch_finds_the_key_deleted, mutants.coordinator_accepts_its_proposal_first),
    Case("R212", a_transaction_checks_its_primary, mutants.coordinator_accepts_its_proposal_first),
    Case("R212", a_transaction_checks_its_secondary, mutants.coordinator_accepts_its_proposal_first),
    Case("R212", a_crashed_coordinator_leaves_no_outdated_proposal, mutants.coordinator_accepts_its_proposal_first),
    Case("R10", a_strong_read_after_a_transaction_is_current, mutants.transaction_state_disables_the_overlay_check),
    Case("R10", the_etag_of_a_transaction_becomes_outdated, mutants.transaction_state_disables_the_overlay_check),
]

test_the_scenario_holds, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


@pytest.mark.parametrize(("n", "q2"), [(1, 1), (2, 2), (3, 1), (4, 2), (4, 3), (7, 4)])
def test_an_outdated_etag_is_rejected_with_other_quorums(n: int, q2: int) -> None:
    world, etag = outdated_promise(n=n, q2=q2)
    claim_conflict(world, world.put("k", b"third", etag=etag))


@pytest.mark.parametrize("n", range(1, 8))
@pytest.mark.parametrize("count", [1, 2])
def test_the_overlap_with_every_majority_agrees_with_enumeration(n: int, count: int) -> None:
    meets = all(min(majority) < count for majority in combinations(range(n), n // 2 + 1))
    assert Voters(2**n - 1, Quorums(n, n, n)).meets_every_majority(count) == meets


@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_condition_needs_no_prepare_and_waits_for_no_single_disk(position: int) -> None:
    world, a, _b, _c = trio()
    etag = put(world, b"first", a).etag
    world.hold_disk(world.owners("k")[position])
    prepares = watch(world, m.PrepareBatch)
    call = world.put("k", b"second", etag=etag)
    world.run()
    assert (call.kind, prepares) == (m.Applied, [])


def test_a_preempted_condition_does_not_wait_for_a_silent_replica() -> None:
    world, a, b, c = trio(old=b"old")
    etag = put(world, b"first", b).etag
    with world.silenced(c):
        assert finished(world, world.put("k", b"second", a, etag=etag), 0.05).kind is m.Applied
