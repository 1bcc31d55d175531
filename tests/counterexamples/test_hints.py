"""Hints do not count as votes, carry no proposals, revive no deleted keys, and last until delivered (R13, R28, R32,
R37).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, isolated, propose_and_die, read_local, settle, trio
from support.world import EPOCH, World, WorldLink, body

from kvnode.config import StoreConfig
from kvnode.core.model.record import entry_make
from kvnode.core.model.version import version_eventual
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import eventual_writes, hints, purge


def a_hint_is_not_a_vote() -> None:
    """R28, C10: one replica plus a hint for another does not count as two replicas."""
    world, a, b, c = trio(old=b"old")
    world.cut(a, c)
    lost = catch(world, m.Accept, m.Commits, source=a, target=b)
    call = world.put("k", b"new", a)
    world.run(0.3)
    assert lost.messages
    world.crash(a)
    claim(call.kind is not m.Applied or world.read("k", b) == b"new", "an acknowledged write is lost")


def a_hint_carries_no_proposal() -> None:
    """R13, C9: a hint may deliver only chosen records. Here the target has promised another proposer in
    the meantime.
    """
    world, a, b, c = trio()
    world.cut(a, c)
    propose_and_die(world, a, lambda: world.put("k", b"dead", a, create=True))
    world.run(0.2)
    world.cut(a, b)
    late = catch(world, m.Accept, source=b, target=c)
    world.put("k", b"other", b, create=True)
    world.run(0.1)
    assert late.messages
    world.reconnect(a, c)
    world.run(0.3)
    claim(read_local(world, c) is None, "an unchosen proposal is visible")
    late.release()
    world.reconnect(a, b)
    settle(world, 8.0)
    claim({read_local(world, index) for index in (a, b, c)} == {b"other"}, "the replicas differ")


@pytest.mark.reaches("hint-stale")
def an_old_hint_does_not_revive_a_deleted_key() -> None:
    """R37: the key was deleted and its tombstone purged while a fallback node held a hint for it."""
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=60))
    a, b, _ = world.owners("k")
    version = version_eventual(b"", world.now_ms() << 16, 5)  # type: ignore[arg-type]
    world.run(61.0)
    entry = entry_make(body(version, b"deleted"), absent=True)
    message = m.Hints(1, EPOCH, [world.row_key("k"), b"", b"", b"", entry])
    world.hosts[a].node.on_batch(WorldLink(world, a, b), [message])
    settle(world)
    claim(read_local(world, a) is None, "a deleted key came back")


@pytest.mark.reaches("hint-batch-fails")
def a_hint_is_kept_until_it_has_arrived() -> None:
    """R32: the connection fails while the hint is in flight."""
    world, a, b, c = trio()
    with isolated(world, c):
        call = world.write("k", b"v", a)
        world.run()
        assert call.kind is m.Applied
        for _ in range(4):  # Wait until only the hint records the missed write.
            world.run(1.0)
            world.hosts[a].node.on_heartbeat(b, m.HeartbeatReply(int(world.scheduler.now_s * 1e9), 0, 1, 0, 0, 0, 0))
    lost = catch(world, m.Hints, target=c)
    world.run(0.1)
    assert lost.messages
    lost.stop()
    with isolated(world, c):
        world.run(0.1)
    settle(world, 0.5)
    claim(read_local(world, c) == b"v", "a hint was lost")


@pytest.mark.reaches("write-asks-for-stand-ins")
def a_stand_in_returns_the_write_to_its_coordinator() -> None:
    """R29, R65: the coordinator acknowledges a write while its disk hangs, and crashes before its sync."""
    world, a, _, _ = trio(old=b"old")
    world.hold_disk(a)
    call = world.write("k", b"new", a)
    world.run(0.3)
    assert call.kind is m.Applied
    world.crash(a)
    world.restart(a)
    settle(world)
    claim(world.read("k", a, strong=False) == b"new", "a node does not show the write that it acknowledged")


CASES = [
    Case("R28, C10", a_hint_is_not_a_vote, hints.hints_count_toward_accept_quorum),
    Case("R13, C9", a_hint_carries_no_proposal, hints.hints_carry_proposals),
    Case("R37", an_old_hint_does_not_revive_a_deleted_key, purge.stale_writes_are_accepted),
    Case("R32", a_hint_is_kept_until_it_has_arrived, hints.missing_reply_counts_as_hint_delivery),
    Case("R29, R65", a_stand_in_returns_the_write_to_its_coordinator, eventual_writes.stand_in_stores_no_hints),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
