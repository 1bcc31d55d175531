"""R242: a request without an effect starts again in a new ring, and is counted once. A sent write never does."""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, settle
from support.membership_changes import MembershipWorld, delay, four, shows
from support.world import Call, World, name_of

from kvclient.wire import codes
from kvclient.wire.crdt import decode
from kvclient.wire.values import body_content
from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.replica.cached_register import MISSED
from scripts.harness.simulator.mutants import membership as mutants


@pytest.mark.reaches("request-restarts")
def a_read_that_waited_is_not_answered_from_a_dropped_copy() -> None:
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    world.register(c, "k").needs_recovery = MISSED
    catch(world, m.ReadBatch, source=c)
    read = world.get("k", c, strong=False)
    world.run()
    world.finish_change(a, b, c, d)
    claim(shows(finished(world, read), b"old"), "the key seems absent")
    assert read.value == b"old"


def a_sent_add_counts_once() -> None:
    world = MembershipWorld(store=StoreConfig("default", type="counter", replicas=3))
    acks = catch(world, m.Written, target=0)
    add = world.request(0, m.Merge, name_of("k"), 2, 5000, m.ADD, b"\x011", 0, b"")
    world.run()
    world.exchange(2, 3, *range(4))
    acks.release()
    claim(decode(body_content(finished(world, add).reply.body)).value == 1, "the add was applied twice")


CASES = [
    Case("R242", a_read_that_waited_is_not_answered_from_a_dropped_copy, mutants.waiting_request_keeps_old_ring),
    Case("R242", a_sent_add_counts_once, mutants.sent_write_starts_again),
]
test_holds, test_breaks_without_the_rule = both_ways(CASES)


def restarting_put(value: bytes, bytes_max: int = 0) -> tuple[MembershipWorld, Call]:
    """Return a quorum put at node 0 that keeps starting again, because only the other nodes have a new ring."""
    world = MembershipWorld(store=StoreConfig("default", replicas=3, bytes_max=bytes_max))
    world.run(3.0)
    world.exchange(2, 3, 1, 2, 3)
    catch(world, m.Ring, optional=True)
    call = world.write("k", value, 0, w=2, timeout_ms=1000)
    world.run(0.2)
    assert call.reply is None
    return world, call


@pytest.mark.parametrize(("size_bytes", "bytes_max"), [(600_000, 1 << 20), (2 << 20, 0)], ids=["budget", "window"])
def test_a_write_that_fills_a_limit_is_not_in_its_own_way(size_bytes: int, bytes_max: int) -> None:
    world, call = restarting_put(bytes(size_bytes), bytes_max)
    world.adopt(world.membership, 0)
    assert finished(world, call, 0.1).kind is m.Applied
    assert world.hosts[0].node.statistics.value_bytes_in_flight == 0


def test_a_restarted_write_stops_at_a_new_fence_and_does_not_delay_it() -> None:
    world, call = restarting_put(b"v")
    fence = world.hosts[0].node.view.fence
    world.adopt(world.membership, 0)
    fence.set_decided(["default"])
    world.run(0.1)
    assert fence.is_drained
    assert finished(world, call, 1.0).refusal == (codes.NOT_CONNECTED, "not applied", 0)


def test_restarts_end_at_the_first_deadline() -> None:
    world, call = restarting_put(b"v")
    assert finished(world, call, 0.85).refusal == (codes.DEADLINE_EXCEEDED, "not applied", 0)


def test_a_node_that_shuts_down_restarts_nothing() -> None:
    world, call = restarting_put(b"v")
    world.hosts[0].node.admission.is_serving = False
    assert finished(world, call, 0.05).refusal == (codes.NOT_CONNECTED, "not applied", 0)


def test_a_restarted_write_gives_up_its_place_while_a_fence_holds_it() -> None:
    world, held = restarting_put(bytes(2 << 20))
    world.adopt(world.membership, 0)
    fence = world.hosts[0].node.view.fence
    fence.set_wanted(["default"])
    other = world.request(0, m.Write, b"other\0k", 1, 5000, bytes(100_000), 0, b"", b"")
    world.run(0.1)
    assert (other.outcome, held.reply) == ("applied", None)
    fence.set_wanted([])
    assert finished(world, held, 0.1).kind is m.Applied


@pytest.mark.reaches("write-waits-for-fence")
@pytest.mark.parametrize("bytes_max", [0, 1 << 20], ids=["unlimited", "budget"])
def test_a_strong_write_runs_as_soon_as_its_fence_is_lifted(bytes_max: int) -> None:
    world = World(1, store=StoreConfig("default", replicas=1, bytes_max=bytes_max))  # no peer's message starts a round
    world.run(3.0)
    fence = world.hosts[0].node.view.fence
    fence.set_wanted(["default"])
    call = world.mutate("k", m.PUT, bytes(600_000), 0)
    world.run(0.2)
    fence.set_wanted([])
    world.run(0.1)
    assert call.outcome == "applied"


@pytest.mark.reaches("request-restarts")
def test_a_strong_write_that_is_forwarded_late_has_the_rest_of_its_timeout() -> None:
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    prepares = catch(world, m.PrepareBatch, source=c)
    call = world.mutate("k", m.PUT, b"\0new", c, timeout_ms=10_000)
    world.run(6.0)
    prepares.stop()
    world.finish_change(a, b, c, d)
    delay(world, 0.2, c)
    assert finished(world, call, 4.0).outcome == "applied"
