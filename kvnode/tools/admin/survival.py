"""Describes which failures a cluster survives, for `kvnode status`, `kvnode plan` and the web dashboard (R125)."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence

from kvclient.internal import SERVING, UP, Table, disk_faults, replicas_needed
from kvclient.wire.status import NodeStatus
from kvnode.config import is_loopback
from kvnode.core.failure_domains import Location, critical_domains, has_zones, zone_spellings
from kvnode.core.quorum import Quorums
from kvnode.tools.admin import locations

SPREAD_ADVICE = "the replicas are placed without regard to the nodes' present hosts: `kvnode apply` spreads them"
_NAMED_MAX = 3
_LISTED_MAX = 8
_PLAIN = re.compile(r"[\w.-]+")

Critical = Mapping[str, Sequence[str]]
"""Lists a cluster's single points of failure: it maps "zone", "host" and "node" to the names of that kind.

A zone, host or node is listed if its loss would leave some key without a quorum.
"""


def critical_now(table: Table, nodes: Sequence[NodeStatus]) -> Critical:
    """Return the zones, hosts and nodes whose loss would leave some key without a quorum.

    Nodes that do not serve, are cut off or cannot store writes count as lost. A quorum must also satisfy the default
    W and R (R183). A node counts where it reports that it runs (R236).
    """
    needs = {(each.replicas, replicas_needed(each)) for each in map(table.settings, table.stores)}
    stores = [Quorums(replicas, needed, needed) for replicas, needed in needs]
    down = _lost_already(table, nodes)

    ring = locations.declared(table)
    reports = locations.reported(nodes)
    hosts = locations.hosts(ring, reports)
    real_zones = locations.zones(reports)
    zones = {each.node: each.zone for each in ring}
    # The ring may have other names for the zones, so the two are mixed only for nodes that are lost anyway.
    knows_zones = bool(real_zones) and zones.keys() - down <= real_zones.keys()
    if knows_zones:
        zones = {name: real_zones.get(name, zone) for name, zone in zones.items()}
    live_hosts = {name: host for name, host in hosts.items() if name not in down}
    # A local cluster has zones only to rehearse their loss, and its file already says that they share a machine.
    is_local = len({each.host for each in ring}) == 1 and is_loopback(ring[0].host)
    merged_by_host = zones if is_local else locations.merge_zones(zones, live_hosts)
    merged = locations.merge_zones(merged_by_host, real_zones)
    spelled = {zone: group[0] for group in zone_spellings(merged.values()) for zone in group}
    actual = [Location(merged[name], hosts[name], name) for name in table.names]
    with_zones = knows_zones or has_zones(ring)
    critical = critical_domains(actual, table.preference_with_gaps(), stores, down, with_zones=with_zones)
    if with_zones:  # name every zone that was merged into a critical one
        names = [zone for name, zone in zones.items() if spelled[merged[name]] in critical["zone"]]
        critical["zone"] = [group[0] for group in zone_spellings(names)]
    return critical


def _lost_already(table: Table, nodes: Sequence[NodeStatus]) -> set[str]:
    """Return the nodes that do not serve, are cut off, or cannot store writes."""
    serving = {node["node"] for node in nodes if node["state"] == SERVING}
    # If no node reaches another, as in a cluster of one, none counts as cut off.
    connected = (serving & _reached(nodes)) or serving
    return (set(table.names) - connected).union(disk_faults({node["node"]: node for node in nodes}))


def unverified(critical: Critical, nodes: Sequence[NodeStatus]) -> list[str]:
    """Return those of "zone" and "host" whose loss the cluster survives only according to the cluster file."""
    reports = [node.get("location") for node in nodes if node["state"] == SERVING]
    is_known = {
        "zone": all(each and each["zone"] for each in reports),
        "host": all(each and (each["machine"] or each["boot"]) for each in reports),
    }
    return [kind for kind in is_known if survives(critical)[kind] and not is_known[kind]]


def unseen(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return the nodes that do not reply to this machine, although another node reaches them."""
    reached = _reached(nodes)
    return [node["node"] for node in nodes if node["state"] == "unreachable" and node["node"] in reached]


