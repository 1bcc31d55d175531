"""Operations on CRDTs at a replica that has not received an earlier write (R86, R220, R221)."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from support.fixed_schedules import Case, both_ways, claim
from support.world import Call, World, name_of

from kvclient.item import Item, item_from_body
from kvclient.wire.crdt import TAG_SIBLINGS, State, encode
from kvnode.config import Limits, StoreConfig
from kvnode.core.model.crdt import STEP_BYTES_MAX
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import crdt as mutants

LAGGING = 0


def a_world(type_: str, n: int = 3) -> World:
    return World(n, store=StoreConfig("default", type=type_, replicas=n), limits=Limits(commit_delay_s=5.0))


def pack(what: Any) -> bytes:
    return b"\1" + msgspec.json.encode(what)


def merge(world: World, at: int, action: int, what: Any, w: int, *, ttl_ms: int = 0, read: bytes = b"") -> Call:
    call = world.request(at, m.Merge, name_of("k"), w, 5000, action, pack(what), ttl_ms, read)
    world.run(0.01)
    return call


def put_strongly(world: World, what: Any, ttl_ms: int = 0) -> None:
    call = world.mutate("k", m.PUT, pack(what), 1, ttl_ms=ttl_ms)
    world.run(0.01)
    assert isinstance(call.reply, m.Applied)


def drop_writes_to(world: World, *nodes: int) -> None:
    writes = m.Entry | m.Entries | m.Records
    world.on_post = lambda source, target, message: not (target in nodes and isinstance(message, writes))


def joined(world: World) -> Item | None:
    call = world.get("k", 1, strong=False, r=len(world.hosts))
    world.run(0.1)
    return item_from_body("k", call.reply.body)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("n", [3, 5])
@pytest.mark.parametrize("earlier", ["quorum", "strong"])
@pytest.mark.parametrize(
    ("type_", "action", "what", "left"),
    [
        ("set", m.REMOVE, ["a"], [["b"]]),
        ("set", m.PUT, ["c"], [["c"]]),
        ("set", m.DELETE, None, None),
        ("siblings", m.PUT, "c", ["c"]),
        ("siblings", m.DELETE, None, None),
    ],
)
def test_a_quorum_call_replaces_an_earlier_write(type_: str, action: int, what: Any, left: Any, earlier: str, n: int):
    world, majority = a_world(type_, n), n // 2 + 1
    drop_writes_to(world, LAGGING)
    if earlier == "strong":
        put_strongly(world, ["a", "b"])
    else:
        merge(world, 1, m.PUT, ["a", "b"], majority)
    assert isinstance(merge(world, LAGGING, action, what, majority).reply, m.ItemReply)
    item = joined(world)
    claim((item and item.siblings) == left, f"the earlier write remains in {item}")


def quorum_remove_at_a_lagging_replica() -> None:
    test_a_quorum_call_replaces_an_earlier_write("set", m.REMOVE, ["a"], [["b"]], "quorum", 3)


def quorum_add_at_a_replica_without_the_key() -> None:
    world = a_world("counter")
    drop_writes_to(world, LAGGING)
    merge(world, 1, m.ADD, 5, 2)
    item = item_from_body("k", merge(world, LAGGING, m.ADD, 1, 2, ttl_ms=9000).reply.body)
    claim(item.value == 6, "the sum lacks the earlier add")
    claim(item.expires_at is None, "the add gave an existing key a TTL")


def default_add_after_a_put_that_removed_the_ttl() -> None:
    world = a_world("counter")
    merge(world, 1, m.ADD, 5, 3, ttl_ms=9000)
    put_strongly(world, 100)
    merge(world, LAGGING, m.ADD, 1, 1)
    claim(joined(world).expires_at is None, "the add restored the old TTL")


def default_add_after_a_put_that_created_the_key() -> None:
    world = a_world("counter")
    put_strongly(world, 100)
    merge(world, LAGGING, m.ADD, 1, 1, ttl_ms=9000)
    claim(joined(world).expires_at is None, "the add gave an existing key a TTL")


test_the_rule_holds, test_the_mutant_breaks_it = both_ways(
    [
        Case("R220", quorum_remove_at_a_lagging_replica, mutants.majority_crdt_op_reads_only_its_replica),
        Case("R220", quorum_add_at_a_replica_without_the_key, mutants.majority_crdt_op_reads_only_its_replica),
        Case("R86", default_add_after_a_put_that_removed_the_ttl, mutants.add_writes_the_expiry_again),
        Case("R86", default_add_after_a_put_that_created_the_key, mutants.add_ignores_undecided_creation),
    ]
)


def test_a_quorum_put_of_siblings_replaces_none_that_its_client_has_not_read() -> None:
    world = a_world("siblings")
    drop_writes_to(world, LAGGING)
    merge(world, 1, m.PUT, "a", 2)
    merge(world, LAGGING, m.PUT, "b", 2, read=encode(State(TAG_SIBLINGS, {}, {})))
    assert joined(world).siblings == ["a", "b"]


def test_a_quorum_remove_whose_read_gets_no_reply_is_not_applied() -> None:
    world = a_world("set")
    merge(world, 1, m.ADD, ["a"], 3)
    world.on_post = lambda source, target, message: not isinstance(message, m.Read | m.ReadBatch)
    call = merge(world, LAGGING, m.REMOVE, ["a"], 2)
    world.run(5.5)
    assert call.refusal[1] == "not applied"
    drop_writes_to(world)
    assert joined(world).value == ["a"]


def test_a_default_add_needs_no_majority_to_pass_an_undecided_put() -> None:
    world = a_world("counter")
    put_strongly(world, 100)
    world.cut(LAGGING, 1)
    world.cut(LAGGING, 2)
    call = merge(world, LAGGING, m.ADD, 1, 1)
    world.run(4.9)
    assert isinstance(call.reply, m.ItemReply)


def test_the_put_of_a_counters_current_sum_replaces_its_ttl() -> None:
    world = a_world("counter")
    merge(world, 1, m.ADD, 5, 3, ttl_ms=9000)
    put_strongly(world, 5)
    assert joined(world).expires_at is None


@pytest.mark.parametrize("are_fetches_lost", [False, True])
def test_quorum_reads_fetch_one_step_of_large_states_at_a_time(are_fetches_lost: bool) -> None:
    world, large, fetches = a_world("set"), "a" * 60_000, []
    merge(world, 1, m.ADD, [large], 3)
    drop_writes_to(world, LAGGING)
    merge(world, 1, m.ADD, ["b"], 2)

    def on_post(source: int, target: int, message: m.Message) -> bool:
        if isinstance(message, m.Read) and not any(call.reply for call in calls):
            fetches.append(target)
        return not (are_fetches_lost and isinstance(message, m.Read))

    world.on_post, calls = on_post, []
    calls += [world.get("k", LAGGING, strong=False, r=2) for _ in range(30)]
    world.run(0.1)
    assert max(fetches.count(1), fetches.count(2)) == STEP_BYTES_MAX // len(large) + 1
    if are_fetches_lost:
        world.run(6)
        assert all(call.refusal[1] == "not applied" for call in calls)
    else:
        assert all(item_from_body("k", call.reply.body).value == [large, "b"] for call in calls)
