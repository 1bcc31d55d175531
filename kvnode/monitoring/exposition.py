"""Render a node's metrics in the Prometheus text format.

Each component keeps its own counters as plain integers. STATUS and this module read the same counters, so they cannot
disagree. No label contains a key or store name, so clients cannot create time series and users cannot learn what others
store.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import reduce
from itertools import accumulate
from operator import getitem
from typing import Any, Final

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvnode.metrics import BOUNDS_S, Histogram
from kvnode.node import Node

_METRICS: Final = (
    ("kvnode_ready", "is_ready", "1 while /readyz answers 200."),
    ("kvnode_partitions_without_quorum", "without_quorum", "Own partitions with too few owners in reach."),
    ("kvnode_requests_in_flight", "in_flight", "Requests accepted and not yet answered."),
    ("kvnode_refusals_total reason", "refusals", "Requests that were not applied."),
    ("kvnode_rounds_total", "rounds.begun", "Consensus rounds begun."),
    ("kvnode_round_retries_total", "rounds.retried", "Rounds that were beaten or timed out."),
    ("kvnode_prepares_avoided_total", "rounds.prepares_avoided", "Rounds that used a cached promise."),
    ("kvnode_round_duration_seconds", "rounds.takes_ms", "Moving average of the time of a round."),
    ("kvnode_connections", "connections", "Open connections."),
    ("kvnode_connections_max", "connections_max", "Limit of client connections."),
    ("kvnode_connections_turned_away_total", "turned_away", "Connections closed for lack of room."),
    ("kvnode_watchers", "watchers", "Watches that wait for a change."),
    ("kvnode_transactions_open", "transactions.open", "Transactions that are not finished."),
    ("kvnode_hints", "hints", "Keys owed to other nodes."),
    ("kvnode_hints_delivered_total", "hints_delivered", "Hints delivered."),
    ("kvnode_hints_dropped_total reason", "hints_dropped", "Hints given up and left to comparisons."),
    ("kvnode_repairs_total", "repairs", "Copies repaired by reads and comparisons."),
    ("kvnode_comparisons_total", "anti_entropy.comparisons", "Comparisons of hash trees begun."),
    ("kvnode_repair_budget_used_ratio", "repair_budget.used", "Part of the repair budget in use."),
    ("kvnode_tombstones", "tombstones.waiting", "Deletes known to wait for their purge."),
    ("kvnode_tombstones_blocked", "tombstones.blocked", "Deletes whose purge waits for another node."),
    ("kvnode_tombstones_purged_total", "tombstones.purged", "Deletes purged."),
    ("kvnode_ring_epoch", "epoch", "Number of the ring in use."),
    ("kvnode_ring_changing", "change.is_joint", "1 while the set of nodes changes."),
    ("kvnode_ring_partitions_wanted", "change.wanted", "Partitions that this change hands to the node."),
    ("kvnode_ring_partitions_received", "change.have", "Partitions that it has received completely."),
    ("kvnode_keys", "keys", "Keys with a value; absent until they are counted after a start."),
    ("kvnode_storage_bytes", "bytes", "Size of the data files."),
    ("kvnode_disk_free_bytes", "disk.free_bytes", "Free space on the data disk."),
    ("kvnode_disk_reserve_bytes", "disk.reserve_bytes", "Free space below which writes are refused."),
    ("kvnode_syncs_total", "syncs", "Syncs of the write-ahead log."),
    ("kvnode_sync_duration_seconds", "load.commit_ms", "Time that the latest periodic write took to reach the disk."),
    ("kvnode_clock_offset_seconds", "clock_offset_ms", "How far the clock is ahead of the median node's."),
    ("kvnode_certificate_expiry_timestamp_seconds", "certificate_ends_s", "When the certificate or its CA expires."),
    ("kvnode_defects_total", "defects", "Unforeseen exceptions that ended a request."),
    ("kvnode_uptime_seconds", "uptime_s", "Time since the node started."),
    ("process_cpu_seconds_total", "cpu_s", "User and system CPU time."),
    ("process_resident_memory_bytes", "rss_bytes", "Resident memory."),
)
"""For each metric: its name (followed by a label name if the value is a mapping), its path in STATUS, and its help
text.
"""


def render(node: Node) -> str:
    """Return the node's current metrics in the Prometheus text format."""
    return generate_latest(_NodeCollector(node)).decode()


class _NodeCollector(Collector):
    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterator[Metric]:
        stats, statistics = self._node.stats(), self._node.statistics
        identity = (self._node.config.cluster_name, stats["node"], stats["version"])
        yield _family("kvnode_build_info cluster node version", "Who this is; always 1.", {identity: 1})
        for name, path, text in _METRICS:
            value: Any = reduce(getitem, path.split("."), stats)
            values = {(label,): each for label, each in value.items()} if isinstance(value, dict) else {(): value}
            yield _family(name, text, values, 1000 if path.endswith("_ms") else 1)
        up = {(peer,): state == "up" for peer, state in stats["peers"].items()}
        yield _family("kvnode_peer_up peer", "1 while another node is linked and not silent.", up)
        trips = {(peer,): link["rtt_ms"] for peer, link in stats["links"].items()}
        yield _family("kvnode_peer_round_trip_seconds peer", "Time of the last heartbeat.", trips, 1000)
        yield _family("kvnode_requests_total kind store_class outcome", "Requests answered.", statistics.requests())
        took = {(kind,): histogram for kind, histogram in statistics.durations.items()}
        yield _histograms("kvnode_request_duration_seconds kind", "From arrival to answer; sampled.", took)
        yield _histograms("kvnode_request_queue_seconds", "From arrival to start; sampled.", {(): statistics.queued})
        yield _histograms("kvnode_loop_lateness_seconds", "How late a periodic timer fires.", {(): statistics.lateness})


def _family(names: str, text: str, values: Mapping[Any, float | None], per_unit: int = 1) -> Metric:
    name, *labels = names.split()
    family = (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(name, text, labels=labels)
    for labelled, value in values.items():
        if value is not None:
            family.add_metric(labelled, value / per_unit)
    return family


def _histograms(names: str, text: str, histograms: Mapping[Any, Histogram]) -> Metric:
    name, *labels = names.split()
    family, bounds = HistogramMetricFamily(name, text, labels=labels), [*map(str, BOUNDS_S), "+Inf"]
    for labelled, histogram in histograms.items():
        family.add_metric(labelled, list(zip(bounds, accumulate(histogram.counts), strict=True)), histogram.sum_s)
    return family
