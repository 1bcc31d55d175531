"""Paxos rounds on one key: batching, queue limits, retries, and the outcomes reported on failure (R14-R19, R21-R24)."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
from support.fixed_schedules import Caught, catch, isolated, put, read_local, settle, trio, watch, write
from support.world import Call, World

from kvclient.wire.values import parse_etag
from kvnode.config import Limits, StoreConfig
from kvnode.core.model.dedup import ENTRIES_MAX
from kvnode.server import messages as m


def test_operations_that_wait_for_a_key_share_a_round() -> None:
    """R14: each gets its own version, in order."""
    world, a, _, _ = trio()
    accepts = watch(world, m.Accept)
    calls = [world.put("k", b"%d" % number, a) for number in range(50)]
    world.run()
    assert len({call.etag for call in calls}) == 50
    assert len(accepts) == 4  # one round for the first put and one for the rest, each to two other replicas
    assert world.read("k", a) == b"49"


def test_only_one_put_with_the_same_etag_succeeds_in_a_batch() -> None:
    world, a, _, _ = trio()
    etag = put(world, b"0", a).etag
    calls = [world.put("k", b"%d" % number, a, etag=etag) for number in range(20)]
    world.run()
    assert [call.kind for call in calls] == [m.Applied] + [m.Conflict] * 19
    assert {call.value for call in calls[1:]} == {b"0"}


def test_a_batch_is_bounded_and_the_rest_runs_in_later_rounds() -> None:
    world, a, _, _ = trio()
    accepts = watch(world, m.Accept)
    calls = [world.put("k", b"%d" % number, a) for number in range(600)]
    world.run()
    assert all(call.kind is m.Applied for call in calls)
    assert len(accepts) == 8  # 1, 256, 256, 87


def test_a_full_queue_rejects_immediately_and_the_operation_is_not_applied() -> None:
    world = World(3, limits=Limits(key_queue_max=4))
    a = world.owners("k")[0]
    accepts = catch(world, m.Accept, m.PrepareBatch)
    first = world.put("k", b"first", a)
    world.run()
    waiting = [world.put("k", b"w%d" % number, a) for number in range(4)]
    refused = world.put("k", b"refused", a)
    assert (refused.code, refused.outcome) == ("overloaded", "not applied")
    accepts.release()
    world.run()
    assert all(call.kind is m.Applied for call in (first, *waiting))
    assert world.read("k", a) == b"w3"


def test_a_repeated_write_needs_one_round_trip() -> None:
    """R19: this holds even after a pause."""
    world, a, _, _ = trio()
    put(world, b"1", a)
    prepares, accepts = watch(world, m.PrepareBatch), watch(world, m.Accept)
    for number in range(10):
        put(world, b"%d" % number, a)
        world.run(30.0 * (number == 5))
    assert prepares == []
    assert len(accepts) == 20


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_dueling_coordinators_make_progress(seed: int) -> None:
    """R18: rounds back off with jitter, and every increment of every coordinator is applied once."""
    world, *owners = trio(seed)
    put(world, b"0", owners[0])
    rng = random.Random(seed)
    done = 0
    open_: dict[int, tuple[str, Call]] = {}
    for _ in range(600):
        for at in owners:
            kind, call = open_.get(at, ("", None))
            if call is not None and call.reply is None:
                continue
            done += kind == "cas" and call is not None and call.kind is m.Applied
            if kind == "get" and call is not None and call.kind is m.ItemReply:
                open_[at] = ("cas", world.put("k", b"%d" % (int(call.value or b"") + 1), at, etag=call.etag))
            else:
                open_[at] = ("get", world.get("k", at))
        world.run(rng.choice([0.0, 0.001, 0.003]))
    world.run(10.0)
    done += sum(kind == "cas" and call.kind is m.Applied for kind, call in open_.values())
    assert done >= 50
    assert world.read("k", owners[0]) == b"%d" % done


@pytest.mark.parametrize(
    ("last", "refusal"), [(0, ("outcome-unknown", "unknown")), (1, ("deadline-exceeded", "not applied"))]
)
def test_with_a_silent_majority_a_write_is_unknown_only_if_an_accept_was_sent(
    last: int, refusal: tuple[str, str]
) -> None:
    """R21: the key's last coordinator has a cached promise and starts with Accept; any other starts with Prepare."""
    world, *owners = trio()
    put(world, b"old", owners[last])
    settle(world)
    with world.silenced(*owners[1:]):
        call = world.put("k", b"new", owners[0], timeout_ms=700)
        world.run(0.9)
        assert (call.code, call.outcome) == refusal
    world.run(2.0)
    assert last == 0 or world.read("k", owners[0]) == b"old"


