"""CRDT operations on whole nodes: each is applied exactly once, whichever replica coordinated it (R84-R89)."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from support.fixed_schedules import catch
from support.purge_steps import GRACE_S, WINDOW_S, absent_everywhere
from support.world import Call, World, name_of

from kvclient.wire import codes
from kvclient.wire.crdt import TAG_SIBLINGS, Actor, State, decode, encode
from kvclient.wire.values import body_content
from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m
from kvnode.server.coordinator.read_repair import ReadRepair
from scripts.harness.simulator.mutants.crdt import accept_ignores_unmerged_crdt_overlay


def pack(what: Any) -> bytes:
    return b"\1" + msgspec.json.encode(what)


def a_world(type_: str = "counter", **limits: Any) -> World:
    return World(3, store=StoreConfig("default", type=type_, replicas=3), limits=Limits(**limits))


def merge(world: World, at: int, action: int, what: Any, *, w: int = 1, ttl_ms: int = 0, read: bytes = b"") -> Call:
    operand = what if isinstance(what, bytes) else pack(what)
    return world.request(at, m.Merge, name_of("k"), w, 5000, action, operand, ttl_ms, read)


def crdt_value(call: Call) -> Any:
    reply = call.reply
    assert isinstance(reply, m.ItemReply | m.Conflict | m.Applied), reply
    content = body_content(reply.crdt_body() if isinstance(reply, m.Applied) else reply.body)
    return decode(content).value if content else None


def add(world: World, at: int, amount: int, **options: Any) -> Any:
    call = merge(world, at, m.ADD, amount, **options)
    world.run()
    return crdt_value(call)


def values(world: World, *, strong: bool = False) -> list[Any]:
    calls = [world.get("k", at, strong=strong) for at in range(3)]
    world.run(1.0)
    return [crdt_value(call) for call in calls]


def test_adds_on_both_sides_of_a_partition_all_count() -> None:
    """R88."""
    world = a_world()
    world.cut(0, 1)
    world.cut(0, 2)
    assert [add(world, 0, 1), add(world, 1, 10), add(world, 1, 10)] == [1, 10, 20]
    world.reconnect(0, 1)
    world.reconnect(0, 2)
    world.run(5.0)
    assert values(world) == values(world, strong=True) == [21, 21, 21]


def test_status_reports_the_crdt_operation_rate_and_value_sizes() -> None:
    world = a_world("siblings")
    for _ in range(3):
        merge(world, 0, m.PUT, "x" * 100, read=encode(State(TAG_SIBLINGS, {}, {})))
    merge(world, 0, m.PUT, "tea")
    world.run(1.0)
    stats = world.hosts[0].node.stats()
    assert stats["merging"]["siblings_max"] == 3
    assert stats["rates"]["merge"] > 0
    assert 300 < stats["merging"]["bytes_max"] < 500


def test_explain_and_a_quorum_read_return_the_join_of_the_replicas() -> None:
    """R87."""
    world = a_world()
    catch(world, m.Entry)
    for at, amount in ((0, 1), (0, 1), (1, 10)):
        add(world, at, amount)
    call = world.request(2, m.Explain, name_of("k"))
    world.run(1.2)
    stats = call.reply.stats
    assert sorted(replica["shows"]["begins"] for replica in stats["replicas"] if replica["shows"]) == ["10", "2"]
    assert (stats["together"]["begins"], sorted(stats["together"]["operations"].values())) == ("12", [1, 2])
    call = world.get("k", 2, strong=False, r=3)
    world.run(1.0)
    assert (crdt_value(call), world.hosts[2].node.stats()["merging"]["joined_by_reads"]) == (12, 1)


def test_a_concurrent_eventual_operation_is_applied_on_top_of_a_strong_one() -> None:
    """R87: a counter that is set to 5 while 2 is added elsewhere ends at 7."""
    world = a_world()
    add(world, 0, 100, w=3)
    world.cut(0, 1)
    world.cut(0, 2)
    add(world, 0, 2)
    call = world.mutate("k", m.PUT, pack(5), 1)
    world.run()
    assert isinstance(call.reply, m.Applied)
    world.reconnect(0, 1)
    world.reconnect(0, 2)
    world.run(5.0)
    assert values(world) == [7, 7, 7]


def read_after_two_replicas_have_more() -> Any:
    """Read at a coordinator with a cached promise, while the others hold an add from a slow clock."""
    world = a_world(commit_delay_s=5.0)
    world.set_clock(1, -400)
    add(world, 0, 100, w=3)
    strong_add(world, 1)
    world.cut(0, 1)
    world.run(0.2)
    strong_add(world, 2)
    add(world, 1, 10)
    world.reconnect(0, 1)
    world.cut(0, 2)  # the remaining replica also lacks the last record, so its entry has the lower version
    call = world.get("k", 0)
    world.run(1.0)
    return crdt_value(call)


def strong_add(world: World, amount: int) -> None:
    world.mutate("k", m.ADD, pack(amount), 0)
    world.run()


def test_a_strong_read_with_a_cached_promise_includes_an_add_on_two_replicas() -> None:
    """R87, R10."""
    assert read_after_two_replicas_have_more() == 113


@pytest.mark.patches
def test_the_read_misses_that_add_if_acceptors_compare_crdts_by_version(monkeypatch: pytest.MonkeyPatch) -> None:
    accept_ignores_unmerged_crdt_overlay(monkeypatch)
    assert read_after_two_replicas_have_more() == 103


def test_a_retried_strong_add_is_applied_once() -> None:
    """R23."""
    world = a_world()
    for attempt in (1, 2):
        call = world.mutate("k", m.ADD, pack(3), 0, sequence=77_000, attempt=attempt)
        world.run()
        assert crdt_value(call) == 3


@pytest.mark.parametrize("is_clean", [True, False])
def test_a_restarted_node_keeps_its_actor_id_unless_it_may_have_lost_writes(*, is_clean: bool) -> None:
    """R85."""
    world = a_world()
    add(world, 0, 1)
    world.hold_disk(0)
    merge(world, 0, m.ADD, 10)  # the other replicas store it, and this node loses it
    world.run()
    if is_clean:
        world.release_disk(0)
        world.run()
    world.crash(0)
    world.restart(0)
    world.run(3.0)
    add(world, 0, 100)
    call = world.get("k", 0, strong=False, r=3)
    world.run(1.0)
    assert crdt_value(call) == 111, "the join of all replicas (R87)"
    assert values(world) == [111, 111, 111], "the read repaired the other replicas"


def test_two_operations_in_one_iteration_get_distinct_operation_numbers() -> None:
    """R88: an operation starts from the latest state, not from the durable state."""
    world = a_world()
    world.hold_disk(0)
    calls = [merge(world, 0, m.ADD, amount) for amount in (1, 10)]
    world.release_disk(0)
    world.run()
    assert [crdt_value(call) for call in calls] == [1, 11]


def test_a_duplicate_removal_is_acknowledged_only_once_the_first_is_durable() -> None:
    """R6, R88: a crash would bring the element back."""
    world = a_world("set")
    merge(world, 0, m.ADD, ["a"], w=3)
    world.run()
    world.hold_disk(0)
    calls = [merge(world, 0, m.REMOVE, ["a"]) for _ in range(2)]
    world.run()
    assert [call.reply for call in calls] == [None, None]
    world.release_disk(0)
    world.run()
    assert [crdt_value(call) for call in calls] == [[], []]


def test_a_no_op_is_acknowledged_once_w_replicas_have_the_current_value() -> None:
    """R88."""
    world = a_world("set")
    merge(world, 0, m.ADD, ["a"], w=3)
    world.run()
    world.on_post = lambda source, target, message: not isinstance(message, m.Entry)
    merge(world, 0, m.REMOVE, ["a"])
    world.run()
    world.on_post = lambda source, target, message: True
    merge(world, 0, m.REMOVE, ["a"], w=3)
    world.run()
    assert values(world) == [[]] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("type_", "first", "action", "operand"), [("set", ["a"], m.REMOVE, ["b"]), ("counter", 5, m.ADD, 0)]
)
def test_a_no_op_on_a_value_older_than_gc_grace_succeeds(type_, first, action, operand) -> None:
    """R37."""
    world = World(3, store=StoreConfig("default", type=type_, gc_grace_s=GRACE_S))
    add(world, 0, first, w=3)
    world.run(GRACE_S + 1)
    for w in 1, 2, 3:
        call = merge(world, 1, action, operand, w=w)
        world.run(1.0)
        assert crdt_value(call) == first


def world_with_an_old_set_that_the_third_node_lacks() -> World:
    world = World(3, store=StoreConfig("default", type="set", gc_grace_s=GRACE_S))
    world.on_post = lambda source, target, message: (
        not isinstance(message, m.Entry | m.Hints | m.Records) or target != 2
    )
    add(world, 0, ["a"], w=2)
    world.run(GRACE_S + 1)
    assert not world.register(2, "k").latest.overlay
    return world


@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 2])
def test_a_no_op_on_an_old_value_reaches_a_replica_that_lacks_it(at) -> None:
    """R220: the read repairs that replica, whether or not it is the coordinator."""
    world = world_with_an_old_set_that_the_third_node_lacks()
    world.on_post = lambda source, target, message: True
    call = merge(world, at, m.REMOVE, ["b"], w=3)
    world.run(1.0)
    assert crdt_value(call) == ["a"]
    assert values(world) == [["a"]] * 3


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.reaches("merge-restarts-with-stale-state")
def test_a_no_op_on_an_old_value_ends_at_its_deadline_if_the_coordinator_is_never_repaired(monkeypatch) -> None:
    """R220."""
    monkeypatch.setattr(ReadRepair, "repair", lambda *arguments: False)
    world = world_with_an_old_set_that_the_third_node_lacks()
    call = merge(world, 2, m.REMOVE, ["b"], w=3)
    world.run(6.0)
    assert call.refusal[:2] == (codes.DEADLINE_EXCEEDED, "not applied")


@pytest.mark.reaches("merge-refused-locally")
def test_an_operation_rejected_by_a_full_disk_is_not_sent_to_other_replicas() -> None:
    """R88: other replicas must not hold an operation that its coordinator lacks."""
    world = a_world()
    world.hosts[0].engine.writable = False
    call = merge(world, 0, m.ADD, 1)
    world.run(1.0)
    assert call.refusal[:2] == ("overloaded", "not applied")
    assert world.register(1, "k").latest.overlay == b""


def test_a_set_keeps_elements_that_a_removal_has_not_observed() -> None:
    """R84."""
    world = a_world("set")
    merge(world, 0, m.ADD, ["a", "b"], w=3)
    world.run()
    world.cut(0, 1)
    world.cut(0, 2)
    removed, added = merge(world, 0, m.REMOVE, ["a", "b"]), merge(world, 1, m.ADD, ["b", "c"])
    world.run()
    assert (crdt_value(removed), crdt_value(added)) == ([], ["a", "b", "c"])
    world.reconnect(0, 1)
    world.reconnect(0, 2)
    world.run(5.0)
    assert values(world) == [["b", "c"]] * 3


def test_siblings_are_kept_until_a_put_has_read_them() -> None:
    """R84, R88: a put replaces the siblings that its client has read, even at a replica that lacks them."""
    world = a_world("siblings")
    world.cut(0, 1)
    world.cut(0, 2)
    one, _other = merge(world, 0, m.PUT, b"\0one"), merge(world, 1, m.PUT, b"\0other")
    world.run()
    read = body_content(one.reply.body)
    merge(world, 1, m.PUT, b"\0next", read=read)
    world.reconnect(0, 1)
    world.reconnect(0, 2)
    world.run(5.0)
    assert values(world) == [[b"\0other", b"\0next"]] * 3


@pytest.mark.reaches("merge-finds-expired-value", "crdt-expired-in-round")
def test_an_expired_value_is_deleted_on_all_replicas_before_it_is_modified() -> None:
    """R63, R88."""
    world = a_world()
    add(world, 0, 5, ttl_ms=100)
    world.run(0.2)
    assert add(world, 1, 1) == 1


@pytest.mark.reaches("purge-round-fails")
def test_an_add_concurrent_with_an_expiry_still_expires() -> None:
    """R86: the add keeps the expiry time that it found."""
    world = a_world()
    add(world, 0, 5, ttl_ms=1000, w=3)
    world.cut(0, 1)
    world.cut(0, 2)
    add(world, 0, 1)
    world.run(1.5)
    ended = world.get("k", 1)
    world.run(1.0)
    assert crdt_value(ended) == 0
    world.reconnect(0, 1)
    world.reconnect(0, 2)
    world.run(3.0)
    call = world.get("k", 0)
    world.run(1.0)
    assert crdt_value(call) in (0, None)


@pytest.mark.parametrize("ttl_ms", [0, 1000])
@pytest.mark.slow
def test_a_zero_or_expired_counter_is_purged_and_starts_again_from_zero(ttl_ms: int) -> None:
    """R35, R85: this holds even if the counter never had a strong operation."""
    world = World(3, store=StoreConfig("default", type="counter", gc_grace_s=GRACE_S))
    add(world, 0, 5, w=3, ttl_ms=ttl_ms)
    if not ttl_ms:
        add(world, 1, -5, w=3)
    world.run(WINDOW_S + 3 * GRACE_S)
    assert absent_everywhere(world)
    assert add(world, 2, 1, w=3) == 1
    assert values(world) == [1, 1, 1]


@pytest.mark.parametrize(
    ("type_", "action", "what"),
    [
        ("counter", m.PUT, 5),
        ("counter", m.DELETE, 0),
        ("counter", m.REMOVE, 5),
        ("counter", m.ADD, "a"),
        ("counter", m.ADD, 1 << 60),
        ("set", m.ADD, 5),
        ("set", m.TRANSACT, ["a"]),
        ("siblings", m.ADD, b"\0a"),
        ("siblings", m.PUT, b"\2a"),
        ("siblings", m.PUT, b""),
        ("value", m.ADD, 5),
    ],
)
def test_an_operation_that_the_crdt_type_does_not_support_is_rejected(type_: str, action: int, what: Any) -> None:
    """R89."""
    call = merge(a_world(type_), 0, action, what)
    assert call.refusal[:2] == ("invalid-request", "not applied")


def forged_context(actors: range, number: int) -> bytes:
    """Return a forged causal context, which claims to have read operations that were never made."""
    return encode(State(TAG_SIBLINGS, {Actor(b"%016d" % actor): number for actor in actors}, {}))


@pytest.mark.parametrize(("type_", "action", "number"), [("siblings", m.PUT, 1 << 40), ("set", m.REMOVE, 1)])
def test_an_impossible_causal_context_is_rejected(type_: str, action: int, number: int) -> None:
    """R88: it would hide future operations, and sets and counters take no context at all."""
    operand = b"\0a" if type_ == "siblings" else ["a"]
    call = merge(a_world(type_), 0, action, operand, read=forged_context(range(1), number))
    assert call.refusal[:2] == ("invalid-request", "not applied")


def test_an_unknown_precondition_type_is_rejected() -> None:
    world = a_world()
    now_ms = world.now_ms()
    call = world.request(
        0, m.Mutate, name_of("k"), b"a series", 1, 1, 0, now_ms, now_ms + 5000, m.PUT, 9, "", pack(1), 0, 0
    )
    assert call.refusal[:2] == ("invalid-request", "not applied")


def test_forged_causal_contexts_stop_no_node() -> None:
    """R88: each context is plausible alone, but together they claim more operations than a version can count."""
    world = a_world("siblings")
    for first in (0, 200, 400):
        merge(world, first // 200, m.PUT, b"\0%d" % first, read=forged_context(range(first, first + 200), 1 << 32))
    world.run(3.0)
    assert values(world, strong=True) == values(world), "the replicas still converge"


@pytest.mark.parametrize("was_away", [True, False])
@pytest.mark.reaches("merge-waits-for-recovery")
def test_a_removal_after_a_restart_covers_missed_and_uncommitted_elements(*, was_away: bool) -> None:
    """R65, R88."""
    world = a_world("set", commit_delay_s=5.0)
    if was_away:
        world.crash(0)
    world.mutate("k", m.ADD, pack(["a", "b"]), 1)
    world.run()
    if not was_away:
        world.crash(0)
    world.restart(0)
    removed = merge(world, 0, m.REMOVE, ["b"])
    world.run(3.0)
    assert crdt_value(removed) == ["a"]
    assert values(world) == [["a"]] * 3


def test_a_retried_strong_put_returns_the_current_etag() -> None:
    """R23: the deduplication table stores the whole version except its timestamp."""
    world = a_world()
    add(world, 0, 5, w=3)
    calls = []
    for attempt in (1, 2):
        calls.append(world.mutate("k", m.PUT, pack(3), 0, sequence=88_000, attempt=attempt))
        world.run()
    assert calls[0].etag == calls[1].etag
    call = world.mutate("k", m.PUT, pack(4), 0, etag=calls[1].etag)
    world.run()
    assert isinstance(call.reply, m.Applied)


def test_an_oversized_operation_is_rejected_before_it_is_parsed() -> None:
    """R89: parsing eight megabytes of elements would block the node for seconds."""
    call = merge(a_world("set"), 0, m.ADD, ["x" * 900] * 80)
    assert call.refusal[:2] == ("invalid-request", "not applied")


def test_an_add_beyond_the_size_limit_is_rejected_but_a_removal_never_is() -> None:
    """R89."""
    world = a_world("set", merge_bytes_max=1024)
    merge(world, 0, m.ADD, ["x" * 900])
    refused, removed = merge(world, 0, m.ADD, ["y" * 900]), merge(world, 0, m.REMOVE, ["x" * 900])
    world.run()
    assert isinstance(refused.reply, m.Conflict)
    assert crdt_value(removed) == []


def test_a_replica_holds_back_further_work_after_a_step_of_joins_but_awaits_no_disk() -> None:
    """R221."""
    world = a_world("set")
    loads, was_full = world.hosts[1].node.registers.loads, []
    schedule = loads.after_joins
    loads.after_joins = lambda resume: (was_full.append(loads.is_full), schedule(resume))
    world.hold_disk(1)
    for element in ["x" * 60_000, *"abcdefghij"]:
        merge(world, 0, m.ADD, [element])
        world.run()
    assert was_full == [True]
    assert not loads.is_full


def test_quorum_reads_that_wait_for_their_turn_fail_at_their_deadline() -> None:
    """R221."""
    world = a_world("set")
    merge(world, 0, m.ADD, ["x" * 60_000], w=3)
    world.run()
    catch(world, m.ReadBatch)
    calls = [world.get("k", 0, strong=False, r=2) for _ in range(30)]
    world.run(5.5)
    assert {call.refusal[0] for call in calls} == {"deadline-exceeded"}
