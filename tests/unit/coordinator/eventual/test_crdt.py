"""R84-R89: operations on values that merge, through whole nodes: each counts once, wherever it was done."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from reaping import GRACE_S, WINDOW_S, absent_everywhere
from schedule import catch
from world import Call, World, name_of

from kvclient.wire import messages as m
from kvclient.wire.crdt import TAG_SIBLINGS, Actor, State, decode, encode
from kvclient.wire.values import body_content
from kvnode.config import Limits, StoreConfig
from scripts.harness.simulator.mutants.crdt import accept_ignores_unmerged_crdt_overlay


def pack(what: Any) -> bytes:
    return b"\1" + msgspec.json.encode(what)


def a_world(type_: str = "counter", **limits: Any) -> World:
    return World(3, store=StoreConfig("default", type=type_, replicas=3), limits=Limits(**limits))


def merge(world: World, at: int, action: int, what: Any, *, w: int = 1, ttl_ms: int = 0, read: bytes = b"") -> Call:
    operand = what if isinstance(what, bytes) else pack(what)
    return world.request(at, m.Merge, name_of("k"), w, 5000, action, operand, ttl_ms, read)


def shown(call: Call) -> Any:
    reply = call.reply
    assert isinstance(reply, m.ItemReply | m.Conflict | m.Applied), reply
    content = body_content(reply.version if isinstance(reply, m.Applied) else reply.body)
    return decode(content).value if content else None


def add(world: World, at: int, amount: int, **options: Any) -> Any:
    call = merge(world, at, m.ADD, amount, **options)
    world.run()
    return shown(call)


def values(world: World, *, strong: bool = False) -> list[Any]:
    calls = [world.get("k", at, strong=strong) for at in range(3)]
    world.run(1.0)
    return [shown(call) for call in calls]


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


def test_the_status_tells_how_many_merges_there_are_and_how_large_values_get() -> None:
    world = a_world("siblings")
    for _ in range(3):
        merge(world, 0, m.PUT, "x" * 100, read=encode(State(TAG_SIBLINGS, {}, {})))
    merge(world, 0, m.PUT, "tea")
    world.run(1.0)
    stats = world.hosts[0].node.stats()
    assert (stats["merging"]["siblings_max"], stats["rates"]["merge"] > 0) == (3, True)
    assert 300 < stats["merging"]["bytes_max"] < 500


def test_an_explanation_and_a_read_show_what_replicas_have_together() -> None:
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
    assert (shown(call), world.hosts[2].node.stats()["merging"]["joined_by_reads"]) == (12, 1)


def test_a_strong_operation_acts_on_what_it_sees_and_the_rest_counts_after_it() -> None:
    """R87: a counter that is set to 5 while 2 arrive elsewhere ends at 7."""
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
    """Read at a coordinator that has a cached promise, while the others have an add of a clock that is behind."""
    world = a_world(commit_delay_s=5.0)
    world.set_clock(1, -400)
    strong_add(world, 1)
    world.cut(0, 1)
    world.run(0.2)
    strong_add(world, 2)
    add(world, 1, 10, w=2)
    world.reconnect(0, 1)
    world.cut(0, 2)  # the one that is left lacks the last record, too: its entry has the smaller version
    call = world.get("k", 0)
    world.run(1.0)
    return shown(call)


def strong_add(world: World, amount: int) -> None:
    world.mutate("k", m.ADD, pack(amount), 0)
    world.run()


def test_a_strong_read_has_what_two_replicas_hold_though_its_coordinator_has_a_promise() -> None:
    """R87, R10."""
    assert read_after_two_replicas_have_more() == 13


@pytest.mark.patches
def test_it_misses_that_where_accepts_go_by_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    accept_ignores_unmerged_crdt_overlay(monkeypatch)
    assert read_after_two_replicas_have_more() == 3


def test_a_retry_of_a_strong_add_counts_once_and_is_told_what_stands() -> None:
    """R23."""
    world = a_world()
    for attempt in (1, 2):
        call = world.mutate("k", m.ADD, pack(3), 0, sequence=77_000, attempt=attempt)
        world.run()
        assert shown(call) == 3


@pytest.mark.parametrize("is_clean", [True, False])
def test_a_node_goes_on_as_the_actor_that_it_was_unless_it_may_have_forgotten_something(*, is_clean: bool) -> None:
    """R85."""
    world = a_world()
    add(world, 0, 1)
    world.hold_disk(0)
    merge(world, 0, m.ADD, 10)  # the others have it, and this node forgets it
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
    assert shown(call) == 111, "all that any replica shows (R87)"
    assert values(world) == [111, 111, 111], "and who lacked some of it was sent that"


def test_two_operations_of_one_turn_have_two_names() -> None:
    """R88: an operation begins with what is applied, not with what is durable."""
    world = a_world()
    world.hold_disk(0)
    calls = [merge(world, 0, m.ADD, amount) for amount in (1, 10)]
    world.release_disk(0)
    world.run()
    assert [shown(call) for call in calls] == [1, 11]


def test_who_removes_what_another_has_just_removed_is_answered_when_that_is_durable() -> None:
    """R6, R88: a crash would bring it back."""
    world = a_world("set")
    merge(world, 0, m.ADD, ["a"], w=3)
    world.run()
    world.hold_disk(0)
    calls = [merge(world, 0, m.REMOVE, ["a"]) for _ in range(2)]
    world.run()
    assert [call.reply for call in calls] == [None, None]
    world.release_disk(0)
    world.run()
    assert [shown(call) for call in calls] == [[], []]


def test_what_changes_nothing_is_answered_once_w_owners_have_what_stands() -> None:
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


def test_a_full_disk_refuses_and_nobody_else_hears_of_it() -> None:
    """R88: others must not hold what this node would forget."""
    world = a_world()
    world.hosts[0].engine.writable = False
    call = merge(world, 0, m.ADD, 1)
    world.run(1.0)
    assert call.refusal[:2] == ("overloaded", "not applied")
    assert world.register(1, "k").latest.overlay == b""


def test_sets_keep_what_a_removal_had_not_seen() -> None:
    """R84."""
    world = a_world("set")
    merge(world, 0, m.ADD, ["a", "b"], w=3)
    world.run()
    world.cut(0, 1)
    world.cut(0, 2)
    removed, added = merge(world, 0, m.REMOVE, ["a", "b"]), merge(world, 1, m.ADD, ["b", "c"])
    world.run()
    assert (shown(removed), shown(added)) == ([], ["a", "b", "c"])
    world.reconnect(0, 1)
    world.reconnect(0, 2)
    world.run(5.0)
    assert values(world) == [["b", "c"]] * 3


def test_siblings_are_kept_until_a_put_has_read_them() -> None:
    """R84, R88: what a client has read counts as seen, also where it has not come yet."""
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


def test_what_has_expired_ends_for_all_before_it_is_changed() -> None:
    """R63, R88."""
    world = a_world()
    add(world, 0, 5, ttl_ms=100)
    world.run(0.2)
    assert add(world, 1, 1) == 1


def test_an_add_that_an_expiry_had_not_seen_does_not_live_for_ever() -> None:
    """R86: it keeps the expiry that it found."""
    world = a_world()
    add(world, 0, 5, ttl_ms=1000, w=3)
    world.cut(0, 1)
    world.cut(0, 2)
    add(world, 0, 1)
    world.run(1.5)
    ended = world.get("k", 1)
    world.run(1.0)
    assert shown(ended) == 0
    world.reconnect(0, 1)
    world.reconnect(0, 2)
    world.run(3.0)
    call = world.get("k", 0)
    world.run(1.0)
    assert shown(call) in (0, None)


@pytest.mark.parametrize("ttl_ms", [0, 1000])
def test_a_counter_that_is_at_zero_or_has_expired_is_purged_and_begins_anew(ttl_ms: int) -> None:
    """R35, R85: also where no operation of it was strong."""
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
def test_what_is_no_operation_of_a_type_is_refused(type_: str, action: int, what: Any) -> None:
    """R89."""
    call = merge(a_world(type_), 0, action, what)
    assert call.refusal[:2] == ("invalid-request", "not applied")


def claim(actors: range, number: int) -> bytes:
    """What a client says that it has read, though nobody has written it."""
    return encode(State(TAG_SIBLINGS, {Actor(b"%016d" % actor): number for actor in actors}, {}))


@pytest.mark.parametrize(("type_", "action", "number"), [("siblings", m.PUT, 1 << 40), ("set", m.REMOVE, 1)])
def test_what_nobody_can_have_read_is_refused(type_: str, action: int, number: int) -> None:
    """R88: it would hide the operations to come, and of a set or a counter nothing is replaced as it was read."""
    operand = b"\0a" if type_ == "siblings" else ["a"]
    call = merge(a_world(type_), 0, action, operand, read=claim(range(1), number))
    assert call.refusal[:2] == ("invalid-request", "not applied")


def test_a_check_that_this_version_does_not_know_is_not_passed_over() -> None:
    world = a_world()
    now_ms = world.now_ms()
    call = world.request(
        0, m.Mutate, name_of("k"), b"a series", 1, 1, 0, now_ms, now_ms + 5000, m.PUT, 9, "", pack(1), 0, 0
    )
    assert call.refusal[:2] == ("invalid-request", "not applied")


def test_what_clients_make_up_ends_no_node() -> None:
    """R88: each of these claims could be true; together they are more operations than a version can count."""
    world = a_world("siblings")
    for first in (0, 200, 400):
        merge(world, first // 200, m.PUT, b"\0%d" % first, read=claim(range(first, first + 200), 1 << 32))
    world.run(3.0)
    assert values(world, strong=True) == values(world), "nor does it part the replicas"


@pytest.mark.parametrize("was_away", [True, False])
def test_a_node_that_was_killed_removes_what_it_has_missed_or_does_not_know_to_be_chosen(*, was_away: bool) -> None:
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
    assert shown(removed) == ["a"]
    assert values(world) == [["a"]] * 3


def test_a_retry_of_a_strong_put_is_told_the_etag_that_stands() -> None:
    """R23: of the version the window keeps all but the stamp."""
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


def test_an_operation_too_large_to_be_kept_is_not_even_read() -> None:
    """R89: to take eight megabytes of elements apart would stop a node for seconds."""
    call = merge(a_world("set"), 0, m.ADD, ["x" * 900] * 80)
    assert call.refusal[:2] == ("invalid-request", "not applied")


def test_an_operation_that_would_outgrow_its_bounds_is_refused_and_a_removal_never_is() -> None:
    """R89."""
    world = a_world("set", merge_bytes_max=1024)
    merge(world, 0, m.ADD, ["x" * 900])
    refused, removed = merge(world, 0, m.ADD, ["y" * 900]), merge(world, 0, m.REMOVE, ["x" * 900])
    world.run()
    assert isinstance(refused.reply, m.Conflict)
    assert shown(removed) == []
