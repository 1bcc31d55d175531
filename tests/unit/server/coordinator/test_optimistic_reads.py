"""R238: an optimistic read gives the reply that the general path gives."""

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
from support.membership_changes import MembershipWorld, four
from support.world import Call, World, name_of

from kvclient.wire.values import body_expires_ms
from kvnode.config import StoreConfig
from kvnode.core import membership
from kvnode.core.marks import mark_counts
from kvnode.core.model.version import ballot_make
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.server.coordinator.eventual.read_fanout import LATE_REPLY_S
from scripts.harness.simulator.mutants.digests import any_digest_with_the_same_fields_confirms

STRONG, QUORUM = (1, 0), (0, 2)
both_levels = pytest.mark.parametrize("level", [STRONG, QUORUM], ids=["strong", "quorum"])


def get(world: World, level: tuple[int, int], flags: int = 0, *, at: int = 0, timeout_ms: int = 1000) -> Call:
    """Read at node `at`, on a connection that has another request in flight."""
    call = Call(1, requests=1)
    world.hosts[at].node.on_batch(call, [m.Get(1, name_of("k"), *level, timeout_ms, flags)])
    return call


def with_value(replicas: int = 3) -> World:
    world = World(replicas, store=StoreConfig("default", replicas=replicas), is_repair_held=True)
    put(world, b"old", 1)
    settle(world)
    return world


def missed_put(world: World) -> None:
    catch(world, m.Accept, m.Commits, target=0)
    put(world, b"new", 1)


def missed_eventual_put(world: World) -> None:
    catch(world, m.Entry, target=0)
    write(world, b"new", 1, w=2)


def uncommitted_put(world: World) -> None:
    """All replicas that are left have equal digests, with a proposal that is acknowledged."""
    put(world, b"new", 1)
    world.crash(1)


def expired(world: World) -> None:
    put(world, b"new", 1, ttl_ms=50)
    settle(world)


def lost_quorum(world: World) -> None:
    for other in range(1, len(world.hosts)):
        world.cut(0, other)


STATES = {
    "equal": lambda world: None,
    "own put": lambda world: put(world, b"new", 0),
    "deleted": lambda world: finished(world, world.delete("k", 0)),
    "eventual put": lambda world: write(world, b"new", 1, w=3),
    **{each.__name__: each for each in (missed_put, missed_eventual_put, uncommitted_put, expired, lost_quorum)},
}


@pytest.mark.sampled(9)
@pytest.mark.parametrize(("replicas", "level"), [(3, STRONG), (3, QUORUM), (3, (1, 3)), (5, STRONG), (5, (0, 3))])
@pytest.mark.parametrize("state", STATES)
def test_the_reply_is_that_of_the_general_path(state, replicas, level) -> None:
    def reply(flags: int) -> object:
        world = with_value(replicas)
        STATES[state](world)
        call = finished(world, get(world, level, flags), 0.5)
        return call.code or (call.value, world.register(0, "k").latest.overlay)

    assert reply(0) == reply(m.GET_EXPLAIN)  # an explained read is never optimistic


@pytest.mark.reaches("optimistic-read-falls-back")
@both_levels
def test_a_coordinator_that_is_behind_returns_the_newer_value(level) -> None:
    world = with_value()
    missed_put(world)
    assert finished(world, get(world, level), 0.5).value == b"new"


@pytest.mark.parametrize("is_new_key", [False, True])
def test_a_strong_read_includes_an_eventual_write_that_its_coordinator_has_missed(is_new_key) -> None:
    world = World(3, is_repair_held=True) if is_new_key else with_value()
    missed_eventual_put(world)
    assert finished(world, get(world, STRONG), 0.5).value == b"new"


def write_only_at_node_2(world: World) -> None:
    catch(world, m.Entry, source=2)
    write(world, b"new", 2)


def test_a_strong_read_of_all_replicas_still_needs_all_after_it_has_fallen_back() -> None:
    world = World(3, is_repair_held=True)
    missed = catch(world, m.Accept, m.Commits, target=1)  # the digest of node 1 then differs
    put(world, b"old", 0)
    settle(world)
    missed.stop()
    write_only_at_node_2(world)
    with world.silenced(2):
        call = get(world, (1, 3))
        world.run()
    assert finished(world, call, 0.5).value == b"new"


