"""Render a node's metrics in the Prometheus text format.

Each component keeps its own counters as plain integers. STATUS and this module read the same counters, so they cannot
disagree. Labels never contain keys or the names of undeclared stores, so clients cannot create new time series (S14).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import reduce
from itertools import accumulate
from operator import getitem
from typing import Any, Final, cast

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvclient.wire.status import DEGRADED_CAUSES
from kvnode.core.acl import User
from kvnode.server.metrics import BOUNDS_S, Histogram
from kvnode.server.node.node import Node
from kvnode.server.top.recorder import Recorder

_METRICS: Final = (
    ("kvnode_ready", "is_ready", "1 if `/readyz` succeeds, so that the other nodes can rely on this one, else 0."),
    (
        "kvnode_partitions_without_quorum",
        "without_quorum",
        "Partitions on this node with too few working replicas for a quorum.",
    ),
    ("kvnode_requests_in_flight", "in_flight", "Client requests accepted and not yet completed."),
    ("kvnode_refusals_total reason", "refusals", "Client requests that failed without being applied, by reason."),
    ("kvnode_rounds_total", "rounds.begun", "Paxos rounds started by this node."),
    ("kvnode_round_retries_total", "rounds.retried", "Paxos rounds retried after being preempted or timing out."),
    (
        "kvnode_prepares_avoided_total",
        "rounds.prepares_avoided",
        "Paxos rounds that skipped the prepare phase by using a cached promise.",
    ),
    (
        "kvnode_round_duration_seconds",
        "rounds.takes_ms",
        "Moving average of the duration of a Paxos round, in seconds.",
    ),
    ("kvnode_connections", "connections", "Open inbound connections from clients and other nodes."),
    ("kvnode_connections_max", "connections_max", "Maximum number of client connections."),
    (
        "kvnode_connections_turned_away_total",
        "turned_away",
        "Connections rejected or evicted because of a connection limit.",
    ),
    ("kvnode_watchers", "watchers", "Watch requests waiting for a key to change."),
    ("kvnode_transactions_open", "transactions.open", "Keys on this node with an unfinished multi-key transaction."),
    ("kvnode_hints", "hints", "Hints (missed writes, one per key and node) queued for other nodes."),
    ("kvnode_hints_delivered_total", "hints_delivered", "Hints (missed writes) delivered to other nodes."),
    (
        "kvnode_hints_dropped_total reason",
        "hints_dropped",
        "Hints discarded and left for anti-entropy to repair, by reason.",
    ),
    ("kvnode_repairs_total", "repairs", "Key replicas repaired by read repair or anti-entropy."),
    ("kvnode_read_repairs_total", "read_repairs", "Key replicas repaired by reads that this node coordinated."),
    (
        "kvnode_comparisons_total",
        "anti_entropy.comparisons",
        "Anti-entropy sessions initiated and completed by this node.",
    ),
    (
        "kvnode_repair_budget_used_ratio",
        "repair_budget.used",
        "Fraction of the rate limit for background repair that is in use.",
    ),
    ("kvnode_tombstones", "tombstones.count", "Tombstones on this node. Absent after startup until they are counted."),
    (
        "kvnode_purge_scheduled",
        "tombstones.waiting",
        "Deleted or expiring keys that this node's purge holds in memory.",
    ),
    ("kvnode_purge_late_seconds", "tombstones.late_s", "How long the keys that the purge is working on have been due."),
    (
        "kvnode_tombstones_blocked",
        "tombstones.blocked",
        "Tombstones whose purge is waiting for a replica or a ring change.",
    ),
    ("kvnode_tombstones_purged_total", "tombstones.purged", "Dead keys that this node has purged from all replicas."),
    ("kvnode_ring_epoch", "epoch", "Epoch of the ring in use, which increases with each membership change."),
    ("kvnode_ring_changing", "change.is_joint", "1 while a membership change is in progress, else 0."),
    (
        "kvnode_ring_partitions_wanted",
        "change.wanted",
        "Partitions that this node must receive in the current membership change.",
    ),
    (
        "kvnode_ring_partitions_received",
        "change.have",
        "Partitions that this node has fully received in the current membership change.",
    ),
    ("kvnode_keys", "keys", "Keys with a value on this node. Absent after startup until they are counted."),
    ("kvnode_storage_bytes", "bytes", "Size of the node's data files, in bytes."),
    ("kvnode_live_bytes", "live_bytes", "Size of the node's keys and values without compression, in bytes."),
    ("kvnode_compaction_running", "compaction.running", "1 while the node compacts its files to free space, else 0."),
    ("kvnode_compactions_total", "compaction.runs", "Completed compactions of all of the node's files."),
    (
        "kvnode_compaction_freed_bytes_total",
        "compaction.freed_bytes",
        "Disk space that compactions have freed, in bytes.",
    ),
    ("kvnode_disk_full", "disk.is_full", "1 while the node rejects writes for lack of disk space, else 0."),
    ("kvnode_disk_free_bytes", "disk.free_bytes", "Free space on the data disk, in bytes."),
    ("kvnode_disk_reserve_bytes", "disk.reserve_bytes", "Free disk space below which writes are rejected, in bytes."),
    ("kvnode_syncs_total", "syncs", "Syncs of the write-ahead log to disk."),
    (
        "kvnode_sync_duration_seconds",
        "load.commit_ms",
        "Time that the latest periodic write took to reach the disk, in seconds.",
    ),
    (
        "kvnode_clock_offset_seconds",
        "clock_offset_ms",
        "Offset of this machine's clock from the cluster median, in seconds; positive if ahead.",
    ),
    (
        "kvnode_certificate_expiry_timestamp_seconds",
        "certificate_ends_s",
        "Unix time at which the first certificate in use at the node expires: its own, its CA's or a user's.",
    ),
    (
        "kvnode_last_backup_timestamp_seconds",
        "last_backup_ms",
        "Unix time at which the latest backup that this node knows of was complete; 0 if there was none.",
    ),
    (
        "kvnode_last_point_timestamp_seconds",
        "last_point_ms",
        "Unix time of the newest point of a continuous backup that this node knows of; 0 if there was none.",
    ),
    ("kvnode_defects_total", "defects", "Requests that failed with an internal error (an unexpected exception)."),
    ("kvnode_uptime_seconds", "uptime_s", "Time since the node started, in seconds."),
    ("process_cpu_seconds_total", "cpu_s", "User and system CPU time of the node process, in seconds."),
    ("process_resident_memory_bytes", "rss_bytes", "Resident memory of the node process, in bytes."),
)
"""The exported metrics, as tuples of (name, path in STATUS, help text).

