"""A request or an eviction whose preparatory read, recovery or replication fails does not proceed as if it had not."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, finished, isolated, propose_and_die, put, read_local, settle, trio
from support.world import Call, World, name_of

from kvclient.wire import codes
from kvnode.config import StoreConfig
from kvnode.server import messages as m


@pytest.mark.reaches("confirming-read-fails")
def test_a_write_is_not_applied_if_its_token_cannot_be_confirmed() -> None:
    """R7."""
    world, a, _, c = trio(old=b"old")
    with isolated(world, c):
        token = put(world, b"new", a).reply.version
        call = finished(world, world.write("k", b"newer", c, token=token))
        assert (call.code, call.outcome) == (codes.QUORUM_UNREACHABLE, "not applied")
        assert read_local(world, c) == b"old"


@pytest.mark.reaches("merge-cannot-expire-value")
def test_an_add_to_an_expired_counter_is_not_applied_without_a_quorum() -> None:
    """R63."""
    world = World(3, store=StoreConfig("default", type="counter", replicas=3))
    add = (m.Merge, name_of("k"), 1, 5000, m.ADD, b"\x011", 500, b"")
    assert finished(world, world.request(0, *add)).kind is m.ItemReply
    with isolated(world, 0):
        world.run(0.6)
        call = finished(world, world.request(0, *add))
    assert (call.code, call.outcome) == (codes.QUORUM_UNREACHABLE, "not applied")


@pytest.mark.reaches("count-waits-for-recovery", "recovery-round-fails", "scan-recovery-fails")
def test_a_complete_count_fails_if_a_proposal_cannot_be_decided() -> None:
    """R65, R107."""
    world, a, _, _ = trio()
    propose_and_die(world, a, lambda: world.put("k", b"v", a))
    catch(world, m.PrepareBatch)
    partition = int.from_bytes(world.row_key("k")[:2], "big")
    call = world.request(a, m.Scan, "default", "", [partition], "", 10, m.SCAN_COUNT | m.SCAN_COMPLETE)
    assert finished(world, call).code == codes.QUORUM_UNREACHABLE


@pytest.mark.reaches("batched-entry-stale", "batch-has-stale-entry", "entry-stale")
def test_a_replica_that_rejects_a_batch_as_stale_does_not_count_towards_w() -> None:
    """R37, R99."""
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=60))
    world.set_clock(2, 120_000)
    client, replies = Call(0), []
    client.send = lambda reply: replies.append(reply) or True
    writes = [m.Write(number, name_of(f"k{number}"), 3, 5000, b"\0v", 0, b"", b"") for number in (1, 2)]
    world.hosts[0].node.on_batch(client, writes)
    world.run()
    assert [reply.outcome for reply in replies] == ["unknown", "unknown"]
    assert not world.register(2, "k1").latest.overlay


@pytest.mark.reaches("eviction-finds-key-busy", "eviction-spares-key")
def test_a_key_is_evicted_later_if_it_is_busy_or_its_round_fails() -> None:
    """R131."""
    world = World(3, store=StoreConfig("default", replicas=3, bytes_max=1 << 20, when_full="evict"))
    a, _, _ = world.owners("k")
    put(world, b"v", a)
    settle(world)
    evictor, key = world.hosts[a].node.store_budgets._evictors[b"default"], world.row_key("k")
    evictor.on_other_write()
    world.get("k", a)
    assert not evictor._try_evict(key)
    with isolated(world, a):
        world.run()
        assert evictor._try_evict(key)
        world.run()
    assert read_local(world, a) == b"v"
    assert evictor.recency.pop() == key
    assert evictor._try_evict(key)
    world.run()
    assert read_local(world, a) is None
