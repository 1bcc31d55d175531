"""The description of a ring that the commands display, and the preview of a change that is computed from it."""

from __future__ import annotations

from collections.abc import Container, Mapping

from kvclient.wire.admin_replies import ChangeReply, RingMember
from kvnode.core import membership, placement
from kvnode.core.acl import User
from kvnode.core.failure_domains import Location, critical_domains, host_name
from kvnode.core.membership import Candidate, ChangeRejected, Epoch
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord, get_ring

Addresses = Mapping[str, tuple[str, int]]


def describe(epoch: Epoch, up: Container[str], addresses: Addresses, user: User | None = None) -> ChangeReply:
    """Describe `epoch`, given the names of the nodes that are up and the current addresses.

    The result names only the stores that `user` may see (S6).
    """
    ring = epoch.next or epoch.ring
    hidden = {name for name in (*epoch.ring.stores, *ring.stores) if user is not None and not user.sees_store(name)}
    shares = membership.partition_counts(ring)
    nodes = []
    for node, state, stays in membership.roles(epoch):
        member: RingMember = {
            "name": node.id,
            "id": f"{node.node_id:016x}" if node.node_id else "",
            "zone": node.zone,
            "host": node.host,
            "weight": node.weight,
            "address": "{}:{}".format(*epoch.addresses[node.id]),
            "state": state if node.id in up or state == "dead" else "down",
            "stays": stays,
            "owns": shares[node.id] if stays else [0, 0],
        }
        if node.place:
            member["place"] = node.place
        nodes.append(member)
    return {
        "epoch": epoch.number,
        "is_joint": epoch.is_joint,
        "what": membership.describe(epoch, names_setting=not hidden),
        "partitions": epoch.ring.partitions,
        "stores": {name: list(sizes) for name, sizes in ring.stores.items() if name not in hidden},
        "nodes": nodes,
        "critical": _critical_domains(epoch),
        "is_spread": placement.is_spread(ring, addresses),
        "gets": dict(membership.incoming_partitions(epoch)) if epoch.is_joint else {},
    }


def preview(current: ChangeReply, target: RingRecord, joining: Addresses) -> ChangeReply:
    """Describe the change from the ring that `current` describes to `target`. Raises ChangeRejected.

    The nodes in `joining` need not be running. Their ids are therefore unknown, and placeholders are used for all.
    """
    if current["is_joint"]:
        raise ChangeRejected(f"another change is in progress ({current['what']}); follow it with `kvnode ring`")
    epoch = _parse(current)
    waiting = {
        name: Candidate(RingNode(name, zone="", weight=1.0, node_id=number), address)
        for number, (name, address) in enumerate(joining.items(), len(epoch.ring.nodes) + 1)
    }
    joint = membership.begin_apply(epoch, target, waiting)
    up = current["progress"]  # `Reconfiguration` adds this field, with an entry for each node that has reported
    planned = describe(joint, up, joint.addresses)
    ids = {node["name"]: node["id"] for node in current["nodes"]}
    return {**current, **planned, "nodes": [{**node, "id": ids.get(node["name"], "")} for node in planned["nodes"]]}


def _parse(current: ChangeReply) -> Epoch:
    nodes = []
    addresses = {}
    dead = []
    for number, node in enumerate(current["nodes"], 1):
        place = node.get("place", "")
        nodes.append(RingNode(node["name"], node["zone"], float(node["weight"]), number, place, node["host"]))
        host, _, port = node["address"].rpartition(":")
        addresses[node["name"]] = host, int(port)
        if node["state"] == "dead":
            dead.append(number)
    stores = {name: Quorums(*sizes) for name, sizes in current["stores"].items()}
    ring = RingRecord(current["partitions"], tuple(nodes), stores)
    return Epoch(current["epoch"], ring, next=None, addresses=addresses, dead=tuple(dead))


def _critical_domains(epoch: Epoch) -> dict[str, list[str]]:
    """Return the single points of failure: each zone, host and node whose loss would leave some key without a quorum.

    If `epoch` is a membership change, the result is for the ring after the change.
    """
    ring = epoch.next or epoch.ring
    nodes = [Location(node.zone, host_name(epoch.addresses[node.id][0]), node.id) for node in ring.nodes]
    dead = [node.id for node in ring.nodes if node.node_id in epoch.dead]
    return critical_domains(nodes, get_ring(ring.nodes, ring.partitions).preference, list(ring.stores.values()), dead)
