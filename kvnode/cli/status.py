"""`kvnode status`: whether all is well, then a line for each node.

Decides: what is asked of whom, and how the answers are laid out.  Leaves to others: what is a problem (`diagnosis`),
and what a node says of itself (`kvnode.node`).
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from kvnode.admin import output, target
from kvnode.admin.output import counted, duration, size
from kvnode.cli.base import command
from kvnode.cli.options import ClusterOptions, json_option, target_options
from kvnode.local import statefile

if TYPE_CHECKING:
    from kvclient.net.routing import Table
    from kvnode.admin import probe
    from kvnode.config import Config

WATCH_INTERVAL_S = 1.0
_WAIT_INTERVAL_S = 0.25
_STUCK_TXN_S = 10.0
"""Who coordinates a transaction, or whoever finds what he has left, needs less."""
_UNDECIDED_MAX = 1000
"""Fewer are normal under load: a mark takes a moment."""

Stats = Mapping[str, Any]


@command(short_help="Show the health of the cluster and its nodes.")
@target_options
@json_option
@click.option("--wide", is_flag=True, help="Show more columns: latency, clock offset, hints and repairs.")
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
@click.option(
    "--wait",
    "wait_s",
    type=click.IntRange(1, 86_400),
    metavar="SECONDS",
    help="First wait up to SECONDS until all nodes are serving, connected and caught up.",
)
def status(cluster: ClusterOptions, as_json: bool, wide: bool, watch: bool, wait_s: int | None) -> None:
    """Say whether all is well with the cluster, or what is not and what to do; then show every node.

    Keys are those with a value that the node keeps a copy of, "-" until it has counted them after its start; data is
    what its files take, free what its disk still has.

    With --wide: clock is how far the node's clock is ahead of most others.  Late says how much later than it should the
    node comes to do things: how busy it is.  Hints are keys that the node owes to others, which were away.  Repairs are
    keys that were sent to laggards by reads, or taken from others after comparisons of hash trees; compared are the
    comparisons that the node has begun (of two nodes the first begins), and budget is the part in use of what it may
    spend on healing.  Below the table: sessions, watchers, and stores whose values merge, where they are used.

    Exit code 0 if every node serves and every key has its quorum, else 1; also 1 if --wait has waited in vain.
    """
    found = cluster.target
    deadline_s = time.monotonic() + (wait_s or 0)
    try:
        while True:
            current = asyncio.run(fetch_status(found))
            if not current.is_settled and time.monotonic() < deadline_s:
                time.sleep(_WAIT_INTERVAL_S)
                continue
            if watch and output.is_terminal(sys.stdout):
                output.echo(output.SafeText("\033[H\033[2J"))
            output.echo(current.as_json() if as_json else current.text(wide=wide))
            if not watch:
                break
            time.sleep(WATCH_INTERVAL_S)
    except KeyboardInterrupt:
        if watch:  # this is how a watch ends
            return
        raise
    if wait_s and not current.is_settled:
        raise click.ClickException(
            f"the cluster did not settle within {wait_s} s; use --wide to see peer connections and pending hints"
        )
    sys.exit(0 if current.is_up else 1)


class ClusterStatus:
    """What is known of a cluster at one moment."""

    def __init__(
        self,
        cluster: str,
        nodes: Sequence[Stats],
        table: Table | None,
        state: statefile.State | None,
        ring: Stats | None = None,
    ) -> None:
        """`state` is what the supervisor says, if the cluster was started by `kvnode up` on this machine and runs;
        `ring` what some node says of the set of nodes."""
        from kvnode.admin import diagnosis

        self._cluster, self._ring = cluster, ring
        roles = {node["name"]: node["state"] for node in ring["nodes"]} if ring else {}
        self.nodes = [with_role(node, roles) for node in nodes]
        self._gateway = state.gateway if state else None
        self._problems = diagnosis.problems(table, nodes, is_local=state is not None)
        if self._gateway is not None and self._gateway.state != "serving":
            self._problems.append(f"the gateway is {self._gateway.state}: start it with `kvnode restart gateway`")
        self.is_up = diagnosis.is_up(table, nodes)
        self.is_settled = diagnosis.is_settled(table, nodes)
        self._summary = [*self._problems] or ([diagnosis.healthy_summary(table, nodes)] if table else [])
        if ring is not None:
            if ring["is_joint"]:
                self._summary.append(f"ring {ring['epoch']}: {ring['what']}; run `kvnode ring` to see the progress")
            self._summary += [
                f"{name} is waiting to join: admit it with `kvnode join {name}`" for name in new_candidates(ring)
            ]
            if ring["differs"]:
                self._summary.append(ring["differs"])

    def as_json(self) -> str:
        """Return it for machines."""
        gateway = self._gateway
        value = None if gateway is None else {"state": gateway.state, "pid": gateway.pid, "address": gateway.address}
        stats = {"cluster": self._cluster or None, "problems": self._problems, "nodes": self.nodes, "gateway": value}
        if self._ring is not None:
            stats["ring"] = {name: self._ring[name] for name in ("epoch", "is_joint", "what", "waits_for", "differs")}
        return output.as_json(stats)

    def text(self, *, wide: bool) -> str:
        """Return it for people."""
        columns = (*COLUMNS, *WIDE) if wide else COLUMNS
        rows = [[_cell(node, column) for column in columns] for node in self.nodes]
        lines = [*self._summary, output.table([name for name, _ in columns], rows, may_transpose=True)]
        if wide:
            lines += [line for node in self.nodes for line in usage_lines(node)]
            lines += [*status_notes(self.nodes), *(line for node in self.nodes for line in hint_lines(node))]
        if self._gateway is not None:
            lines.append(f"gateway: {self._gateway.state} on {self._gateway.address}")
        return output.paragraphs(lines)


def new_candidates(ring: Stats) -> list[str]:
    """Return who waits to be let in under a new name."""
    return sorted(set(ring["candidates"]) - {node["name"] for node in ring["nodes"]})


def with_role(node: Stats, roles: Mapping[str, str]) -> Stats:
    """Return what is shown of a node: one that comes or goes serves meanwhile, which says less."""
    role = roles.get(str(node["node"]))
    return {**node, "state": role} if node["state"] == "serving" and role in ("joining", "leaving") else node


# -- the table

Column = tuple[str, Callable[[Stats], object]]


def _cell(node: Stats, column: Column) -> object:
    """Return what a column shows; a node that does not answer has only its name, state and address."""
    value = column[1](node) if "epoch" in node or column in COLUMNS[:3] else None
    return "-" if value is None else value


def _free(node: Stats) -> str | None:
    free = (node.get("disk") or {}).get("free_bytes", -1)
    return size(free) if free >= 0 else None


def _milliseconds(node: Stats, name: str) -> str | None:
    latency = (node.get("latency_ms") or {}).get(name)
    return f"{latency:.2f}" if latency else None


def _peers(node: Stats) -> str:
    peers = node.get("peers") or {}
    return f"{sum(state == 'up' for state in peers.values())}/{len(peers)}"


COLUMNS: tuple[Column, ...] = (
    ("node", lambda node: node["node"]),
    ("state", lambda node: node["state"]),
    ("address", lambda node: node["address"]),
    ("keys", lambda node: None if node.get("keys") is None else f"{node['keys']:,}"),
    ("data", lambda node: size(node.get("bytes", 0))),
    ("free", _free),
    ("ops/s", lambda node: f"{node.get('ops_per_s', 0):.0f}"),
    ("version", lambda node: node.get("version")),
)
"""They fit into 80 characters."""
WIDE: tuple[Column, ...] = (
    ("p50 ms", lambda node: _milliseconds(node, "p50")),
    ("p99 ms", lambda node: _milliseconds(node, "p99")),
    ("up", lambda node: duration(node.get("uptime_s", 0))),
    ("pid", lambda node: node.get("pid")),
    ("epoch", lambda node: node["epoch"]),
    ("clock", lambda node: f"{node.get('clock_offset_ms', 0):+d} ms"),
    ("peers", _peers),
    ("lag ms", lambda node: f"{(node.get('load') or {}).get('loop_ms', 0):.1f}"),
    ("hints", lambda node: node.get("hints", 0)),
    ("repairs", lambda node: node.get("repairs", 0)),
    ("compared", lambda node: (node.get("anti_entropy") or {}).get("comparisons", 0)),
    ("budget", lambda node: f"{(node.get('repair_budget') or {}).get('used', 0):.0%}"),
)


def status_notes(nodes: Sequence[Stats]) -> list[str]:
    """Return one line for each thing that a node cannot finish now: deletes that wait for a replica (R35), a
    ring of another epoch; and for nodes that are far busier than the rest."""
    notes = []
    for node in nodes:
        deleted, proposals = node.get("tombstones") or {}, node.get("proposals") or {}
        for other, count in sorted((deleted.get("waits_for") or {}).items()):
            notes.append(f"{node['node']}: {counted(count, 'tombstone')} cannot be purged until {other} is available")
        if proposals.get("undecided", 0) > _UNDECIDED_MAX:
            undecided = counted(proposals["undecided"], "proposal")
            notes.append(f"{node['node']}: {undecided} still undecided; background Paxos rounds will resolve them")
        transactions = node.get("transactions") or {}
        if transactions.get("open") and transactions["oldest_s"] >= _STUCK_TXN_S:
            keys = counted(transactions["open"], "key")
            notes.append(
                f"{node['node']}: {keys} locked by transactions whose primary key has no quorum;"
                " restart the failed nodes"
            )
        notes += _link_notes(node)
    return notes


def _link_notes(node: Stats) -> list[str]:
    notes = []
    for other, link in (node.get("links") or {}).items():
        if link["epoch"] not in (None, node.get("epoch")):
            notes.append(f"{node['node']}: {other} is at ring epoch {link['epoch']}, not {node.get('epoch')}")
        if link["busy"]:
            load = link["load"]
            notes.append(
                f"{node['node']}: reads avoid {other}, whose event loop lags by {load['loop_ms']:.1f} ms"
                f" ({counted(load['in_flight'], 'request')} in flight)"
            )
    return notes


def usage_lines(node: Stats) -> list[str]:
    """Return what a node does for sessions, watchers and values that merge; often nothing."""
    ops, merging, lines = node.get("ops") or {}, node.get("merging") or {}, []
    alone, forwarded = ops.get("session get", 0), ops.get("session get, sent on", 0)
    if alone or forwarded:
        lines.append(f"{node['node']} has served {counted(alone, 'session read')} locally and forwarded {forwarded:,}")
    if node.get("watchers"):
        lines.append(f"{node['node']} has {counted(node['watchers'], 'watcher')}")
    if ops.get("merge") or merging.get("joined_by_reads"):
        siblings = f", up to {counted(merging['siblings_max'], 'sibling')}" if merging["siblings_max"] else ""
        lines.append(
            f"{node['node']} CRDTs: {node['rates'].get('merge', 0):.0f} operations/s, largest value"
            f" {size(merging['bytes_max'])}{siblings}; {counted(merging['joined_by_reads'], 'read')} merged states"
        )
    return lines


def hint_lines(node: Stats) -> list[str]:
    """Return what a node owes to others, what of that it has dropped, and whom it hears nothing of; often nothing."""
    pending, dropped = node.get("hints_owed") or {}, node.get("hints_dropped") or {}
    silent = [name for name, state in (node.get("peers") or {}).items() if state == "silent"]
    lines = []
    if pending:
        queues = ", ".join(f"{counted(count, 'write')} queued for {name}" for name, count in pending.items())
        lines.append(f"{node['node']} has {queues}")
    if any(dropped.values()):
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in dropped.items() if count)
        lines.append(f"{node['node']} has dropped hints since startup: {reasons}; anti-entropy will repair those keys")
    if silent:
        lines.append(f"{node['node']} is connected to {', '.join(silent)} but gets no heartbeat replies")
    return lines


# -- what is asked


async def fetch_status(found: target.Target) -> ClusterStatus:
    """Ask every node; of one that is silent the supervisor and the socket tell."""
    state = _local_state(found)
    nodes = await _query_nodes(found, state)
    table, ring = await asyncio.gather(_table(found, nodes), _ring(found, nodes))
    if table is not None:  # which nodes there are is not for a file to say
        here = {(name, str(address)) for name, address in zip(table.names, table.addresses, strict=True)}
        here |= {(node["address"], node["address"]) for node in nodes}  # of these nobody knows the name
        nodes = [node for node in nodes if "epoch" in node or (node["node"], node["address"]) in here]
        known = {node["node"] for node in nodes}
        others = [(at, name) for at, name in zip(table.addresses, table.names, strict=True) if name not in known]
        if others:
            addresses, names = zip(*others, strict=True)
            nodes += await _query_nodes(target.Target(addresses, names, table.cluster), None)
    return ClusterStatus(table.cluster if table else found.cluster, nodes, table, state, ring)


async def _query_nodes(found: target.Target, state: statefile.State | None) -> list[Stats]:
    from kvnode.admin import probe

    replies = await probe.statuses(found.addresses, found.cluster)
    supervised = {node.id: node for node in state.nodes} if state else {}
    return [
        {**reply, "address": text}
        if isinstance(reply, dict)
        else _unreachable_node(name, text, reply, supervised.get(name))
        for name, text, reply in zip(found.names, found.address_texts, replies, strict=True)
    ]


def _unreachable_node(
    name: str, address: str, error: probe.ProbeError, supervised: statefile.NodeState | None
) -> Stats:
    state = supervised.state if supervised and supervised.state != "serving" else error.state
    pid = supervised.pid if supervised and supervised.is_alive else None
    return {"node": name, "state": state, "pid": pid, "address": address, "error": str(error)}


async def _table(found: target.Target, nodes: Sequence[Stats]) -> Table | None:
    """Return who owns what; None if no node says it."""
    from kvnode.admin import probe

    reachable = [address for address, node in zip(found.addresses, nodes, strict=True) if "epoch" in node]
    try:
        return await probe.table(reachable, found.cluster)
    except probe.ProbeError:
        return None


async def _ring(found: target.Target, nodes: Sequence[Stats]) -> Stats | None:
    """Return the ring, and in what the cluster file is of another mind; None if no node says it."""
    from kvclient.wire.messages import ChangeMembership
    from kvnode.admin import probe

    reachable = [address for address, node in zip(found.addresses, nodes, strict=True) if "epoch" in node]
    try:
        stats = await probe.change(reachable, found.cluster, ChangeMembership(1, "", "", "", 0, b""))
    except probe.ProbeError:  # an earlier version does not know the question
        return None
    return {**stats, "differs": "" if found.config is None or stats["is_joint"] else _difference(found.config, stats)}


def _difference(config: Config, ring: Stats) -> str:
    from kvnode.server import bootstrap

    sizes = {
        name: dict(zip(("replicas", "q1", "q2"), numbers, strict=True)) for name, numbers in ring["stores"].items()
    }
    nodes = tuple(
        node for node in config.nodes if node.id not in new_candidates(ring)
    )  # of these it is said that they wait
    return bootstrap.difference(replace(config, nodes=nodes), bootstrap.parse_ring({**ring, "stores": sizes}))


def _local_state(found: target.Target) -> statefile.State | None:
    """Return what the supervisor of the cluster says, if it was started by `kvnode up` on this machine and runs."""
    if found.data_dir is None or not statefile.is_supervised(found.data_dir):
        return None
    return statefile.load(found.data_dir)
