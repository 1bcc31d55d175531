"""Forwards a client's request to a replica of its key, and relays the reply (R66).

A client normally sends a request to a replica itself. A node forwards one if it does not replicate the key, or if its
disk is stalled. The request goes to the first reachable replica, for one hop only. If the reply to a forwarded write is
lost, the outcome is unknown.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvclient.wire import codes
from kvnode.core.marks import mark
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import EXPIRED, NEXT_REPLY, UNSENT, Rpc, RpcTable, Steps
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.eventual import stalled
from kvnode.server.coordinator.eventual.unsynced import UnsyncedWrites
from kvnode.server.coordinator.request import (
    Request,
)
from kvnode.server.coordinator.request_messages import as_strong_read, content_of, operation_label, timeout_s_of
from kvnode.server.messages import Message
from kvnode.server.runtime import Runtime

_FORWARD_GRACE_S: Final = 0.25
"""How long after a forwarded request's timeout the replica's reply may still arrive."""
OnItem = Callable[[int, bytes], None]
"""Receives the index of the replica that has answered a forwarded request with an item, and the item's body."""


class Forwarder:
    """Sends requests on to another node. Each waits there until its own timeout, and a short grace period."""

    def __init__(self, rpcs: RpcTable, unsynced: UnsyncedWrites, runtime: Runtime) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._unsynced = unsynced
        self._clock = runtime.clock
        self._monotonic_s = runtime.clock.monotonic_s

    def forward(self, request: Request, placement: Placement, message: Any) -> bool:
        """Forward or reject a request for a key that this node does not replicate, and return whether it did.

        It does neither for a write with w="any" while no replica responds. The caller then keeps that write as a hint.
        """
        request.kind = operation_label(message)
        # Two nodes with different rings could pass a request back and forth. A watch would occupy both for long.
        if request.is_forwarded or isinstance(message, m.Watch):
            mark("request-at-former-replica")
            request.fail(
                codes.NOT_CONNECTED, "this node is not a replica of the key; the ring may have changed, so retry"
            )
            return True
        peers = self._peers
        # A joining node would refuse the request, because it may not have the key yet.
        serving = tuple(index for index in placement.owners if placement.voters.members >> index & 1)
        owners = peers.health_table.order(serving)
        is_hint_enough = isinstance(message, m.Write) and message.w == 0 and not message.stamp  # w="any"
        if is_hint_enough:
            owners = tuple(index for index in serving if peers.responsive >> index & 1)
            if not owners:
                return False
        rpc = self._rpcs.begin(request)
        rpc.run(self._relay(rpc, request, owners, message, on_item=None))
        return True

    def pass_on(self, request: Request, placement: Placement, message: Any, on_item: OnItem | None = None) -> bool:
        """Forward a request because this replica's disk is stalled, and return whether it did (R186).

        Strong requests go to the same replica as eventual writes, so that they see those writes (R111). A caller that
        passes `on_item` tells `_unsynced` which replica has the result.
        """
        if request.is_forwarded or isinstance(message, m.Watch | m.Explain):
            return False
        if on_item is None and self._unsynced.lacks(placement.prefix + message.name):
            return False  # only `_unsynced` knows which replica has the key's latest write (R29)
        if substitutes := stalled.substitutes(self._peers, placement):
            request.kind = operation_label(message)
            rpc = self._rpcs.begin(request)
            rpc.run(self._relay(rpc, request, substitutes, message, on_item))
        return bool(substitutes)

    def _relay(self, rpc: Rpc, request: Request, nodes: tuple[int, ...], message: Any, on_item: OnItem | None) -> Steps:
        """Forward a request to the first reachable one of `nodes`, and relay the reply to the client."""
        if isinstance(message, m.SessionGet):  # only the replica that the client asked may answer from its own copy
            message = as_strong_read(message)
        # A strong write has a deadline, so `timeout_s_of` has already subtracted the time for which it has waited here.
        since_s = self._monotonic_s() if isinstance(message, m.Mutate) else request.started_s
        until_s = since_s + timeout_s_of(message, self._clock.wall_ms()) + _FORWARD_GRACE_S
        has_effect = isinstance(message, m.Mutate | m.Write | m.Merge)
        request.weigh(content_of(message))
        request.is_unsampled = True
        request.traffic = None  # the replica counts the request, even if it first began here (R134)
        for target in nodes:
            request.may_have_effect = has_effect
            rpc.send((target,), until_s, m.forward, message)
            _, reply = yield NEXT_REPLY
            if isinstance(reply, m.ForwardReply):
                if on_item is not None and isinstance(reply.answer, m.ItemReply):
                    on_item(target, reply.answer.body)
                reply.answer.number = request.number
                request.reply(reply.answer)
            elif reply is UNSENT:  # the request has not left this node, so the next replica can have it
                request.may_have_effect = False
                continue
            elif has_effect:  # the replica may have applied it, so asking the next one could apply it twice
                mark("forwarded-write-unanswered")
                request.reply_unknown()
            else:
                mark("forwarded-read-unanswered")
                request.fail(codes.DEADLINE_EXCEEDED if reply is EXPIRED else codes.QUORUM_UNREACHABLE)
            return
        placement = self._peers.view.of(message.name)
        request.fail_no_quorum(self._peers, placement, _replicas_needed(placement, message), is_write=has_effect)


def _replicas_needed(placement: Placement, message: Message) -> int:
    """Return how many replicas must be reachable for a request to succeed."""
    quorums = placement.quorums
    if isinstance(message, m.Mutate):
        return max(quorums.q1, quorums.q2, message.w)
    if isinstance(message, m.Get):
        return max(quorums.read if message.strong else 1, message.r)
    return max(1, message.w) if isinstance(message, m.Write | m.Merge | m.GetQuorumTimestamp) else 1
