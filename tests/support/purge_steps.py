"""Helpers that build in-process clusters with a deleted key, and advance them to a given purge step."""

from __future__ import annotations

from kvnode.config import Limits, StoreConfig
from kvnode.core.merkle import MerkleTree, item_hash
from kvnode.core.model.record import EMPTY_KEY_STATE
from support.fixed_schedules import Caught, catch, put, settle
from support.world import World

GRACE_S = 100
WINDOW_S = 62.0
"""Time after which the deduplication entries of requests with a short timeout have expired (R24)."""


def purge_world(*, deleted: bool = True, put_first: bool = True, nodes: int = 3) -> tuple[World, int, int, int]:
    """Return a world with a `gc_grace` of GRACE_S, and the replicas of "k", which by default was put and deleted."""
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world = World(nodes, store=store, limits=Limits(scan_pause_s=20.0))
    a, b, c = world.owners("k")
    if put_first:
        put(world, b"old", a, timeout_ms=100)
        settle(world)
    if deleted:
        world.delete("k", a, timeout_ms=100)
        settle(world)
    return world, a, b, c


def delete_and_purge(world: World, at: int) -> None:
    """Strongly delete "k" through node `at`, and advance time until it is purged."""
    world.delete("k", at, timeout_ms=100)
    world.run(WINDOW_S + 2 * GRACE_S)


def purge_world_at_step(kind: int, nodes: int = 3) -> tuple[World, int, int, int, Caught]:
    """Advance a `purge_world` until the primary sends the step `kind`, and also return the intercepted messages."""
    world, a, b, c = purge_world(nodes=nodes)
    caught = catch(world, kind, source=a)
    world.run(GRACE_S - 10.0)  # one long wait costs less than many short ones
    assert not caught.messages, "the purge reached that step too early"
    for _ in range(3000):
        if caught.messages:
            return world, a, b, c, caught
        world.run(0.1)
    raise AssertionError("the purge never reached that step")


def removed_at(world: World, index: int, key: str = "k") -> bool:
    """Return whether a replica has no state for `key`, either in memory or on disk."""
    is_gone = world.register(index, key).latest == EMPTY_KEY_STATE
    return is_gone and world.hosts[index].engine.load(world.row_key(key)) is None


def absent_everywhere(world: World, key: str = "k") -> bool:
    """Return whether no replica has any state for `key`."""
    return all(removed_at(world, index, key) for index in world.owners(key))


def has_value(world: World, at: int, key: str = "k") -> bool:
    """Return whether a replica still stores a value or an eventual write of `key`."""
    state = world.register(at, key).latest
    return bool(state.overlay or state.committed.content)


def indexed(world: World, at: int = 0, key: str = "k") -> int:
    """Return how often the due index on a node's disk lists `key`."""
    return sum(packed.count(world.row_key(key)) for _, packed in world.hosts[at].engine.scan_meta("due/"))


def start_anti_entropy(world: World) -> None:
    """Start anti-entropy on all nodes, and let them build their hash trees."""
    for host in world.hosts:
        host.node.background.anti_entropy.start()
    world.run(2.0)


def trees_are_right(world: World) -> bool:
    """Return whether every hash tree matches its node's registers and rows, and has never drifted."""
    for host in world.hosts:
        trees = host.node.background.trees
        fresh = {partition: MerkleTree(trees.bits) for partition in trees.partitions}
        for key, key_state in host.engine.scan(b"", b"\xff\xff"):
            register = host.node.registers.peek(key)
            item = item_hash(key, key_state if register is None else register.latest)
            fresh[int.from_bytes(key[:2], "big")].replace(key, 0, item)
        for partition, right in fresh.items():
            tree = trees.get(3, partition)
            if tree is None or (tree.root, tree.count, tree.leaves) != (right.root, right.count, right.leaves):
                return False
        if trees.drifted:
            return False
    return True