def test_a_quorum_read_at_a_stalled_disk_consults_every_responsive_replica() -> None:
    """R186. The read comes from another node, because a client's read would be forwarded to a healthy replica."""
    world = with_value()
    write_only_at_node_2(world)
    world.hold_disk(0)
    world.put("other", b"waits for the disk", 1)
    world.run(4.0)
    call = Call(1, index=1)
    with world.silenced(2):
        world.hosts[0].node.on_batch(call, [m.Forward(1, m.Get(1, name_of("k"), *QUORUM, 1000, 0))])
        world.run()
    assert finished(world, call, 0.5).reply.answer.body.endswith(b"new")


def test_a_strong_read_that_falls_back_keeps_its_deadline() -> None:
    world = with_value()
    missed_eventual_put(world)
    catch(world, m.Promise, target=0)
    call = get(world, STRONG, timeout_ms=2000)
    world.run(1.5)
    assert call.reply is None
    assert finished(world, call, 1.0).kind is m.Failed


@both_levels
def test_a_change_of_the_ring_does_not_make_a_differing_digest_count(level) -> None:
    world, a, b, c, d = four()
    missed = catch(world, m.Accept, m.Commits, target=a)
    put(world, b"new", b)
    digests = catch(world, m.BatchReply, target=a)
    call = get(world, level, at=a)
    world.run()
    missed.stop()
    world.exchange(c, d, a, b, c, d)
    digests.release()
    assert finished(world, call, 0.5).value == b"new"


def test_a_strong_read_in_a_joint_ring_needs_a_quorum_of_the_new_replicas() -> None:
    """They may already have finished the change, and acknowledged a write without the only old replica."""
    world = MembershipWorld(3, store=StoreConfig("default", replicas=1))
    ring = world.membership.ring._replace(stores={"default": Quorums(3, 2, 2)})
    world.adopt(membership.begin_change(world.membership, ring, {}), 0, 1, 2)
    settle(world)
    old, *new = world.owners("k")
    with world.silenced(*new):
        call = get(world, STRONG, at=old)
        world.run()
        assert call.reply is None


@both_levels
@pytest.mark.parametrize("garbled", [b"", b"\2short"])
def test_a_malformed_digest_confirms_nothing(level, garbled) -> None:
    world = with_value()
    world.cut(0, 2)
    digests = catch(world, m.BatchReply, source=1)
    call = get(world, level)
    world.run()
    digests.messages[0][2].acks[0] = garbled
    digests.release()
    with pytest.raises(m.MessageError, match="digest"):
        world.deliver(1, 0)
    assert call.kind is not m.ItemReply


@both_levels
def test_node_0_confirms_the_read_of_another_coordinator(level) -> None:
    world = with_value()
    world.cut(1, 2)
    assert finished(world, get(world, level, at=1), 0).value == b"old"


@both_levels
def test_a_value_is_not_returned_in_the_millisecond_of_its_expiry(level) -> None:
    world = World(3)
    put(world, b"brief", 0, ttl_ms=1000)
    settle(world)
    expires_ms = body_expires_ms(finished(world, get(world, level), 0).reply.body)
    world.run((expires_ms - world.now_ms()) / 1000)
    assert world.now_ms() == expires_ms
    assert finished(world, get(world, level), 0).value is None


@both_levels
def test_an_explained_read_gets_its_explanation(level) -> None:
    world = with_value()
    assert finished(world, get(world, level, m.GET_EXPLAIN), 0).reply.explanation


def a_quorum_read_follows_two_eventual_puts() -> None:
    world = World(3, is_repair_held=True)
    write(world, b"old", 1, w=3)
    missed_eventual_put(world)
    claim(finished(world, get(world, QUORUM), 0.5).value == b"new", "a quorum read is stale")


test_rule_holds, test_mutant_breaks_it = both_ways(
    [Case("R238", a_quorum_read_follows_two_eventual_puts, any_digest_with_the_same_fields_confirms)]
)


