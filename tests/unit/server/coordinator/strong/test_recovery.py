"""A restarted node recovers a key before reading or writing it, so it never serves an older value than before (R65)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, finished, isolated, propose_and_die, put, read_local, settle, trio, watch
from support.world import World

from kvclient.wire.values import body_content
from kvnode.config import StoreConfig
from kvnode.server import messages as m

KEYS = [f"k{number}" for number in range(300)]


def killed(world: World, *indexes: int) -> None:
    """Crash the nodes together, losing unsynced writes, and restart them one by one."""
    for index in indexes:
        world.crash(index)
    for index in indexes:
        world.restart(index)


def many_killed() -> World:
    """Return a world in which `KEYS` were written and all nodes were then crashed and restarted."""
    world = World(3)
    for key in KEYS:
        put(world, b"v", 0, key)
    settle(world)
    killed(world, 0, 1, 2)
    return world


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_value_that_was_readable_is_still_readable_after_a_crash(count: int) -> None:
    world, *owners = trio()
    put(world, b"v", owners[0])
    settle(world)
    killed(world, *owners[:count])
    assert [read_local(world, index) for index in owners] == [b"v"] * 3


@pytest.mark.reaches("read-waits-for-recovery")
def test_a_quorum_read_waits_for_the_recovery_of_the_other_replicas() -> None:
    world, a, b, c = trio()
    with isolated(world, c):
        put(world, b"v", a)
        settle(world)
    killed(world, a, b)
    call = world.get("k", c, strong=False, r=3)
    assert finished(world, call).value == b"v"


def test_a_deleted_key_stays_deleted_after_a_crash() -> None:
    world, a, b, c = trio()
    put(world, b"old", a)
    settle(world, 5.0)  # the commit has reached the disks
    assert finished(world, world.delete("k", a)).kind is m.Applied
    settle(world)
    killed(world, a, b, c)
    assert [read_local(world, index) for index in (a, b, c)] == [None] * 3


def test_an_eventual_write_superseded_by_a_strong_one_does_not_reappear() -> None:
    world, a, b, c = trio()
    finished(world, world.write("k", b"eventual", a, w=3))
    put(world, b"strong", a)
    settle(world)
    killed(world, a, b, c)
    assert [read_local(world, index) for index in (a, b, c)] == [b"strong"] * 3


@pytest.mark.parametrize("stamped", [False, True])
def test_an_eventual_write_after_a_crash_is_not_undone(stamped: bool) -> None:
    """R7: its base is the write acknowledged before the crash, not an absent key."""
    world, a, b, c = trio(old=b"old")
    killed(world, a)
    stamp = b""
    if stamped:
        stamp = finished(world, world.request(a, m.GetTimestamp, b"default\0k", 5000, b"")).reply.stamp
    assert finished(world, world.write("k", b"new", a, stamp=stamp)).kind is m.Applied
    settle(world, 5.0)
    assert world.read("k", b) == b"new"
    assert [read_local(world, index) for index in (a, b, c)] == [b"new"] * 3


def test_an_eventual_write_is_not_undone_after_the_previous_coordinator_crashed() -> None:
    """The other replicas accepted the record but got no commit notification, so they query each other."""
    world, a, b, c = trio(old=b"older")
    catch(world, m.Commits, m.Records, source=a, optional=True)
    put(world, b"old", a)
    world.crash(a)
    assert finished(world, world.write("k", b"new", b)).kind is m.Applied
    assert world.read("k", c) == b"new"


@pytest.mark.slow
def test_hundreds_of_keys_are_recovered_in_one_query_per_replica() -> None:
    world = many_killed()
    queries, others = watch(world, m.ReadBatch), watch(world, m.Read, m.PrepareBatch, m.Accept)
    calls = [world.get(key, 0, strong=False) for key in KEYS]
    world.run()
    assert [call.value for call in calls] == [b"v"] * len(KEYS)
    assert len(queries) == 4, "two messages of up to 255 keys to each of two replicas"
    assert not others


def test_a_recovered_key_is_not_queried_again() -> None:
    world, a, b, c = trio(old=b"v")
    killed(world, a, b, c)
    read_local(world, a)
    queries = watch(world, m.ReadBatch)
    assert read_local(world, a) == b"v"
    assert not queries


def test_commits_reach_the_disk_of_an_idle_node() -> None:
    """R12: commits are written within seconds, however few there are, so no key needs recovery after a crash."""
    world, a, b, c = trio()
    put(world, b"v", a)
    settle(world, 5.0)
    for index in (a, b, c):
        # written is enough; no sync is needed
        world.hosts[index].engine.disk.lose(len(world.hosts[index].engine.disk.unsynced))
    killed(world, a, b, c)
    world.run(0.2)  # all nodes report that no hints are pending
    queries = watch(world, m.ReadBatch)
    assert [read_local(world, index) for index in (a, b, c)] == [b"v"] * 3
    assert not queries


@pytest.mark.slow
def test_a_scan_after_a_crash_returns_the_same_keys_and_values() -> None:
    world = many_killed()
    for index in range(3):
        call = world.request(index, m.Scan, "default", "", list(range(16)), "", 1000, m.SCAN_VALUES)
        page = finished(world, call).reply
        assert [key for key, _ in page.rows] == sorted(KEYS)
        assert {body_content(body) for _, body in page.rows} == {b"\0v"}


@pytest.mark.reaches("recovery-without-quorum")
def test_an_undecided_proposal_is_not_served_without_a_quorum() -> None:
    """No dirty reads: without a quorum, the restarted node serves the value that it knows to be chosen."""
    world, a, b, c = trio()
    put(world, b"old", a)
    settle(world, 5.0)
    propose_and_die(world, a, lambda: world.put("k", b"half", a))
    for other in (b, c):
        world.cut(a, other)
    world.run(15.0)
    assert read_local(world, a) == b"old"
    assert finished(world, world.write("k", b"new", a)).kind is m.Applied


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.reaches("recovery-runs-round")
def test_an_undecided_proposal_is_decided_before_it_is_read_or_overwritten(seed: int) -> None:
    """Otherwise it could be chosen later, and undo a write that was acknowledged meanwhile."""
    world, a, b, c = trio(seed)
    put(world, b"old", a)
    settle(world, 5.0)
    propose_and_die(world, a, lambda: world.put("k", b"half", a))
    call = finished(world, world.get("k", a, strong=False))
    assert call.value == world.read("k", b) == world.read("k", c)
    propose_and_die(world, a, lambda: world.put("k", b"half", a))
    assert finished(world, world.write("k", b"new", a)).kind is m.Applied
    assert world.read("k", c) == world.read("k", b) == b"new"


def test_a_node_that_starts_first_waits_for_the_others() -> None:
    world, a, b, c = trio(old=b"v")
    for index in (a, b, c):
        world.crash(index)
    world.restart(a)
    call = world.get("k", a, strong=False)
    world.run(3.0)
    assert call.reply is None
    world.restart(b)
    world.run(0.1)
    assert call.value == b"v"


def test_without_a_quorum_a_complete_scan_fails_and_a_normal_scan_uses_local_state() -> None:
    world, a, b, c = trio()
    put(world, b"v", a, "known")
    settle(world, 5.0)
    put(world, b"v", a)
    settle(world)
    for index in (a, b, c):
        world.crash(index)
    world.restart(a)
    scan = (m.Scan, "default", "", list(range(16)), "", 1000)
    strict, lax = world.request(a, *scan, m.SCAN_COMPLETE), world.request(a, *scan, 0)
    world.run(6.0)
    assert strict.code == "quorum-unreachable"
    assert [key for key, _ in lax.reply.rows] == ["known"]


@pytest.mark.parametrize(("n", "q1", "q2"), [(1, 1, 1), (3, 1, 3), (3, 3, 1), (5, 2, 4), (5, 4, 2)])
def test_recovery_works_with_any_quorum_sizes(n: int, q1: int, q2: int) -> None:
    """R26: a record that Q2 replicas accepted at one ballot is chosen, whatever Q2 is."""
    world = World(n, store=StoreConfig("default", replicas=n, q1=q1, q2=q2))
    owners = world.owners("k")
    put(world, b"v", owners[0])
    settle(world)
    killed(world, *owners)
    assert [read_local(world, index) for index in owners] == [b"v"] * n


@pytest.mark.reaches("fetched-record-only-accepted")
def test_a_restarted_node_immediately_serves_writes_that_it_missed() -> None:
    """Until its hints have been delivered, it queries the other replicas for each key."""
    world, a, b, _c = trio()
    put(world, b"old", a, "strong")
    finished(world, world.write("eventual", b"old", a, w=3))
    world.crash(a)
    put(world, b"new", b, "strong")
    finished(world, world.write("eventual", b"new", b))
    world.restart(a)
    reads = [finished(world, world.get(key, a, strong=False), 0.1) for key in ("strong", "eventual")]
    assert [read.value for read in reads] == [b"new"] * 2


@pytest.mark.parametrize("seed", range(4))
def test_a_restarted_node_finds_a_write_that_only_one_other_replica_has(seed: int) -> None:
    """The write was acknowledged by one disk (w = 1), and its hint has not been delivered."""
    world, a, b, c = trio(seed, old=b"old")
    world.crash(a)
    with isolated(world, c):
        assert finished(world, world.write("k", b"new", b)).kind is m.Applied
        world.on_post = lambda source, target, message: type(message) is not m.Hints
    world.restart(a)
    assert finished(world, world.get("k", a, strong=False), 0.1).value == b"new"


def test_an_eventual_write_after_a_restart_supersedes_the_missed_writes() -> None:
    world, a, b, c = trio()
    put(world, b"old", a)
    world.crash(a)
    put(world, b"mid", b)
    settle(world)
    world.restart(a)
    finished(world, world.write("k", b"new", a))
    settle(world, 5.0)
    assert world.read("k", c) == b"new"


@pytest.mark.slow
def test_a_restarted_node_stops_querying_once_its_hints_are_delivered() -> None:
    world, a, b, _c = trio()
    world.crash(a)
    for key in KEYS:
        put(world, b"v", b, key)
    world.restart(a)
    call = world.request(a, m.Scan, "default", "", list(range(16)), "", 1000, 0)
    assert call.reply is None, "a scan waits for pending hints"
    world.run(3.0)
    page = call.reply
    assert len(page.rows) == len(KEYS)
    queries = watch(world, m.ReadBatch)
    assert {read_local(world, a, key) for key in KEYS} == {b"v"}
    assert not queries


def test_a_restarted_node_serves_local_data_while_the_others_stay_down() -> None:
    """Eventual operations stay available in a minority, even after a restart."""
    world, a, b, c = trio()
    put(world, b"v", a)
    settle(world, 5.0)
    for index in (a, b, c):
        world.crash(index, keep_unsynced=99)
    world.restart(a)
    assert read_local(world, a) == b"v"
    assert finished(world, world.write("k", b"new", a)).kind is m.Applied
    assert read_local(world, a) == b"new"
