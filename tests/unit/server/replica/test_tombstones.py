"""A replica removes only what a purge step may remove, and acknowledges a step once it is durable (R35, R149)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, write
from support.purge_steps import GRACE_S, purge_world
from support.world import World
from unit.core.builders import ballot, record

from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.server import messages as m

TOMBSTONE = record(3, b"")


def with_tombstone(*, is_settled: bool) -> tuple[World, int, int]:
    """Return a world, the primary of "k", and another replica, which alone has a durable tombstone."""
    world, a, b, _ = purge_world(deleted=False, put_first=False)
    registers = world.hosts[b].node.registers
    if is_settled:
        registers.commit_settled(world.row_key("k"), ballot(3), TOMBSTONE, world.now_ms())
    else:
        registers.commit(world.row_key("k"), ballot(3), TOMBSTONE)
    world.run()
    return world, a, b


def send(world: World, source: int, target: int, step: int) -> None:
    world.post(source, target, m.PurgeBatch(-256, 1, step, [(world.row_key("k"), ballot(3))]))
    world.run()


@pytest.mark.parametrize("steps", [[m.PURGE_REMOVE], [m.PURGE_ANCHOR] * 2], ids=["removal", "repeated anchor"])
def test_no_step_is_acknowledged_before_it_is_on_disk(steps):
    world, a, b = with_tombstone(is_settled=m.PURGE_REMOVE in steps)
    replies = catch(world, m.BatchReply, source=b)
    world.hold_disk(b)
    for step in steps:
        send(world, a, b, step)
    assert not replies.messages
    world.release_disk(b)
    world.run()
    assert [reply.acks[0][0] for *_, reply in replies.messages] == [m.PURGE_DONE] * len(steps)


def test_a_removal_that_finds_a_new_write_leaves_it_on_disk():
    world, a, b = with_tombstone(is_settled=True)
    catch(world, m.Entry, source=b)
    write(world, b"new", b)
    send(world, a, b, m.PURGE_REMOVE)
    assert world.hosts[b].engine.load(world.row_key("k")).overlay.endswith(b"new")


def test_the_listeners_learn_that_a_tombstone_is_settled():
    """The hash trees would otherwise still count it, and anti-entropy would look for a difference forever."""
    world, a, b = with_tombstone(is_settled=False)
    world.register(b, "k").anchor(ballot(3), world.now_ms() - 2000 * GRACE_S)
    changes = []
    world.hosts[b].node.registers.listeners.append(lambda key, before, after: changes.append(after.settled))
    send(world, a, b, m.PURGE_SETTLE)
    assert changes == [True]


@pytest.mark.parametrize("value", [None, b"new"])
def test_a_row_with_only_an_old_promise_is_removed_unless_a_write_has_arrived_since_it_was_read(value):
    world, _, b, _ = purge_world(deleted=False, put_first=False)
    row = EMPTY_KEY_STATE._replace(promised=ballot(3))
    world.hosts[b].engine.put(world.row_key("k"), row, sync=True, callback=None)
    world.run()
    world.register(b, "k").promised = ballot(3)  # a loaded key would also have the recent promise of the node's start
    if value:
        write(world, value, b)
    world.hosts[b].node.tombstones.on_row(world.row_key("k"), row)
    world.run()
    assert (world.hosts[b].engine.load(world.row_key("k")) is None) == (value is None)
