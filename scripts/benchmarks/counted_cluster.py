"""The program that `scripts/instructions.py` runs under callgrind: a client and three nodes in one thread.

The event loop, the clocks and the network are the simulator's, without randomness, and are not counted. The nodes use
the real storage engine, whose threads' jobs run as callbacks.

Each callback is counted for one component. Bytes from a client, and replies from other nodes, are the coordinator's
work, which includes that of its own replica. Requests from other nodes and completed writes are the replica's. A
callback belongs to the component that scheduled it, unless it is a node's timer.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import kvclient
from kvclient import runtime
from kvclient.options import Consistency
from kvnode.config import StoreConfig, local
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.worker import Worker
from kvnode.testing.simulation.clocks import SimClock, SimTimers
from kvnode.testing.simulation.loop import SimLoop
from kvnode.testing.simulation.network import SimNetwork
from kvnode.testing.simulation.processes import SimHandle, SimProcess, SimTask
from kvnode.testing.simulation.transport import Flow, SimTransport
from kvnode.testing.simulation.world import MAIN, SimWorld
from scripts.benchmarks import callgrind

COMPONENTS = ("client", "coordinator", "replica", "log", "timers")
CLIENT, COORDINATOR, REPLICA, LOG, TIMERS = range(len(COMPONENTS))
WORKLOADS = (
    "strong-put", "strong-get", "quorum-put", "quorum-get", "eventual-put", "eventual-get", "default-put",
    "default-get", "new-put", "idle",
)  # fmt: skip
IDLE_S = 4
_STORES: dict[str, Consistency | None] = {
    "strong": "strong",
    "quorum": "quorum",
    "eventual": "eventual",
    "default": None,
}
_DYNAMO_STORES = {name: StoreConfig(name, w=1) for name in ("quorum", "eventual")}
"""Without a number for `w`, the puts of these stores would be strong."""
_KEYS, _VALUE = 256, b"v" * 100
_LATENCY_S, _SYNC_S, _STEP_S = 0.0003, 0.0005, 1e-9
_SIMULATED = {
    SimLoop: ("time", "call_soon", "call_later", "call_at", "create_task", "get_debug"),
    SimClock: ("wall_ms", "machine_ms", "monotonic_s"),
    SimTimers: ("call_soon", "call_later"),
    SimTransport: ("write", "get_write_buffer_size"),
    SimHandle: ("cancel",),
    SimTask: ("__hash__",),
}
"""The methods of the simulator that the product calls."""


def operations(in_flight: int) -> int:
    """Return how many operations are counted."""
    return in_flight * max(8, 128 // in_flight)


class Meter:
    """Assigns the simulator's callbacks to components, and counts them while `is_counting` is true."""

    def __init__(self, world: SimWorld, only: int | None) -> None:
        """Hook into the simulator. With `only`, no other component is counted."""
        self.is_counting = False
        self._loop, self._only, self._component = world.loop, only, TIMERS
        self._dialled: set[object] = set()
        create_handle, connect, on_bytes = SimHandle.__init__, SimNetwork.connect, SimTransport.on_bytes

        def new_handle(handle: SimHandle, callback: Any, args: Any, context: Any, process: SimProcess) -> None:
            create_handle(
                handle, self._run_callback, (self._component, self._loop.now_s, callback, args), context, process
            )

        async def new_connection(*arguments: Any) -> Any:
            connection = await connect(*arguments)
            self._dialled.add(connection[0])
            return connection

        def receive(transport: SimTransport, data: bytes) -> None:
            is_request = transport not in self._dialled and transport._into.sender.process.name != MAIN
            if transport.is_over or transport._is_closing:
                on_bytes(transport, data)
            else:
                self.run(REPLICA if is_request else COORDINATOR, transport._protocol.data_received, data)

        patch.object(SimHandle, "__init__", new_handle).start()
        patch.object(SimNetwork, "connect", new_connection).start()
        patch.object(SimTransport, "on_bytes", receive).start()
        patch.object(self._loop, "create_future", partial(asyncio.Future, loop=self._loop)).start()
        for kind, methods in _SIMULATED.items():
            for name in methods:
                patch.object(kind, name, callgrind.uncounted(getattr(kind, name))).start()

    def _run_callback(self, component: int, scheduled_s: float, callback: Any, args: Any) -> None:
        if isinstance(getattr(callback, "__self__", None), Flow | SimTransport | InlineWorker):
            callback(*args)
        else:
            self.run(TIMERS if self._loop.now_s - scheduled_s > _LATENCY_S / 2 else component, callback, *args)

    def run(self, component: int, function: Callable[..., object], *arguments: Any) -> None:
        """Call `function` as part of `component`, or as part of the client if that is the current process."""
        self._component = component = CLIENT if self._loop.current.name == MAIN else component
        if self.is_counting and self._only in (None, component):
            callgrind.counted(component, function, *arguments)
        else:
            function(*arguments)


