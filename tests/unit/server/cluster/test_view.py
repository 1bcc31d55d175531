"""The placement of names, and the routing table that a node sends to clients."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest

from kvclient.wire.values import name_hash
from kvnode.config import StoreConfig, local
from kvnode.server.cluster.view import BadName, View, table_for_clients


@pytest.mark.slow
def test_the_routing_table_lists_the_replicas_and_stays_small_in_a_large_cluster() -> None:
    """Each client gets the table from each node. With all nodes in every preference list it would be 800 KB here."""
    config = replace(local(160), partitions=4096)
    view = View(config, 0)
    table = table_for_clients(config, view)
    assert [listed[:3] for listed in table["preference"]] == [list(order[:3]) for order in view.preference]
    assert len(msgpack.packb(table)) < 50_000


@pytest.mark.parametrize("partitions", [1, 7, 256, 4095])
def test_a_node_finds_the_partition_to_which_clients_send_a_name(partitions: int) -> None:
    view = View(replace(local(3), partitions=partitions), 0)
    for name in (b"default\0k%d" % number for number in range(200)):
        assert view.of(name).prefix == (name_hash(name) % partitions).to_bytes(2, "big")


def test_a_lookup_does_not_depend_on_the_store_of_the_previous_one() -> None:
    config = local(3)
    stores = {name: StoreConfig(name) for name in ("default", "a", "ab", "b")}
    view = View(replace(config, stores=stores), 0)
    for store in ("a", "ab", "a", "b", "abc", "a", "a"):
        assert view.of(store.encode() + b"\0k").store.name == (store if store in stores else "default")
    for name in (b"a\0", b"a", b"\0k", b"a\0\xff", b"a" * 300 + b"\0k"):
        with pytest.raises(BadName):
            view.of(name)
