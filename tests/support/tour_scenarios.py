"""The scenarios of the guided tour. `tests/unit/test_tour.py` compares their message flows with its pages.

Each function returns a world that has recorded one transcript. The key's replicas are n1, n2 and n3, in that order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from support.fixed_schedules import applied, catch, finished, isolated, put, settle
from support.tour_transcripts import RecordedWorld
from support.world import name_of

N1, N2, N3 = range(3)
KEY = "color"
DYNAMO = StoreConfig("default", w=1)
"""A store with a number for `w`, in which a put is an eventual write at the levels "eventual" and "quorum"."""
SCENARIOS: dict[str, Callable[[], RecordedWorld]] = {}


def scenario(function: Callable[[], RecordedWorld]) -> Callable[[], RecordedWorld]:
    SCENARIOS[function.__name__] = function
    return function


def cluster(old: bytes | None = None, **options: Any) -> RecordedWorld:
    """Return three nodes, on all of which `old` is committed if it is given."""
    world = RecordedWorld(**options)
    assert world.owners(KEY) == (N1, N2, N3)
    if old is not None:
        put(world, old, N1, KEY)
        settle(world)
    return world


def eventual_put(world: RecordedWorld, value: bytes) -> None:
    """Send the two requests of a client's first put with W = 1."""
    stamp = finished(world, world.request(N1, m.GetTimestamp, name_of(KEY), 5000, b"")).reply.stamp
    applied(world, world.write(KEY, value, N1, stamp=stamp))


@scenario
def first_strong_put() -> RecordedWorld:
    world = cluster()
    put(world, b"", N1, "other")  # a node's first promise needs a sync, unlike the usual ones (R11)
    settle(world)
    world.show_syncs(KEY)
    world.note('A client puts "red" into a new key.')
    put(world, b"red", N1, KEY)
    world.note("A moment passes.")
    settle(world)
    return world


@scenario
def repeated_strong_put() -> RecordedWorld:
    world = cluster(b"red")
    world.note('The key holds "red", written through n1. A client puts "green".')
    put(world, b"green", N1, KEY)
    world.note('It puts "blue" at once.')
    put(world, b"blue", N1, KEY)
    return world


@scenario
def strong_get() -> RecordedWorld:
    world = cluster(b"red")
    world.note('All replicas hold "red". A client reads it.')
    assert world.read(KEY, N1) == b"red"
    return world


@scenario
def competing_coordinators() -> RecordedWorld:
    world = cluster(b"red")
    catch(world, m.Commits, source=N2, target=N1)
    put(world, b"green", N2, KEY)
    world.run(0.01)  # too short for n1 to ask for the outcome
    world.note('n1 has a cached promise, and has missed the commit of "green" by n2. A client puts "blue" through n1.')
    put(world, b"blue", N1, KEY)
    return world


@scenario
def first_eventual_put() -> RecordedWorld:
    world = cluster(store=DYNAMO)
    world.show_syncs(KEY)
    world.note('A client puts "red" into a new key.')
    eventual_put(world, b"red")
    return world


@scenario
def strong_get_after_eventual_put() -> RecordedWorld:
    world = cluster(b"red", store=DYNAMO)
    world.note('The key holds "red" from a strong put. A client puts "green" with W = 1.')
    eventual_put(world, b"green")
    world.note("An eventual get asks one replica.")
    assert world.read(KEY, N2, strong=False) == b"green"
    world.note("A strong get follows.")
    assert world.read(KEY, N1) == b"green"
    return world


@scenario
def quorum_put() -> RecordedWorld:
    world = cluster(store=DYNAMO)
    world.set_clock(N2, 300)
    loss = catch(world, m.Entry, target=N1)
    applied(world, world.write(KEY, b"red", N2, w=2))
    loss.stop()
    world.show_syncs(KEY)
    world.note('n1 has missed the quorum put of "red" through n2, whose clock is ahead. A client puts "green".')
    stamp = finished(world, world.request(N1, m.GetQuorumTimestamp, name_of(KEY), 5000, b"", 2)).reply.stamp
    applied(world, world.write(KEY, b"green", N1, w=2, stamp=stamp))
    return world