@pytest.mark.parametrize(
    ("last", "kind", "refusal"),
    [(0, m.Accepted, ("outcome-unknown", "unknown")), (1, m.BatchReply, ("quorum-unreachable", "not applied"))],
)
@pytest.mark.reaches("round-loses-quorum")
def test_a_write_fails_immediately_when_the_other_replicas_are_lost(
    last: int, kind: type[m.Message], refusal: tuple[str, str]
) -> None:
    """R21: the outcome is unknown after the Accept, and not applied before it."""
    world, *owners = trio()
    put(world, b"old", owners[last])
    settle(world)
    catch(world, kind)
    call = world.put("k", b"new", owners[0])
    world.run()
    for other in owners[1:]:
        world.cut(owners[0], other)
    world.run(0.01)
    assert (call.code, call.outcome) == refusal


@pytest.mark.parametrize(("comes", "outcome"), [(True, "not applied"), (False, "unknown")])
@pytest.mark.reaches("recovery-digests-prove-nothing")
def test_a_late_rejection_still_proves_that_a_write_was_not_applied(comes: bool, outcome: str) -> None:
    """R21: the round fails with the second rejection, and the third proves that it had no effect."""
    world, a, b, c = trio(old=b"old")
    catch(world, m.Accept, source=c)
    world.put("k", b"other", c)
    world.run()
    catch(world, m.PrepareBatch, source=a)
    if not comes:
        catch(world, m.Nack, source=b)
    call = world.put("k", b"refused", a, timeout_ms=500)
    world.run(2.0)
    assert call.outcome == outcome


def test_one_full_disk_does_not_fail_a_write_that_the_others_can_store() -> None:
    """A minority that rejects the write is outvoted, whatever else delays the round."""
    world, a, b, c = trio(old=b"old")
    world.hosts[c].engine.writable = False
    catch(world, m.Accept, source=b)
    rival = world.put("k", b"rival", b)
    world.run(0.001)
    assert rival.reply is None
    call = world.put("k", b"new", a)  # its first round gets a Nack from b and a rejection from c
    world.run(0.5)
    assert call.kind is m.Applied


def test_full_disks_on_a_majority_reject_a_write_immediately() -> None:
    """R21, R68."""
    world, a, b, c = trio()
    put(world, b"old", b)
    settle(world)
    for index in (b, c):
        world.hosts[index].engine.writable = False
    call = world.put("k", b"new", a)
    world.run(0.01)
    assert (call.code, call.outcome) == ("overloaded", "not applied")
    assert world.read("k", a) == b"old"


@pytest.mark.parametrize("full", [2, 3])
@pytest.mark.reaches("round-awaits-last-refusal")
def test_an_accept_rejected_by_full_disks_is_not_applied_only_if_all_reject_it(full: int) -> None:
    """R21, R68: the cached promise skips the Prepare, so the Accept itself is rejected.

    If one replica may have accepted it, the outcome is unknown.
    """
    world, a, b, c = trio(old=b"old")
    for index in (c, b, a)[:full]:
        world.hosts[index].engine.writable = False
    call = world.put("k", b"new", a)
    world.run(0.5)
    assert call.outcome == ("not applied" if full == 3 else "unknown")
    assert call.code == ("overloaded" if full == 3 else "outcome-unknown")
    if full == 3:
        assert world.read("k", a) == b"old"
    for host in world.hosts:
        host.engine.writable = True
    put(world, b"newer", a)
    assert world.read("k", a) == b"newer"