If a metric's value is a mapping, its name is followed by the name of a label.
"""


def render(node: Node, user: User | None) -> str:
    """Return the node's current metrics that `user` may see, or with None all, in the Prometheus text format."""
    return generate_latest(_NodeCollector(node, user)).decode()


class _NodeCollector(Collector):
    def __init__(self, node: Node, user: User | None) -> None:
        self._node = node
        self._user = user

    def collect(self) -> Iterator[Metric]:
        for family in self._families():
            if self._user is not None:
                _restrict(family, self._user)
            yield family

    def _families(self) -> Iterator[Metric]:
        stats = self._node.stats()
        statistics = self._node.statistics
        identity = (self._node.config.cluster_name, stats["node"], stats["version"])
        yield _family(
            "kvnode_build_info cluster node version",
            "Always 1; the labels give the cluster, node and version.",
            {identity: 1},
        )
        for name, path, text in _METRICS:
            value = reduce(getitem, path.split("."), cast(Any, stats))
            values = {(label,): each for label, each in value.items()} if isinstance(value, dict) else {(): value}
            yield _family(name, text, values, 1000 if path.endswith("_ms") else 1)
        causes = {(cause,): stats["degraded"] == cause for cause in DEGRADED_CAUSES}
        yield _family("kvnode_degraded cause", "1 if the node reports itself as degraded for this cause.", causes)
        avoided = {(peer,): bool(link["degraded"] or link["is_slow"]) for peer, link in stats["links"].items()}
        yield _family("kvnode_peer_degraded peer", "1 if the peer is degraded or responds slowly, else 0.", avoided)
        up = {(peer,): state == "up" for peer, state in stats["peers"].items()}
        yield _family("kvnode_peer_up peer", "1 if the peer is connected and replies to heartbeats, else 0.", up)
        trips = {(peer,): link["rtt_ms"] for peer, link in stats["links"].items()}
        yield _family(
            "kvnode_peer_round_trip_seconds peer",
            "Round-trip time of the latest heartbeat to the peer, in seconds.",
            trips,
            1000,
        )
        yield _family(
            "kvnode_requests_total kind store_class outcome",
            "Client requests completed, by kind, store class and outcome.",
            statistics.requests(),
        )
        yield from _store_metrics(self._node, is_counted=stats["keys"] is not None)
        yield from _user_metrics(statistics.clients)
        took = {(kind,): histogram for kind, histogram in statistics.durations.items()}
        yield _histograms(
            "kvnode_request_duration_seconds kind",
            "Time from a request's arrival to its reply, in seconds; sampled under load.",
            took,
        )
        yield _histograms(
            "kvnode_request_queue_seconds",
            "Time from a request's arrival until processing starts, in seconds; sampled under load.",
            {(): statistics.queued},
        )
        yield _histograms(
            "kvnode_loop_lateness_seconds",
            "Event-loop lag, measured as the delay of a periodic timer, in seconds.",
            {(): statistics.lateness},
        )