@scenario
def quorum_get() -> RecordedWorld:
    world = cluster(store=DYNAMO)
    eventual_put(world, b"red")
    world.note('All replicas hold "red". A client reads with r=2.')
    assert world.read(KEY, N1, strong=False, r=2) == b"red"
    return world


@scenario
def read_repair() -> RecordedWorld:
    world = cluster(store=DYNAMO)
    eventual_put(world, b"red")
    loss = catch(world, m.Entry, target=N2)
    applied(world, world.write(KEY, b"green", N3, w=2))
    loss.stop()
    world.note('n2 holds "red", and has missed the quorum put of "green". A client reads with r=2.')
    assert world.read(KEY, N1, strong=False, r=2) == b"green"
    world.note("An eventual get at n2 now finds the new value.")
    assert world.read(KEY, N2, strong=False) == b"green"
    return world


@scenario
def coordinator_crash() -> RecordedWorld:
    world = cluster(b"red")
    world.note('A client puts "green". The accept for n3 and the reply of n2 are lost.')
    losses = catch(world, m.Accept, target=N3), catch(world, m.Accepted, source=N2)
    issued_at_ms = world.now_ms()
    operation = world.put(KEY, b"green", N1, sequence=1 << 40, issued_at_ms=issued_at_ms)
    world.run()
    assert operation.reply is None
    for loss in losses:
        loss.stop()
    world.note("n1 crashes. The client sends the same operation to n3.")
    world.crash(N1)
    put(world, b"green", N3, KEY, sequence=1 << 40, issued_at_ms=issued_at_ms, attempt=2)
    return world


@scenario
def no_quorum() -> RecordedWorld:
    world = cluster(b"red")
    world.note("n1 is cut off from n2 and n3. A client tries a default put there.")
    with isolated(world, N1):
        assert finished(world, world.put(KEY, b"green", N1)).kind is m.Failed
        world.note("A put with w=1 needs only one replica.")
        eventual_put(world, b"green")
    return world


@scenario
def hinted_handoff() -> RecordedWorld:
    world = cluster(b"red")
    world.note('n3 is cut off. A client puts "green".')
    with isolated(world, N3):
        put(world, b"green", N1, KEY)
        settle(world)
        world.note("n3 is connected again.")
    settle(world, 0.5)
    world.note("An eventual get at n3 finds the value.")
    assert world.read(KEY, N3, strong=False) == b"green"
    return world


def lose_write_to_n3(world: RecordedWorld) -> None:
    """Run an eventual put that n3 misses without any node noticing."""
    loss = catch(world, m.Entry, target=N3)
    eventual_put(world, b"red")
    loss.stop()


@scenario
def anti_entropy() -> RecordedWorld:
    world = cluster(store=DYNAMO)
    for host in world.hosts:
        host.node.background.anti_entropy.start()
    settle(world, 15.0)  # until the sessions that follow a start have ended
    lose_write_to_n3(world)
    world.note('n3 has missed "red", and no hint exists. n1 starts anti-entropy.')
    world.hosts[N1].node.background.anti_entropy.repair("")
    settle(world, 2.0)
    world.note("An eventual get at n3 finds the value.")
    assert world.read(KEY, N3, strong=False) == b"red"
    return world


@scenario
def tombstone_purge() -> RecordedWorld:
    world = cluster(b"red", store=StoreConfig("default", replicas=3, gc_grace_s=60))
    applied(world, world.delete(KEY, N1))
    settle(world)
    world.hidden += (m.TreeRoots, m.TreeDiff)
    world.note("The key was deleted, and gc_grace is one minute. Three minutes pass; anti-entropy is not shown.")
    settle(world, 180.0)
    assert all(world.register(node, KEY).is_absent for node in (N1, N2, N3))
    return world
