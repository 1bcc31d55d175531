"""Rounds of a key: what shares one, what bounds the queue, retries, and what is said when it ends badly (R14-R19,
R21-R24)."""

from __future__ import annotations

import random

import pytest
from schedule import catch, isolated, put, read_local, settle, trio, watch, write
from world import Call, World

from kvclient.wire import messages as m
from kvclient.wire.values import parse_etag
from kvnode.config import Limits, StoreConfig
from kvnode.core.model.dedup import ENTRIES_MAX


def test_operations_that_wait_for_a_key_share_a_round() -> None:
    """R14: each has its own version, in order."""
    world, a, _, _ = trio()
    accepts = watch(world, m.Accept)
    calls = [world.put("k", b"%d" % number, a) for number in range(50)]
    world.run()
    assert len({call.etag for call in calls}) == 50
    assert len(accepts) == 4  # the first alone, then one round for all that came meanwhile; each to the two others
    assert world.read("k", a) == b"49"


def test_one_etag_of_a_batch_wins_once() -> None:
    world, a, _, _ = trio()
    etag = put(world, b"0", a).etag
    calls = [world.put("k", b"%d" % number, a, etag=etag) for number in range(20)]
    world.run()
    assert [call.kind for call in calls] == [m.Applied] + [m.Conflict] * 19
    assert {call.value for call in calls[1:]} == {b"0"}


def test_a_batch_is_bounded_and_the_rest_follows() -> None:
    world, a, _, _ = trio()
    accepts = watch(world, m.Accept)
    calls = [world.put("k", b"%d" % number, a) for number in range(600)]
    world.run()
    assert all(call.kind is m.Applied for call in calls)
    assert len(accepts) == 8  # 1, 256, 256, 87


def test_a_full_queue_refuses_at_once_and_nothing_of_it_is_applied() -> None:
    world = World(3, limits=Limits(key_queue_max=4))
    a = world.owners("k")[0]
    accepts = catch(world, m.Accept, m.Prepare)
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
    """R19: also after a pause."""
    world, a, _, _ = trio()
    put(world, b"1", a)
    prepares, accepts = watch(world, m.Prepare), watch(world, m.Accept)
    for number in range(10):
        put(world, b"%d" % number, a)
        world.run(30.0 * (number == 5))
    assert prepares == []
    assert len(accepts) == 20


@pytest.mark.parametrize("seed", range(5))
def test_dueling_coordinators_make_progress(seed: int) -> None:
    """R18: backoff with jitter; every increment of every coordinator is counted once."""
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
def test_a_silent_majority_leaves_in_doubt_only_what_was_in_an_accept(last: int, refusal: tuple[str, str]) -> None:
    """R21: who wrote the key last has a cached promise and sends an accept at once, anybody else a prepare."""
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
    [(0, m.Accepted, ("outcome-unknown", "unknown")), (1, m.Promise, ("quorum-unreachable", "not applied"))],
)
def test_peers_that_are_lost_end_a_write_at_once(last: int, kind: type[m.Message], refusal: tuple[str, str]) -> None:
    """R21: in doubt after the accept, not applied before it."""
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
def test_a_refusal_that_comes_late_still_clears_the_doubt(comes: bool, outcome: str) -> None:
    """R21: the round is lost with the second refusal; the third proves that it had no effect."""
    world, a, b, c = trio(old=b"old")
    catch(world, m.Accept, source=c)
    world.put("k", b"other", c)
    world.run()
    catch(world, m.Prepare, source=a)
    if not comes:
        catch(world, m.Nack, source=b)
    call = world.put("k", b"refused", a, timeout_ms=500)
    world.run(2.0)
    assert call.outcome == outcome


def test_one_full_disk_does_not_fail_a_write_that_others_can_take() -> None:
    """A minority that refuses is outvoted, whatever else delays the round."""
    world, a, b, c = trio(old=b"old")
    world.hosts[c].engine.writable = False
    catch(world, m.Accept, source=b)
    rival = world.put("k", b"rival", b)
    world.run(0.001)
    assert rival.reply is None
    call = world.put("k", b"new", a)  # its first round is nacked by b and refused by c
    world.run(0.5)
    assert call.kind is m.Applied


def test_full_disks_of_a_majority_refuse_at_once() -> None:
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
def test_full_disks_refuse_an_accept_as_not_applied_only_if_all_do(full: int) -> None:
    """R21, R68: the key's cached promise saves the prepare, so the accept itself is refused; what one replica may have
    taken stays in doubt."""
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


def test_a_clock_far_ahead_costs_its_own_coordinator_only() -> None:
    """R5: the others' rounds meet its promise, outbid it once, are refused for it, and go on with their own time."""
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
    call = world.put("k", b"new", b)
    world.run(1.0)
    assert call.kind is m.Applied


def test_a_clock_that_was_far_ahead_and_is_set_back_is_admitted_at_once() -> None:
    """R5: a ballot's time is the node's, and what makes it unique is no clock."""
    world, a, b, _ = trio()
    put(world, b"old", b)
    settle(world)
    world.set_clock(a, 200_000)
    world.put("k", b"ahead", a)
    world.run(0.5)
    world.set_clock(a, 0)
    put(world, b"set back", a)
    assert world.read("k", b) == b"set back"


