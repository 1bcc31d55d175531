"""Run a cluster for a benchmark, on free ports and in a temporary directory."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

import kvclient
from kvclient.wire.status import NodeStatus
from kvnode import config as configuration
from kvnode.config import Config, StoreConfig
from kvnode.local import daemon, plan, statefile
from kvnode.tools.admin import probe
from scripts.benchmarks.common import cpu_s


class BenchCluster:
    """A running cluster, with helpers to query and control its nodes."""

    def __init__(self, config: Config) -> None:
        self.config, self.directory = config, config.data_dir
        self.addresses = [(node.host, node.port) for node in config.nodes]
        self.seeds = [node.address for node in config.nodes]

    def connect(self, timeout: float = 30) -> kvclient.Connecting:
        """Connect a client."""
        return kvclient.connect(self.seeds, timeout=timeout)

    def processes(self) -> dict[str, psutil.Process]:
        """Return the process of each running node."""
        return {node.id: psutil.Process(node.pid) for node in statefile.running(self.directory).nodes if node.pid}

    def cpu_s(self) -> float:
        """Return the CPU seconds that the running nodes have used."""
        return sum(map(cpu_s, self.processes().values()))

    def disk_bytes(self, node: str = "n1", without: tuple[str, ...] = ()) -> int:
        """Return the size of a node's files, except for those with the given names."""
        total = 0
        for file in (self.directory / node).rglob("*"):
            with suppress(FileNotFoundError):  # a compaction has removed it
                total += file.stat().st_size if file.name not in without else 0
        return total

    async def stats(self) -> list[NodeStatus]:
        """Return the status of every node that responds."""
        return [status for status in await probe.statuses(self.addresses) if isinstance(status, dict)]

    async def control(self, what: str, node: str) -> None:
        """Kill or restart a node."""
        await asyncio.to_thread(statefile.send_request, self.directory, 700.0, do=what, node=node)

    async def until_equal(self, timeout_s: float = 300.0) -> float:
        """Wait until the Merkle roots of three nodes are equal, and return the seconds waited."""
        began = time.perf_counter()
        while time.perf_counter() - began < timeout_s:
            trees = [one["anti_entropy"] for one in await self.stats()]
            is_ready = len(trees) == 3 and all(tree["trees"] == 1 for tree in trees)
            if is_ready and len({tree["roots"]["3"] for tree in trees}) == 1:
                return time.perf_counter() - began
            await asyncio.sleep(0.1)
        raise SystemExit(f"the replicas did not converge within {timeout_s:g} s")


@contextmanager
def running(
    nodes: int = 3, *stores: StoreConfig, with_gateway: bool = False, **settings: Any
) -> Iterator[BenchCluster]:
    """Run a cluster for the duration of the block. It has `stores` beside the default, and `settings` in its Config."""
    with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
        config = replace(configuration.local(nodes, Path(directory)), partitions=configuration.partitions_for(nodes))
        config = replace(config, stores={**config.stores, **{store.name: store for store in stores}}, **settings)
        config = plan.on_free_ports(config)
        with daemon.cluster(config, with_gateway=with_gateway):
            yield BenchCluster(config)
