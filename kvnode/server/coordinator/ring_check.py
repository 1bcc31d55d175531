"""A leaving replica checks that the next ring is not in effect yet, before it answers from its own copy (R41).

A replica is *leaving* if the current membership change takes a key away from it. Suppose that a key moves from n3 to
n4. n4 may adopt the next ring first, and acknowledge a put with W = N that never reaches n3. A get at n3 would then be
stale, and a put there would get too low a version. So n3 first asks whether n4 is still in the joint ring. If it is
not, the next ring is on its way to n3, which then forwards the request.

The check never fails a request. If no new replica confirms the ring promptly, the local copy answers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from kvnode.core.marks import mark
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import MOVED_S, NEXT_REPLY, Rpc, RpcTable, Steps, sleep
from kvnode.server.cluster.view import Placement, View
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import is_from_other_ring

WAIT_S: Final = 0.25
"""The longest wait for a new replica, apart from two round trips to it."""
_NO_KEYS: Final[list[tuple[bytes]]] = []


def is_due(view: View, placement: Placement) -> bool:
    """Return whether this node must check its ring before it answers for a key of `placement` alone.

    A change normally cannot end before this node has streamed (R42), so most stores pay only from then on.
    """
    store = placement.store
    needs_check = view.has_streamed or store.write_copies >= store.replicas
    return needs_check and placement.voters.is_leaving(view.local_bit)


def relies_on_one_copy(message: m.Message) -> bool:
    """Return whether a request for one key may take its result or its version from the local copy alone."""
    if isinstance(message, m.Get):
        return not message.strong and message.r <= 1
    if isinstance(message, m.Write):
        return not message.stamp and message.w <= 1
    return isinstance(message, m.GetTimestamp) or (isinstance(message, m.Merge) and message.w <= 1)


def check(
    rpcs: RpcTable, request: Request, placements: Iterable[Placement], timeout_s: float, resume: Callable[[], None]
) -> None:
    """Call `resume` once a new replica of each placement has confirmed the ring, the ring has changed, or time is up.

    `timeout_s` is that of the request, of which the check leaves at least half.
    """
    mark("leaving-replica-checks-ring")
    peers = rpcs.peers
    sets = {placement.voters for placement in placements}
    trip_s = max([peers.round_trip_s(index) for index in peers.view.others], default=0.0)
    until_s = min(rpcs.batcher.now_s() + WAIT_S + 2 * trip_s, request.started_s + timeout_s / 2)
    rpc = rpcs.begin(request)
    rpc.run(_ask(rpcs, rpc, sets, until_s, resume))


def _ask(rpcs: RpcTable, rpc: Rpc, sets: set[Voters], until_s: float, resume: Callable[[], None]) -> Steps:
    peers = rpcs.peers
    view = peers.view
    number = rpc.epoch = view.membership.number
    while view.membership.number == number and rpcs.batcher.now_s() < until_s:
        sets = {voters for voters in sets if voters.joining & peers.responsive}
        asked = [at for at in view.others if any((voters.joining & peers.responsive) >> at & 1 for voters in sets)]
        rpc.send(tuple(asked), until_s, m.ReadBatch, _NO_KEYS)  # only a node in this epoch confirms (R40)
        rings_differ = False
        for _ in asked:
            index, reply = yield NEXT_REPLY
            if isinstance(reply, m.BatchReply):
                sets = {voters for voters in sets if not voters.joining >> index & 1}
            rings_differ = rings_differ or is_from_other_ring(reply)
            if not sets:
                break
        if not (sets and rings_differ):
            break
        yield from sleep(MOVED_S)  # the node with the older ring needs time to adopt the newer one
    resume()