def test_a_digest_with_another_purge_floor_confirms_a_quorum_read() -> None:
    world = World(3)
    write(world, b"value", 1, w=3)
    for index in (1, 2):
        register = world.register(index, "k")
        register.floor, register.digest = ballot_make(index, 1, 1, 1), b""
    before = mark_counts()
    assert finished(world, get(world, QUORUM), 0.5).value == b"value"
    assert "optimistic-read-falls-back" not in mark_counts() - before


def test_a_strong_read_does_not_wait_for_an_earlier_read_of_its_key() -> None:
    world = with_value()
    digests = catch(world, m.BatchReply)
    world.get("k", 0)
    world.run()
    digests.stop()
    assert finished(world, get(world, STRONG), 0).value == b"old"


def test_a_strong_read_waits_for_an_earlier_write_in_the_queue() -> None:
    world = with_value()
    world.put("k", b"new", 0)
    assert finished(world, get(world, STRONG)).value == b"new"


@both_levels
def test_a_lagging_replica_is_repaired_without_a_second_query(level) -> None:
    world = with_value()
    catch(world, m.Accept, m.Commits, target=2)
    put(world, b"new", 0)
    settle(world, SENDING_S if level == QUORUM else 0.0)
    world.cut(0, 1)
    queries = watch(world, m.ReadBatch, m.Read)
    assert finished(world, get(world, level), 0).value == b"new"
    assert len(queries) == 1
    assert read_local(world, 2) == b"new"


@both_levels
@pytest.mark.parametrize("silent", [1, 2])
def test_a_silent_replica_neither_stops_a_read_nor_keeps_it_in_memory(level, silent) -> None:
    world = with_value()
    catch(world, m.BatchReply, source=silent, optional=True)
    assert finished(world, get(world, level), 0.25).value == b"old"
    world.run(LATE_REPLY_S + 0.2)
    assert not world.hosts[0].node.rpcs.batcher._open


@both_levels
def test_a_read_fails_at_once_when_it_loses_its_quorum(level) -> None:
    world = with_value()
    call = get(world, level)
    lost_quorum(world)
    assert finished(world, call, 0).code == "quorum-unreachable"


@both_levels
def test_a_read_of_silent_replicas_fails_at_its_deadline(level) -> None:
    world = with_value()
    catch(world, m.BatchReply)
    call = get(world, level)
    world.run(0.9)
    assert call.reply is None
    assert finished(world, call, 0.3).code == "deadline-exceeded"


def test_a_read_is_hedged_on_time_although_an_earlier_one_has_started_the_timer() -> None:
    world = with_value()
    delay_s = world.config.limits.hedge_max_s
    finished(world, get(world, STRONG), 0)
    world.run(0.1 * delay_s)
    queries = catch(world, m.ReadBatch)
    get(world, STRONG)
    world.run(1.1 * delay_s)
    assert len(queries.messages) == 2


@pytest.mark.parametrize("stale", [1, 2])
def test_a_quorum_read_repairs_whichever_replica_lags(stale) -> None:
    world = with_value()
    catch(world, m.Entry, target=stale)
    write(world, b"new", 0, w=2)
    settle(world, SENDING_S)
    assert finished(world, get(world, QUORUM), 0).value == b"new"
    settle(world)
    assert read_local(world, stale) == b"new"


@pytest.mark.parametrize("silent", [1, 2])
def test_concurrent_quorum_reads_never_wait_for_a_hedge(silent) -> None:
    world = with_value()
    with world.silenced(silent):
        calls = [get(world, QUORUM) for _ in range(32)]
        world.run()
        assert {call.value for call in calls} == {b"old"}


def test_digests_that_a_hedge_has_overtaken_do_not_delay_later_hedges() -> None:
    world = with_value()
    hedge = world.hosts[0].node.optimistic._strong_reads.hedge
    with world.silenced(2):
        calls = [get(world, STRONG) for _ in range(32)]
        world.run(2 * hedge.delay_s)
        assert {call.value for call in calls} == {b"old"}
    world.run()
    assert max(hedge._samples) < hedge.delay_s


def test_a_strong_read_that_needs_no_other_replica_is_not_hedged() -> None:
    world = World(3, store=StoreConfig("default", replicas=3, q1=1, q2=3))
    put(world, b"old", 1)
    settle(world)
    assert get(world, STRONG).kind is m.ItemReply
    asked = watch(world, m.ReadBatch)
    settle(world)
    assert not asked
