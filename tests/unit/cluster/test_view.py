"""The routing table that a node sends to clients."""

from __future__ import annotations

from dataclasses import replace

import msgpack

from kvnode.cluster.view import View, table_for_clients
from kvnode.config import local


def test_the_routing_table_lists_the_replicas_and_stays_small_in_a_large_cluster() -> None:
    """Each client gets the table from each node. With all nodes in every preference list it would be 800 KB here."""
    config = replace(local(160), partitions=4096)
    view = View(config, 0)
    table = table_for_clients(config, view)
    assert [listed[:3] for listed in table["preference"]] == [list(order[:3]) for order in view.preference]
    assert len(msgpack.packb(table)) < 50_000
