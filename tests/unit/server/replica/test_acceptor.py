"""The acceptor's message handlers: which messages they reject or drop, and which state they expose (R6, R10, R12)."""

from __future__ import annotations

from support.fixed_schedules import catch, isolated, put, settle, trio
from support.world import World

from kvnode.server import messages as m


def test_every_message_type_that_a_link_accepts_has_a_handler() -> None:
    """A message without a handler would stop the node."""
    handled = set(World(1).hosts[0].node._table)
    assert handled == {*m.BETWEEN_NODES, *m.CLIENT_REQUESTS}


def test_a_repair_is_dropped_while_the_disk_backlog_is_too_long() -> None:
    """R12: no sender waits for a repair, so queued repairs could fill the memory."""
    world, a, _, c = trio()
    world.run(0.1)  # the nodes store their store settings once they have a majority
    with isolated(world, c):
        put(world, bytes(2000), a)
        settle(world)
    world.hosts[c].node.acceptor.disk.backlog_bytes_max = 1000
    world.hold_disk(c)
    world.hosts[c].engine.put_meta("filler", bytes(2000), sync=True, callback=None)
    backlog_bytes = world.hosts[c].engine.groups.backlog_bytes
    assert backlog_bytes > 1000
    for _ in range(4):
        assert world.read("k", a) == bytes(2000)
        settle(world)
    assert world.hosts[c].engine.groups.backlog_bytes == backlog_bytes
    assert not world.register(c, "k").latest.committed_ballot
    world.release_disk(c)
    world.run()
    for _ in range(2):  # every second read queries c
        assert world.read("k", a) == bytes(2000)
        settle(world)
    assert world.register(c, "k").latest.committed_ballot


def test_an_unseen_overlay_reply_does_not_expose_the_entry() -> None:
    """R6: the conflicting entry may not be durable yet. The next Prepare returns it once it is."""
    world, a, b, _ = trio(old=b"v")
    unseen = catch(world, m.UnseenOverlay, source=b)
    world.hold_disk(b)
    world.write("k", b"entry", b)
    held = catch(world, m.Entry, source=b, optional=True)
    world.put("k", b"w", a)
    world.run()
    assert [message for _, _, message in unseen.messages]
    assert all(message.overlay == b"" for _, _, message in unseen.messages)
    assert not held.messages
    world.release_disk(b)
