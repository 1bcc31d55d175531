"""Tests of request batching: the keys of a frame share messages, and each keeps its own outcome (R97)."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from support.fixed_schedules import catch, watch
from support.world import SERIES, Call, World, name_of

from kvnode.server import messages as m
from kvnode.server.cluster.batching import BATCH_BYTES_MAX

KEYS = [f"k{number}" for number in range(12)]
BATCHES = (m.PrepareBatch, m.AcceptBatch, m.ReadBatch)
SINGLES = (m.Accept, m.Read)
_sequences = itertools.count(1 << 40)


def frame(world: World, requests: list[Any], at: int = 0) -> list[Call]:
    """Pass the requests to node `at` as one frame, and return their calls."""
    calls = [Call(request.number) for request in requests]
    node = world.hosts[at].node
    node.rpcs.batcher.hold()
    for call, request in zip(calls, requests, strict=True):
        node.on_batch(call, [request])
    node.rpcs.batcher.release()
    return calls


def put_all(world: World, keys: list[str], value: bytes = b"v", *, check: int = m.CHECK_NONE) -> list[Call]:
    now_ms = world.now_ms()
    fields = (1, 0, now_ms, now_ms + 5000, m.PUT, check, "", b"\0" + value, 0, 0)
    return frame(world, [m.Mutate(1, name_of(key), SERIES, next(_sequences), *fields) for key in keys])


def get_all(world: World, keys: list[str]) -> list[Call]:
    return frame(world, [m.Get(1, name_of(key), 1, 1, 5000, 0) for key in keys])


def warm(nodes: int = 3) -> World:
    world = World(nodes)
    put_all(world, KEYS, b"old")
    world.run(0.1)
    return world


def kinds(sent: list[tuple[int, int, Any]]) -> list[tuple[int, str]]:
    return sorted((target, type(message).__name__) for _, target, message in sent)


def test_the_writes_of_a_frame_take_one_message_and_one_reply_per_replica() -> None:
    world = warm()
    sent = watch(world, *BATCHES, *SINGLES, m.BatchReply, m.Accepted)
    calls = put_all(world, KEYS)
    world.run()
    assert [call.kind for call in calls] == [m.Applied] * len(KEYS)
    assert kinds(sent) == [(0, "BatchReply"), (0, "BatchReply"), (1, "AcceptBatch"), (2, "AcceptBatch")]


def test_the_reads_of_a_frame_take_one_message_to_one_replica() -> None:
    world = warm()
    sent = watch(world, *BATCHES, *SINGLES)
    calls = get_all(world, KEYS)
    world.run()
    assert [call.value for call in calls] == [b"old"] * len(KEYS)
    assert [type(message) for *_, message in sent] == [m.ReadBatch]


def test_a_lone_prepare_or_read_is_sent_as_a_batch() -> None:
    world = World(3)
    sent = watch(world, *BATCHES, *SINGLES)
    put_all(world, ["k"])
    world.run(0.1)
    assert world.read("k", 0) == b"v"
    assert {type(message) for *_, message in sent} == {m.PrepareBatch, m.Accept, m.ReadBatch}


def test_a_promise_is_spelled_out_only_if_the_coordinator_lacks_its_record() -> None:
    world = warm()
    world.hosts[0].node.strong.on_epoch()  # forgets the cached promises
    with world.silenced(0):
        world.put(KEYS[0], b"newer", 1)
        world.run(0.1)
        promises = watch(world, m.Promise)
        calls = put_all(world, [*KEYS, "new"], check=m.CHECK_ABSENT)
    world.queues.pop((1, 0))  # the coordinator never learns of that write
    world.run()
    assert [call.value for call in calls[:-1]] == [b"newer", *[b"old"] * (len(KEYS) - 1)]
    assert calls[-1].kind is m.Applied
    assert len(promises) == 2


def test_a_rejected_key_is_retried_without_delaying_the_others() -> None:
    world = warm()
    world.put(KEYS[3], b"other", 1)
    world.run()
    calls = put_all(world, KEYS)
    world.run()
    assert [key for key, call in zip(KEYS, calls, strict=True) if call.kind is None] == [KEYS[3]]
    world.run(0.5)
    assert calls[3].kind is m.Applied
    assert world.read(KEYS[3]) == b"v"


def test_a_silent_replica_delays_no_key_and_its_batches_are_forgotten() -> None:
    world = warm()
    with world.silenced(2):
        calls = put_all(world, KEYS)
        world.run()
        assert [call.kind for call in calls] == [m.Applied] * len(KEYS)
        world.run(0.1)
        assert not world.hosts[0].node.rpcs.batcher._open


def test_a_batch_is_acknowledged_only_once_it_is_durable() -> None:
    world = warm()
    world.hold_disk(1)
    replies = watch(world, m.BatchReply)
    put_all(world, KEYS)
    world.run()
    assert [source for source, *_ in replies] == [2]
    world.release_disk(1)
    world.run()
    assert [source for source, *_ in replies] == [2, 1]


def test_each_node_of_a_larger_cluster_gets_one_batch_with_its_own_keys() -> None:
    world = World(5)
    keys = [key for number in range(60) if 0 in world.owners(key := f"k{number}")]
    put_all(world, keys)
    world.run(0.1)
    sent = watch(world, *BATCHES, *SINGLES)
    put_all(world, keys)
    world.run()
    assert len(sent) == 4
    for _, target, batch in sent:
        assert [item[0] for item in batch.items] == [world.row_key(key) for key in keys if target in world.owners(key)]


@pytest.mark.slow
def test_a_batch_is_limited_in_items_and_bytes() -> None:
    world = World(3)
    sent = watch(world, *BATCHES, m.Accept)
    calls = put_all(world, [f"many{number}" for number in range(m.BATCH_ITEMS_MAX + 2)])
    world.run()
    prepares = [batch for _, target, batch in sent if target == 1 and isinstance(batch, m.PrepareBatch)]
    assert [len(batch.items) for batch in prepares] == [m.BATCH_ITEMS_MAX, 2]
    sent.clear()
    calls += put_all(world, ["many0", "many1"], bytes(BATCH_BYTES_MAX))
    world.run()
    assert kinds(sent) == [(1, "Accept"), (1, "Accept"), (2, "Accept"), (2, "Accept")]
    assert {call.kind for call in calls} == {m.Applied}


def test_a_batch_that_every_replica_rejects_is_not_applied_and_one_that_is_lost_is_unknown() -> None:
    """R21."""
    world = warm()
    for host in world.hosts:
        host.engine.groups.backlog_bytes += 1 << 40
    calls = put_all(world, KEYS)
    world.run(0.5)
    assert {(call.code, call.outcome) for call in calls} == {("overloaded", "not applied")}
    world = warm()
    catch(world, m.BatchReply)
    calls = put_all(world, KEYS)
    world.run()
    world.cut(0, 1)
    world.cut(0, 2)
    world.run()
    assert {call.outcome for call in calls} == {"unknown"}


def test_a_reply_of_the_wrong_length_is_a_protocol_error() -> None:
    world = warm()
    caught = catch(world, m.BatchReply)
    put_all(world, KEYS)
    world.run()
    caught.messages[0][2].acks.pop()
    caught.release()
    with pytest.raises(m.MessageError):
        world.run()