@pytest.mark.reaches("round-returns-to-local-time")
def test_a_clock_far_ahead_affects_only_its_own_coordinator() -> None:
    """R5: other coordinators meet its promise, outbid it once, are rejected for skew, and return to their own time."""
    world, a, b, c = trio()
    put(world, b"old", b)
    settle(world)
    world.set_clock(a, 60_000)
    own = world.put("k", b"ahead", a)
    world.run(0.5)
    assert (own.code, own.outcome) == ("clock-skew", "not applied")
    catch(world, m.Accept, source=c)
    world.put("k", b"contention", c)
    world.run()
    world.hold(c, b)  # so that b meets the promise of a first
    call = world.put("k", b"new", b)
    world.run(0.02)
    world.release(c, b)
    world.run(1.0)
    assert call.kind is m.Applied


def test_a_node_can_write_immediately_after_its_clock_is_corrected() -> None:
    """R5: a ballot uses the node's current time, and its uniqueness does not depend on the clock."""
    world, a, b, _ = trio()
    put(world, b"old", b)
    settle(world)
    world.set_clock(a, 200_000)
    world.put("k", b"ahead", a)
    world.run(0.5)
    world.set_clock(a, 0)
    put(world, b"set back", a)
    assert world.read("k", b) == b"set back"


@pytest.mark.reaches("late-retry-kept")
def test_a_late_retry_learns_the_outcome_of_the_first_attempt() -> None:
    """R24: an operation never runs after its deadline.

    Its retry is served from the deduplication table, and the tick does not time it out.
    """
    world, a, b, _ = trio()
    issued = world.now_ms()
    first = put(world, b"v", a, sequence=77)
    world.run(20.0)
    for at, hold_s in ((b, 0.0), (a, 0.2)):
        promises = catch(world, m.Promise, m.BatchReply, m.Accepted)
        retry = world.put("k", b"v", at, sequence=77, attempt=2, issued_at_ms=issued)
        world.run(hold_s)
        promises.release()
        world.run(1.0)
        assert retry.kind is m.Applied
        assert retry.etag == first.etag


def test_a_late_retry_of_an_operation_that_never_ran_is_finally_not_applied() -> None:
    """R24."""
    world, a, _, _ = trio()
    put(world, b"old", a)
    issued = world.now_ms()
    world.run(20.0)
    retry = world.put("k", b"v", a, sequence=78, attempt=2, issued_at_ms=issued)
    world.run(1.0)
    assert retry.refusal == ("deadline-exceeded", "not applied", 1)
    assert world.read("k", a) == b"old"


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", [5000, 3_600_000])
@pytest.mark.reaches("retry-outcome-evicted")
def test_many_clients_with_one_write_each_cannot_block_a_key(timeout_ms: int) -> None:
    """R24: no write is rejected.

    A retry whose outcome was evicted is neither reported as "not applied" nor run again.
    """
    world, a, b, _ = trio()
    issued = world.now_ms()
    for first in range(0, ENTRIES_MAX + 200, 8):
        calls = [
            world.put("k", b"%d" % number, a, series=b"%08d" % number, sequence=1, timeout_ms=timeout_ms)
            for number in range(first, first + 8)
        ]
        world.run(0.016)
        assert {call.kind for call in calls} == {m.Applied}, [call.reply for call in calls]
    retry = world.put(
        "k", b"0", b, series=b"%08d" % 0, sequence=1, attempt=2, issued_at_ms=issued, timeout_ms=timeout_ms
    )
    world.run(1.0)
    assert retry.outcome == "unknown"
    assert world.read("k", b) == b"%d" % (ENTRIES_MAX + 199)


