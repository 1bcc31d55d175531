"""An in-process test cluster whose membership changes, and helpers for scripting such changes."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from kvclient.wire.frames import pack
from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.membership import Candidate, Epoch
from kvnode.core.ring import RingNode
from kvnode.server import messages as m
from support.fixed_schedules import catch, put, settle
from support.world import Call, World

STREAMING = (m.CheckRows, m.Records, m.PartitionStreamed)
"""The messages that an old replica streams to a new one."""


class MembershipWorld(World):
    """A `World` with some members and one extra candidate node. A membership change completes only after `end`.

    By default, it does not wait for streams that it can do without, as if they had been stalled for long (R42).
    """

    def __init__(
        self, members: int = 3, *, store: StoreConfig | None = None, limits: Limits | None = None, waits: bool = False
    ) -> None:
        self._waits = waits
        super().__init__(members + 1, store=store, limits=limits, members=members)
        self._progress = catch(self, m.Progress, optional=True)

    def _start(self, *arguments: Any, **options: Any) -> Any:
        host = super()._start(*arguments, **options)
        if not self._waits:
            host.node.background.reconfiguration.stalled_s = 0.0
        return host

    @property
    def membership(self) -> Epoch:
        """The newest epoch that any node has adopted."""
        return max((host.node.view.membership for host in self.hosts), key=lambda epoch: epoch.number)

    def adopt(self, epoch: Epoch, *indexes: int) -> None:
        """Deliver `epoch` to the given nodes only."""
        rings = catch(self, m.Ring, optional=True)
        for index in indexes:
            self.hosts[index].node.epochs.take(epoch)
        self.run()
        rings.stop()

    def exchange(self, old: int, new: int, *indexes: int, is_dead: bool = False) -> None:
        """Deliver to the given nodes a joint ring in which node `new` replaces node `old`."""
        name, candidate = self.config.nodes[old].id, self.candidate(new)
        self.adopt(
            membership.begin_replace(self.membership, name, candidate, is_dead=is_dead, accepts_loss=is_dead), *indexes
        )

    def candidate(self, index: int) -> Candidate:
        """Return node `index` as a candidate for joining."""
        node = self.config.nodes[index]
        node_id = self.hosts[index].node.identities.own.node_id
        return Candidate(RingNode(node.id, node.zone, node.weight, node_id), (node.host, node.port))

    def finish_change(self, *indexes: int) -> None:
        """Deliver to the given nodes the ring that completes the change. The new replicas must have all their data."""
        assert all(map(self.has_everything, self.joining_nodes)), "the new replicas lack some data"
        promised = max(host.node.background.streaming.promised for host in self.hosts)
        self.adopt(membership.finish_change(self.membership, promised), *indexes)

    @property
    def joining_nodes(self) -> list[int]:
        """The indexes of the nodes that are in the next ring but not in the current one."""
        before = self.membership.ring.nodes
        return [self.config.node_index(node.id) for node in self.membership.live_nodes if node not in before]

    def has_everything(self, index: int) -> bool:
        """Return whether node `index` has received all partitions that it will replicate."""
        have, total = self.hosts[index].node.background.streaming.progress()
        return have == total > 0

    def end(self) -> None:
        """Allow the node that drives the membership change to complete it, and run for three seconds."""
        self._progress.stop()
        self.run(3.0)


def four(
    *, store: StoreConfig | None = None, limits: Limits | None = None, waits: bool = False
) -> tuple[MembershipWorld, int, int, int, int]:
    """Return a world with four nodes, the three replicas of "k", and the candidate.

    The value "old" has been written to "k" through the first replica.
    """
    world = MembershipWorld(store=store, limits=limits, waits=waits)
    a, b, c = world.owners("k")
    put(world, b"old", a)
    settle(world)
    return world, a, b, c, 3


def stall_before_activation(world: MembershipWorld, index: int, epoch: Epoch) -> None:
    """Deliver a ring that gives node `index` new partitions, and stall its disk before it deletes stale rows."""
    world.hold_disk(index)
    world.adopt(epoch, index)
    while world.hosts[index].node.view.membership != epoch:
        step_disk(world, index)


def hold_disk_when(world: World, index: int, is_time: Callable[[int, int, Any], bool]) -> None:
    """Stall the disk of node `index` as soon as `is_time` returns true for a sent message."""
    before = world.on_post

    def post(source: int, target: int, message: Any) -> bool:
        if is_time(source, target, message):
            world.hold_disk(index)
        return before(source, target, message)

    world.on_post = post


def step_disk(world: World, index: int) -> None:
    """Advance a stalled disk by one step: start the queued write, or complete the one in progress."""
    world.release_disk(index)
    world.hold_disk(index)
    world.run()


def delay(world: World, delay_s: float, *sources: int) -> None:
    """Delay all further messages from the nodes `sources` by `delay_s` seconds."""
    before = world.on_post

    def post(source: int, target: int, message: Any) -> bool:
        if source in sources and before(source, target, message):
            queue = world.queues.setdefault((source, target), deque())
            world.scheduler.call_later(delay_s, partial(queue.append, pack(message)))
            return False
        return before(source, target, message)

    world.on_post = post


def neighbour(world: World) -> str:
    """Return another key that is in the same partition as "k" and sorts before it."""
    return next(key for key in map(str, itertools.count()) if world.row_key(key)[:2] == world.row_key("k")[:2])


def shows_nothing(call: Call) -> bool:
    """Return whether a read found no key, failed, or is still pending."""
    return not isinstance(call.reply, m.ItemReply) or call.value is None


def shows(call: Call, value: bytes) -> bool:
    """Return whether a strong read returned `value`, failed, or is still pending."""
    return not isinstance(call.reply, m.ItemReply) or call.value == value
