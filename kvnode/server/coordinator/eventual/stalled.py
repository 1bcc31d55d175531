"""Decide how a replica serves requests while its disk is *stalled*, that is, full or hanging (R186).

Such a replica cannot bring its copy of a key up to date, so it forwards the request to a replica that can. If there is
none, an eventual request consults all replicas that respond, because any of them may have filled up last.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.status import DISK_FULL, NO_QUORUM, SLOW_DISK
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.view import Placement

_UNFIT: Final = (DISK_FULL, SLOW_DISK, NO_QUORUM)
"""The causes with which another replica may be unable to update its copy too."""


def substitutes(peers: Peers, placement: Placement) -> tuple[int, ...]:
    """Return the other replicas that can serve a request instead, the healthiest first."""
    table = peers.health_table
    others = placement.voters.members & peers.responsive & ~peers.view.local_bit
    return tuple(
        [at for at in table.order(placement.owners) if others >> at & 1 and table.rows[at].degraded not in _UNFIT]
    )


def replicas_to_consult(peers: Peers, placement: Placement) -> int:
    """Return the greatest R that the responsive replicas can satisfy."""
    count = placement.voters.members.bit_count()
    while count > 1 and not placement.voters.includes_at_least(peers.responsive, count):
        count -= 1
    return count
