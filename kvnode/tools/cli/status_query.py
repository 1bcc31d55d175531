"""Collect what `kvnode status` and `kvnode hot` show, from the nodes, the cluster file and any local supervisor."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from kvclient.internal import Table
from kvclient.wire.admin_replies import ChangeReply
from kvclient.wire.status import NodeStatus
from kvnode.config import Config, store_tables
from kvnode.config.cluster import canonical_address
from kvnode.local import statefile
from kvnode.tools.admin import (
    file_differences,
    in_effect,
    pending_edits,
    probe,
    store_settings,
    target,
)
from kvnode.tools.cli.status_report import ClusterStatus, Stats, new_candidates

_SUPERVISOR_TIMEOUT_S = 2.0


def nodes_to_ask(found: target.Target) -> target.Target:
    """Return all known nodes of the cluster, unless the user has asked only about nodes that wait to join it."""
    whole = found.with_all_nodes()
    state = _local_state(found)
    waiting = {node.id for node in state.nodes if node.state == "waiting"} if state else set()
    selected = whole.names[: len(found.names)]
    return found if waiting.issuperset(selected) else whole


async def fetch_status(found: target.Target) -> ClusterStatus:
    """Query every node, and return the status of the cluster.

    If a node does not reply, its state is taken from the supervisor or inferred from the connection error.
    """
    state = _local_state(found)
    nodes = await _query_nodes(found, state)
    table, ring = await asyncio.gather(_table(found, nodes), _ring(found, nodes))
    if table is not None:  # the ring, not the cluster file, defines the membership
        nodes = _without_former_members(nodes, found, table)
        nodes += await _query_other_members(nodes, table, state)
    if state is None:  # a supervisor knows which nodes are down
        nodes = [_with_peer_reports(node, nodes) for node in nodes]
    edits, differs = _compare_with_file(found, nodes, table, ring, is_local=state is not None)
    if ring is not None:
        ring = {**ring, "differs": differs}
    delays = await asyncio.to_thread(_injected_delays, found) if state and state.is_proxied else None
    return ClusterStatus(table.cluster if table else found.cluster, nodes, table, state, ring, edits, delays)


def _without_former_members(nodes: Sequence[NodeStatus], asked: target.Target, table: Table) -> list[NodeStatus]:
    """Return the statuses of the `asked` nodes, except for those that neither serve nor are in the ring."""
    members = {(name, canonical_address(*at)) for name, at in zip(table.names, table.addresses, strict=True)}
    return [
        node
        for node, at in zip(nodes, asked.addresses, strict=True)
        if probe.serves_clients(node)
        or (node["node"], canonical_address(*at)) in members
        or node["node"] == node["address"]  # it is known only by its address
    ]


async def _query_other_members(
    nodes: Sequence[NodeStatus], table: Table, state: statefile.State | None
) -> list[NodeStatus]:
    """Return the statuses of the ring's members that are not among `nodes`."""
    known = {node["node"] for node in nodes}
    others = [(at, name) for at, name in zip(table.addresses, table.names, strict=True) if name not in known]
    if not others:
        return []
    addresses, names = zip(*others, strict=True)
    return await _query_nodes(target.Target(addresses, names, table.cluster), state)


def _injected_delays(found: target.Target) -> Sequence[Stats] | None:
    """Ask the supervisor which links it delays. Return None if it does not say."""
    if found.data_dir is None:
        return None
    try:
        return statefile.send_request(found.data_dir, _SUPERVISOR_TIMEOUT_S, do="status").get("delays")
    except statefile.LocalError:
        return None


def _with_peer_reports(node: NodeStatus, nodes: Sequence[NodeStatus]) -> NodeStatus:
    """Return a node as unreachable instead of down if another node reaches it. A firewall also refuses connections."""
    is_reached = any(other.get("peers", {}).get(node["node"]) == "up" for other in nodes)
    return {**node, "state": "unreachable"} if node["state"] == "down" and is_reached else node


