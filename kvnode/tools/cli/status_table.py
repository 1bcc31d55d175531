"""The table of nodes in `kvnode status`, and the lines above and below it. The dashboard shows some of them too."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from kvclient.wire.status import NodeStatus
from kvnode.tools.admin import (
    output,
)
from kvnode.tools.admin.output import counted, duration, size

_SLOW_TXN_S = 40.0
"""Replaces `_STUCK_TXN_S` while all keys have a quorum, because recovery then waits for slow coordinators (R211)."""
_STUCK_TXN_S = 10.0
"""Age in seconds at which `kvnode status` reports an open transaction as stuck.

A transaction normally ends sooner, through either its coordinator or recovery.
"""
_ENGINE_NAMES = {"rocksdb": "RocksDB", "sqlite": "SQLite"}
_UNDECIDED_MAX = 1000
"""`kvnode status` shows a note if a node has more than this many Paxos proposals with an unknown outcome.

A smaller number is normal under load, because commit notifications take a moment to arrive.
"""

Column = tuple[str, Callable[[NodeStatus], object]]
"""A heading, and the function that returns a node's cell, or None if the value is unknown."""


def _cell(node: NodeStatus, column: Column) -> object:
    """Return a node's value for a column. A node that did not reply has only a name, a state and an address."""
    heading, value_of = column
    has_replied = "epoch" in node
    value = value_of(node) if has_replied or heading in ("node", "state", "address") else None
    return "-" if value is None else value


def _free(node: NodeStatus) -> str | None:
    free = (node.get("disk") or {}).get("free_bytes", -1)
    return size(free) if free >= 0 else None


def _milliseconds(node: NodeStatus, name: str) -> str | None:
    latency = (node.get("latency_ms") or {}).get(name)
    return f"{latency:.2f}" if latency else None


def _clock(node: NodeStatus) -> str | None:
    peers = node.get("peers") or {}
    return f"{node.get('clock_offset_ms', 0):+d} ms" if not peers or "up" in peers.values() else None


def _peers(node: NodeStatus) -> str:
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
"""The default columns of the node table in `kvnode status`. Together they fit in 80 characters."""
WIDE: tuple[Column, ...] = (
    ("p50 ms", lambda node: _milliseconds(node, "p50")),
    ("p99 ms", lambda node: _milliseconds(node, "p99")),
    ("up", lambda node: duration(node.get("uptime_s", 0))),
    ("pid", lambda node: node.get("pid")),
    ("epoch", lambda node: node["epoch"]),
    ("clock", _clock),
    ("peers", _peers),
    ("lag ms", lambda node: f"{(node.get('load') or {}).get('loop_ms', 0):.1f}"),
    ("hints", lambda node: node.get("hints", 0)),
    ("live", lambda node: None if (live := node.get("live_bytes")) is None else size(live)),
    ("tombstones", lambda node: None if (count := node.get("tombstones", {}).get("count")) is None else f"{count:,}"),
    ("repairs", lambda node: node.get("repairs", 0)),
    ("compared", lambda node: (node.get("anti_entropy") or {}).get("comparisons", 0)),
    ("budget", lambda node: f"{(node.get('repair_budget') or {}).get('used', 0):.0%}"),
    ("zone", lambda node: node.get("zone") or None),
    ("read repairs", lambda node: node.get("read_repairs")),
)


def node_table(nodes: Sequence[NodeStatus], *, wide: bool) -> output.SafeText:
    """Format the table with one row for each node."""
    columns = (*COLUMNS, *WIDE) if wide else COLUMNS
    rows = [[_cell(node, column) for column in columns] for node in nodes]
    return output.table([name for name, _ in columns], rows, may_transpose=True)


