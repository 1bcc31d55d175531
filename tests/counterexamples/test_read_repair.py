"""A quorum read repairs every replica that replies, and fetches only the values that it lacks (R31)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import (
    SENDING_S,
    Case,
    both_ways,
    catch,
    claim,
    finished,
    put,
    read_local,
    settle,
    watch,
    write,
)
from support.world import Call, World, name_of
from unit.core.builders import ballot, record

from kvnode.server import messages as m
from kvnode.server.coordinator.eventual.read_fanout import LATE_REPLY_S
from scripts.harness.simulator.mutants import majority_writes as mutants
from scripts.harness.simulator.mutants import repair


def with_stale(*stale: int) -> World:
    world = World(3, is_repair_held=True)
    write(world, b"old", 0, w=3)
    for index in stale:
        catch(world, m.Entry, target=index)
    write(world, b"new", min({0, 1, 2} - set(stale)))
    settle(world, SENDING_S)
    return world


def get(world: World) -> Call:
    return world.get("k", 0, strong=False, r=2)


def get_many(world: World) -> Call:
    return world.request(0, m.GetMany, [name_of("k")], 0, 2, 5000)


@pytest.mark.reaches("eventual-read-compares-late-reply", "eventual-read-fetches-state")
def a_reply_after_the_answer_leads_to_a_repair() -> None:
    for read, stale in ((get, [2]), (get, [0, 2]), (get, [0, 1]), (get_many, [2]), (get_many, [0, 1])):
        world = with_stale(*stale)
        with world.silenced(2):
            assert finished(world, read(world), 0).kind is not m.Failed
            settle(world)
        settle(world)
        claim([read_local(world, at) for at in range(3)] == [b"new"] * 3, "a replica stays stale")
        assert not world.hosts[0].node.reads.fanout._attempts


def repairs_of_a_read(world: World) -> int:
    assert finished(world, world.get("k", 0, strong=False, r=3)).value == b"new"
    return world.hosts[0].node.stats()["read_repairs"]


def a_write_in_flight_is_not_repeated_as_a_repair() -> None:
    for send, kind in ((write, m.Entry), (put, m.Commits)):
        world = World(3)
        catch(world, kind, target=2)
        send(world, b"new", 0)
        settle(world)
        claim(repairs_of_a_read(world) == 0, "a healthy replica counts as repaired")


def a_write_in_flight_does_not_excuse_a_newer_one_that_is_missing() -> None:
    world = World(3, is_repair_held=True)
    settle(world)
    write(world, b"old", 0)
    catch(world, m.Entry, target=2)
    write(world, b"new", 1)
    claim(repairs_of_a_read(world) == 1, "a replica stays stale")


def a_write_on_a_lost_link_is_no_longer_in_flight() -> None:
    world = World(3, is_repair_held=True)
    settle(world)
    catch(world, m.Entry, target=2)
    write(world, b"new", 0)
    world.cut(0, 2)
    world.reconnect(0, 2)
    claim(repairs_of_a_read(world) == 1, "a replica stays stale")


test_holds, test_breaks_without_the_rule = both_ways(
    [
        Case("R31", a_reply_after_the_answer_leads_to_a_repair, mutants.late_replies_are_dropped),
        Case("R176", a_write_in_flight_is_not_repeated_as_a_repair, repair.read_repair_repeats_a_write_in_flight),
        Case(
            "R176",
            a_write_in_flight_does_not_excuse_a_newer_one_that_is_missing,
            repair.read_repair_relies_on_a_write_of_any_version,
        ),
        Case("R176", a_write_on_a_lost_link_is_no_longer_in_flight, repair.read_repair_relies_on_a_lost_link),
    ]
)


@pytest.mark.parametrize(("stale", "fetches"), [([], 0), ([1], 0), ([1, 2], 0), ([0], 1)])
def test_a_read_fetches_a_value_only_if_the_coordinator_lacks_it(stale, fetches) -> None:
    world = with_stale(*stale)
    fetched = watch(world, m.Read)
    assert finished(world, get(world)).value == b"new"
    assert len(fetched) == fetches


def test_a_read_repairs_a_missed_strong_write() -> None:
    world = World(3, is_repair_held=True)
    catch(world, m.Accept, m.Commits, target=2)
    put(world, b"new", 1)
    settle(world)
    assert repairs_of_a_read(world) == 1
    assert read_local(world, 2) == b"new"


def test_a_write_beside_a_settled_tombstone_is_repaired_without_that_tombstone() -> None:
    """R38"""
    world = World(3, is_repair_held=True)
    catch(world, m.Entry, source=1)
    write(world, b"new", 1)
    world.hosts[1].node.registers.commit_settled(world.row_key("k"), ballot(3), record(3, b""))
    assert repairs_of_a_read(world) == 2
    assert [read_local(world, at) for at in range(3)] == [b"new"] * 3


def test_a_read_is_answered_although_the_link_to_a_stale_replica_has_closed_since_its_reply() -> None:
    world = with_stale(0, 2)
    with world.silenced(1):
        call = world.get("k", 0, strong=False, r=3)
        world.run()
        world.cut(0, 2)
    assert finished(world, call).value == b"new"
    assert world.hosts[0].node.stats()["read_repairs"] == 1


def test_an_unanswered_fetch_goes_to_another_replica() -> None:
    world = with_stale(0)
    catch(world, m.Read, target=1)
    with world.silenced(2):
        call = get(world)
        world.run()
    assert finished(world, call, 0.2).value == b"new"


def test_the_wait_for_a_late_reply_ends_and_frees_the_value() -> None:
    world = with_stale(0)
    catch(world, m.BatchReply, source=2)
    fanout = world.hosts[0].node.reads.fanout
    finished(world, get(world))
    assert fanout._states_bytes
    world.run(LATE_REPLY_S + 0.2)
    assert not fanout._attempts
    assert not fanout._states_bytes


def test_a_long_series_of_batches_still_repairs_a_distant_replica() -> None:
    world = with_stale(2)
    names = [name_of(str(number)) for number in range(128)]
    with world.silenced(2):
        for _ in range(40):
            finished(world, world.request(0, m.GetMany, names, 0, 2, 5000), 0)
        finished(world, get_many(world), 0)
    settle(world)
    assert read_local(world, 2) == b"new"
