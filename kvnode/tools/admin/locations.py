"""Compares where the ring assumes that the nodes run with where they report that they run (R236).

The ring has its zones and addresses from the cluster file, but a scheduler may put a container anywhere. Suppose that
the file has n1 in zone a and n2 in zone b, and that both report the machine m. They are then one host, and because a
machine cannot be in two zones, a and b count as one zone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvclient.internal import Table
from kvclient.wire.status import LocationStatus, NodeStatus
from kvnode.core.failure_domains import Location, host_name

Reports = Mapping[str, LocationStatus]
"""The location that each node reports, by name. Nodes that do not reply are missing."""


def declared(table: Table) -> list[Location]:
    """Return the ring's location for each node of `table`."""
    return [
        Location(table.zones.get(name, ""), host_name(address.host), name)
        for name, address in zip(table.names, table.addresses, strict=True)
    ]


def reported(nodes: Sequence[NodeStatus]) -> Reports:
    """Return the locations in the nodes' STATUS replies."""
    return {node["node"]: node["location"] for node in nodes if "location" in node}


def hosts(ring: Sequence[Location], reports: Reports) -> dict[str, str]:
    """Return each node's host: the name of its machine, or else the address of the first node on the same kernel."""
    by_boot = {each["boot"]: each["machine"] for each in reports.values() if each["machine"]}
    known = {}
    for _, address, name in ring:
        report = reports.get(name)
        # A name takes precedence, because the machines of a test cluster, such as kind's, share a kernel.
        if report and report["machine"]:
            known[name] = report["machine"]
        elif report and report["boot"]:
            known[name] = by_boot.setdefault(report["boot"], address)
    by_address = {address: known[name] for _, address, name in ring if name in known}
    return {name: known.get(name) or by_address.get(address, address) for _, address, name in ring}


def zones(reports: Reports) -> dict[str, str]:
    """Return the zone of each node that reports one."""
    return {name: report["zone"] for name, report in reports.items() if report["zone"]}


def merge_zones(zone_of: Mapping[str, str], places: Mapping[str, str]) -> dict[str, str]:
    """Return `zone_of`, with one name for all zones that have nodes in a common place. Both are keyed by node."""
    merged = dict(zone_of)
    first_nodes: dict[str, str] = {}
    for node in [name for name in zone_of if name in places]:
        neighbour = first_nodes.setdefault(places[node], node)
        kept = merged[neighbour]
        dropped = merged[node]
        if kept != dropped:
            merged = {name: kept if zone == dropped else zone for name, zone in merged.items()}
    return merged


def mismatches(ring: Sequence[Location], reports: Reports) -> list[str]:
    """Return a warning if the ring treats nodes as apart that are together, and other zones in it would help.

    Only the grouping matters, so the ring may have its own names for the zones.
    """
    ring = [each for each in ring if each.node in reports]
    zone_of = zones({each.node: reports[each.node] for each in ring})
    all_report_zones = len(zone_of) == len(ring)
    if all_report_zones and len(set(zone_of.values())) > 1:
        kind = "zone"
        places = zone_of
        pairs = {(each.zone, places[each.node]) for each in ring}
        is_one_to_one = len(pairs) == len({each.zone for each in ring}) == len(set(places.values()))
        is_wrong = not is_one_to_one
    else:
        kind = "machine"
        places = hosts(ring, reports)
        # Within a single zone, only their addresses keep the replicas apart.
        has_zones = len({each.zone for each in ring}) > 1
        pairs = {(each.zone if has_zones else each.host, places[each.node]) for each in ring}
        is_wrong = len(pairs) > len(set(places.values()))  # the ring has several names for some machine
    members: dict[str, list[str]] = {}
    for each in ring:
        members.setdefault(places[each.node], []).append(each.node)
    # If all nodes are together, or all are apart, every placement survives the same failures.
    if not is_wrong or len(members) in (1, len(ring)):
        return []
    found = "; ".join(f"{kind} {place} has {', '.join(names)}" for place, names in members.items())
    return [
        f"the ring's zones do not match where the nodes run: {found}. One {kind} can hold several replicas of a key;"
        " set each node's zone in the cluster file to that of its machine, or to the machine's name if there is only"
        " one zone, and run `kvnode apply` (on Kubernetes, follow docs/how-to/deploy-on-kubernetes.md instead)"
    ]