def test_a_late_retry_finds_out_what_became_of_it() -> None:
    """R24: after its deadline an operation never runs; its retry answers from the window, undisturbed by the sweep."""
    world, a, b, _ = trio()
    issued = world.now_ms()
    first = put(world, b"v", a, sequence=77)
    world.run(20.0)
    for at, hold_s in ((b, 0.0), (a, 0.2)):
        promises = catch(world, m.Promise, m.Accepted)
        retry = world.put("k", b"v", at, sequence=77, attempt=2, issued_at_ms=issued)
        world.run(hold_s)
        promises.release()
        world.run(1.0)
        assert retry.kind is m.Applied
        assert retry.etag == first.etag


def test_a_late_retry_of_what_never_ran_is_settled_as_not_applied() -> None:
    """R24."""
    world, a, _, _ = trio()
    put(world, b"old", a)
    issued = world.now_ms()
    world.run(20.0)
    retry = world.put("k", b"v", a, sequence=78, attempt=2, issued_at_ms=issued)
    world.run(1.0)
    assert retry.refusal == ("deadline-exceeded", "not applied", 1)
    assert world.read("k", a) == b"old"


@pytest.mark.parametrize("timeout_ms", [5000, 3_600_000])
def test_no_number_of_clients_with_one_write_each_locks_a_key(timeout_ms: int) -> None:
    """R24: nobody is refused; who asks for an outcome that is forgotten is never told "not applied", nor run again."""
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
def test_each_shape_writes_with_as_many_nodes_down_as_it_can_spare(
    nodes: int, replicas: int, q1: int, q2: int, down: int
) -> None:
    """R26: and with one more it refuses at once."""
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


def test_a_coordinator_that_returns_carries_on_where_others_are() -> None:
    world, a, b, _ = trio()
    put(world, b"1", a)
    with isolated(world, a):
        put(world, b"2", b)
    put(world, b"3", a)
    assert world.read("k", b) == b"3"
    settle(world)


@pytest.mark.parametrize("is_read", [True, False])
def test_any_number_of_operations_that_ask_for_a_dead_replica_are_refused(is_read: bool) -> None:
    """R27: each goes alone; one refusal after the other must not nest, however many wait."""
    world, a, b, _c = trio()
    world.crash(b)
    calls = [world.get("k", a, r=3) if is_read else world.put("k", b"v", a, w=3) for _ in range(900)]
    world.run()
    assert {call.code for call in calls} == {"quorum-unreachable"}


def test_a_coordinator_whose_clock_jumps_ahead_does_not_poison_a_key_by_the_next_of_an_accept() -> None:
    """R5, R19: a promise an hour ahead would make every ballot of the key an hour late, at every node."""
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


def test_a_round_that_only_answers_brings_the_proved_record_home() -> None:
    """R7, R20: a token that such a round confirmed is then a base that this replica knows."""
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


def test_a_refused_retry_does_not_hide_an_eventual_write_that_it_had_not_seen() -> None:
    """Section 3: only a strong *write* supersedes; a refusal that is recorded changes nothing (R7, R23)."""
    world, a, b, c = trio()
    with isolated(world, c):
        write(world, b"eventual", c)
        refused = world.put("k", b"x", a, etag="no such version", attempt=2)
        world.run()
        assert refused.kind is m.Conflict
    settle(world, 1.0)
    assert world.read("k", b) == b"eventual" or world.read("k", c) == b"eventual"
    assert read_local(world, c) == b"eventual"


def test_stuck_disks_do_not_let_slots_pile_up() -> None:
    """Operations of ever new keys wait for disks that never answer; they end in time, and no more is kept."""
    world = World(3, limits=Limits(requests_in_flight_max=16))
    a, b, _ = world.owners("k")
    for index in (a, b):
        world.hold_disk(index)
    world.run(10.0)
    calls = []
    for turn in range(10):
        calls += [world.put(f"key {turn}/{number}", b"v", a, timeout_ms=100) for number in range(8)]
        world.run(1.0)
        assert len(world.hosts[a].node.strong._queues) <= 16
    assert not any(call.reply is None or call.kind is m.Applied for call in calls)
    for index in (a, b):
        world.release_disk(index)
    world.run(5.0)
    assert not world.hosts[a].node.strong._queues


def test_a_first_attempt_that_comes_too_late_is_definite() -> None:
    """A client that slept has old times: no other attempt exists, so nothing is in doubt."""
    world, a, _, _ = trio()
    issued = world.now_ms()
    world.run(20.0)
    call = world.put("k", b"v", a, sequence=79, issued_at_ms=issued)
    world.run(1.0)
    assert call.refusal == ("deadline-exceeded", "not applied", 1)
    assert world.read("k", a) is None


def test_a_pause_of_the_process_is_not_how_long_rounds_take() -> None:
    """Or whoever comes next would be refused for lack of time."""
    world, a, _, _ = trio()
    world.put("k", b"v", a)
    world.scheduler.now_s += 60.0
    world.run()
    assert world.hosts[a].node.strong.round_s <= Limits().round_timeout_s


def test_two_defects_of_a_key_in_one_turn_start_one_worker() -> None:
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
