"""Chooses the ring of a node that has served, but has no `ring.json` (R124).

Release 0.1 did not write that file, and a damaged one counts as missing. The ring then comes from the cluster file. A
new ring spreads the replicas of a key over different hosts, but this node's rows may have been placed without that.
"""

from __future__ import annotations

from kvnode.config import Config
from kvnode.core.membership import Epoch
from kvnode.core.placement import without_hosts
from kvnode.server.cluster.view import initial_epoch
from kvnode.server.storage.data_dir import PLAIN_FORMAT, DirectoryIdentity


def epoch_without_snapshot(config: Config, identity: DirectoryIdentity | None) -> Epoch:
    """Return the initial epoch of `config` for the data directory that has `identity`."""
    epoch = initial_epoch(config)
    has_served_without_hosts = identity is not None and identity.is_bound and identity.base_format == PLAIN_FORMAT
    if has_served_without_hosts:
        # Host labels would move replicas away from the nodes that hold their data.
        return epoch._replace(ring=without_hosts(epoch.ring))
    return epoch
