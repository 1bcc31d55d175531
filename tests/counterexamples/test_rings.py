"""Changes of the set of nodes: which ring follows, and who answers whom (R39-R41).

Three nodes own every key, and a fourth waits: it is mostly to take the place of the last owner.
Every scenario runs twice: as the product is, and with its rule switched off, where it must break.
"""

from __future__ import annotations

from membership_changes import HANDING_OVER, Changing, delay, four, shows, step_disk, take_no_part
from schedule import Case, apart, both_ways, catch, claim, finished, put, seen_by, settle, write
from world import Call, World, name_of

from kvclient.wire import messages as m
from kvnode.config import StoreConfig
from kvnode.core import membership
from kvnode.core.load import Load
from kvnode.core.quorum import Quorums
from scripts.harness.simulator.mutants import membership as rings

# -- R39: one ring follows another, whoever is away


def two_rings_never_have_one_number() -> None:
    """R39: a change is given up at a node that takes no part yet; it is killed, and the change comes to its end."""
    world = Changing(store=StoreConfig("default", replicas=1))
    (a,) = world.owners("k")
    b, c = (a + 1) % 3, (a + 2) % 3
    left = membership.left(world.membership, world.config.nodes[c].id, is_dead=False)
    take_no_part(world, a, left)
    world.adopt(left, b, c)
    catch(world, m.Ring, m.Commits, source=a)
    call = finished(world, world.ask(a, m.Change, "abort", "", "", 0, b""))
    world.crash(a)
    world.restart(a)
    world.end()
    is_given_up = "refused" not in call.answer.facts
    claim(
        world.membership.number == 3 and is_given_up == (len(world.membership.ring.nodes) == 3),
        "two rings are the third",
    )


def who_comes_has_no_say() -> None:
    """J9: a node that was let in never starts, and the change is given up without it."""
    world = Changing(1, store=StoreConfig("default", replicas=1))
    world.crash(1)
    world.adopt(membership.joined(world.membership, world.candidate(1)), 0)
    call = finished(world, world.ask(0, m.Change, "abort", "", "", 0, b""))
    claim("refused" not in call.answer.facts, call.answer.facts)


def the_first_change_names_no_empty_disk() -> None:
    """J17: one node met another for the first time when that had lost its disk, and is asked for the first change."""
    world = World(5)
    emptied, stranger, leaver = 2, 4, 3
    for host in world.hosts:
        host.node.identities.wait_no_longer()
    known = world.hosts[emptied].node.identities
    known_id = known.own.node_id
    for index in (0, 1, leaver):
        world.hosts[index].node.identities.bind(known.facts(), lambda: None)
    known.own, known.is_new = known.own._replace(node_id=7), True
    world.hosts[stranger].node.identities.bind(known.facts(), lambda: None)
    catch(world, m.Ring)
    name = world.config.nodes[leaver].id
    finished(world, world.ask(stranger, m.Change, "leave", name, "", 0, b""))
    record = world.hosts[stranger].node.view.membership
    claim(record.ring.nodes[emptied].node_id == known_id, "an empty disk is an owner")


def a_dead_owner_can_go_while_others_let_go() -> None:
    """R43: of two copies both must take back what a former owner has alone, and one of those nodes is gone for good."""
    world = Changing(store=StoreConfig("default", replicas=2))
    for index in range(3):
        world.hosts[index].node.identities.wait_no_longer()
    world.adopt(membership.joined(world.membership, world.candidate(3)), *range(4))
    keys = {key: world.hosts[0].node.view.of(name_of(key)).voters for key in map(str, range(100))}
    key, voters = next((key, each) for key, each in keys.items() if each.newcomers and each.members & ~each.joining)
    former = (voters.members & ~voters.joining).bit_length() - 1
    stays = (voters.members & voters.joining).bit_length() - 1
    write(world, b"v", stays, key)
    settle(world)
    hints = catch(world, m.Hints, source=former)
    world.stand(*range(4))
    world.crash(stays)
    hints.stop()
    world.run(1.0)
    asked = next(index for index in range(3) if index != stays)
    name = world.config.nodes[stays].id
    call = finished(world, world.ask(asked, m.Change, "leave", name, "", m.CHANGE_DEAD, b""))
    claim("refused" not in call.answer.facts, call.answer.facts)


def a_node_that_cannot_follow_keeps_no_change_from_its_end() -> None:
    """R39: the one whose turn it would be to drive it has not got the joint ring on its disk."""
    world = Changing()
    world.hold_disk(0)
    old = next(index for index in world.owners("k") if index)
    world.exchange(old, 3, 1, 2, 3)
    for index in (1, 2, 3):
        world.hosts[index].node.peers.on_pulse(0, 1, Load(0, 0, 0))
    world.end()
    claim(world.membership.number == 3, "a change never ends")


