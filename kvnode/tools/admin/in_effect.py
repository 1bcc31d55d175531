"""Ask the nodes of a local cluster which settings they use, for `pending_edits` to compare with the user's file.

No file can answer this, because the nodes agree on the store settings and may decline an edit (R122). The stores, the
ring, the users and the storage engines therefore come from the nodes' replies.

The other settings come from the *copy*: the cluster file that `kvnode up` writes to the data directory for its nodes.
A process reads those settings only when it starts, so the copy is right about them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from kvclient import KvError
from kvclient.internal import Table
from kvclient.wire import client_messages as m
from kvclient.wire.admin_replies import ChangeReply
from kvclient.wire.status import NodeStatus, SettingsStatus
from kvnode.config import Config, NodeConfig, store_tables
from kvnode.config.security import users_digest
from kvnode.local import edits, saved_config, statefile
from kvnode.tools.admin import probe, target

_SETTLE_S = 5.0
"""How long a command waits for the nodes to take the settings that it has handed to them."""
_POLL_S = 0.05
_SUSPECTED_TIMEOUT_S = 0.25
"""The wait for a node that its peers report as down. It answers if it is only cut off from them."""


@dataclass(frozen=True, slots=True)
class InEffect:
    """The settings with which a local cluster runs."""

    config: Config
    nodes: Sequence[NodeStatus] = ()
    """The replies of the nodes that serve."""
    unknown: str = ""
    """Why the nodes have not reported their settings, or "". `config` then has only what they were given."""
    is_ring_changing: bool = False
    silent: Mapping[str, probe.ProbeError] = field(default_factory=dict)
    """The error of each node that should serve, but has not answered."""

    def has_users_of(self, config: Config) -> bool:
        """Return whether the nodes use the users of `config` or, if none has replied, were given them."""
        used = {node["settings"]["users"] for node in self.nodes} or {users_digest(self.config.users)}
        return used == {users_digest(config.users)}


def from_replies(copy: Config, nodes: Sequence[NodeStatus], table: Table | None, ring: ChangeReply | None) -> InEffect:
    """Combine the supervisor's `copy` with the nodes' statuses, a routing table and a description of the ring."""
    if table is None or ring is None:
        return InEffect(copy, unknown="no node serves")
    reporting = [node for node in nodes if probe.serves_clients(node) and "settings" in node]
    if not reporting:  # other users are sent only their own stores
        return InEffect(copy, unknown="the nodes report them only to an administrator")
    tables = store_tables.from_welcome(table.store_fields, with_ring=True)
    stores = {
        name: store.with_quorums(*(tables[name][key] for key in store_tables.RING_KEYS))
        for name, store in store_tables.from_tables(tables).items()
    }
    members = tuple(_member(node, copy) for node in ring["nodes"] if node["stays"])
    config = replace(copy, nodes=members, partitions=table.partitions, stores=stores)
    return InEffect(config, reporting, is_ring_changing=ring["is_joint"])


def _member(described: Mapping[str, Any], copy: Config) -> NodeConfig:
    name = described["name"]
    host, _, port = described["address"].rpartition(":")
    node = next((node for node in copy.nodes if node.id == name), NodeConfig(name, host, int(port)))
    return replace(node, zone=described["zone"], weight=described["weight"])


async def ask(
    directory: Path,
    *,
    settle: bool = False,
    node: str = "",
    earlier: InEffect | None = None,
    suspected: Collection[str] = (),
    timeout_s: float = probe.TIMEOUT_S,
) -> InEffect:
    """Return the settings of the cluster in `directory`. Raises ConfigError or LocalError if its files are damaged.

    With `settle`, first give the nodes time to take the supervisor's copy, as after a start or a reload. If only
    one `node` reloads, wait only for that one.

    A node that has not answered within `timeout_s`, here or for the command's `earlier` result, is not asked again.
    The `suspected` nodes get less time, because the cluster has already waited for them.
    """
    copy = saved_config.load(directory / statefile.CONFIG_FILE)
    state = statefile.load(directory)
    names = {each.id for each in state.nodes if each.state == "serving"} if state else set()
    loop = asyncio.get_running_loop()
    until_s = loop.time() + _SETTLE_S
    silent = dict(earlier.silent) if earlier else {}
    while True:
        # A refusal costs no time, and a reload may end it, for example by replacing an expired certificate.
        silent = {name: error for name, error in silent.items() if error.is_timeout}
        asked = [each for each in copy.nodes if each.id in names and each.id not in silent]
        try:
            nodes, errors = await _statuses(copy, asked, timeout_s, suspected)
            silent |= errors
            found = replace(await _with_ring(copy, nodes), silent=silent)
        except (probe.ProbeError, KvError) as error:
            return InEffect(copy, unknown=str(error), silent=silent)
        awaited = replace(found, nodes=[each for each in found.nodes if node in ("", each["node"])])
        if not settle or _is_settled(awaited, copy) or loop.time() >= until_s:
            return found
        await asyncio.sleep(_POLL_S)


async def _send(copy: Config, node: NodeConfig, query: m.Message, timeout_s: float) -> probe.Reply:
    identity = target.admin_credentials(copy)
    return await probe.request(node.host, node.port, copy.cluster_name, query, timeout_s, identity)


async def _statuses(
    copy: Config, asked: Sequence[NodeConfig], timeout_s: float, suspected: Collection[str]
) -> tuple[list[NodeStatus], dict[str, probe.ProbeError]]:
    """Return the statuses of the nodes that serve, and the error of each node that does not answer."""
    errors = {}

    async def status(node: NodeConfig) -> Any:
        wait_s = _SUSPECTED_TIMEOUT_S if node.id in suspected else timeout_s
        try:
            return (await _send(copy, node, m.Status(1), wait_s)).message.stats
        except probe.ProbeError as error:
            errors[node.id] = error
            return {}

    nodes = await asyncio.gather(*map(status, asked))
    return list(filter(probe.serves_clients, nodes)), errors


async def _with_ring(copy: Config, nodes: Sequence[NodeStatus]) -> InEffect:
    """Ask one of `nodes` for the ring and the stores, and combine all replies. Raises ProbeError."""
    if not nodes:
        raise probe.ProbeError("no serving node has answered")
    # Without a record, the nodes of one epoch may differ (R120). One that has not taken its file must not be hidden.
    latest = max(nodes, key=lambda node: (node["epoch"], bool(node.get("settings", {}).get("stores_differ"))))
    # This needs the longer timeout, because the node itself waits for a silent peer.
    ring = await _send(
        copy,
        copy.node(latest["node"]),
        probe.describe_ring(),
        probe.CHANGE_TIMEOUT_S,
    )
    return from_replies(copy, nodes, Table(ring.welcome), ring.message.stats)


def _is_settled(found: InEffect, copy: Config) -> bool:
    """Return whether every node has taken the users of `copy`, and has taken or declined its store settings."""
    reports = [node["settings"] for node in found.nodes]
    if not found.has_users_of(copy) or any(each["is_proposing"] for each in reports):
        return False
    if edits.of_stores(found.config, copy):
        return all(map(_has_declined_stores, reports))
    return not any(each["stores_differ"] for each in reports)


def _has_declined_stores(report: SettingsStatus) -> bool:
    """Return whether a node has read other store settings than the cluster's, and will not propose them."""
    return bool(report["stores_differ"] and (report["reason"] or not report.get("has_edits")))
