"""Real nodes that many tests use, one after the other.

Decides: how each test comes by empty stores.  Usually every key is deleted.  A cluster that was hurt is replaced
instead: it may hold a write that no scan sees yet, as a hint or a proposal, and that would turn up in a later test.
Leaves to others: processes and proxies (`kvnode.local`).
"""

from __future__ import annotations

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import kvclient
from kvnode.config import Config
from kvnode.local import daemon, plan, statefile
from kvnode.local.partition import Pair
from kvnode.testing.faults import Action, Faults
from kvnode.testing.simulated import SimulatedFaults

DELETES_MAX = 500
"""Keys of a store that are deleted at once."""
PASSES_MAX = 10
"""If so many passes over the stores leave something, a new cluster is cheaper."""


@dataclass(frozen=True)
class Cluster:
    """Real nodes on this machine."""

    address: str
    """Of all nodes, as `kvclient.connect` takes it; the same for the whole session."""
    nodes: tuple[str, ...]
    """Their names: "n1", "n2", ..."""
    directory: Path
    """Their data and logs: what `--data-dir` of the command `kvnode` takes."""


class Processes:
    """Keeps a cluster running from the first `fresh` until `close`, on free ports and below `directory`."""

    def __init__(self, config: Config, directory: Path) -> None:
        self._config = plan.on_free_ports(config)
        self._directory = directory
        self._address = ",".join(node.address for node in self._config.nodes)
        self._running = ExitStack()
        self._starts = 0
        self.nodes = tuple(node.id for node in config.nodes)
        self.is_reusable = False

    def fresh(self) -> Cluster:
        """Return the cluster, with every node serving and every store empty.  Raises LocalError if it cannot start."""
        if not (self.is_reusable and self.states() == dict.fromkeys(self.nodes, "serving") and self._empty()):
            self.close()
            self._starts += 1
            self._config = replace(self._config, data_dir=self._directory / str(self._starts))
            for node in self.nodes:  # the logs stay, for whoever looks into a failure
                self._running.callback(shutil.rmtree, self._config.data_dir / node, ignore_errors=True)
            self._running.enter_context(daemon.cluster(self._config, "--proxied"))
            self._running.callback(RealFaults(self).kill, *self.nodes)  # nothing is worth waiting for a drain
            self.is_reusable = True
        return Cluster(self._address, self.nodes, self._config.data_dir)

    def close(self) -> None:
        """End every process."""
        self.is_reusable = False
        self._running.close()

    def ask(self, **request: Any) -> dict[str, Any]:
        """Return the supervisor's answer to a request.  Raises LocalError."""
        return statefile.send_request(self._config.data_dir, daemon.START_TIMEOUT_S, **request)

    def states(self) -> dict[str, str]:
        """Return how each node is that has a process: serving, paused, ..."""
        return {node.id: node.state for node in statefile.parse_children(self.ask(do="status")) if node.pid}

    def _empty(self) -> bool:
        with ThreadPoolExecutor(1) as aside:  # the event loop of this thread is the tests' own
            try:
                return aside.submit(asyncio.run, _delete_all(self._address)).result()
            except kvclient.KvError:
                return False


async def _delete_all(address: str) -> bool:
    """Delete keys until a complete scan finds none; return whether it came to that."""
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


class RealFaults(Faults):
    """Signals and proxies.  Each call returns when it is done; `restart` and `heal` when the nodes serve."""

    def __init__(self, processes: Processes) -> None:
        super().__init__(processes.nodes)
        self._processes = processes

    if not TYPE_CHECKING:  # else type checkers would take any name for a fault

        def __getattr__(self, name: str) -> NoReturn:
            hint = ": use the fixture `simulated`" if hasattr(SimulatedFaults, name) else ""
            raise AttributeError(f"real nodes have no fault {name!r}{hint}")

    def heal(self) -> None:
        """Undo every fault.  Raises LocalError, with its last words, if a node does not come back."""
        self._processes.ask(do="heal")
        states = self._processes.states()
        for node, state in states.items():
            if state == "paused":
                self.resume(node)
        for node in self._nodes:
            if node not in states:
                self.restart(node)

    def _act(self, action: Action, node: str) -> None:
        if action == "restart" or node in self._processes.states():
            self._hurt(do=action, node=node)

    def _cut(self, links: set[Pair]) -> None:
        self._hurt(do="cut", links=sorted(links))

    def _delay(self, links: set[Pair], delay_s: float) -> None:
        self._hurt(do="slow", links=sorted(links), delay_ms=delay_s * 1000, jitter_ms=0, bytes_per_s=0)

    def _hurt(self, **request: Any) -> None:
        self._processes.is_reusable = False
        self._processes.ask(**request)