def build_lines(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return a list with one line that says whether the nodes run the compiled or the pure Python build.

    The list is empty if no node reports its build.
    """
    builds: dict[str, list[str]] = {}
    for node in nodes:
        if "compiled" in node:
            builds.setdefault("compiled" if node["compiled"] else "pure Python (slower)", []).append(node["node"])
    return _grouped_line("build", builds, nodes)


def engine_lines(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return a list with one line that names the nodes' storage engines. It is empty unless a node uses SQLite."""
    engines: dict[str, list[str]] = {}
    for node in nodes:
        if name := _ENGINE_NAMES.get(node.get("storage_engine", "")):
            engines.setdefault(name, []).append(node["node"])
    return _grouped_line("storage engine", engines, nodes) if "SQLite" in engines else []


def _grouped_line(label: str, groups: Mapping[str, list[str]], nodes: Sequence[NodeStatus]) -> list[str]:
    """Return a line with each value of `groups` and its nodes. If all nodes that replied agree, none is named."""
    replied = sum("version" in node for node in nodes)
    parts = [value if len(names) == replied else f"{value} on {', '.join(names)}" for value, names in groups.items()]
    return [f"{label}: {'; '.join(parts)}"] if parts else []


def latency_lines(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return lines that say which requests the columns p50 and p99 cover, and which nodes had none."""
    lines = []
    if recent := [node for node in nodes if "latency_period_s" in node]:
        idle = ", ".join(node["node"] for node in recent if not node["latency_ms"]["p99"])
        covered = f"p50 and p99 cover the last {duration(recent[0]['latency_period_s'])}"
        lines.append(f"{covered}, in which {idle} coordinated no request" if idle else covered)
    return lines


def status_notes(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return notes on blocked work and unusual peers.

    They cover tombstones that cannot be purged until a replica returns (R35), Paxos proposals with an unknown outcome,
    stuck transactions, peers with another version of the ring, and peers that are much busier than the rest.
    """
    notes = []
    lacks_quorum = any(node.get("without_quorum") for node in nodes)
    for node in nodes:
        deleted = node.get("tombstones") or {}
        proposals = node.get("proposals") or {}
        for other, count in sorted((deleted.get("waits_for") or {}).items()):
            notes.append(f"{node['node']}: {counted(count, 'tombstone')} cannot be purged until {other} is available")
        if reasons := deleted.get("blocked_because"):
            notes.append(f"{node['node']}: the purge waits, because {' and '.join(reasons)}")
        if proposals.get("undecided", 0) > _UNDECIDED_MAX:
            undecided = counted(proposals["undecided"], "proposal")
            notes.append(f"{node['node']}: {undecided} still undecided; background Paxos rounds will resolve them")
        transactions = node.get("transactions") or {}
        if transactions.get("open") and transactions["oldest_s"] >= (_STUCK_TXN_S if lacks_quorum else _SLOW_TXN_S):
            keys = counted(transactions["open"], "key")
            notes.append(
                f"{node['node']}: {keys} locked by transactions while some keys have no quorum;"
                " restart the failed nodes"
                if lacks_quorum
                else f"{node['node']}: {keys} in unfinished transactions, the oldest for"
                f" {duration(transactions['oldest_s'])}; the cause is unknown"
            )
        notes += _link_notes(node)
    return notes


def _link_notes(node: NodeStatus) -> list[str]:
    notes = []
    for other, link in (node.get("links") or {}).items():
        if link["epoch"] not in (None, node.get("epoch")):
            notes.append(f"{node['node']}: {other} is at ring epoch {link['epoch']}, not {node.get('epoch')}")
        if link["busy"] and (load := link["load"]) is not None:
            notes.append(
                f"{node['node']}: reads avoid {other}, whose event loop lags by {load['loop_ms']:.1f} ms"
                f" ({counted(load['in_flight'], 'request')} in flight)"
            )
    return notes


def usage_lines(node: NodeStatus) -> list[str]:
    """Describe a node's session reads, watchers and CRDT operations. Unused features produce no line."""
    ops = node.get("ops") or {}
    merging = node.get("merging") or {}
    lines = []
    alone = ops.get("session get", 0)
    forwarded = ops.get("session get, sent on", 0)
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


def hint_lines(node: NodeStatus) -> list[str]:
    """Return lines that describe a node's queued and dropped hints (hinted handoff), and its unresponsive peers.

    The list is usually empty.
    """
    pending = node.get("hints_owed") or {}
    dropped = node.get("hints_dropped") or {}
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