def _compare_with_file(
    found: target.Target, nodes: Sequence[NodeStatus], table: Table | None, ring: ChangeReply | None, *, is_local: bool
) -> tuple[list[str], str]:
    """Compare the nodes' replies with the cluster file. Return the problems, and a line about the ring and stores."""
    if (config := found.config) is None:
        return [], ""
    if is_local and (file := pending_edits.user_file(config.data_dir, found.source, config.data_dir)):
        effect = in_effect.from_replies(config, nodes, table, ring)
        pending = pending_edits.of_cluster(effect, file)
        differs = "; ".join(each.message for each in pending if each.is_shown_by_plan)
        problems = [each.message for each in pending if not each.is_shown_by_plan]
        return problems, differs or pending_edits.describe_overrides(effect, file)
    problems = list(file_differences.other_engines(config, nodes))
    if found.file is not None:
        problems += pending_edits.other_data_dir(found.file, None, only_if_edited=True)
    if ring is None:
        return problems, ""
    # This file may be an outdated one, so these messages do not take it for what the user wants.
    differs = "" if ring["is_joint"] else _ring_difference(_as_shown(config, ring, nodes), ring)
    return problems, differs or (_store_difference(config, table, nodes) if table else "")


async def _query_nodes(found: target.Target, state: statefile.State | None) -> list[NodeStatus]:
    replies = await probe.statuses(found.addresses, found.cluster, any_state=True)
    supervised = {node.id: node for node in state.nodes} if state else {}
    return [
        {**reply, "address": text}
        if isinstance(reply, dict)
        else _unreachable_node(name, text, reply, supervised.get(name))
        for name, text, reply in zip(found.names, found.address_texts, replies, strict=True)
    ]


def _unreachable_node(
    name: str, address: str, error: probe.ProbeError, supervised: statefile.NodeState | None
) -> NodeStatus:
    state = supervised.state if supervised and supervised.state != "serving" else error.state
    pid = supervised.pid if supervised and supervised.is_alive else None
    return {"node": name, "state": state, "pid": pid, "address": address, "error": str(error)}


async def _table(found: target.Target, nodes: Sequence[NodeStatus]) -> Table | None:
    """Return the routing table, or None if no node provides it."""
    reachable = [address for address, node in zip(found.addresses, nodes, strict=True) if probe.serves_clients(node)]
    try:
        return await probe.table(reachable, found.cluster)
    except probe.ProbeError:
        return None


async def _ring(found: target.Target, nodes: Sequence[NodeStatus]) -> ChangeReply | None:
    """Fetch a description of the ring, or return None if no node provides one."""
    reachable = [address for address, node in zip(found.addresses, nodes, strict=True) if probe.serves_clients(node)]
    try:
        return await probe.change(reachable, found.cluster, probe.describe_ring())
    except probe.ProbeError:
        return None


def _as_shown(config: Config, ring: ChangeReply, nodes: Sequence[NodeStatus]) -> Config:
    """Return `config` without the stores that the nodes may have hidden from a user who is no admin (S6)."""
    if not any("writable" in node for node in nodes):
        return config
    return replace(config, stores={name: store for name, store in config.stores.items() if name in ring["stores"]})


def _ring_difference(config: Config, ring: ChangeReply) -> str:
    """Return a message if the nodes or the replica counts in `config` differ from the ring's, or else ""."""
    from kvnode.server.process import ring_snapshot

    sizes = {
        name: dict(zip(("replicas", "q1", "q2"), numbers, strict=True)) for name, numbers in ring["stores"].items()
    }
    # Nodes that are waiting to join are reported separately.
    nodes = tuple(node for node in config.nodes if node.id not in new_candidates(ring))
    return ring_snapshot.difference(replace(config, nodes=nodes), ring_snapshot.parse_ring({**ring, "stores": sizes}))


def _store_difference(config: Config, table: Table, nodes: Sequence[NodeStatus]) -> str:
    """Return a message if the store settings in `config` differ from the cluster's, or else "".

    The result is also "" if a node reports that its own cluster file has different store settings, because `kvnode
    status` prints a separate message for that.
    """
    changes = store_settings.compare(table, store_tables.to_tables(config.stores), nodes)
    serving = (node for node in nodes if node["state"] == "serving")
    if not changes or any(node.get("settings", {}).get("stores_differ", True) for node in serving):
        return ""
    return (
        f"{changes[0].contrast('the cluster file', 'the cluster')}; `kvnode plan` shows all differences, and"
        " `kvnode stores --toml` the cluster's settings"
    )


def _local_state(found: target.Target) -> statefile.State | None:
    """Return the supervisor's state file if the cluster is running under `kvnode up` on this machine."""
    if found.data_dir is None or not statefile.is_supervised(found.data_dir):
        return None
    return statefile.load(found.data_dir)
