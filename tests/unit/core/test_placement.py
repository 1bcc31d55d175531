"""Replicas spread over zones and hosts (R124), and the failures that a placement survives (R125)."""

from __future__ import annotations

import msgpack
import pytest

from kvnode.core import membership, placement
from kvnode.core.failure_domains import Location, critical_domains
from kvnode.core.membership import Candidate, Epoch
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord, get_ring
from kvnode.tools.admin import survival

STORES = {"default": Quorums(3, 2, 2)}
TWO_BY_TWO = "a11 a12 a21 a22 b11 b12 b21 b22"


def unlabelled(names):
    """Return an epoch of nodes that are named by zone, host and number: "a21" is in zone a, on host a2."""
    nodes = tuple(RingNode(name, name[0], 1.0, number) for number, name in enumerate(names.split(), 1))
    return Epoch(5, RingRecord(128, nodes, STORES), None, {node.id: (node.id[:2], node.node_id) for node in nodes})


def labelled(names):
    epoch = unlabelled(names)
    return epoch._replace(ring=placement.spread_over_hosts(epoch.ring, epoch.addresses))


def replicas(ring):
    return [{ring.nodes[at].id for at in order[:3]} for order in get_ring(ring.nodes, ring.partitions).preference]


def carried(epoch, joint):
    return placement.carry_hosts(epoch.ring, joint.next, epoch.addresses, joint.addresses)


def candidate(name, host=""):
    return Candidate(RingNode(name, name[0], 1.0, 99), (host or name[:2], 99))


def summary(epoch, down=(), zone=lambda name: name[0]):
    nodes = [Location(zone(node.id), node.id[:2], node.id) for node in epoch.ring.nodes]
    preference = get_ring(epoch.ring.nodes, 128).preference
    return survival.describe(critical_domains(nodes, preference, epoch.ring.stores.values(), down))


@pytest.mark.parametrize("names", [TWO_BY_TWO, "a11 a12 a13 a21 a31", "a11 a12 b11 b21", "a11 a12 a13 a21 b11 b12"])
def test_replicas_span_all_zones_and_three_hosts(names):
    zones = {name[0] for name in names.split()}
    assert any(len({name[:2] for name in group}) < 3 for group in replicas(unlabelled(names).ring))
    for group in replicas(labelled(names).ring):
        assert {name[0] for name in group} == zones
        assert len({name[:2] for name in group}) == 3


@pytest.mark.parametrize("names", ["a11 a21 b11 b21", "a11 a12 b11 b12", f"{TWO_BY_TWO} c11 c12 c21"])
def test_a_ring_whose_replicas_do_not_depend_on_hosts_keeps_the_encoding_of_release_0_3(names):
    assert labelled(names) == unlabelled(names)
    assert {len(node) for node in msgpack.unpackb(labelled(names).pack())[2][0][1]} == {5}


def test_host_labels_survive_serialization():
    assert membership.unpack(labelled(TWO_BY_TWO).pack()).ring.nodes[2].host == "a2"


@pytest.mark.parametrize("names", [TWO_BY_TWO, "a11 a21 b11 b21"])
def test_a_join_keeps_replicas_on_three_hosts_and_moves_data_only_to_the_new_node(names):
    epoch = labelled(names)
    ring = carried(epoch, membership.begin_join(epoch, candidate("a13")))
    for before, after in zip(replicas(epoch.ring), replicas(ring), strict=True):
        assert after - before <= {"a13"}
        assert len({name[:2] for name in after}) == 3


def test_a_new_node_shares_the_label_of_a_host_whose_address_has_changed():
    epoch = labelled(TWO_BY_TWO)
    epoch = epoch._replace(addresses={name: (f"new-{host}", port) for name, (host, port) in epoch.addresses.items()})
    assert carried(epoch, membership.begin_join(epoch, candidate("a13", "new-a1"))).nodes[-1].host == "a1"


def test_a_replacement_on_a_new_host_takes_over_exactly_the_same_partitions():
    epoch = labelled(TWO_BY_TWO)
    ring = carried(epoch, membership.begin_replace(epoch, "a11", candidate("a91"), is_dead=False))
    assert replicas(ring) == [{name.replace("a11", "a91") for name in group} for group in replicas(epoch.ring)]


def test_only_apply_spreads_the_replicas_of_an_existing_ring():
    epoch = unlabelled(TWO_BY_TWO)
    assert not placement.is_spread(epoch.ring, epoch.addresses)
    assert not carried(epoch, membership.begin_join(epoch, candidate("a13"))).has_hosts
    joint = membership.begin_apply(epoch, epoch.ring, {})
    assert (joint.next, membership.describe(joint)) == (labelled(TWO_BY_TWO).ring, "replicas spread over hosts")


def test_a_cluster_file_never_removes_the_labels():
    with pytest.raises(membership.ChangeRejected, match="already matches"):
        membership.begin_apply(labelled(TWO_BY_TWO), unlabelled(TWO_BY_TWO).ring, {})


@pytest.mark.parametrize(
    ("epoch", "down", "expected"),
    [
        (labelled("a11 a21 b11 c11"), (), "survives the loss of any one zone, host or node"),
        (labelled(TWO_BY_TWO), (), "survives the loss of any one host or node, but not of zone a or b"),
        (
            unlabelled(TWO_BY_TWO),
            (),
            "survives the loss of any one node, but not of zone a or b, or of host a1, a2, b1 or b2",
        ),
        (labelled("a11 a21 b11 c11"), ("a11",), "does not survive the loss of node b11 or c11"),
    ],
)
def test_survival_follows_from_the_placement_and_the_nodes_that_are_down(epoch, down, expected):
    assert summary(epoch, down) == f"the cluster {expected}"


def test_zones_that_are_named_after_their_hosts_are_not_reported_as_zones():
    assert summary(labelled("a11 b11 c11"), zone=lambda name: name[:2]).endswith("any one host or node")


def test_a_store_with_a_larger_quorum_decides_what_is_survived():
    epoch = labelled("a11 b11 c11")
    epoch = epoch._replace(ring=epoch.ring._replace(stores={**STORES, "all": Quorums(3, 1, 3)}))
    assert "does not survive" in summary(epoch)
