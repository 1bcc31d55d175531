"""The back end of the gateway's web dashboard: cluster status, `explain` output and fault injection.

It implements the `Console` protocol of `kvnode.dapr.http.dashboard`, selects the node statistics that are sent to the
browser, and controls who may inject faults.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from typing import cast

import kvclient
from kvclient.internal import Table, degraded_nodes, describe_cause
from kvclient.wire.status import NodeStatus
from kvnode.config import Config, is_loopback
from kvnode.faults import partition
from kvnode.local import statefile
from kvnode.tools.admin import diagnosis, probe, store_summary, survival, top
from kvnode.tools.admin.replica_versions import observe
from kvnode.tools.admin.top import Rename
from kvnode.tools.cli import explain, status_table
from kvnode.tools.cli.status_report import Stats, with_role

FAULTS = ("kill", "restart", "pause", "resume", "cut", "heal")
FAULT_TIMEOUT_S = 8.0
"""Seconds that the dashboard waits for the supervisor to inject a fault.

It is less than the gateway's shutdown timeout. The supervisor still completes a request that takes longer.
"""
_NODE_FIELDS = (
    "node",
    "state",
    "incarnation",
    "address",
    "keys",
    "bytes",
    "ops_per_s",
    "p99_ms",
    "latency_period_s",
    "peers",
    "hints",
    "repairs",
    "read_repairs",
    "syncs",
)


class DashboardBackend:
    """Provides the gateway's web dashboard with the status, explain and fault commands of one cluster."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._table: Table | None = None
        self._ring: Stats = {}
        self._is_admin: bool | None = None if config.security.clients == "users" else True
        self._fault_lock = asyncio.Lock()

    @property
    def is_open(self) -> bool:
        """Whether this gateway belongs to a local cluster that needs no authentication.

        That is the case if `kvnode up` has started the gateway, and the nodes accept clients without credentials.
        """
        state = self._supervised()
        return state is not None and state.pid == os.getppid() and self._config.security.clients != "users"

    async def describe(self, kv: kvclient.Kv, nodes: Sequence[Stats], stores: Mapping[str, str]) -> Stats:
        """Return the cluster summary that the gateway's dashboard displays, given each node's status report."""
        statuses = cast("Sequence[NodeStatus]", nodes)
        await self._follow_ring(statuses)
        state = self._supervised()
        table = self._table
        # Nodes report `writable` only to users who are not admins. That saves the request of `_check_admin`, which the
        # nodes would refuse and count as an error.
        if any("writable" in node for node in statuses):
            self._is_admin = False
        elif self._is_admin is None and self._allows_faults(state):
            await self._check_admin(kv)
        # Only the supervisor knows that a process is paused, down or starting. A running node knows its state better.
        inactive = {node.id: node.state for node in state.nodes if node.state != "serving"} if state else {}
        statuses = [{**node, "state": inactive.get(node["node"], node["state"])} for node in statuses]
        roles = {node["name"]: node["state"] for node in self._ring.get("nodes", ())}
        degraded = degraded_nodes({node["node"]: node for node in statuses})
        causes = {name: describe_cause(cause) for name, cause in degraded.items()}
        change = [f"{self._ring['what']}; run `kvnode ring` to see the progress"] if self._ring.get("is_joint") else []
        settings = {name: asdict(table.settings(store)) for name, store in stores.items()} if table else {}
        return {
            "cluster": self._config.cluster_name,
            "sizes": {name: store_summary.quorums(fields) for name, fields in settings.items()},
            "quorums": store_summary.quorum_lines(settings, [node.get("version", "") for node in statuses]),
            # The diagnosis is quadratic in the number of nodes, so it must not block the event loop.
            **await asyncio.to_thread(_diagnose, table, statuses, is_local=state is not None),
            "ring": table and {"epoch": table.epoch, "partitions": table.partitions, "arcs": _arcs(table)},
            "nodes": [
                {name: with_role(node, roles).get(name) for name in _NODE_FIELDS}
                | {"degraded": causes.get(node["node"], ""), "zone": table.zones.get(node["node"], "") if table else ""}
                for node in statuses
            ],
            "epoch": max((node.get("epoch", 0) for node in statuses), default=0),
            "healing": [
                *change,
                *(line for node in statuses for line in status_table.hint_lines(node)),
                *status_table.status_notes(statuses),
            ],
            "tombstones": sum(node.get("tombstones", {}).get("count") or 0 for node in statuses),
            "has_faults": self._allows_faults(state) and bool(self._is_admin),
        }

    async def explain(self, look: Callable[[], Awaitable[Stats]]) -> Stats:
        """Return the output of `kvnode explain` as a title, table rows and notes, with the newest ETag."""
        stats, versions = await observe(look)
        return {
            "headers": explain.HEADERS,
            "etag": versions.newest_etag,
            "bytes": versions.value_bytes,
            "is_writing": bool(versions.nodes("writing")),
            "replied": len(stats["replicas"]) - len(versions.nodes("down")),
            "replicas": len(stats["replicas"]),
            **explain.build_parts(stats, versions)._asdict(),
        }

    async def top(self, kv: kvclient.Kv, shown_as: Rename) -> Stats:
        """Return the result of `kvnode top --json`, with the stores and keys that `shown_as` gives or hides."""
        return await top.fetch(kv, rename=shown_as)

    async def inject_fault(self, kv: kvclient.Kv, what: str, node: str) -> None:
        """Have the supervisor inject one of `FAULTS`. Raises kvclient.AccessDenied or kvclient.InvalidRequest."""
        state = self._supervised()
        if state is None or not self._allows_faults(state):
            raise kvclient.AccessDenied(
                "fault injection requires `kvnode up --proxied` and a gateway on a loopback address"
            )
        await self._check_admin(kv)
        if not self._is_admin:
            raise kvclient.AccessDenied('fault injection requires a gateway user that has a rule with do = "admin"')
        names = [child.id for child in state.nodes]
        if what not in FAULTS:
            raise kvclient.InvalidRequest(f"unknown fault {what!r:.80}; the faults are {', '.join(FAULTS)}")
        if what != "heal" and node not in names:
            raise kvclient.InvalidRequest(f"unknown node {node!r:.80}; the nodes are {', '.join(names)}")
        if self._fault_lock.locked():
            raise kvclient.InvalidRequest("another fault injection is in progress; try again in a moment")
        async with self._fault_lock:
            cuts = partition.links_to_cut(partition.parse_sides(node, names)) if what == "cut" else ()
            before = (await self._request(do="status"))["cuts"] if cuts else ()
            await self._request(do=what, node=node, links=[*before, *cuts])

    async def _request(self, **request: object) -> Stats:
        try:
            return await asyncio.to_thread(statefile.send_request, self._config.data_dir, FAULT_TIMEOUT_S, **request)
        except statefile.LocalError as error:
            raise kvclient.InvalidRequest(str(error)) from error

    async def _follow_ring(self, nodes: Sequence[NodeStatus]) -> None:
        """Update the cached ring and routing table if a node's status reports a newer ring.

        They are not fetched on every poll, because each fetch costs a handshake and an audit log entry.
        """
        latest = max(nodes, key=lambda node: node.get("epoch", -1))
        if latest.get("epoch", -1) > self._ring.get("epoch", -1):
            host, _, port = latest["address"].rpartition(":")
            addresses = [(host, int(port))]
            name = self._config.cluster_name
            with contextlib.suppress(probe.ProbeError):  # the next poll retries
                ring = await probe.change(addresses, name, probe.describe_ring())
                # The table is fetched second, so it is never older than the ring.
                self._ring, self._table = ring, await probe.table(addresses, name)

    async def _check_admin(self, kv: kvclient.Kv) -> None:
        """Update `_is_admin`, which says whether the gateway's user is an admin.

        Only the nodes can map a token to a user, so the check asks them to list the stores, which only admins may do.
        If the nodes are unreachable, the previous result is kept, so that the dashboard can still restart a killed
        cluster.
        """
        if self._config.security.clients == "users":
            try:
                await kv.stores(timeout=probe.TIMEOUT_S)
                self._is_admin = True
            except kvclient.AccessDenied:
                self._is_admin = False
            except kvclient.KvError:
                pass

    def _supervised(self) -> statefile.State | None:
        directory = self._config.data_dir
        return statefile.load(directory) if statefile.is_supervised(directory) else None

    def _allows_faults(self, state: statefile.State | None) -> bool:
        return state is not None and state.is_proxied and is_loopback(self._config.gateway.host)


def _diagnose(table: Table | None, nodes: Sequence[NodeStatus], *, is_local: bool) -> Stats:
    lasting = diagnosis.problems(table, nodes, is_local=is_local, with_tolerance=False)  # "survives" has it
    problems = diagnosis.concerns(lasting, nodes)
    has_quorum = table and diagnosis.has_quorums(table, nodes)
    return {
        "has_quorum": has_quorum,
        "survives": [survival.describe_now(survival.critical_now(table, nodes), nodes)] if table and has_quorum else [],
        "problems": problems,
        "is_only_catching_up": not lasting and bool(diagnosis.catching_up(nodes)),
        "well": diagnosis.healthy_summary(table, nodes) if table and not problems else "",
    }


def _arcs(table: Table) -> list[tuple[list[str], int]]:
    """Return each distinct replica list of the default store (primary first) with its number of partitions."""
    copies = table.settings("default").replicas
    counts = Counter(tuple(order[:copies]) for order in table.preference)
    return [([table.names[index] for index in owners], count) for owners, count in sorted(counts.items())]
