"""A real cluster (`kvnode up --proxied`) with fault injection and detection of unexpected node exits.

Any unexpected exit of a node is a violation, and `unexpected_exits` returns them. A nemesis declares an intended exit
in advance with `expect_exit`, which applies until `clear_expected_exits`. Membership can change during a run; `names`
lists the current nodes.
"""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from kvclient.wire.stores import MAJORITY
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, fault_cluster, plan, statefile
from kvnode.local.statefile import LocalError
from kvnode.util import logs
from scripts.harness.chaos.convergence import REPAIR_INTERVAL_S
from scripts.harness.chaos.disks import RESERVE_BYTES, SmallDisk

REPLICAS_MAX = 5
"""Maximum replication factor, regardless of the number of nodes."""
CACHE = "cache"
CACHE_BYTES = 20_000
"""The budget of the store that evicts, if the run has one."""
GC_GRACE_S = 60
"""The smallest tombstone grace period that the configuration accepts."""
_EXIT_MESSAGE = re.compile(r"^node (\S+) \(pid \d+\) (?:exited|was killed|did not stop)")


class NodeExit(NamedTuple):
    """A node process that exited without being stopped by the harness, and the supervisor's log message about it."""

    node: str
    message: str


class LostDisk(NamedTuple):
    """A permanently lost disk, and the period in which it may have held the only copy of an eventual write."""

    node: str
    """The node whose clients may have written to the disk, or "" for the clients of any node."""
    since_ns: int
    """Writes acknowledged before this time were confirmed on all replicas."""
    until_ns: int


class ChaosCluster(fault_cluster.FaultCluster):
    """A running cluster with fault injection for chaos tests. Create it with `running`."""

    def __init__(self, config: Config, small_disk: SmallDisk | None) -> None:
        super().__init__(config)
        self.moving: set[str] = set()
        """Nodes that are joining or leaving, and so are not required to be serving."""
        self.lost: list[LostDisk] = []
        self.small_disk = small_disk
        """The first node's dedicated tmpfs, or None if one could not be mounted."""
        self._expected_exits: list[NodeExit] = []
        """Expected exits: the node, and the text that the log message must contain."""
        self._unexpected_exits: list[NodeExit] = []
        """The unexpected exits among the first `_checked` exits in the log."""
        self._checked = 0

    @property
    def majority(self) -> int:
        """The smallest number of nodes that is more than half of the cluster."""
        return len(self.names) // 2 + 1

    @property
    def replicas(self) -> int:
        """The replication factor of the default store."""
        return self.config.stores["default"].replicas

    @property
    def w_is_majority(self) -> bool:
        """Whether the stores have `w = "majority"` instead of a number."""
        return self.config.stores["default"].w == MAJORITY

    @property
    def hosts(self) -> list[tuple[str, int]]:
        """The addresses of the current nodes, as (host, port) pairs."""
        return [(host, int(port)) for host, _, port in (address.rpartition(":") for address in self.addresses)]

    def update_members(self, addresses: Mapping[str, str]) -> None:
        """Update the current node names and their addresses after a membership change."""
        self.names = sorted(addresses)
        self._addresses |= addresses

    @property
    def tmpfs_node(self) -> str:
        """The node that has a dedicated tmpfs, which can really be filled, or "" if there is none."""
        first = self.config.nodes[0].id
        return first if self.small_disk is not None and first in self.names else ""

    def rows(self, name: str) -> Path:
        """Return the path of a node's database directory."""
        return self.directory / name / "rows"

    async def restart(self, *names: str) -> None:
        """Restart nodes, draining those that are running. Raises LocalError with the node's output on failure.

        Nodes that have left the cluster are skipped, and failures of joining or leaving nodes are ignored.
        """
        await asyncio.gather(*(self._restart(name) for name in names if name in self.names))

    async def _restart(self, name: str) -> None:
        try:
            await super().restart(name)
        except LocalError:
            if name in self.names and name not in self.moving:
                raise

    async def start(self, name: str, like: str = "") -> None:
        """Start a node with an empty data directory, so that it waits for admission.

        `like` optionally names the node that it will replace. Raises LocalError if the node does not reach that state.
        """
        await self.control("kill", name)
        for path in (self.directory / name).glob("*"):  # the directory itself may be a mount point
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        reply = await self._request(do="start", node=name, like=like)
        state = next(node["state"] for node in reply["nodes"] if node["id"] == name)
        if state != "waiting":
            raise LocalError(
                f"{name} was started with an empty disk and is {state} instead of "
                f"waiting{reply['last_words'].get(name, '')}"
            )

    async def reload(self) -> None:
        """Make the running nodes reload their certificates."""
        await self._request(do="reload", config="")

    async def restore(self) -> None:
        """Remove all injected faults, including a filled disk."""
        if self.small_disk is not None:
            self.small_disk.free()
        await super().restore()

    def expect_exit(self, node: str, message: str) -> None:
        """Allow `node` to exit from now on, provided that the log message about the exit contains `message`."""
        self.unexpected_exits()
        self._expected_exits.append(NodeExit(node, message))

    def clear_expected_exits(self) -> None:
        """Treat all further node exits as unexpected."""
        self.unexpected_exits()
        self._expected_exits.clear()

    def unexpected_exits(self) -> list[NodeExit]:
        """Return all unexpected node exits so far, each with the node's last output."""
        new = self._all_exits()[self._checked :]
        self._checked += len(new)
        for node_exit in new:
            if not any(
                expected.node == node_exit.node and expected.message in node_exit.message
                for expected in self._expected_exits
            ):
                self._unexpected_exits.append(node_exit)
        return self._unexpected_exits

    def _all_exits(self) -> list[NodeExit]:
        log = self.directory / statefile.LOGS / daemon.LOG_NAME
        whole, _, _ = log.read_text("utf-8", "replace").rpartition("\n")  # the last line may be incomplete
        messages = map(logs.parse_message, whole.splitlines())
        return [NodeExit(match[1], message) for message in messages if (match := _EXIT_MESSAGE.match(message))]


