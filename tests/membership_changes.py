"""Worlds whose set of nodes changes, and what their schedules need."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from schedule import catch, put, settle
from world import Call, World

from kvclient.wire import messages as m
from kvclient.wire.frames import pack
from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.membership import Candidate, Epoch
from kvnode.core.ring import RingNode

STREAMING = (m.CheckCommits, m.Records, m.PartitionStreamed)
"""What an old owner sends to a new one."""


class MembershipWorld(World):
    """A world of some members, and one node more that waits.  No change goes on by itself before `end`."""

    def __init__(self, members: int = 3, *, store: StoreConfig | None = None, limits: Limits | None = None) -> None:
        super().__init__(members + 1, store=store, limits=limits, members=members)
        self._progress = catch(self, m.Progress)

    @property
    def membership(self) -> Epoch:
        """The latest ring that any node goes by."""
        return max((host.node.view.membership for host in self.hosts), key=lambda epoch: epoch.number)

    def adopt(self, epoch: Epoch, *indexes: int) -> None:
        """Let these nodes alone hear of a ring."""
        told = catch(self, m.Ring)
        for index in indexes:
            self.hosts[index].node.epochs.take(epoch)
        self.run()
        told.stop()

    def exchange(self, old: int, new: int, *indexes: int, is_dead: bool = False) -> None:
        """Let these nodes hear that one is to take the place of another."""
        name, who = self.config.nodes[old].id, self.candidate(new)
        self.adopt(
            membership.begin_replace(self.membership, name, who, is_dead=is_dead, accepts_loss=is_dead), *indexes
        )

    def candidate(self, index: int) -> Candidate:
        """Return what the others know of a node that waits."""
        node = self.config.nodes[index]
        node_id = self.hosts[index].node.identities.own.node_id
        return Candidate(RingNode(node.id, node.zone, node.weight, node_id), (node.host, node.port))

    def finish_change(self, *indexes: int) -> None:
        """Let these nodes hear that the new owners, who have everything, go on alone."""
        assert all(map(self.has_everything, self.joining_nodes)), "the new owners lack something"
        promised = max(host.node.repair.streaming.promised for host in self.hosts)
        self.adopt(membership.finish_change(self.membership, promised), *indexes)

    @property
    def joining_nodes(self) -> list[int]:
        """Who is in the ring that comes, and not in the one that is."""
        before = self.membership.ring.nodes
        return [self.config.node_index(node.id) for node in self.membership.living if node not in before]

    def has_everything(self, index: int) -> bool:
        """Return whether a node has been handed all that it is to own."""
        have, wanted = self.hosts[index].node.repair.streaming.progress()
        return have == wanted > 0

    def end(self) -> None:
        """Let whoever drives the change end it, if it may."""
        self._progress.stop()
        self.run(3.0)


def four(
    *, store: StoreConfig | None = None, limits: Limits | None = None
) -> tuple[MembershipWorld, int, int, int, int]:
    """Return such a world and its nodes: the owners of "k", through the first of which "old" was written, and the one
    that waits."""
    world = MembershipWorld(store=store, limits=limits)
    a, b, c = world.owners("k")
    put(world, b"old", a)
    settle(world)
    return world, a, b, c, 3


def stall_before_activation(world: MembershipWorld, index: int, epoch: Epoch) -> None:
    """Let a node hear of a ring in which it is new to something, and hold its disk before it has forgotten what it knew
    of that."""
    world.hold_disk(index)
    world.adopt(epoch, index)
    while world.hosts[index].node.view.membership != epoch:
        step_disk(world, index)


def hold_disk_when(world: World, index: int, is_time: Callable[[int, int, Any], bool]) -> None:
    """Let a node's disk stand still as soon as `is_time` says so of a message that is sent."""
    before = world.on_post

    def post(source: int, target: int, message: Any) -> bool:
        if is_time(source, target, message):
            world.hold_disk(index)
        return before(source, target, message)

    world.on_post = post


def step_disk(world: World, index: int) -> None:
    """Let a disk that is held begin what waits, or end what it has begun."""
    world.release_disk(index)
    world.hold_disk(index)
    world.run()


def delay(world: World, delay_s: float, *sources: int) -> None:
    """Let whatever some nodes send arrive later from now on."""
    before = world.on_post

    def post(source: int, target: int, message: Any) -> bool:
        if source in sources and before(source, target, message):
            queue = world.queues.setdefault((source, target), deque())
            world.scheduler.call_later(delay_s, partial(queue.append, pack(message)))
            return False
        return before(source, target, message)

    world.on_post = post


def neighbour(world: World) -> str:
    """Return another key of the partition of "k", which comes before it."""
    return next(key for key in map(str, itertools.count()) if world.row_key(key)[:2] == world.row_key("k")[:2])


def shows_nothing(call: Call) -> bool:
    """Return whether a read tells that there is no such key, or nothing at all."""
    return not isinstance(call.reply, m.ItemReply) or call.value is None


def shows(call: Call, value: bytes) -> bool:
    """Return whether a strong read tells this value, or nothing at all."""
    return not isinstance(call.reply, m.ItemReply) or call.value == value