@pytest.mark.parametrize(
    ("nodes", "replicas", "q1", "q2", "down"),
    [
        (3, 3, 2, 2, 1),
        (5, 5, 3, 3, 2),
        (5, 5, 2, 4, 1),
        (4, 4, 2, 3, 1),
        (3, 3, 1, 3, 0),
        (3, 3, 3, 1, 0),
        (7, 7, 0, 0, 3),
    ],
)
def test_each_quorum_configuration_tolerates_its_maximum_number_of_failures(
    nodes: int, replicas: int, q1: int, q2: int, down: int
) -> None:
    """R26: with one more node down, the write is rejected immediately."""
    world = World(nodes, store=StoreConfig("default", replicas=replicas, q1=q1, q2=q2))
    owners = world.owners("k")
    for index in owners[1 : 1 + down]:
        world.crash(index)
    put(world, b"v", owners[0])
    assert world.read("k", owners[0]) == b"v"
    world.crash(owners[1 + down])
    call = world.put("k", b"w", owners[0])
    world.run()
    assert (call.code, call.outcome) == ("quorum-unreachable", "not applied")


def test_a_coordinator_can_write_again_after_a_partition() -> None:
    world, a, b, _ = trio()
    put(world, b"1", a)
    with isolated(world, a):
        put(world, b"2", b)
    put(world, b"3", a)
    assert world.read("k", b) == b"3"
    settle(world)


@pytest.mark.parametrize("is_read", [True, False])
def test_many_operations_that_require_a_dead_replica_are_all_rejected(is_read: bool) -> None:
    """R27: each runs alone, and the consecutive rejections must not recurse, however many are queued."""
    world, a, b, _c = trio()
    world.crash(b)
    calls = [world.get("k", a, r=3) if is_read else world.put("k", b"v", a, w=3) for _ in range(900)]
    world.run()
    assert {call.code for call in calls} == {"quorum-unreachable"}


@pytest.mark.reaches("queued-operation-late")
def test_a_clock_jump_does_not_poison_a_key_through_the_next_ballot_of_an_accept() -> None:
    """R5, R19: a promise an hour ahead would block the key's ballots for an hour, on every node."""
    world, a, b, _c = trio()
    put(world, b"1", a)  # leaves a cached promise
    world.set_clock(a, 3_600_000)
    ahead = world.put("k", b"2", a, issued_at_ms=world.now_ms(b))
    world.run(6.0)
    assert ahead.kind is not m.Applied
    world.set_clock(a, 0)
    call = world.put("k", b"3", b)
    world.run(1.0)
    assert call.kind is m.Applied
    assert world.read("k", b) == b"3"


def test_a_round_that_changes_nothing_commits_the_chosen_record_locally() -> None:
    """R7, R20: a token that such a round has confirmed is then a base that this replica knows."""
    world, a, b, c = trio()
    with isolated(world, a):
        seen = put(world, b"strong", b)
        settle(world)
    refused = world.put("k", b"x", a, etag="no such version")
    world.run()
    assert refused.kind is m.Conflict
    assert world.register(a, "k").durable.committed.content == b"\0strong"
    call = world.write("k", b"eventual", a, token=parse_etag(seen.etag) or b"")
    world.run(0.2)
    assert call.kind is m.Applied
    assert {world.read("k", index) for index in (a, b, c)} == {b"eventual"}


def test_a_failed_retry_does_not_hide_an_eventual_write_that_it_has_not_seen() -> None:
    """Section 3: only a strong *write* supersedes; recording a failed precondition changes nothing (R7, R23)."""
    world, a, b, c = trio()
    with isolated(world, c):
        write(world, b"eventual", c)
        refused = world.put("k", b"x", a, etag="no such version", attempt=2)
        world.run()
        assert refused.kind is m.Conflict
    settle(world, 1.0)
    assert world.read("k", b) == b"eventual" or world.read("k", c) == b"eventual"
    assert read_local(world, c) == b"eventual"


