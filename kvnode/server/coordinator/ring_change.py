"""What a change of the ring does to work that has already begun (R40, R242).

A request is *placed* when it starts: `Admission` looks up the key's replicas in the current ring, whose number is the
*epoch*. The ring can change during any wait. The placement is then outdated in two ways. Its quorums need not overlap
the new ones, and this node may have lost the key, so that its own row is stale or already dropped.

Replicas refuse messages from another epoch, apart from some eventual writes. This module has the coordinator's part:

    The work                      What happens to it                                       Decided by
    a request without an effect   It starts again at `Admission`, which may forward it.    `may_continue`
    an eventual write, once sent  If it lacks W, its version goes to the new replicas.     `follow`
    a Paxos round or strong read  It ends in its own ring. Only a replica starts another.  `may_coordinate`

Suppose that a key moves from n1, n2, n3 to n2, n3, n4 while n1 coordinates a put with W = 2. If n1 is still asking for
versions, the put starts again, and n1 forwards it to n2. If n1 has sent the value, a restart could report a stored put
as not applied, or give one with `exactly_once=False` a second version. So n1 keeps the put, and sends it again until
two of n2, n3 and n4 have it.

Work that completes its quorum in the old ring is not repeated. A change passes through a *joint* ring, in which a write
needs a quorum of both sets of replicas (R41), and the old replicas stream what they have stored to the new ones.
`ring_check` keeps a replica that is leaving from answering alone once the change has ended elsewhere.

A strong operation stays in its key's queue while this node is a replica, and its next round uses the new ring.
Otherwise it starts again too. The exception is a proposed write, which the client must retry under its operation id.

Requests for many keys have no single placement. `get_many` omits the keys that this node cannot coordinate, `scan`
confirms its ring with a quorum, and a transaction places each of its steps when it sends it.
"""

from __future__ import annotations

from functools import partial

from kvclient.wire import codes
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import MOVED_S, NoReply, Rpc, RpcTable, Waiting, sleep
from kvnode.server.cluster.view import Placement, View
from kvnode.server.coordinator.request import Request


def is_current(view: View, placement: Placement) -> bool:
    """Return whether `placement` is from the latest ring that this node knows."""
    return placement.epoch == view.membership.number


def is_from_other_ring(reply: m.Message | NoReply) -> bool:
    """Return whether a replica has refused a message because it has an older or a newer ring.

    The two nodes then exchange their rings, so a request that lacks a quorum for this reason should `restart`.
    """
    return isinstance(reply, m.Refused) and reply.code == codes.STALE_EPOCH


def may_continue(view: View, request: Request, placement: Placement) -> bool:
    """Return whether `request` may go on after a wait. If not, it is answered or starts again: the caller drops it."""
    if not (is_current(view, placement) or request.may_have_effect):
        request.restart()
    return request.is_open and not request.is_restarting


def guarded_rpc(rpcs: RpcTable, request: Request, placement: Placement) -> Rpc:
    """Return an RPC that asks `may_continue` after each of its waits, so that its steps cannot omit the question."""
    rpc = rpcs.begin(request)
    rpc.guard = partial(may_continue, rpcs.peers.view, request, placement)
    return rpc


def follow(view: View, key: bytes, w: int) -> Waiting[tuple[Placement, int]]:
    """Return the placement and the W with which to resend a write that a replica may already have stored.

    The caller counts from zero again, because an earlier acknowledgement may be from a node that has lost the key.
    """
    yield from sleep(MOVED_S)  # the node with the older ring needs time to adopt the newer one
    placement = view.of_key(key)
    # A majority of three replicas is no majority of five (R179).
    return placement, view.counts.raised(placement.store.name, placement.voters, w) if w > 1 else w


def may_coordinate(view: View, placement: Placement) -> bool:
    """Return whether this node may start a round, a strong read or a step of a purge.

    Each of them uses this node's own row. A former replica's row misses later deletes, so it could restore a value
    whose tombstone the replicas have purged.
    """
    return placement.is_local and placement.epoch == view.membership.number
