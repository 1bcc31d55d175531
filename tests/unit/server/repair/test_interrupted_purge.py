"""R35, R38: a purge that meets a proposal, a write or a silent replica stops, and loses nothing."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, finished, put, settle, trio, watch, write
from support.purge_steps import WINDOW_S, absent_everywhere, purge_world, purge_world_at_step, removed_at

from kvnode.server import messages as m


@pytest.mark.reaches("purge-finds-proposal")
def test_a_tombstone_under_a_proposal_is_left_alone() -> None:
    world, a, _, _ = purge_world()
    accepts = catch(world, m.Accept, source=a)
    call = world.put("k", b"new", a)
    world.run(1.5)
    accepts.release()
    assert finished(world, call).kind is m.Applied
    assert world.read("k") == b"new"


@pytest.mark.reaches("purge-finds-key-busy")
def test_a_value_that_expires_while_its_key_is_busy_is_removed_later() -> None:
    world, a, _, _ = trio()
    put(world, b"v", a, ttl_ms=1500)
    settle(world)
    reads = catch(world, m.ReadBatch, source=a)
    world.get("k", a, timeout_ms=2000)
    world.run(2.0)
    reads.stop()
    assert not world.register(a, "k").latest.committed.is_tombstone
    world.run(15.0)
    assert world.register(a, "k").latest.committed.is_tombstone


@pytest.mark.reaches("anchor-round-lacks-replica")
def test_no_step_is_sent_until_every_replica_has_answered_the_round() -> None:
    world, a, _, c = purge_world()
    prepares, anchors = catch(world, m.PrepareBatch, source=a, target=c), watch(world, m.PURGE_ANCHOR)
    world.run(WINDOW_S + 9.0)
    assert not anchors
    prepares.stop()
    world.run(15.0)
    assert anchors


@pytest.mark.reaches("purge-stops-at-settle", "purge-starts-over")
def test_a_write_that_only_one_replica_has_stops_the_purge_before_any_removal() -> None:
    world, a, _, c, settles = purge_world_at_step(m.PURGE_SETTLE)
    catch(world, m.Entry, source=c)
    removals = watch(world, m.PURGE_REMOVE)
    write(world, b"new", c)
    settles.release()
    world.run(1.0)
    assert not removals
    assert world.read("k", a, r=3) == b"new"


@pytest.mark.slow
def test_a_write_at_the_primary_survives_the_removals_at_the_other_replicas() -> None:
    world, a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    catch(world, m.Entry, source=a)
    write(world, b"new", a)
    removals.release()
    world.run()
    assert [removed_at(world, index) for index in (a, b, c)] == [False, True, True]
    assert world.read("k", a) == b"new"


@pytest.mark.reaches("quorum-read-finds-settled-tombstone", "unknown-ballot-not-answered")
def test_no_repair_sends_a_settled_tombstone() -> None:
    world, a, _, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    ballot = world.register(a, "k").latest.committed_ballot
    removals.release(target=c)
    world.run()
    repairs = watch(world, m.Records)
    assert world.read("k", a, r=3) is None
    world.post(c, a, m.UnknownBallot(world.row_key("k"), ballot))
    world.run()
    assert not repairs
    removals.release()
    world.run()
    assert absent_everywhere(world)


@pytest.mark.reaches("fetched-tombstone-settled", "settled-tombstone-hidden-in-round")
def test_no_strong_reply_shows_a_settled_tombstone() -> None:
    world, a, _, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    removals.release(target=c)
    world.run()
    assert finished(world, world.get("k", c)).reply.body == b""
    assert removed_at(world, c)
    refused = finished(world, world.put("k", b"v", a, etag="1"))
    assert (refused.kind, refused.reply.body) == (m.Conflict, b"")
