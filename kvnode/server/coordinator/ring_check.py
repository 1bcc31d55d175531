"""A leaving replica checks that the next ring is not in effect yet, before it answers from its own copy (R41).

A replica is *leaving* if the current membership change takes a key away from it. Suppose that a key moves from n3 to
n4. n4 may adopt the next ring first, and acknowledge a put with W = N that never reaches n3. A get at n3 would then be
stale, and a put there would get too low a version. So n3 first asks whether n4 is still in the joint ring. If it is
not, the next ring is on its way to n3, which then forwards the request.

If no new replica confirms the ring promptly, the local copy answers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from kvnode.core.marks import mark
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.rpc import EXPIRED, MOVED_S, NEXT_REPLY, Rpc, RpcTable, Steps, sleep
from kvnode.server.cluster.view import Placement, View
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.ring_change import is_from_other_ring

WAIT_S: Final = 0.25
"""The longest wait for a new replica, apart from two round trips to it."""
_NO_KEYS: Final[list[tuple[bytes]]] = []


def wait_s(peers: Peers) -> float:
    """Return how long a leaving replica waits for a new one if it can do without."""
    return WAIT_S + 2 * max([peers.round_trip_s(index) for index in peers.view.others], default=0.0)


def is_due(view: View, placement: Placement) -> bool:
    """Return whether this node must check its ring before it answers for a key of `placement` alone.

    A change normally cannot end before this node has streamed (R42), so most stores pay only from then on.
    """
    store = placement.store
    needs_check = view.has_streamed or store.write_copies >= store.replicas
    return needs_check and placement.voters.is_leaving(view.local_bit)


def relies_on_own_copy(message: m.Message, voters: Voters) -> bool:
    """Return whether a request for one key may take its result or its version from the local copy alone."""
    if isinstance(message, m.Get):
        return not message.strong and message.r <= 1
    if isinstance(message, m.Write) and message.stamp:
        return False
    if isinstance(message, m.Write | m.Merge | m.GetQuorumTimestamp):  # only a majority is asked first (R178, R220)
        return message.w <= 1 or not voters.is_majority(message.w)
    return isinstance(message, m.GetTimestamp)


def check(
    rpcs: RpcTable, request: Request, placements: Iterable[Placement], timeout_s: float, resume: Callable[[], None]
) -> None:
    """Call `resume` once a new replica of each placement has confirmed the ring, the ring has changed, or time is up.

    `timeout_s` is that of the request, of which the check leaves at least half.
    """
    mark("leaving-replica-checks-ring")
    peers = rpcs.peers
    sets = {placement.voters for placement in placements}
    now_s = rpcs.event_clock.now_s()
    until_s = min(now_s + wait_s(peers), request.started_s + timeout_s / 2)
    rpc = rpcs.begin(request)
    rpcs.pause(partial(_expire, rpc), until_s - now_s)  # the node's next tick could come after the request's deadline
    rpc.run(_ask(rpcs, rpc, sets, until_s, resume))


def _expire(rpc: Rpc) -> None:
    if rpc.pending:
        rpc.notify((-1, EXPIRED))


def _ask(rpcs: RpcTable, rpc: Rpc, sets: set[Voters], until_s: float, resume: Callable[[], None]) -> Steps:
    peers = rpcs.peers
    view = peers.view
    number = rpc.epoch = view.membership.number
    while view.membership.number == number and rpcs.event_clock.now_s() < until_s:
        sets = {voters for voters in sets if voters.joining & peers.responsive}
        asked = [at for at in view.others if any((voters.joining & peers.responsive) >> at & 1 for voters in sets)]
        rpc.send(tuple(asked), until_s, m.ReadBatch, _NO_KEYS)  # only a node in this epoch confirms (R40)
        rings_differ = False
        for _ in asked:
            index, reply = yield NEXT_REPLY
            if isinstance(reply, m.BatchReply):
                sets = {voters for voters in sets if not voters.joining >> index & 1}
            rings_differ = rings_differ or is_from_other_ring(reply)
            if not sets or reply is EXPIRED:
                return resume()
        if not rings_differ:
            break
        yield from sleep(MOVED_S)  # the node with the older ring needs time to adopt the newer one
    return resume()
