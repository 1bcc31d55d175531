"""Measure the overhead that grows with cluster size.

The first table covers the rings of large clusters: how evenly keys are distributed, how long a node takes to compute
the ring at start-up, and the size and client CPU cost of the routing table that each node sends to each client. The
second table covers real clusters of the given sizes (default: 3, 9 and 16 nodes), both idle and with one strong write
at a time.
"""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import msgpack  # type: ignore[import-untyped]

import kvclient.sync
from kvclient.net.routing.router import Router
from kvclient.net.routing.routing_table import Table
from kvnode import config as configuration
from kvnode.server.cluster.view import View, table_for_clients
from kvnode.tools.admin import output
from scripts.benchmarks.cluster import running
from scripts.benchmarks.command import Report, number, options

RINGS = ((3, 1, 256), (3, 16, 256), (3, 16, 4096), (10, 16, 256), (10, 16, 4096))
"""Cluster shapes to measure, as (hosts, nodes per host, partitions)."""
SECONDS = 10.0
COPIES = 3
RING_HEADERS = (
    "hosts x nodes", "partitions", "max replicas / mean", "max primaries / mean", "start ms", "KB sent", "client ms",
)  # fmt: skip
CLUSTER_HEADERS = ("nodes", "ms CPU/s idle", "syncs/s idle", "ms CPU/s with writes", "syncs/s", "files", "memory")
OPTIONS = options() | {
    "nodes": number(None, "sizes of real clusters (default: 3 9 16)") | {"nargs": "*", "default": [3, 9, 16]}
}


def timed[T](work: Callable[[], T]) -> tuple[T, float]:
    """Call `work` and return its result and its CPU time in milliseconds."""
    begun_s = time.process_time()
    return work(), (time.process_time() - begun_s) * 1e3


def ring(hosts: int, each: int, partitions: int) -> tuple[object, ...]:
    """Return the table row for the ring of `hosts` hosts with `each` nodes per host."""
    config = configuration.local(hosts * each)
    nodes = tuple(replace(node, zone=str(number // each)) for number, node in enumerate(config.nodes))
    config = replace(config, nodes=nodes, partitions=partitions)
    view, made_ms = timed(lambda: View(config, 0))
    owned = Counter(index for order in view.preference for index in order[:COPIES])
    first = Counter(order[0] for order in view.preference)
    mean = partitions / len(nodes)
    stats = {"cluster": "local", "name": "n1", "epoch": 1}
    sent = msgpack.packb({**stats, **table_for_clients(config, view)})
    _, taken_ms = timed(lambda: Router(Table(msgpack.unpackb(sent))).refresh())
    most = f"{max(owned.values()) / mean / COPIES:.2f}", f"{max(first.values()) / mean:.2f}"
    return f"{hosts} x {each}", partitions, *most, f"{made_ms:.0f}", f"{len(sent) / 1000:.1f}", f"{taken_ms:.1f}"


def real_cluster(nodes: int) -> tuple[object, ...]:
    """Start a cluster of `nodes` nodes and return its table row."""
    with running(nodes) as cluster, kvclient.sync.connect(cluster.seeds) as kv:

        def used() -> tuple[float, int]:
            return cluster.cpu_s(), sum(stats.get("syncs", 0) for stats in kv.status().values())

        def per_node_and_s(work: Callable[[], object]) -> tuple[str, str]:
            begun_s, (used_s, syncs) = time.monotonic(), used()
            work()
            used_s, syncs = used()[0] - used_s, used()[1] - syncs
            shares = nodes * (time.monotonic() - begun_s)
            return f"{1e3 * used_s / shares:.1f}", f"{syncs / shares:.1f}"

        def write() -> None:
            for at in range(int(SECONDS * 20)):
                kv.put(f"key{at}", at, consistency="strong")
                time.sleep(0.05)

        time.sleep(SECONDS / 2)  # let start-up activity finish
        costs = *per_node_and_s(lambda: time.sleep(SECONDS)), *per_node_and_s(write)
        processes = cluster.processes().values()
        memory = output.size(max(process.memory_info().rss for process in processes))
        return nodes, *costs, max(process.num_fds() for process in processes), memory


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    rings, clusters = [ring(*each) for each in RINGS], list(map(real_cluster, arguments.nodes))
    document = {
        "rings": [dict(zip(RING_HEADERS, row, strict=True)) for row in rings],
        "clusters": [dict(zip(CLUSTER_HEADERS, row, strict=True)) for row in clusters],
    }
    return Report(document, RING_HEADERS, rings, [output.table(CLUSTER_HEADERS, clusters)])