@pytest.mark.slow
def test_stalled_disks_do_not_let_key_queues_pile_up() -> None:
    """Operations on many different keys wait for disks that never complete.

    They time out, and the queues stay bounded.
    """
    world = World(3, limits=Limits(requests_in_flight_max=16))
    a, b, _ = world.owners("k")
    for index in (a, b):
        world.hold_disk(index)
    world.run(10.0)
    calls = []
    for batch in range(10):
        calls += [world.put(f"key {batch}/{number}", b"v", a, timeout_ms=100) for number in range(8)]
        world.run(1.0)
        assert len(world.hosts[a].node.strong._queues) <= 16
    assert not any(call.reply is None or call.kind is m.Applied for call in calls)
    for index in (a, b):
        world.release_disk(index)
    world.run(5.0)
    assert not world.hosts[a].node.strong._queues


def preempt_slow_round() -> tuple[World, Call, Caught]:
    """Preempt a put after 0.3 s, at a coordinator whose rounds take that long and which draws a backoff of 1.19 s.

    The competitor's commit notification is withheld.
    """
    world, a, b, _ = trio(old=b"old")
    accepts, commits = catch(world, m.Accept, source=a), catch(world, m.Commits, source=b, target=a)
    call = world.put("k", b"v", a, timeout_ms=1000)
    world.run(0.2)
    put(world, b"competitor", b)
    world.run(0.1)
    strong = world.hosts[a].node.strong
    strong.round_s, strong._failed._rng = 0.3, SimpleNamespace(random=lambda: 0.99)
    accepts.release()
    return world, call, commits


@pytest.mark.reaches("backoff-ends-before-deadline")
@pytest.mark.parametrize("commit_s", [0.0, 0.4])
def test_the_backoff_ends_before_the_deadline_once_the_competitor_has_committed(commit_s: float) -> None:
    """R18: the whole backoff would end after the deadline, and leave the outcome unknown."""
    world, call, commits = preempt_slow_round()
    world.run(commit_s)
    commits.release()
    world.run(0.6 - commit_s)
    assert call.kind is m.Applied


def test_a_deadline_alone_does_not_end_the_backoff() -> None:
    """R18: on slow disks, coordinators would preempt each other as their deadlines approach."""
    world, call, _ = preempt_slow_round()
    prepares = watch(world, m.PrepareBatch)
    world.run(0.8)
    assert not prepares
    assert call.outcome == "unknown"


def test_a_first_attempt_after_its_deadline_is_finally_not_applied() -> None:
    """A client that was suspended sends old times. There is no other attempt, so the outcome is definite."""
    world, a, _, _ = trio()
    issued = world.now_ms()
    world.run(20.0)
    call = world.put("k", b"v", a, sequence=79, issued_at_ms=issued)
    world.run(1.0)
    assert call.refusal == ("deadline-exceeded", "not applied", 1)
    assert world.read("k", a) is None


@pytest.mark.reaches("round-times-out")
def test_a_process_pause_does_not_inflate_the_average_round_time() -> None:
    """Otherwise later requests would be rejected for lack of time."""
    world, a, _, _ = trio()
    world.put("k", b"v", a)
    world.scheduler.now_s += 60.0
    world.run()
    assert world.hosts[a].node.strong.round_s <= Limits().round_timeout_s


def test_two_internal_errors_on_a_key_in_one_iteration_start_one_worker() -> None:
    world, a, _, _ = trio()
    calls = [world.put("k", b"%d" % number, a) for number in range(3)]
    strong = world.hosts[a].node.strong
    (queue,) = strong._queues.values()
    strong.on_internal_error(queue)
    strong.on_internal_error(queue)
    world.run(1.0)
    assert all(call.reply for call in calls)
    assert not strong._queues
    assert world.hosts[a].node.stats()["defects"] == 0