def _reached(nodes: Sequence[NodeStatus]) -> set[str]:
    return {name for node in nodes for name, link in (node.get("peers") or {}).items() if link == UP}


def survives(critical: Critical) -> dict[str, bool]:
    """Return a dictionary that maps "zone", "host" and "node" to whether the cluster survives the loss of any one.

    "zone" is False if there are no zones. `unverified` says which values rest on the cluster file alone.
    """
    return {kind: kind in critical and not critical[kind] for kind in Location._fields}


def describe_now(critical: Critical, nodes: Sequence[NodeStatus]) -> str:
    """Describe the result of `critical_now`, which is only the worst case if some nodes are `unseen`."""
    if unseen(nodes):
        return "which failures the cluster survives is unknown, because some running nodes do not reply here"
    assumed = unverified(critical, nodes)
    text = describe({kind: names for kind, names in critical.items() if kind not in assumed})
    if not assumed:
        return text
    return (
        f"{text}; according to the cluster file, it also survives that of any one {_any_of(assumed)}, which the nodes"
        " have not confirmed"
    )


def describe(critical: Critical, subject: str = "the cluster") -> str:
    """Return a text such as "the cluster survives the loss of any one host or node, but not of zone a or b"."""
    safe = [kind for kind, names in critical.items() if not names]
    fatal = [f"{kind} {_any_of(names)}" for kind, names in critical.items() if names]
    if not safe:
        return f"{subject} does not survive the loss of {fatal[-1]}"
    limits = f", but not of {', or of '.join(fatal)}" if fatal else ""
    return f"{subject} survives the loss of any one {_any_of(safe)}{limits}"


def describe_dead(name: str) -> str:
    """Return the remedy for a node that is declared dead, but is still in the ring."""
    return (
        f"{name} is declared dead: rebuild it on an empty data directory with `kvnode replace {name}`, or remove it"
        f" with `kvnode leave {name} --dead`"
    )


def similar_zones(zones: Iterable[str]) -> list[str]:
    """Return a warning for each group of zone names that look alike."""
    return [
        f"the zones {' and '.join(map(json.dumps, group))} look alike, but replicas are placed as if they were apart:"
        " spell them the same in the cluster file, and run `kvnode apply`"
        for group in zone_spellings(zones)
        if len(group) > 1
    ]


def zone_lines(table: Table, nodes: Sequence[NodeStatus]) -> list[str]:
    """Return a line for the ring's zones, if any, and one for those that the nodes report, if they differ."""
    lines = [describe_zones(table.zones)] if has_zones(locations.declared(table)) else []
    real = locations.zones(locations.reported(nodes))
    if any(zone != table.zones.get(name) for name, zone in real.items()):
        lines.append(f"reported {describe_zones(real)}")
    return lines


def describe_zones(zones: Mapping[str, str]) -> str:
    """Return a line such as "zones: east (n1, n2), west (n3)", given each node's zone."""
    members: dict[str, list[str]] = {}
    for name, zone in zones.items():
        members.setdefault(zone, []).append(name)
    parts = [
        f"{zone if _PLAIN.fullmatch(zone) else json.dumps(zone)}"
        f" ({', '.join(names) if len(names) <= _LISTED_MAX else f'{len(names)} nodes'})"
        for zone, names in members.items()
    ]
    more = f", and {len(parts) - _LISTED_MAX} more" if len(parts) > _LISTED_MAX else ""
    return f"zones: {', '.join(parts[:_LISTED_MAX])}{more}"


def _any_of(names: Sequence[str]) -> str:
    shown = [name or '""' for name in names]
    if len(shown) > _NAMED_MAX + 1:
        shown[_NAMED_MAX:] = [f"{len(shown) - _NAMED_MAX} others"]
    return " or ".join(filter(None, (", ".join(shown[:-1]), shown[-1])))
