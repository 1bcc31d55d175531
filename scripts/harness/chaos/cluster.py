"""A real cluster that can be hurt in every way: `kvnode up --proxied`, with faults on purpose.

Decides: which deaths are findings.  Leaves to others: the faults themselves (`kvnode.local.faulty`), what to do when.

Whatever kills a node that nobody meant to kill is a finding: `deaths` returns every death, and `excuse` says beforehand
which one is meant and which words its log must then have, until `end_excuses`.

The set of nodes may change (`rings`): `names` has those that there are now.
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

from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, fault_cluster, plan, statefile
from kvnode.local.statefile import LocalError
from kvnode.util import logs
from scripts.harness.chaos.convergence import REPAIR_INTERVAL_S
from scripts.harness.chaos.disks import SmallDisk

COPIES_MAX = 5
"""Of each key, however many nodes there are."""
GC_GRACE_S = 60
"""The least that a configuration may say."""
_DEATH = re.compile(r"^node (\S+) \(pid \d+\) (?:exited|was killed|did not stop)")


class Death(NamedTuple):
    """A node's process that ended without being told to."""

    node: str
    words: str


class Lost(NamedTuple):
    """A disk that is gone for good, and with it eventual writes that it may have had alone."""

    node: str
    """Whose clients may have asked it; nothing: those of any node."""
    since_ns: int
    """What was acknowledged before was seen on all replicas."""
    until_ns: int


class Cluster(fault_cluster.FaultCluster):
    """A running cluster and its faults; made by `running`."""

    def __init__(self, config: Config, small_disk: SmallDisk | None) -> None:
        super().__init__(config)
        self.moving: set[str] = set()
        """Those that come or go: they need not serve."""
        self.lost: list[Lost] = []
        self.small_disk = small_disk
        """The disk of the first node, if it could be given one of its own."""
        self._excuses: list[Death] = []
        """Deaths that are meant: of which node, with which words in its log."""
        self._deaths: list[Death] = []
        """Those that nobody had meant, of the first `_judged` that there were."""
        self._judged = 0

    @property
    def majority(self) -> int:
        """How many nodes are more than half."""
        return len(self.names) // 2 + 1

    @property
    def replicas(self) -> int:
        """How many copies each key has."""
        return self.config.stores["default"].replicas

    @property
    def hosts(self) -> list[tuple[str, int]]:
        """The same as pairs of host and port."""
        return [(host, int(port)) for host, _, port in (address.rpartition(":") for address in self.addresses)]

    def follow(self, addresses: Mapping[str, str]) -> None:
        """Hear which nodes there are now, and where they listen."""
        self.names = sorted(addresses)
        self._addresses |= addresses

    @property
    def filled(self) -> str:
        """The node whose disk can really be full; nothing if none has one of its own."""
        first = self.config.nodes[0].id
        return first if self.small_disk is not None and first in self.names else ""

    def rows(self, name: str) -> Path:
        """The folder of a node's rows."""
        return self.directory / name / "rows"

    async def restart(self, *names: str) -> None:
        """Start nodes again, after draining them if they run.  Raises LocalError, with what the node said.

        One that has left stays away, and one that comes or goes need not serve.
        """
        await asyncio.gather(*(self._restart(name) for name in names if name in self.names))

    async def _restart(self, name: str) -> None:
        try:
            await super().restart(name)
        except LocalError:
            if name in self.names and name not in self.moving:
                raise

    async def start(self, name: str, like: str = "") -> None:
        """Start a node with an empty disk, which then waits to be let in: perhaps in the place of `like`.  Raises
        LocalError."""
        await self.control("kill", name)
        for path in (self.directory / name).glob("*"):  # the directory itself may be a disk
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        answer = await self._request(do="start", node=name, like=like)
        state = next(node["state"] for node in answer["nodes"] if node["id"] == name)
        if state != "waiting":
            raise LocalError(f"{name} has a new disk and is {state}{answer['last_words'].get(name, '')}")

    async def reload(self) -> None:
        """Tell the nodes that run to read their certificates again."""
        await self._request(do="reload", config="")

    async def restore(self) -> None:
        """Undo everything, a full disk too."""
        if self.small_disk is not None:
            self.small_disk.free()
        await super().restore()

    def excuse(self, node: str, words: str) -> None:
        """Say that a node may die from now on, if its log then has these words."""
        self.deaths()
        self._excuses.append(Death(node, words))

    def end_excuses(self) -> None:
        """Say that no death is meant any more."""
        self.deaths()
        self._excuses.clear()

    def deaths(self) -> list[Death]:
        """Return every death that nobody had meant, with the node's last words."""
        new = self._all_deaths()[self._judged :]
        self._judged += len(new)
        for death in new:
            if not any(excuse.node == death.node and excuse.words in death.words for excuse in self._excuses):
                self._deaths.append(death)
        return self._deaths

    def _all_deaths(self) -> list[Death]:
        log = self.directory / statefile.LOGS / daemon.LOG_NAME
        whole, _, _ = log.read_text("utf-8", "replace").rpartition("\n")  # the last line may still be written
        said = map(logs.parse_message, whole.splitlines())
        return [Death(match[1], words) for words in said if (match := _DEATH.match(words))]


def plan_cluster(directory: Path, nodes: int) -> Config:
    """Return the configuration of a cluster to be hurt.

    Small buffers, so that its disks see every kind of file; trees are compared often, and what is deleted is purged
    within a run that is longer than a minute.
    """
    config = configuration.local(nodes, directory / "cluster")
    copies = min(nodes, COPIES_MAX)
    stores = {
        name: replace(store, replicas=copies, q1=0, q2=0, gc_grace_s=GC_GRACE_S)
        for name, store in config.stores.items()
    }
    limits = replace(
        config.limits,
        disk_reserve_bytes=16 << 20,
        write_buffer_bytes=1 << 20,
        repair_interval_s=REPAIR_INTERVAL_S,
        hint_age_s=GC_GRACE_S / 2,
    )
    return plan.on_free_ports(replace(config, stores=stores, limits=limits))


@contextmanager
def running(directory: Path, nodes: int, *, small_disk: bool) -> Iterator[Cluster]:
    """Run a cluster until the block ends.  `small_disk`: give its first node a disk of its own, which can be full."""
    config = plan_cluster(directory, nodes)
    directory.mkdir(parents=True, exist_ok=True)
    disk = SmallDisk.mount(config.data_dir / config.nodes[0].id) if small_disk else None
    try:
        with fault_cluster.running(config):
            yield Cluster(config, disk)
    finally:
        if disk is not None:
            disk.unmount()


__all__ = ["Cluster", "Death", "LocalError", "Lost", "plan_cluster", "running"]
