"""A real cluster that can be hurt in every way: `kvnode up --proxied`, with faults on purpose.

Decides: how each thing is done to a node, and that everything can be undone.  Leaves to others: what to do when.

Whatever kills a node that nobody meant to kill is a finding: `deaths` returns every death, and `excuse` says beforehand
which one is meant and which words its log must then have, until `end_excuses`.

The set of nodes may change (`rings`): `names` has those that there are now.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from kvnode import config as configuration
from kvnode import files, logs
from kvnode.config import Config
from kvnode.local import detached, plan, statefile
from kvnode.local.partition import Pair
from kvnode.local.statefile import LocalError
from kvnode.process import FAULTS_VARIABLE
from scripts.havoc.agreement import REPAIR_INTERVAL_S
from scripts.havoc.disks import SmallDisk

ASK_TIMEOUT_S = 90.0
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


class Cluster:
    """A running cluster and its faults; made by `running`."""

    def __init__(self, config: Config, faults: Path, small_disk: SmallDisk | None) -> None:
        self.config = config
        self.directory = config.data_dir
        self.names = [node.id for node in config.nodes]
        """The nodes of the ring, those that just come or go among them."""
        self.moving: set[str] = set()
        """Those that come or go: they need not serve."""
        self.lost: list[Lost] = []
        self.small_disk = small_disk
        """The disk of the first node, if it could be given one of its own."""
        self._addresses = {node.id: node.address for node in config.nodes}
        """Of all nodes that there ever were."""
        self._faults = faults
        self._offsets_ms: dict[str, int] = {}
        self._disks: dict[str, dict[str, Any]] = {}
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
    def addresses(self) -> list[str]:
        """Where all nodes listen."""
        return [self._addresses[name] for name in self.names]

    @property
    def hosts(self) -> list[tuple[str, int]]:
        """The same as pairs of host and port."""
        return [(host, int(port)) for host, _, port in (address.rpartition(":") for address in self.addresses)]

    def address(self, name: str) -> str:
        """Where a node listens, or has listened."""
        return self._addresses[name]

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

    # -- processes

    async def _ask(self, **request: Any) -> dict[str, Any]:
        return await asyncio.to_thread(statefile.ask, self.directory, ASK_TIMEOUT_S, **request)

    async def tell(self, what: str, *names: str) -> None:
        """Kill, pause or resume nodes, all at once; one that is down already stays down."""
        await asyncio.gather(*(self._ask(do=what, node=name) for name in names), return_exceptions=True)

    async def restart(self, *names: str) -> None:
        """Start nodes again, after draining them if they run.  Raises LocalError, with what the node said.

        One that has left stays away, and one that comes or goes need not serve.
        """
        await asyncio.gather(*(self._restart(name) for name in names if name in self.names))

    async def _restart(self, name: str) -> None:
        try:
            await self._ask(do="restart", node=name)
        except LocalError:
            if name in self.names and name not in self.moving:
                raise

    async def start(self, name: str, like: str = "") -> None:
        """Start a node with an empty disk, which then waits to be let in: perhaps in the place of `like`.  Raises
        LocalError."""
        await self.tell("kill", name)
        for path in (self.directory / name).glob("*"):  # the directory itself may be a disk
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        answer = await self._ask(do="start", node=name, like=like)
        state = next(node["state"] for node in answer["nodes"] if node["id"] == name)
        if state != "waiting":
            raise LocalError(f"{name} has a new disk and is {state}{answer['last_words'].get(name, '')}")

    async def reload(self) -> None:
        """Tell the nodes that run to read their certificates again."""
        await self._ask(do="reload", config="")

    async def status(self, name: str) -> str:
        """Return how a node is: serving, down, paused, ...; "gone" if it has left."""
        answer = await self._ask(do="status")
        return str(next((node["state"] for node in answer["nodes"] if node["id"] == name), "gone"))

    # -- network

    async def cut(self, pairs: Iterable[Pair]) -> None:
        """Cut exactly these links."""
        await self._ask(do="cut", links=sorted(pairs))

    async def slow(self, pairs: Iterable[Pair], delay_ms: int, jitter_ms: int = 0, bytes_per_s: int = 0) -> None:
        """Make exactly these links slow."""
        await self._ask(do="slow", links=sorted(pairs), delay_ms=delay_ms, jitter_ms=jitter_ms, bytes_per_s=bytes_per_s)

    async def reset(self, pairs: Iterable[Pair]) -> None:
        """Break the connections dialled along these links."""
        await self._ask(do="reset", links=sorted(pairs))

    # -- clocks and disks

    def set_clock(self, name: str, offset_ms: int = 0) -> None:
        """Make a node's clock wrong by so much; 0: right."""
        self._offsets_ms[name] = offset_ms
        self._write(name)

    def set_disk(self, name: str, **facts: Any) -> None:
        """Make a node's disk go wrong in exactly this way; without facts it is healthy."""
        self._disks[name] = facts
        self._write(name)

    def _write(self, name: str) -> None:
        facts = {"clock_offset_ms": self._offsets_ms.get(name, 0), **self._disks.get(name, {})}
        files.replace(self._faults / f"{name}.json", json.dumps(facts).encode())

    # -- afterwards

    async def restore(self) -> None:
        """Undo everything: every link mended, every disk and clock healthy, every node serving."""
        await self._ask(do="heal")
        if self.small_disk is not None:
            self.small_disk.free()
        for name in self.names:
            self.set_clock(name)
            self.set_disk(name)
        for name in self.names:
            state = await self.status(name)
            if state == "paused":
                await self.tell("resume", name)
            elif state != "serving":
                await self.restart(name)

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
        log = self.directory / statefile.LOGS / detached.LOG_NAME
        whole, _, _ = log.read_text("utf-8", "replace").rpartition("\n")  # the last line may still be written
        said = map(logs.message_of, whole.splitlines())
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
    faults = directory / "faults"
    faults.mkdir(parents=True)
    os.environ[FAULTS_VARIABLE] = str(faults)  # for every process that we start
    disk = SmallDisk.mount(config.data_dir / config.nodes[0].id) if small_disk else None
    try:
        with detached.cluster(config, "--proxied"):
            yield Cluster(config, faults, disk)
    finally:
        if disk is not None:
            disk.unmount()


__all__ = ["Cluster", "Death", "LocalError", "Lost", "plan_cluster", "running"]
