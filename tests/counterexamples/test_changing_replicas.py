"""An R or W that a client took from another ring stays valid, and a majority stays a majority (R179).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from support.fixed_schedules import Case, applied, both_ways, claim, finished, isolated, write
from support.membership_changes import MembershipWorld

from kvclient.wire import codes
from kvnode.config import StoreConfig
from kvnode.core import membership
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import majority_writes as mutants


def changing(old: int, new: int) -> MembershipWorld:
    """Return a world in the joint ring of a change from `old` to `new` replicas."""
    world = MembershipWorld(max(old, new), store=StoreConfig("default", replicas=old))
    ring = world.membership.ring._replace(stores={"default": Quorums(new, new // 2 + 1, new // 2 + 1)})
    world.adopt(membership.begin_change(world.membership, ring, {}), *range(max(old, new)))
    world.run(1.0)
    return world


def the_majority_of_another_ring_is_valid() -> None:
    fallen = changing(3, 1)
    fallen.finish_change(0, 1, 2)
    for world in (fallen, changing(1, 3)):
        for call in (world.write("k", b"v", w=2), world.get("k", strong=False, r=2), world.get("k", r=2)):
            claim(finished(world, call).kind is not m.Failed, str(call.reply))
        applied(world, world.put("k", b"v", w=2))
        assert finished(world, world.get("k", r=4)).code == codes.INVALID_REQUEST


def claim_needs_more_than(world: MembershipWorld, count: int) -> None:
    with world.silenced(*world.owners("k")[count:]):
        calls = [world.write("k", b"v", w=count), world.get("k", strong=False, r=count)]
        world.run()
        claim(all(call.reply is None for call in calls), "a minority of the new replicas has answered")
    assert [finished(world, call).kind for call in calls] == [m.Applied, m.ItemReply]


def a_joint_ring_needs_a_majority_of_the_larger_set() -> None:
    claim_needs_more_than(changing(3, 5), 2)
    claim_needs_more_than(changing(1, 3), 1)


def the_former_majority_is_raised_until_clients_have_followed() -> None:
    world = changing(3, 5)
    world.finish_change(*range(5))
    claim_needs_more_than(world, 2)
    world.run(2 + world.config.limits.timeout_s)
    with world.silenced(*world.owners("k")[2:]):
        applied(world, world.write("k", b"v", w=2))


def a_request_from_the_joint_ring_is_raised_in_the_next() -> None:
    world = changing(3, 5)
    with world.silenced(*world.owners("k")[2:]):
        calls = [world.write("k", b"v", w=2), world.get("k", strong=False, r=2)]
        world.finish_change(*range(5))
    world.run()
    with world.silenced(*world.owners("k")[2:]):
        world.run(0.3)
        claim(all(call.reply is None for call in calls), "a minority of the new replicas has answered")
    assert [finished(world, call).kind for call in calls] == [m.Applied, m.ItemReply]


IGNORED = mutants.counts_ignore_a_change_of_replicas
CASES = [
    Case("R179", the_majority_of_another_ring_is_valid, IGNORED),
    Case("R179", a_joint_ring_needs_a_majority_of_the_larger_set, mutants.old_majority_suffices_in_the_new_set),
    Case("R179", the_former_majority_is_raised_until_clients_have_followed, IGNORED),
    Case("R179", a_request_from_the_joint_ring_is_raised_in_the_next, IGNORED),
]
test_holds, test_breaks_without_the_rule = both_ways(CASES)


def test_a_default_write_needs_no_new_replica_while_a_single_replica_grows() -> None:
    world = changing(1, 3)
    with isolated(world, first := world.owners("k")[0]):
        write(world, b"v", first)