def plan_cluster(
    directory: Path, nodes: int, *, is_evicting: bool = False, engine: str = "auto", w: int | str = MAJORITY
) -> Config:
    """Return the configuration of a chaos cluster.

    Small write buffers make RocksDB create every kind of file. Anti-entropy runs often, and tombstones are purged in
    any run longer than a minute.
    """
    config = configuration.local(nodes, directory / "cluster")
    copies = min(nodes, REPLICAS_MAX)
    stores = {
        name: replace(store, replicas=copies, q1=0, q2=0, w=w, gc_grace_s=GC_GRACE_S)
        for name, store in config.stores.items()
    }
    if is_evicting:
        stores[CACHE] = replace(stores["default"], name=CACHE, bytes_max=CACHE_BYTES, when_full="evict")
    limits = replace(
        config.limits,
        disk_reserve_bytes=RESERVE_BYTES,
        write_buffer_bytes=1 << 20,
        register_bytes_max=16 << 20,  # a few large values reach the limit on loaded rows (R192)
        repair_interval_s=REPAIR_INTERVAL_S,
        hint_age_s=GC_GRACE_S / 2,
    )
    return plan.on_free_ports(replace(config, stores=stores, limits=limits, storage_engine=engine))


@contextmanager
def running(
    directory: Path,
    nodes: int,
    *,
    small_disk: bool,
    is_evicting: bool = False,
    engine: str = "auto",
    w: int | str = MAJORITY,
) -> Iterator[ChaosCluster]:
    """Run a chaos cluster for the duration of the block.

    With `small_disk`, the first node gets a dedicated tmpfs that can be filled.
    """
    config = plan_cluster(directory, nodes, is_evicting=is_evicting, engine=engine, w=w)
    directory.mkdir(parents=True, exist_ok=True)
    disk = SmallDisk.mount(config.data_dir / config.nodes[0].id) if small_disk else None
    try:
        with fault_cluster.running(config):
            yield ChaosCluster(config, disk)
    finally:
        if disk is not None:
            disk.unmount()


__all__ = ["ChaosCluster", "LocalError", "LostDisk", "NodeExit", "plan_cluster", "running"]