class InlineWorker(Worker):
    """Runs the storage engine's jobs on the event loop, each after the time of a sync."""

    def __init__(self, meter: Meter, name: str, loop: SimLoop) -> None:
        self._meter, self._loop = meter, loop

    def submit(self, job: Callable[[], None], on_done: Callable[[], None] | None, on_error: object) -> None:
        """Run `job` and then `on_done`. An error ends the simulation."""
        self._loop.call_later(_SYNC_S, self._run_job, job, on_done)

    def _run_job(self, job: Callable[[], None], on_done: Callable[[], None] | None) -> None:
        self._meter.run(LOG, job)
        if on_done is not None:
            self._meter.run(REPLICA, on_done)


class Driver:
    """Runs the workloads, each with workers that send one request after another."""

    def __init__(self, world: SimWorld, meter: Meter, kv: kvclient.Kv) -> None:
        self._world, self._meter, self._kv = world, meter, kv
        self._new_keys = (f"new{number:08}" for number in itertools.count())

    async def run(self, workload: str, in_flight: int, *, is_counted: bool) -> None:
        """Run a workload once."""
        level, _, call = workload.partition("-")
        store = self._kv.store(level, consistency=_STORES.get(level, "strong"))
        count = operations(in_flight)
        old_keys = (f"key{number % _KEYS}" for number in range(count))
        keys = iter(list(itertools.islice(self._new_keys, count) if level == "new" else old_keys))

        async def put() -> None:
            for key in keys:
                await store.put(key, _VALUE)

        async def get() -> None:
            for key in keys:
                await store.get(key)

        if level == "new":  # The counted checkpoint must not include the rows of earlier workloads.
            await self._checkpoint_all()
        await asyncio.sleep(1.03 - self._world.loop.now_s % 1)  # Periodic work is in the same phase for every run.
        await store.get("key0")  # A client that has been idle first catches up with the cluster.
        self._meter.is_counting = is_counted
        if workload == "idle":
            await asyncio.sleep(IDLE_S)
        else:
            await asyncio.gather(*(put() if call == "put" else get() for _ in range(in_flight)))
            await asyncio.sleep(self._world.config.limits.commit_delay_s + 0.005)  # The replicas learn the outcome.
        if level == "new":  # Each new key is eventually moved from the log to the database.
            await self._checkpoint_all()
        self._meter.is_counting = False

    async def _checkpoint_all(self) -> None:
        await asyncio.gather(*(self._checkpoint(host.engine, host.process) for host in self._world.hosts))

    def _checkpoint(self, engine: Any, process: Any) -> asyncio.Future[None]:
        done = self._world.loop.create_future()
        self._world.loop.post(process, 0.0, engine.checkpoint, partial(done.set_result, None))
        return done


def main(folder: Path, only: str, runs: list[tuple[str, int]]) -> None:
    """Write one profile for each workload and number of requests in flight."""
    config = local(3)
    config = replace(config, partitions=16, stores={**config.stores, **_DYNAMO_STORES})
    world = SimWorld(1, config, fifo=True)
    world.loop.step_s = _STEP_S
    world.network.latency_s, world.network.jitter_s, world.network.socket_bytes = _LATENCY_S, 0.0, 1 << 20
    meter = Meter(world, COMPONENTS.index(only) if only else None)

    def open_engine(loop: SimLoop, process: SimProcess, disk: object, fatal: Any) -> DiskEngine:
        loop.current = process  # The engine's callbacks belong to the process that schedules them.
        return DiskEngine.open(folder / process.name, config.limits, fatal, loop)

    async def measure() -> None:
        await world.serving()
        for name in ("fraction", "random_bytes", "now_s", "slept_s"):
            setattr(runtime, name, callgrind.uncounted(getattr(runtime, name)))
        async with kvclient.connect(world.addresses) as kv:
            for name, level in _STORES.items():
                store = kv.store(name, consistency=level)
                await store.put_many({f"key{number}": _VALUE for number in range(_KEYS)}, raise_errors=True)
            await asyncio.sleep(3)
            driver = Driver(world, meter, kv)
            for run in runs:  # The interpreter specializes the code that it has run a few times.
                await driver.run(*run, is_counted=False)
            callgrind.start()
            for run in runs:
                await driver.run(*run, is_counted=True)
                callgrind.end_profile()
            os._exit(0)

    patch("kvnode.server.storage.disk.Worker", partial(InlineWorker, meter)).start()
    patch("kvnode.testing.simulation.world.SimEngine", open_engine).start()
    for index in range(len(config.nodes)):
        world.start(index)
    world.run(measure())


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], [(run.split(":")[0], int(run.split(":")[1])) for run in sys.argv[3:]])
