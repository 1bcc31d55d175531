"""The coordinator's side of a batch: one ballot and three messages to each replica remove many dead keys (R35).

Suppose that a batch has the keys a, b and c, and that a client has just written b again:

    Step       Keys       Replies
    Promise    a, b, c    One replica has another row for b, so b leaves the batch
    Settle     a, c       All replicas have settled both
    Remove     a, c       The other replicas remove them, and then this node does

A batch that only expires its values has the step Expire instead of the last two (R290).

A batch keeps no state on the disk, and is never resumed. A key that leaves it goes back to the scheduler.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.core.marks import mark
from kvnode.server import messages as m
from kvnode.server.cluster.promise_ceiling import Ceiling
from kvnode.server.cluster.rpc import NEXT_REPLY, Rpc, RpcTable, Steps, Waiting
from kvnode.server.cluster.view import Placement
from kvnode.server.runtime import Clock

_TIMEOUT_S: Final = 10.0
"""How long a step waits for a replica that is not suspected. Giving up after the first step costs a round per key."""
_REFUSAL_S: Final = 15.0
"""For this long, the status names a replica that has failed a whole step."""

Item = tuple[bytes, Ballot]
"""A key, and the coordinator's committed ballot for it."""


WHOLE_RING: Final = -1


class Obstacle(NamedTuple):
    """What keeps a batch from running."""

    replica: int
    """The index of the node that the reason describes, or `WHOLE_RING`."""
    reason: str


class Refusal(NamedTuple):
    """A step that a replica has failed for all keys of a batch."""

    reason: str
    key_count: int
    at_s: float


class PurgeBatches:
    """Runs this node's batches."""

    def __init__(
        self,
        rpcs: RpcTable,
        ceiling: Ceiling,
        clock: Clock,
        on_end: Callable[[list[Item], dict[bytes, int], bool], None],
    ) -> None:
        """`on_end` gets a batch's items, the outcome of each key that has dropped out, and its `only_expires`."""
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._ceiling = ceiling
        self._clock = clock
        self._on_end = on_end
        self.running: list[Rpc] = []
        self.removed = 0
        """The number of keys that batches have removed."""
        self.refusals: dict[int, Refusal] = {}
        """The replicas that have just failed a whole step, by index."""

    def obstacle(self, placement: Placement) -> Obstacle | None:
        """Return what keeps a batch with the replicas of `placement` from running, or None if it can run (R272)."""
        for index in placement.owners:
            if not self._peers.responsive >> index & 1:
                return Obstacle(index, "is not responding")
            if index != self._view.local and self._peers.nodes[index].version < m.PURGE_STEP_VERSION:
                return Obstacle(index, "runs release 0.13")
        membership = self._view.membership
        if membership.is_joint:  # streamed data may predate the delete (R42)
            return Obstacle(WHOLE_RING, "the ring is changing")
        return Obstacle(WHOLE_RING, "a node is declared dead") if membership.dead else None

    def start(self, placement: Placement, items: list[Item], time_ms: int, *, only_expires: bool) -> None:
        """Start a batch of keys that have the replicas of `placement`, with a ballot of the time `time_ms`."""
        rpc = self._rpcs.begin()
        self.running.append(rpc)
        rpc.run(self._run(rpc, placement, items, time_ms, only_expires))

    def tick(self, now_s: float) -> None:
        """Stop waiting for suspected replicas, because the keys behind their batches may hold values."""
        for rpc in [each for each in self.running if each.pending & ~self._peers.responsive]:
            rpc.expire()
        if self.refusals:
            self.refusals = {index: each for index, each in self.refusals.items() if each.at_s + _REFUSAL_S > now_s}

    def _run(self, rpc: Rpc, placement: Placement, items: list[Item], time_ms: int, only_expires: bool) -> Steps:
        failed = yield from self._purge(rpc, placement, items, time_ms, only_expires)
        if not only_expires:
            # A key that is read by rounds again and again would never have a promise below the old ballot (R272).
            if promised := [item for item in items if failed and failed.get(item[0]) == m.PURGE_PROMISED]:
                mark("purge-takes-current-ballot")
                for key, _ in promised:
                    del failed[key]
                now_ms = self._clock.wall_ms()
                failed.update((yield from self._purge(rpc, placement, promised, now_ms, only_expires=False)))
            self.removed += len(items) - len(failed)
        self.running.remove(rpc)
        self._on_end(items, failed, only_expires)

    def _purge(
        self, rpc: Rpc, placement: Placement, items: list[Item], time_ms: int, only_expires: bool
    ) -> Waiting[dict[bytes, int]]:
        """Take the keys through all steps, and return the outcome of each key that has dropped out."""
        ballot, _ = self._ceiling.ballot(NO_BALLOT, time_ms)
        failed: dict[bytes, int] = {}
        for step, replicas in self._plan(placement, only_expires):
            # A replica may have come back with release 0.13, which would close the link.
            if self.obstacle(placement) is not None:
                failed.update({key: m.PURGE_LATER for key, _ in items})
                break
            rpc.send(replicas, self._clock.monotonic_s() + _TIMEOUT_S, m.PurgeStep, step, ballot, items, only_expires)
            for _ in replicas:
                index, reply = yield NEXT_REPLY
                for at, outcome in enumerate(self._outcomes(rpc, index, reply, len(items))):
                    if outcome != m.PURGE_DONE:
                        failed[items[at][0]] = max(outcome, failed.get(items[at][0], outcome))
            # The ballots are only compared in the first step.
            items = [(key, NO_BALLOT) for key, _ in items if key not in failed]
            if not items:
                break
        return failed

    def _plan(self, placement: Placement, only_expires: bool) -> list[tuple[int, tuple[int, ...]]]:
        """Return each step with its recipients. This node ends last, so that it finds the keys after a failure."""
        plan = [(m.PURGE_PROMISE, placement.owners)]
        if not only_expires:
            plan.append((m.PURGE_SETTLE, placement.owners))
        last = m.PURGE_EXPIRE if only_expires else m.PURGE_REMOVE
        if placement.others:
            plan.append((last, placement.others))
        return [*plan, (last, (self._view.local,))]

    def _outcomes(self, rpc: Rpc, index: int, reply: object, count: int) -> bytes:
        """Return the outcome of each of `count` keys in a replica's reply."""
        if isinstance(reply, m.PurgeReply) and not reply.reason:
            if len(reply.outcomes) == count:
                self.refusals.pop(index, None)
                return reply.outcomes
            rpc.protocol_error = m.MessageError(f"PurgeReply has {len(reply.outcomes)} outcomes for {count} keys")
        reason = "is not responding"
        if isinstance(reply, m.PurgeReply) and reply.reason:
            reason = reply.reason[:100]
        elif isinstance(reply, m.Refused):
            reason = f"refuses writes ({reply.text[:100]})"
        self.refusals[index] = Refusal(reason, count, self._clock.monotonic_s())
        return bytes([m.PURGE_LATER]) * count
