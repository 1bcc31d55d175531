"""Decides when a ring labels each node with its host. The labels spread replicas over the hosts of a zone (R124).

A ring has labels only if they change the replicas of some key. Any other ring thus keeps its encoding, which nodes
store and compare. Without labels, `core.ring` treats every node as a separate host.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.failure_domains import host_name
from kvnode.core.ring import RingRecord, get_ring

Addresses = Mapping[str, tuple[str, int]]


def without_hosts(ring: RingRecord) -> RingRecord:
    """Return `ring` without host labels, so that its placement ignores which nodes share a host."""
    return ring._replace(nodes=tuple(node._replace(host="") for node in ring.nodes))


def spread_over_hosts(ring: RingRecord, addresses: Addresses) -> RingRecord:
    """Return `ring` with host labels that spread replicas over hosts. `addresses` maps node names to addresses."""
    return _labelled(ring, {node.id: host_name(addresses[node.id][0]) for node in ring.nodes})


def is_spread(ring: RingRecord, addresses: Addresses) -> bool:
    """Return whether `ring` already spreads replicas over hosts, so that `spread_over_hosts` would move none."""
    return _has_same_replicas(ring, spread_over_hosts(ring, addresses))


def carry_hosts(old: RingRecord, new: RingRecord, before: Addresses, after: Addresses) -> RingRecord:
    """Return the ring `new` with the host labels of the ring `old`, after a node joins, leaves or is replaced.

    Nodes with the same label count as one machine when replicas are placed. `before` and `after` are the nodes'
    addresses in the two rings. Existing nodes keep their labels, even if their addresses have changed. A new node takes
    the label of an existing node on the same host. Failing that, it takes the label of the node that it replaces.

    There is one exception: `new` is returned unchanged if `old` has no labels and adding labels would move replicas.
    The reason is that only `kvnode apply` may move data in order to spread it over hosts.
    """
    if not old.has_hosts and not is_spread(old, before):
        return new
    labels = {node.id: node.host or host_name(before[node.id][0]) for node in old.nodes}
    by_id = {node.node_id: labels[node.id] for node in old.nodes}
    by_host = {host_name(before[node.id][0]): labels[node.id] for node in old.nodes}
    by_place = {node.place or node.id: labels[node.id] for node in old.nodes}
    hosts = {}
    for node in new.nodes:
        host = host_name(after[node.id][0])
        hosts[node.id] = by_id.get(node.node_id) or by_host.get(host) or by_place.get(node.place or node.id, host)
    return _labelled(new, hosts)


def _labelled(ring: RingRecord, hosts: Mapping[str, str]) -> RingRecord:
    """Return `ring` with a host label on each node. `hosts` maps node names to labels.

    If the labels would not change the replicas of any key, the result has no labels.
    """
    plain = without_hosts(ring)
    machines = len({(node.zone, hosts[node.id]) for node in ring.nodes})
    if machines in (len(ring.nodes), len({node.zone for node in ring.nodes})):
        return plain  # each host has one node or each zone one host, so the second table need not be computed
    labelled = ring._replace(nodes=tuple(node._replace(host=hosts[node.id]) for node in ring.nodes))
    return plain if _has_same_replicas(plain, labelled) else labelled


def _has_same_replicas(one: RingRecord, other: RingRecord) -> bool:
    """Return whether two rings that differ only in their host labels give every key the same replicas."""
    mine = get_ring(one.nodes, one.partitions)
    others = get_ring(other.nodes, other.partitions)
    counts = {sizes.n for sizes in one.stores.values()}
    return mine is others or all(
        set(left[:n]) == set(right[:n])
        for left, right in zip(mine.preference, others.preference, strict=True)
        for n in counts
    )
