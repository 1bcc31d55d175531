"""Strong reads: batching, hedging, fetching a missing record, read repair and silent replicas (R20, R27)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, isolated, propose_and_die, put, settle, trio, watch
from support.world import World

from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m


def test_reads_that_wait_together_share_one_quorum_read() -> None:
    world, a, _, _ = trio(old=b"v")
    queries = watch(world, m.Read, m.ReadBatch)
    calls = [world.get("k", a) for _ in range(20)]
    world.run()
    assert {call.value for call in calls} == {b"v"}
    assert len(queries) == 2  # one quorum read for the first get, and one for the rest


def test_reads_that_arrive_later_share_the_next_quorum_read() -> None:
    """R14: a read never joins a quorum read whose requests were already sent."""
    world, a, _, _ = trio(old=b"v")
    queries = watch(world, m.Read, m.ReadBatch)
    digests = catch(world, m.BatchReply)
    first = world.get("k", a)
    world.run()
    later = [world.get("k", a) for _ in range(5)]
    world.run()
    assert len(queries) == 1
    digests.release()
    world.run()
    assert first.value == later[0].value == later[4].value == b"v"
    assert len(queries) == 2


def test_a_silent_replica_costs_a_few_hedges_and_is_then_queried_last() -> None:
    world, a, b, c = trio(old=b"v")
    with world.silenced(c):
        for _ in range(16):  # every second read queries c first
            call = world.get("k", a)
            world.run(0.25)
            assert call.value == b"v"
        queries = watch(world, m.Read, m.ReadBatch)
        for _ in range(5):
            assert world.read("k", a) == b"v"
        assert [ends for *ends, _ in queries] == [[a, b]] * 5


def test_an_avoided_replica_is_queried_last() -> None:
    world, a, b, c = trio(old=b"v")
    table = world.hosts[a].node.peers.health_table
    table.rows[c].is_slow = True
    table.rank(0, 0.0)
    queries = watch(world, m.Read, m.ReadBatch)
    for _ in range(5):
        assert world.read("k", a) == b"v"
    assert [ends for *ends, _ in queries] == [[a, b]] * 5


@pytest.mark.parametrize("silent", [0, 1])
def test_an_undecided_key_is_readable_despite_a_silent_replica(silent: int) -> None:
    """R20: two of three replicas reply and disagree, and the third is silent, so a round must decide."""
    world, a, b, c = trio(old=b"old")
    propose_and_die(world, c, lambda: world.put("k", b"maybe", c))
    world.run(0.3)  # wait out the restarted node's promise ceiling (R11)
    reader, mute = ((a, b), (b, a))[silent]
    with world.silenced(mute):
        call = world.get("k", reader)
        world.run(0.6)
        assert call.value in (b"old", b"maybe")


def test_a_record_that_is_missing_locally_is_fetched_and_stored() -> None:
    world, a, _b, c = trio()
    with isolated(world, c):
        put(world, b"v", a)
        settle(world)
    assert world.register(c, "k").is_absent
    call = world.get("k", c)
    world.run()
    assert call.value == b"v"
    assert world.register(c, "k").latest.committed.content == b"\0v"


def test_a_read_completes_if_a_replica_goes_silent_during_the_fetch() -> None:
    """The digest that proves the ballot comes from b. Neither replica then sends the record, so a round reads it."""
    world, a, b, c = trio()
    with isolated(world, c):
        put(world, b"v", a)
        settle(world)
    catch(world, m.Hints, m.Records, target=c, optional=True)  # only the read may bring c the record
    catch(world, m.BatchReply, source=a, target=c, optional=True)  # a's digest, if a is queried
    catch(world, m.Read, source=c, target=b)
    catch(world, m.Promise, source=a, target=c)
    call = world.get("k", c)
    world.run(0.05)
    assert call.reply is None
    world.run(0.5)
    assert call.value == b"v"


def test_a_read_repairs_no_replica_while_the_budget_is_spent() -> None:
    """R20: the read neither waits nor fails for that. A later read or background repair does the work."""
    world, a, _b, c = trio()
    with isolated(world, c):
        put(world, b"v", a)
        settle(world)
    for host in world.hosts:
        host.node.repair_budget.charge(1 << 40)
    for _ in range(2):  # every second read queries c
        assert world.read("k", a) == b"v"
    assert world.hosts[a].node.stats()["read_repairs"] == 0
    assert world.register(c, "k").latest.committed.content != b"\0v"


def test_a_read_repairs_the_lagging_replicas_that_it_queried() -> None:
    """R20, R31."""
    world, a, _b, c = trio()
    with isolated(world, c):
        put(world, b"v", a)
        settle(world)
    for _ in range(2):  # every second read queries c, and no time passes in which a hint could repair it
        call = world.get("k", a)
        world.run()
        assert call.value == b"v"
    settle(world)
    assert world.register(c, "k").latest.committed.content == b"\0v"
    assert world.hosts[a].node.stats()["read_repairs"] >= 1


def test_a_read_that_proves_a_proposal_chosen_commits_it_locally() -> None:
    """P2: two replicas accepted it, so it is chosen, although its coordinator sent no commit notification."""
    world, a, b, _c = trio(old=b"old")
    catch(world, m.Commits, m.Records, source=a, optional=True)
    put(world, b"new", a)
    world.crash(a)
    assert world.register(b, "k").latest.accepted_ballot
    assert world.read("k", b) == b"new"
    assert world.register(b, "k").latest.committed.content == b"\0new"


@pytest.mark.parametrize("r", [1, 3])
def test_a_read_resends_a_missed_commit_notification(r: int) -> None:
    """R20: otherwise the replica would serve the older value to eventual reads indefinitely."""
    world, a, b, c = trio(old=b"old")
    lost = catch(world, m.Commits, m.Records, target=c)
    put(world, b"new", a)
    settle(world, 0.02)  # after a longer time, c would ask whether its proposal is chosen
    lost.stop()
    assert lost.messages
    assert world.get("k", c, strong=False).value == b"old"
    for _ in range(2):  # every second read queries c
        assert world.read("k", b, r=r) == b"new"
        settle(world, 0.02)
    assert world.get("k", c, strong=False).value == b"new"


def test_reads_do_not_duplicate_a_pending_commit_notification() -> None:
    """R16, R20: the notification waits for its batch, however often the key is read."""
    world, a, _, _ = trio(old=b"old")
    sent = watch(world, m.Commits)
    put(world, b"new", a)
    for _ in range(50):
        assert world.read("k", a) == b"new"
    settle(world)
    assert len(sent) == 2


def test_each_read_in_a_batch_times_out_at_its_own_deadline() -> None:
    world, a, _, _ = trio(old=b"v")
    digests = catch(world, m.BatchReply)
    first = world.get("k", a)
    short, long = (world.get("k", a, timeout_ms=timeout_ms) for timeout_ms in (300, 3000))
    world.run()
    later = catch(world, m.BatchReply)
    digests.release()
    world.run(0.4)
    assert first.value == b"v"
    assert (short.code, short.outcome) == ("deadline-exceeded", "not applied")
    assert long.reply is None
    later.release()
    world.run()
    assert long.value == b"v"


def test_an_expired_value_is_deleted_by_a_round() -> None:
    """R63: a read that finds the value expired by the local clock writes the tombstone."""
    world, a, b, _ = trio()
    put(world, b"v", a, ttl_ms=1000)
    settle(world)
    world.run(2.0)
    assert world.read("k", b) is None
    settle(world)
    assert world.register(b, "k").latest.committed.is_tombstone


@pytest.mark.parametrize(
    "is_lost_late",
    [False, pytest.param(True, marks=pytest.mark.reaches("quorum-read-loses-replica", "quorum-read-loses-quorum"))],
)
def test_a_read_without_a_connected_quorum_fails_immediately(is_lost_late: bool) -> None:
    world, a, b, c = trio(old=b"v")
    world.cut(a, c)
    catch(world, m.Read, m.ReadBatch, optional=not is_lost_late)
    if not is_lost_late:
        world.cut(a, b)
    call = world.get("k", a)
    world.run()
    world.cut(a, b)
    world.run()
    assert (call.code, call.outcome) == ("quorum-unreachable", "not applied")


def test_with_a_silent_majority_a_read_fails_at_its_deadline() -> None:
    world, a, b, c = trio(old=b"v")
    with world.silenced(b, c):
        call = world.get("k", a, timeout_ms=700)
        world.run(0.6)
        assert call.reply is None
        world.run(0.3)
        assert (call.code, call.outcome) == ("deadline-exceeded", "not applied")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("nodes", "replicas", "q1", "q2"),
    [
        *[(1, 1, 0, 0), (2, 2, 0, 0), (3, 3, 0, 0), (3, 3, 1, 3), (3, 3, 3, 1)],
        *[(4, 4, 2, 3), (5, 5, 2, 4), (7, 7, 0, 0), (7, 3, 0, 0)],
    ],
)
def test_every_quorum_configuration_reads_its_writes(nodes: int, replicas: int, q1: int, q2: int) -> None:
    """R26."""
    world = World(nodes, store=StoreConfig("default", replicas=replicas, q1=q1, q2=q2))
    for number in range(5):
        owners = world.owners(f"k{number}")
        call = world.put(f"k{number}", b"v%d" % number)
        world.run(0.5)
        assert call.kind is m.Applied
        for at in owners:
            assert world.read(f"k{number}", at) == b"v%d" % number
    settle(world)


@pytest.mark.parametrize("full", ["none", "coordinator", "holder"])
@pytest.mark.reaches("quorum-read-fetches-record")
def test_a_lagging_coordinator_fetches_the_record_promptly_with_a_replica_down(full: str) -> None:
    """An unreachable replica does not count as a rejection, and a full disk does not block reads (R68)."""
    world = World(3, limits=Limits(hint_bytes_max=0))
    a, b, c = world.owners("k")
    put(world, b"old", a)
    settle(world)
    world.cut(c, a)
    world.cut(c, b)
    put(world, b"new", a)
    settle(world)
    world.reconnect(c, a)
    for name, index in (("coordinator", c), ("holder", a)):
        world.hosts[index].engine.writable = name != full
    call = world.get("k", c)
    world.run(0.01)
    assert call.value == b"new"
