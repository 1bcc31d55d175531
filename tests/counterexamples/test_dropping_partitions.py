"""Changes of the set of nodes: who owns something no more lets go of it, and loses nothing (R43).

Every scenario runs twice: as the product is, and with its rule switched off, where it must break.
"""

from __future__ import annotations

from membership_changes import STREAMING, MembershipWorld, four, neighbour, shows, stall_before_activation, step_disk
from reaping import removed_at
from schedule import Case, both_ways, catch, claim, finished, isolated, put, read_local, settle, write

from kvclient.wire import messages as m
from kvnode.config import StoreConfig
from kvnode.core import membership
from scripts.harness.simulator.mutants import membership as rings

# -- rows


def what_is_handed_over_again_is_not_let_go() -> None:
    """A change is given up and repeated at once: the newcomer has still to give back an eventual write of the first
    time, and gets everything anew meanwhile."""
    world, a, b, c, d = four()
    catch(world, *STREAMING, m.Hints, m.Commit, target=b)
    with isolated(world, b):
        put(world, b"new", a)
        settle(world)
    world.exchange(c, d, a, b, c, d)
    write(world, b"v", a, neighbour(world))
    hints = catch(world, m.Hints, source=d)
    world.adopt(membership.abort_change(world.membership), a, b, c, d)
    with isolated(world, d):
        world.run()
    world.exchange(c, d, a, b, c, d)
    world.run(0.5)
    assert world.has_everything(d)
    hints.release()
    world.end()
    assert world.membership.number == 5
    with isolated(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def who_has_let_go_takes_nothing_back() -> None:
    """R43: it coordinates a write, whose acknowledgements come when it owns the key no more."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    late = catch(world, m.Accepted, target=c)
    call = world.put("k", b"new", c)
    world.run()
    world.finish_change(a, b, c, d)
    settle(world)
    late.release()
    world.run(5.0)
    assert call.kind is m.Applied
    claim(removed_at(world, c), "a row is left that nobody will ever remove")


def who_has_let_go_lists_no_keys() -> None:
    """R43: a client asks it that has not heard of the ring: an empty page would say that there are none."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    world.finish_change(a, b, c, d)
    settle(world)
    call = world.request(c, m.Scan, "default", "", [*range(world.config.partitions)], "", 10, 0)
    world.run()
    claim(type(call.reply) is m.Failed or call.reply.rows, f"keys are missing: {call.reply}")


# -- eventual writes that nobody else has


def write_at_who_leaves() -> tuple[MembershipWorld, int, int, int]:
    """Return a world whose last owner leaves, and has an eventual write that nobody else has; and the owners."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    catch(world, m.Entry)
    write(world, b"v", c)
    world.finish_change(a, b, d)
    return world, a, b, c


def who_leaves_gives_back_what_it_has_alone() -> None:
    """J6: an eventual write, acknowledged by the one owner that goes."""
    world, a, b, c = write_at_who_leaves()
    world.adopt(world.membership, c)
    world.run(1.0)
    claim(b"v" in (read_local(world, a), read_local(world, b)), "a write was lost")


def who_leaves_gives_it_back_after_a_crash() -> None:
    """J6: power is lost as soon as the ring is on disk."""
    world, a, b, c = write_at_who_leaves()
    hints = catch(world, m.Hints, source=c)
    world.hold_disk(c)
    world.adopt(world.membership, c)
    while world.hosts[c].node.view.membership != world.membership:
        step_disk(world, c)
    world.crash(c)
    hints.stop()
    world.restart(c)
    world.run(1.0)
    claim(b"v" in (read_local(world, a), read_local(world, b)), "a write was lost")


def who_leaves_waits_for_its_disk() -> None:
    """J6: the write is acknowledged when the ring is on disk, and not yet to be met there itself."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    catch(world, m.Entry)
    world.finish_change(a, b, d)
    world.hold_disk(c)
    world.adopt(world.membership, c)
    step_disk(world, c)
    call = world.write("other", b"v", c)
    while world.hosts[c].node.view.membership != world.membership:
        step_disk(world, c)
    world.run(0.5)
    world.release_disk(c)
    world.run(1.0)
    assert call.kind is m.Applied
    claim(b"v" in (read_local(world, a, "other"), read_local(world, b, "other")), "a write was lost")


# -- what is kept for owners that are away


def keep_for_who_leaves() -> tuple[MembershipWorld, int, int]:
    """Return a world whose one owner of "k" leaves, for which another node keeps a write; and who has its place, and
    that node."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    keeper = (owner + 1) % 3
    world.cut(owner, keeper)
    write(world, b"v", keeper, w=0)
    world.exchange(owner, 3, *range(4))
    return world, 3, keeper


def what_is_kept_for_who_leaves_reaches_the_next_owner() -> None:
    """J6: nobody but the keeper has it."""
    world, owner, _ = keep_for_who_leaves()
    world.finish_change(*range(4))
    world.run(2.0)
    claim(read_local(world, owner) == b"v", "a write was lost")


def what_is_kept_for_who_has_left_outlives_a_crash() -> None:
    """J6: the keeper starts again when the owner is no node any more."""
    world, owner, keeper = keep_for_who_leaves()
    with isolated(world, owner):
        world.finish_change(*range(4))
    world.crash(keeper)
    world.restart(keeper)
    world.run(2.0)
    claim(read_local(world, owner) == b"v", "a write was lost")


def what_is_kept_stays_while_the_keeper_takes_no_part() -> None:
    """R42: the owner is back just while the keeper forgets what it has from before of other keys."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    keeper, leaver = (owner + 1) % 3, (owner + 2) % 3
    world.cut(owner, keeper)
    write(world, b"v", keeper, w=0)
    left = membership.begin_leave(world.membership, world.config.nodes[leaver].id, is_dead=False)
    stall_before_activation(world, keeper, left)
    world.reconnect(owner, keeper)
    world.run(1.0)
    world.release_disk(keeper)
    world.adopt(left, owner, leaver)
    world.run(2.0)
    claim(read_local(world, owner) == b"v", "a write was lost")


CASES = [
    Case("R43", what_is_handed_over_again_is_not_let_go, rings.cleanup_ignores_epoch_change),
    Case("R43", who_has_let_go_takes_nothing_back, rings.former_replica_accepts_key),
    Case("R43", who_has_let_go_lists_no_keys, rings.former_replicas_serve_scans),
    Case("R43", who_leaves_gives_back_what_it_has_alone, rings.leaving_node_drops_eventual_writes),
    Case("R43", who_leaves_gives_it_back_after_a_crash, rings.restart_skips_cleanup),
    Case("R43", who_leaves_waits_for_its_disk, rings.streaming_skips_pending_writes),
    Case("R43", what_is_kept_for_who_leaves_reaches_the_next_owner, rings.hints_for_former_replica_are_dropped),
    Case("R43", what_is_kept_for_who_has_left_outlives_a_crash, rings.hints_for_former_replica_are_dropped),
    Case("R42", what_is_kept_stays_while_the_keeper_takes_no_part, rings.non_participant_keeps_participating),
]

test_the_counterexample_is_excluded, test_it_comes_back_without_its_rule = both_ways(CASES)


def test_a_new_owner_keeps_a_write_while_it_reaches_no_old_one() -> None:
    """R41: until the ring has changed its own word is not enough, and it owes itself nothing."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    world.exchange(owner, 3, *range(4))
    world.cut(owner, 3)
    write(world, b"v", 3, w=0)
    world.reconnect(owner, 3)
    world.run(2.0)
    assert read_local(world, owner) == b"v"
    world.finish_change(*range(4))
    world.run(2.0)
    assert read_local(world, 3) == b"v"
