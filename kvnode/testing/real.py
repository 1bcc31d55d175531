"""A cluster of real node processes that consecutive tests share.

Between tests, all keys are deleted. If a test injected a fault, the cluster is replaced instead: it may hold a hint or
an undecided proposal that no scan sees yet, and that write would surface in a later test.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn
from weakref import WeakValueDictionary

import kvclient
from kvnode.config import Config
from kvnode.faults.fault_log import FaultLog
from kvnode.faults.interface import Faults
from kvnode.local import daemon, plan, statefile
from kvnode.local.chaos import Chaos
from kvnode.local.process_faults import ProcessFaults, running_nodes
from kvnode.server.process import writers
from kvnode.testing.simulated import SimulatedFaults

__all__ = ["Cluster", "Faults", "Processes", "RealFaults"]

DELETES_MAX = 500
"""Number of keys per store that are deleted in one pass."""
PASSES_MAX = 10
"""Maximum passes of deleting all keys between tests. If keys remain after that, a new cluster is cheaper."""
_by_directory: Final[WeakValueDictionary[Path, Processes]] = WeakValueDictionary()
"""The processes of each `Cluster`. A field would keep tests from pickling the cluster for a worker."""


@dataclass(frozen=True)
class Cluster:
    """A running cluster of real nodes on this machine. The fixture `kv_cluster` provides an instance."""

    address: str
    """The addresses of all nodes, to pass to `kvclient.connect`. They stay the same for the whole pytest session."""
    nodes: tuple[str, ...]
    """The node names: "n1", "n2", and so on."""
    directory: Path
    """The directory with the nodes' data and logs, to pass to `kvnode --data-dir`."""

    def chaos(self, *, seed: int = 0, kinds: Iterable[str] | None = None) -> Chaos:
        """Inject random faults for the duration of a `with` or `async with` block.

        Faults can affect every node and outlast a call's timeout, so the program will see errors.

        Args:
            seed: The same seed gives the same faults, in the same order and with the same pauses between them.
            kinds: Some of "kill", "pause", "partition" and "calls", or "all". None means all but "calls", which
                disturbs the calls of this process, and of those that the block starts.

        Returns:
            A context manager that, on exit, removes all faults and waits for the cluster to recover.

        Raises:
            ValueError: A kind is unknown, or is impossible with this number of nodes.
        """
        if (processes := _by_directory.get(self.directory)) is None:
            raise ValueError("this Cluster does not control its nodes: use the one from the fixture `kv_cluster`")
        return Chaos(RealFaults(processes), seed, kinds)


class Processes:
    """Runs a test cluster of real node processes on free ports, with its data under `directory`.

    The first call of `fresh` starts the cluster, and `close` stops it.
    """

    def __init__(self, config: Config, directory: Path) -> None:
        self._config = plan.on_free_ports(config)
        self._directory = directory
        self._address = ",".join(node.address for node in self._config.nodes)
        self._running = ExitStack()
        self._starts = 0
        self._writers: list[writers.WriterTable] = []
        self.nodes = tuple(node.id for node in config.nodes)
        self.is_reusable = False
        self.fault_log = FaultLog()

    def fresh(self) -> Cluster:
        """Return the cluster with all nodes serving and all stores empty. Raises LocalError if it cannot start."""
        if not (self.is_reusable and self.states() == dict.fromkeys(self.nodes, "serving") and self._empty()):
            self.close()
            self._starts += 1
            self._config = replace(self._config, data_dir=self._directory / str(self._starts))
            for node in self.nodes:  # delete the data on close, but keep the logs for debugging
                self._running.callback(shutil.rmtree, self._config.data_dir / node, ignore_errors=True)
            variables, self._writers = self._running.enter_context(writers.tables(self.nodes))
            self._running.enter_context(daemon.cluster(self._config, "--proxied", variables=variables))
            self._running.callback(RealFaults(self).kill, *self.nodes)  # a graceful drain would only waste time
            self.is_reusable = True
        self.fault_log = FaultLog(node.address for node in self._config.nodes)
        self.fault_log.writers = [table.last_writes for table in self._writers]
        _by_directory[self._config.data_dir] = self
        return Cluster(self._address, self.nodes, self._config.data_dir)

    def close(self) -> None:
        """Stop all processes."""
        self.is_reusable = False
        self._running.close()

    def request(self, **request: Any) -> dict[str, Any]:
        """Send a request to the cluster's supervisor and return the reply. Raises LocalError."""
        return statefile.send_request(self._config.data_dir, daemon.START_TIMEOUT_S, **request)

    def states(self) -> dict[str, str]:
        """Return the state ("serving", "paused", ...) of each node that has a running process."""
        return running_nodes(self.request)

    def _empty(self) -> bool:
        import uvloop  # late, so that Windows can import this module

        with ThreadPoolExecutor(1) as aside:  # this thread's event loop belongs to the tests
            try:  # uvloop's clock runs on if the tests have frozen the time
                return aside.submit(uvloop.run, _delete_all(self._address)).result()
            except kvclient.KvError:
                return False


async def _delete_all(address: str) -> bool:
    """Delete keys until a complete scan finds none. Return False if `PASSES_MAX` passes were not enough."""
    async with kvclient.connect(address) as kv:
        for _ in range(PASSES_MAX):
            filled = [kv.store(name) for name, stats in (await kv.stores(complete=True)).items() if stats["has_keys"]]
            if not filled:
                return True
            for store in filled:
                keys = [item.key async for item in store.scan(values=False, complete=True, limit=DELETES_MAX)]
                await asyncio.gather(
                    *(store.delete(key, consistency="strong", concurrency="last-write") for key in keys)
                )
    return False


class RealFaults(ProcessFaults):
    """The faults of the shared cluster, which no later test reuses once a fault was injected."""

    def __init__(self, processes: Processes) -> None:
        super().__init__(processes.nodes, processes.request, processes.fault_log)
        self._processes = processes

    if not TYPE_CHECKING:  # otherwise type checkers would accept any attribute name

        def __getattr__(self, name: str) -> NoReturn:
            hint = ": use the fixture `simulated`" if hasattr(SimulatedFaults, name) else ""
            raise AttributeError(f"real nodes do not support the fault {name!r}{hint}")

    def _inject(self, **request: Any) -> None:
        self._processes.is_reusable = False
        super()._inject(**request)