def a_change_that_takes_service_away_ends_itself() -> None:
    """R39: the new owner of a key is linked, and its disk takes nothing."""
    world = Changing(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    joint = membership.replaced(world.membership, world.config.nodes[owner].id, world.candidate(3), is_dead=False)
    take_no_part(world, 3, joint)
    world.adopt(joint, 0, 1, 2)
    world.end()
    world.run(40.0)
    claim(finished(world, world.put("k", b"v", owner)).kind is m.Applied, "a key is without its owners for ever")


# -- R40: who goes by one ring answers nobody who goes by another


def a_stale_coordinator_reads_nothing() -> None:
    """J4: it has missed the whole change, and asks an owner that it still has in common with the new ring."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, d)
    settle(world)
    world.stand(a, b, d)
    with apart(world, a, c):
        put(world, b"new", b)
        claim(shows(finished(world, world.get("k", c)), b"new"), "a stale value was read")


def _scan(world: World, at: int, store: str = "default") -> Call:
    partition = int.from_bytes(world.row_key("k")[:2], "big")
    return world.ask(at, m.Scan, store, "", [partition], "", 10, m.SCAN_VALUES | m.SCAN_COMPLETE)


def owners_that_missed_the_end_of_a_change_make_no_scan_complete() -> None:
    """J18: they are a quorum of the old ring, and the others have gone on without them."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    assert finished(world, _scan(world, c)).kind is m.Page
    with apart(world, a, c):
        world.stand(b, d)
        put(world, b"new", b)
        kinds = {finished(world, _scan(world, at, store)).kind for at in (a, c) for store in ("default", "")}
        claim(kinds == {m.Failed}, "a backup lacks an acknowledged write")


def an_owner_that_missed_a_whole_change_makes_no_scan_complete() -> None:
    """J18: a client that has missed it as well would count it, together with a new owner that lags."""
    world, a, b, c, d = four()
    catch(world, m.Ring, target=c)
    world.exchange(c, d, a, b, d)
    settle(world)
    world.stand(a, b, d)
    with apart(world, a, c):
        put(world, b"new", b)
        claim(finished(world, _scan(world, c)).kind is m.Failed, "a backup lacks an acknowledged write")


def test_a_complete_scan_waits_for_owners_that_are_about_to_adopt_its_ring() -> None:
    world, a, b, c, d = four()
    catch(world, m.Ring)
    world.exchange(c, d, a)
    call = _scan(world, a)
    world.run(0.1)
    assert call.kind is None
    world.adopt(world.hosts[a].node.view.membership, b)
    assert finished(world, call).kind is m.Page


def an_owner_that_has_handed_over_accepts_nothing_of_before() -> None:
    """J4: accepted in two rings, by one owner each that the next one need not ask."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, d)
    settle(world)
    with apart(world, b, d):
        call = world.put("k", b"new", c)
        world.run(0.1)
    world.stand(a, b, d)
    world.crash(a)
    claim(call.kind is not m.Applied or shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def a_ring_is_durable_before_it_is_used() -> None:
    """J13: an owner hands over, forgets that it has, and goes on in the ring before."""
    world, a, b, c, d = four()
    world.hold_disk(a)
    world.exchange(c, d, a, b, d)
    settle(world)
    world.crash(a)
    world.restart(a)
    with apart(world, b, d):
        put(world, b"new", c)
        settle(world)
    world.crash(c)
    catch(world, *HANDING_OVER, m.Hints, source=a)
    world.adopt(world.membership, a)
    world.end()
    with apart(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def what_is_stored_is_not_refused() -> None:
    """J15: all owners go by the next ring before the record is on their disks; then the coordinator is cut off."""
    world, a, b, c, d = four()
    put(world, b"older", c)
    settle(world)
    owners = (a, b, c)
    for index in owners:
        world.hold_disk(index)
    world.exchange(c, d, *owners)
    for index in owners:
        step_disk(world, index)
    call = world.put("k", b"new", c)
    world.run()
    for index in owners:
        step_disk(world, index)
    for index in owners:
        world.release_disk(index)
    world.run()
    with apart(world, c):
        finished(world, call)
    world.adopt(world.membership, d)
    is_applied = finished(world, world.get("k", a)).value == b"new"
    claim(not is_applied or call.outcome != "not applied", "what was reported as not applied took effect")


def one_owner_of_another_ring_stops_nobody() -> None:
    """R40: a newcomer takes no part for long, and says so before the others, which are far away, can answer."""
    world, a, b, c, d = four()
    joint = membership.replaced(world.membership, world.config.nodes[c].id, world.candidate(d), is_dead=False)
    take_no_part(world, d, joint)
    world.adopt(joint, a, b, c)
    settle(world)
    delay(world, 0.02, b, c)
    calls = [world.write("k", b"new", a, w=2, timeout_ms=1000), world.get("k", a, strong=False, r=2, timeout_ms=1000)]
    world.run(1.0)
    claim([call.kind for call in calls] == [m.Applied, m.Item], f"all wait for one owner: {calls}")


def what_is_refused_for_its_ring_is_owed() -> None:
    """R40: an eventual write at the one owner that has not heard of a change, nor that it was given up."""
    world, a, b, c, d = four()
    catch(world, m.TreeRoots)
    world.exchange(c, d, b, c, d)
    world.adopt(membership.aborted(world.membership), b, c, d)
    write(world, b"new", a)
    world.adopt(world.membership, a)
    world.run(2.0)
    claim(seen_by(world, b) == b"new", "a replica is not told what it has refused")


def test_a_node_that_takes_no_part_yet_coordinates_for_newcomers() -> None:
    """It is new to some keys itself, and not linked with whoever is new to the ring."""
    world = Changing(store=StoreConfig("default", replicas=2))
    before = world.membership
    ring = before.ring._replace(
        nodes=(*before.ring.nodes, world.candidate(3).node), stores={"default": Quorums(3, 2, 2)}
    )
    joint = membership.begin(before, ring, {world.candidate(3).node.id: world.candidate(3).address})
    world.cut(0, 3)
    take_no_part(world, 0, joint)
    world.adopt(joint, 1, 2, 3)
    for key in map(str, range(20)):
        view = world.hosts[0].node.view.of(name_of(key))
        if view.is_home:
            write(world, b"v", 0, key)


# -- R41: whatever counts needs its number among the old owners and among the new ones


def a_read_of_a_joint_ring_asks_both_sets() -> None:
    """J10: two old owners have not heard that the new ones go on alone."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    world.stand(b, d)
    put(world, b"new", b)
    claim(shows(finished(world, world.get("k", a)), b"new"), "a stale value was read")


def a_write_of_a_joint_ring_is_held_by_both_sets() -> None:
    """J11: the new owners have been handed everything, and then miss a write."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    with apart(world, b, d):
        call = world.put("k", b"new", a)
        world.run()
    world.stand(b, d)
    world.crash(a)
    claim(call.kind is not m.Applied or shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def nobody_waits_for_the_dead() -> None:
    """J16: one of two disks is lost, and the change that is to replace it is given up."""
    world = Changing(2, store=StoreConfig("default", replicas=2, q1=2, q2=1))
    a, b = world.owners("k")
    world.crash(b)
    world.exchange(b, 2, a, 2, is_dead=True)
    world.adopt(membership.aborted(world.membership), a, 2)
    calls = [world.put("k", b"v", a), world.write("l", b"v", a, w=2), world.get("m", a)]
    world.run(1.0)
    kinds = [call.kind for call in calls]
    claim(kinds == [m.Applied, m.Applied, m.Item], f"a key waits for a disk that is gone: {calls}")


CASES = [
    Case("R39", two_rings_never_have_one_number, rings.who_takes_no_part_decides_which_ring_follows),
    Case("R39", who_comes_has_no_say, rings.newcomers_decide_which_ring_follows),
    Case("R39", the_first_change_names_no_empty_disk, rings.every_node_says_itself_who_it_is),
    Case("R39", a_dead_owner_can_go_while_others_let_go, rings.everybody_must_have_let_go),
    Case("R39", a_node_that_cannot_follow_keeps_no_change_from_its_end, rings.who_cannot_follow_has_its_turn),
    Case("R39", a_change_that_takes_service_away_ends_itself, rings.whoever_is_linked_serves),
    Case("R40", a_stale_coordinator_reads_nothing, rings.replicas_answer_every_epoch),
    Case("R40", an_owner_that_has_handed_over_accepts_nothing_of_before, rings.replicas_answer_every_epoch),
    Case("R40", a_ring_is_durable_before_it_is_used, rings.a_ring_is_used_before_it_is_durable),
    Case("R40", what_is_stored_is_not_refused, rings.what_is_stored_is_refused_in_the_next_ring),
    Case("R40", one_owner_of_another_ring_stops_nobody, rings.all_owners_are_waited_for),
    Case("R40", what_is_refused_for_its_ring_is_owed, rings.what_is_refused_for_its_ring_has_arrived),
    Case("R41", a_read_of_a_joint_ring_asks_both_sets, rings.reads_ask_the_old_owners_alone),
    Case("R41", a_write_of_a_joint_ring_is_held_by_both_sets, rings.new_owners_do_not_count),
    Case("R41", nobody_waits_for_the_dead, rings.the_dead_are_waited_for),
    Case("R71", owners_that_missed_the_end_of_a_change_make_no_scan_complete, rings.scans_believe_their_ring),
    Case("R71", an_owner_that_missed_a_whole_change_makes_no_scan_complete, rings.scans_believe_their_ring),
]

test_the_counterexample_is_excluded, test_it_comes_back_without_its_rule = both_ways(CASES)