def _restrict(family: Metric, user: User) -> None:
    """Remove the series of the stores and users that `user` may not see (S14).

    The fullest of the hidden stores keeps its ratio, without its name. Otherwise the alert about budgets would never
    fire in a Prometheus that has the token of an application.
    """
    samples, family.samples = family.samples, []
    fullest: dict[str, float] = {}
    for sample in samples:
        labels = sample.labels
        if "store" in labels and not user.sees_store_metrics(labels["store"]):
            if when_full := labels.get("when_full"):
                fullest[when_full] = max(sample.value, fullest.get(when_full, 0.0))
        elif "user" not in labels or user.sees_user_metrics(labels["user"]):
            family.samples.append(sample)
    for when_full, ratio in fullest.items():
        family.add_sample(family.name, {"store": "", "when_full": when_full}, ratio)


def _user_metrics(clients: Recorder) -> Iterator[Metric]:
    """Yield the metrics of the users that have made a call. Clients cannot choose these labels (S14)."""
    clients.collect()
    users = {(name,): totals for name, totals in clients.users.items()}
    yield _family(
        "kvnode_user_calls_total user",
        "Calls that the user's clients have sent to this node. The label is empty in a cluster without users.",
        {label: totals.calls for label, totals in users.items()},
    )
    yield _family(
        "kvnode_user_request_bytes_total user",
        "Bytes that this node has received from the user's clients.",
        {label: totals.received_bytes for label, totals in users.items()},
    )
    yield _family(
        "kvnode_user_reply_bytes_total user",
        "Bytes that this node has sent to the user's clients.",
        {label: totals.sent_bytes for label, totals in users.items()},
    )


def _store_metrics(node: Node, *, is_counted: bool) -> Iterator[Metric]:
    """Yield the metrics of the declared stores (R134). Sizes are absent until the node has counted all its rows."""
    usage = node.usage
    stores = node.view.stores
    budgets = node.store_budgets.stats()
    counts = {(name,): usage.of(name) for name in stores if is_counted}
    traffic = {(name,): each for name, each in node.view.traffic.items()}
    yield _family(
        "kvnode_store_keys store",
        "Keys of the store with a value on this node.",
        {label: each.keys for label, each in counts.items()},
    )
    yield _family(
        "kvnode_store_live_bytes store",
        "Size of the store's keys and values on this node, in bytes.",
        {label: each.live_bytes for label, each in counts.items()},
    )
    yield _family(
        "kvnode_store_tombstones store",
        "Tombstones of the store on this node.",
        {label: each.tombstones for label, each in counts.items()},
    )
    yield _family(
        "kvnode_store_budget_bytes store",
        "The store's `bytes_max`, for one copy in the whole cluster. 0 without a budget.",
        {(name,): store.bytes_max for name, store in stores.items()},
    )
    yield _family(
        "kvnode_store_budget_used_ratio store when_full",
        "The store's size in the whole cluster, as this node knows it, divided by its budget. 0 without a budget.",
        {
            (name, store.when_full): budget["bytes"] / budget["bytes_max"] if (budget := budgets.get(name)) else 0
            for name, store in stores.items()
            if is_counted
        },
    )
    yield _family(
        "kvnode_store_evictions_total store",
        "Keys that this node has evicted from the store, on all replicas.",
        {(name,): usage.evictions.get(name, 0) for name in stores},
    )
    yield _family(
        "kvnode_store_requests_total store",
        "Requests for a key of the store that this node has coordinated, without scans and watches.",
        {label: each.requests for label, each in traffic.items()},
    )
    yield _family(
        "kvnode_store_hits_total store",
        "Reads of the store that found a value.",
        {label: each.hits for label, each in traffic.items()},
    )
    yield _family(
        "kvnode_store_misses_total store",
        "Reads of the store that found no value.",
        {label: each.misses for label, each in traffic.items()},
    )


def _family(names: str, text: str, values: Mapping[Any, float | None], per_unit: int = 1) -> Metric:
    """Build one metric. `names` is its name, followed by those of its labels, and `values` is keyed by their values.

    Each value is divided by `per_unit`, and a value of None is left out.
    """
    name, *labels = names.split()
    family = (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(name, text, labels=labels)
    for labelled, value in values.items():
        if value is not None:
            family.add_metric(labelled, value / per_unit)
    return family


def _histograms(names: str, text: str, histograms: Mapping[Any, Histogram]) -> Metric:
    name, *labels = names.split()
    family = HistogramMetricFamily(name, text, labels=labels)
    bounds = [*map(str, BOUNDS_S), "+Inf"]
    for labelled, histogram in histograms.items():
        family.add_metric(labelled, list(zip(bounds, accumulate(histogram.counts), strict=True)), histogram.sum_s)
    return family
