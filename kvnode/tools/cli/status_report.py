"""The result of `kvnode status`: the nodes' replies with their diagnosis, as text or as JSON."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kvclient.internal import Table, degraded_nodes
from kvclient.wire.status import NodeStatus
from kvnode.faults import partition
from kvnode.local import statefile
from kvnode.tools.admin import (
    diagnosis,
    output,
    store_summary,
    survival,
)
from kvnode.tools.cli import status_table

Stats = Mapping[str, Any]


class ClusterStatus:
    """The status of a cluster at one moment, with its diagnosis."""

    def __init__(
        self,
        cluster: str,
        nodes: Sequence[NodeStatus],
        table: Table | None,
        state: statefile.State | None,
        ring: Stats | None = None,
        edits: Sequence[str] = (),
        delays: Sequence[Stats] | None = None,
    ) -> None:
        """Diagnose the cluster from the nodes' STATUS replies.

        `state` is the supervisor's state file if the cluster is running under `kvnode up` on this machine. `ring` is
        any node's reply to a membership query. `edits` has a message for each edit of the user's cluster file that is
        not in effect yet. `delays` lists the links with an injected delay, or is None if they are unknown.
        """
        self._cluster = cluster
        self._ring = ring
        roles = {node["name"]: node["state"] for node in ring["nodes"]} if ring else {}
        zones = table.zones if table else {}
        self.nodes = [with_role(with_zone(node, zones), roles) for node in nodes]
        self._gateway = state.gateway if state else None
        self._problems = diagnosis.problems(table, nodes, is_local=state is not None) + list(edits)
        if self._gateway is not None and self._gateway.state != "serving":
            self._problems.append(f"the gateway is {self._gateway.state}: start it with `kvnode restart gateway`")
        self._degraded = degraded_nodes({str(node["node"]): node for node in nodes})
        self.is_up = diagnosis.is_up(table, nodes)
        is_rebuilding = bool(ring and ring["is_joint"] and {"joining", "dead"} & set(roles.values()))
        self.awaited = next(diagnosis.unsettled(table, nodes), "the ring is changing" if is_rebuilding else "")
        """What keeps the cluster from being settled, or ""."""
        self.is_settled = not self.awaited
        self._catching_up = diagnosis.catching_up(nodes)
        self._summary = diagnosis.concerns(self._problems, nodes)
        if table and not self._summary:
            self._summary.append(diagnosis.healthy_summary(table, nodes))
        self._delays = delays
        self._summary += diagnosis.slow_purge(nodes)
        self._summary += _delay_lines(delays or ())
        self._survival: dict[str, object] = {}
        """The fields of `--json` that say which failures the cluster survives."""
        if table is not None:
            critical = survival.critical_now(table, nodes)
            self._survival = _survival_fields(table, nodes, critical)
            self._summary += _survival_lines(table, nodes, critical, is_local=state is not None)
        if ring is not None:
            self._summary += _ring_lines(ring)
        versions = [node.get("version", "") for node in nodes]
        self._summary += store_summary.quorum_lines(table.store_fields if table else {}, versions)

    def as_json(self) -> str:
        """Format the status as JSON."""
        gateway = self._gateway
        value = None if gateway is None else {"state": gateway.state, "pid": gateway.pid, "address": gateway.address}
        stats: dict[str, object] = {
            "cluster": self._cluster or None,
            "problems": self._problems,
            "nodes": list(self.nodes),
            "gateway": value,
        }
        stats["degraded"] = self._degraded
        stats["catching_up"] = self._catching_up
        if self._delays is not None:
            stats["delays"] = self._delays
        stats |= self._survival
        if self._ring is not None:
            stats["ring"] = {name: self._ring[name] for name in ("epoch", "is_joint", "what", "waits_for", "differs")}
        return output.as_json(stats)

    def text(self, *, wide: bool) -> str:
        """Format the status as a summary and a table."""
        lines = [
            *map(output.advised, self._summary),
            *status_table.build_lines(self.nodes),
            *status_table.engine_lines(self.nodes),
            status_table.node_table(self.nodes, wide=wide),
        ]
        if wide:
            lines += status_table.latency_lines(self.nodes)
            lines += [line for node in self.nodes for line in status_table.usage_lines(node)]
            lines += status_table.status_notes(self.nodes)
            lines += [line for node in self.nodes for line in status_table.hint_lines(node)]
        if self._gateway is not None:
            lines.append(f"gateway: {self._gateway.state} on {self._gateway.address}")
        return output.paragraphs(lines)


def _survival_fields(table: Table, nodes: Sequence[NodeStatus], critical: survival.Critical) -> dict[str, object]:
    return {
        "survives": survival.survives(critical),
        "critical": critical,
        "unverified": survival.unverified(critical, nodes),
        "unseen": survival.unseen(nodes),
        "quorums": {name: store_summary.quorums(fields) for name, fields in table.store_fields.items()},
    }


def _survival_lines(
    table: Table, nodes: Sequence[NodeStatus], critical: survival.Critical, *, is_local: bool
) -> Iterator[str]:
    # `kvnode up` gives each node a zone of its own, which says nothing that the node's name does not.
    shows_zones = not is_local or len(set(table.zones.values())) < len(table.zones)
    if diagnosis.has_quorums(table, nodes):
        shown = {kind: names for kind, names in critical.items() if shows_zones or kind != "zone"}
        yield survival.describe_now(shown, nodes)
    if any("writable" in node for node in nodes):  # the nodes send this field only to users who are no admins
        yield "whether the nodes' cluster files agree is unknown, except to an administrator"
    if shows_zones:
        yield from survival.zone_lines(table, nodes)


def _ring_lines(ring: Stats) -> Iterator[str]:
    if ring["is_joint"]:
        yield f"ring {ring['epoch']}: {ring['what']}; run `kvnode ring` to see the progress"
    elif not ring.get("is_spread", True):
        yield survival.SPREAD_ADVICE
    for name in new_candidates(ring):
        yield f"{name} is waiting to join: admit it with `kvnode join {name}`"
    if ring["differs"]:
        yield ring["differs"]


def _delay_lines(delays: Sequence[Stats]) -> list[str]:
    if not delays:
        return []
    links = partition.describe(tuple(each["link"]) for each in delays)
    delay_ms = delays[0]["delay_ms"]  # a new delay replaces all others, so they are equal
    return [f"links slowed by {delay_ms:g} ms: {links}; undo this with `kvnode heal`"]


def new_candidates(ring: Stats) -> list[str]:
    """Return the nodes that are waiting to join under a name that is not in the ring yet."""
    return sorted(set(ring["candidates"]) - {node["name"] for node in ring["nodes"]})


def with_zone(node: NodeStatus, zones: Mapping[str, str]) -> NodeStatus:
    """Return a copy of a node's status with the field "zone" added. It is "" if `zones` has no zone for the node."""
    return {**node, "zone": zones.get(node["node"], "")}


def with_role(node: NodeStatus, roles: Mapping[str, str]) -> NodeStatus:
    """Return a node's status with the state "serving" replaced by "joining" or "leaving" if that is its role."""
    role = roles.get(str(node["node"]))
    return {**node, "state": role} if node["state"] == "serving" and role in ("joining", "leaving") else node
