"""R35, R38: a purge that meets a proposal, a write or a silent replica stops, and loses nothing."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, finished, trio, watch, write
from support.purge_steps import GRACE_S, absent_everywhere, has_value, purge_world, purge_world_at_step, removed_at

from kvnode.core.model.version import ballot_ms
from kvnode.server import messages as m


@pytest.mark.reaches("purge-finds-proposal")
def test_a_tombstone_under_a_proposal_is_left_alone() -> None:
    world, a, _, _ = purge_world()
    world.run(GRACE_S + 4.0)
    accepts = catch(world, m.Accept, source=a)
    call = world.put("k", b"new", a)
    world.run(3.0)
    accepts.release()
    assert finished(world, call).kind is m.Applied
    assert world.read("k") == b"new"


@pytest.mark.reaches("purge-finds-key-busy")
def test_a_value_that_expires_while_its_key_is_busy_is_removed_later() -> None:
    world, a, _, _ = trio()
    world.write("k", b"v", a, w=3, ttl_ms=1500)  # an overlay entry needs a round
    world.run()
    reads = catch(world, m.ReadBatch, source=a)
    world.get("k", a, timeout_ms=3000)
    world.run(2.9)
    reads.stop()
    assert has_value(world, a)
    world.run(15.0)
    assert not has_value(world, a)


@pytest.mark.parametrize("step", [m.PURGE_PROMISE, m.PURGE_SETTLE])
def test_a_replica_that_is_lost_during_a_step_stops_the_batch_although_the_others_reply_later(step: int) -> None:
    world, a, b, c, held = purge_world_at_step(step)
    later_steps = watch(world, step + 1)
    world.cut(a, c)
    held.release(target=b)
    world.run(1.0)
    assert not later_steps


@pytest.mark.reaches("purge-takes-current-ballot", "purge-finds-newer-promise")
def test_a_key_that_is_read_by_rounds_all_the_time_is_purged() -> None:
    world, _, b, _ = purge_world()
    world.run(GRACE_S)
    for _ in range(20):
        world.put("k", b"v", b, etag="AAAA", timeout_ms=100)
        world.run(0.5)
    assert all(world.register(at, "k").is_absent for at in range(3))


def test_the_floor_of_a_batch_rejects_no_round_that_is_under_way() -> None:
    """R272"""
    world, a, b, _, removals = purge_world_at_step(m.PURGE_REMOVE)
    removals.release()
    world.run()
    assert 2000 < world.now_ms() - ballot_ms(world.hosts[b].node.registers.floors[world.row_key("k")[:2]]) < 4000
    assert removed_at(world, a)


@pytest.mark.parametrize("outcomes", [b"", b"\0\0"])
def test_a_reply_with_the_wrong_number_of_outcomes_removes_nothing(outcomes: bytes) -> None:
    world, a, b, _, promises = purge_world_at_step(m.PURGE_PROMISE)
    world.post(b, a, m.PurgeReply(promises.messages[0][2].number, outcomes, ""))
    with pytest.raises(m.MessageError, match="outcomes for 1 keys"):
        world.run()
    promises.release()
    world.run()
    assert not world.register(a, "k").latest.settled


@pytest.mark.reaches("settle-refused")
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


def test_a_key_is_purged_although_every_commit_is_late() -> None:
    world, *_ = purge_world(deleted=False)
    commits = catch(world, m.Commits)
    world.delete("k", timeout_ms=100)
    for _ in range(GRACE_S // 5 + 4):
        world.run(5.0)
        commits.release()
        commits.is_catching = True
    assert absent_everywhere(world)
