"""No replica removes a tombstone until every replica has settled it (R35)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, watch
from support.purge_steps import GRACE_S, absent_everywhere, purge_world
from support.world import World, name_of
from unit.core.builders import ballot, record

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.repair.purge_steps import Ending, PurgeSteps

DELETED_AT = ballot(3)


class Purger:
    """Runs attempts at the primary of "k". The node's own purge stays out of them, because no time passes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.key = world.row_key("k")
        node = world.hosts[world.owners("k")[0]].node
        self.placement = node.view.of(name_of("k"))
        self.endings: list[Ending] = []
        self.steps = PurgeSteps(node.rpcs, node.registers, node.strong, lambda _, ending: self.endings.append(ending))

    def give_tombstone(self, index: int, *, is_settled: bool = False) -> None:
        """Give a replica a tombstone whose grace period is over."""
        registers = self.world.hosts[index].node.registers
        long_ago_ms = self.world.now_ms() - 2000 * GRACE_S
        if is_settled:
            registers.commit_settled(self.key, DELETED_AT, record(3, b""), long_ago_ms)
        else:
            registers.commit(self.key, DELETED_AT, record(3, b""))[0].anchor(DELETED_AT, long_ago_ms)

    def run(self, *, is_settled: bool = False, was_found_settled: bool = False) -> list[Ending]:
        self.steps.start(
            self.key, self.placement, DELETED_AT, is_settled=is_settled, was_found_settled=was_found_settled
        )
        self.world.run()
        return self.endings


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_tombstone_that_every_replica_has_kept_long_enough_is_removed(nodes):
    world = World(nodes, store=StoreConfig("default", replicas=nodes, gc_grace_s=GRACE_S))
    purger = Purger(world)
    for index in range(nodes):
        purger.give_tombstone(index)
    assert purger.run() == [Ending.PURGED]
    assert absent_everywhere(world)


@pytest.mark.parametrize("step", [m.PURGE_ANCHOR, m.PURGE_SETTLE])
def test_a_replica_that_is_lost_during_a_step_stops_the_purge_although_the_others_reply_later(step):
    world, a, b, c = purge_world(deleted=False, put_first=False)
    purger, removals = Purger(world), watch(world, m.PURGE_REMOVE)
    for index in (a, b, c):
        purger.give_tombstone(index)
    held = catch(world, step, source=a)
    purger.run()
    world.cut(a, c)
    held.release(target=b)
    world.run()
    assert purger.endings in ([Ending.BLOCKED], [Ending.DIVERGED])
    assert not removals


@pytest.mark.parametrize(
    ("is_settled", "was_found_settled", "ending"),
    [(False, False, Ending.DIVERGED), (True, False, Ending.PURGED), (False, True, Ending.PURGED)],
)
def test_a_replica_without_the_tombstone_has_removed_it_only_if_another_has_settled_it(
    is_settled, was_found_settled, ending
):
    """Otherwise its floor comes from other keys, and it may still receive a write that the tombstone must supersede."""
    world, a, b, c = purge_world(deleted=False, put_first=False)
    purger = Purger(world)
    for index in (a, b):
        purger.give_tombstone(index, is_settled=is_settled)
    world.register(c, "k").floor = ballot(7)
    assert purger.run(is_settled=is_settled, was_found_settled=was_found_settled) == [ending]
    assert absent_everywhere(world) == (ending is Ending.PURGED)
