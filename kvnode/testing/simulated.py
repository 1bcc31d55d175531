"""Runs a user's coroutine against a simulated cluster in virtual time, once per seed.

Within a simulated process, callbacks run in the order that asyncio guarantees, so programs may rely on that order.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Any

from kvnode.config import Config
from kvnode.faults import call_faults
from kvnode.faults.fault_log import FaultLog
from kvnode.faults.interface import Action, Faults
from kvnode.faults.partition import Pair, describe
from kvnode.faults.schedule import CALLS, Inject, chosen_kinds, draw_s, partitioning, schedule
from kvnode.testing.simulation.world import MAIN, SimHost, SimWorld

URL_VARIABLE = "KVNODE_URL"
PARTITIONS_A_NODE = 4
"""Number of partitions per simulated node.

It is high enough to make every node the first replica of some partition, and low enough for a fast start.
"""
EVENTS_MAX = 40
"""Number of recent events that a failure report includes."""
CALM_S = (0.001, 1.0)
"""Shortest and longest pause between the random faults of `Simulation.chaos`, in seconds.

A pause lasts from less than one client call to hundreds of calls.
"""
FAULT_S = (0.1, 30.0)
"""Shortest and longest duration of a random fault, in seconds.

The program under test does not notice the short faults, whereas the long ones outlast several timeouts.
"""
RECOVERY_S = 5.0
"""How long `Simulation.chaos` waits after its faults end, so that clients reconnect and nodes deliver hints."""


class SimulatedFaults(Faults):
    """Injects faults into a simulated cluster; available as `Simulation.faults`.

    In addition to the methods of `Faults`, it can fail disks, skew clocks and disrupt the program's own connections. No
    call takes any virtual time.
    """

    def __init__(self, world: SimWorld, note: Callable[[str], None]) -> None:
        log = FaultLog((node.address for node in world.config.nodes), lambda: world.loop.now_s)
        log.writers.append(world.last_writes_s.items)
        super().__init__([host.name for host in world.hosts], log)
        self._world = world
        self._note = note

    def disconnect(self, *nodes: str) -> None:
        """Silently block all traffic between the program and the given nodes.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        for host in self._hosts("disconnect the program from", nodes):
            self._log.begin("program", host.name, f"{host.name} cut off from the program")
            self._world.network.wire(MAIN, host.name).is_blocked = True
            self._world.network.wire(host.name, MAIN).is_blocked = True

    def hold_answers(self, *nodes: str) -> None:
        """Block the replies from the given nodes to the program. Its requests still arrive.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        for host in self._hosts("block the replies of", nodes):
            self._log.begin("program", host.name, f"{host.name} unable to reply")
            self._world.network.wire(host.name, MAIN).is_blocked = True

    def reset_connections(self, *nodes: str) -> None:
        """Reset the program's connections to the given nodes once. Some of the data in transit is lost.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        for host in self._hosts("reset the connections to", nodes):
            self._log.begin("reset", host.name, f"{host.name} resetting its connections")
            self._world.network.reset(MAIN, host.name)
            self._log.end(host.name, "reset")

    def cut_power(self, *nodes: str) -> None:
        """Power off the machines of the given nodes. Unsynced writes are lost, and peers are not notified.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        for host in self._hosts("cut the power of", nodes):
            self._log.begin("power", host.name, f"{host.name} without power")
            host.kill(0, silently=True)

    def fill_disk(self, *nodes: str) -> None:
        """Fill the disks of the given nodes. Each node notices on its next write.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        for host in self._hosts("fill the disk of", nodes):
            self._log.begin("disk", host.name, f"{host.name} with a full disk")
            host.disk.is_full = True

    def fail_disk(self, *nodes: str) -> None:
        """Make the next disk write of each given node fail, which stops its process.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        for host in self._hosts("fail the disk of", nodes):
            self._log.begin("disk", host.name, f"{host.name} with a failing disk")
            host.disk.fails = True

    def skew_clock(self, *nodes: str, offset: float) -> None:
        """Offset the wall clocks of the given nodes.

        Move all clocks forward to expire keys. The step counts as time that the hosts have slept through, so the
        cluster follows it without the delay that guards against a wrong date.

        Args:
            *nodes: One or more node names, such as "n1".
            offset: Seconds ahead of the true time; negative for behind.

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        for host in self._hosts(f"skew by {offset:+.3g} s the clock of", nodes):
            self._log.begin("clock", host.name, f"{host.name} with a clock skew of {offset:+.3g} s")
            host.clock.slept_s += max(0.0, offset - host.clock.offset_ms / 1000)
            host.clock.offset_ms = offset * 1000

    def heal(self) -> None:
        """Remove all faults, including those of disks and clocks, and restart the nodes that are down."""
        self._note("heal")
        self._log.end_all()
        network = self._world.network
        for link in permutations([*self._nodes, MAIN], 2):
            wire = network.wire(*link)
            wire.set_latency(self._world.loop, network.latency_s)
            wire.is_blocked = False
        for host in self._world.hosts:
            host.disk.repair()
            host.clock.correct()
            self._world.resume(host.index)
            if not host.is_up:
                host.start(accept_data_loss=True)

    def _hosts(self, what: str, nodes: Sequence[str]) -> list[SimHost]:
        self._note(f"{what} {', '.join(self._known(nodes))}")
        return [self._world.host(node) for node in nodes]

    def _act(self, action: Action, node: str) -> None:
        (host,) = self._hosts(action, [node])
        match action:
            case "kill":
                self._world.crash(host.index)
            case "restart":
                host.start(accept_data_loss=True)
            case "pause":
                self._world.pause(host.index)
            case "resume":
                self._world.resume(host.index)

    def _cut(self, links: set[Pair]) -> None:
        self._note(f"partition {describe(links)}")
        for link in permutations(self._nodes, 2):
            self._world.network.wire(*link).is_blocked = link in links

    def _delay(self, links: set[Pair], delay_s: float) -> None:
        self._note(f"slow by {delay_s:.3g} s: {describe(links)}")
        network = self._world.network
        for link in permutations(self._nodes, 2):
            network.wire(*link).set_latency(self._world.loop, network.latency_s + (delay_s if link in links else 0))


class Simulation:
    """The argument of a scenario: an empty, serving, simulated cluster, and the means to inject faults.

    Attributes:
        seed: The seed of this run.
        nodes: The node names: "n1", "n2", and so on.
        faults: The `SimulatedFaults` of this cluster.
    """

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self._rng = world.stream("chaos")
        self.seed = world.seed
        self.address = world.addresses
        """The addresses of all nodes, to pass to `kvclient.connect`."""
        self.nodes = tuple(host.name for host in world.hosts)
        self.faults = SimulatedFaults(world, self.note)
        self.events: deque[str] = deque(maxlen=EVENTS_MAX)
        """The most recent faults and notes, each with its virtual time."""

    @property
    def now(self) -> float:
        """Virtual seconds since the nodes were started."""
        return self._world.now_ms / 1000

    def note(self, text: str) -> None:
        """Add a line to the event log that is printed if this seed fails.

        Args:
            text: The line to add.
        """
        self.events.append(f"{self.now:9.3f} s  {text}")

    async def crash(self, program: Coroutine[Any, Any, object], *, after: float) -> bool:
        """Run `program` as a separate simulated process, and kill it after a delay.

        Unlike a cancelled task, the killed program cannot clean up: none of its `finally` blocks run during the
        scenario.

        Args:
            program: The coroutine to run. It must open its own connection.
            after: Virtual seconds until the program is killed.

        Returns:
            True if the program was killed, False if it finished first.

        Raises:
            Exception: Any exception that `program` raised before it was killed.
        """
        loop = self._world.loop
        process = loop.new_process(MAIN, self._world.stream(f"process {len(loop.processes)}"))
        task = loop.start_task(process, program)
        try:
            await asyncio.wait((task,), timeout=after)
        finally:
            loop.kill(process)
            self._world.network.on_process_exit(process, silently=False)
        if task.done():
            task.result()
            return False
        self.note("kill the program")
        return True

    @asynccontextmanager
    async def chaos(self, *, kinds: Iterable[str] | None = None) -> AsyncIterator[None]:
        """Inject random faults, determined by the seed, for the duration of an `async with` block.

        Faults can affect every node and outlast a call's timeout, so the program will see errors.

        Args:
            kinds: Names of faults of `SimulatedFaults`, such as "kill", and "calls"; or "all". None means all but
                "calls", which disturbs the program's calls themselves.

        Returns:
            A context manager that, on exit, removes all faults and waits for the cluster to recover.

        Raises:
            ValueError: A kind is unknown, or is impossible with this number of nodes.
        """
        of_nodes = self._node_faults()
        chosen = chosen_kinds(kinds, list(of_nodes))
        injector = asyncio.create_task(self._inject_random_faults([of_nodes[each] for each in chosen if each != CALLS]))
        try:
            with ExitStack() as stack:
                if CALLS in chosen:
                    calls = stack.enter_context(call_faults.injecting(self.faults._log, self.seed, self._world.loop))
                    calls.on_injection = lambda injection: self.note(str(injection))
                yield
        finally:
            injector.cancel()
            if not self._world.loop.is_closed():  # closed if the scenario hung and is being torn down
                self.note("chaos ends")
                self.faults.heal()
        await self._world.serving()
        await asyncio.sleep(RECOVERY_S)

    def _node_faults(self) -> dict[str, Inject]:
        faults = self.faults
        rng = self._rng
        kinds: dict[str, Inject] = {
            "kill": faults.kill,
            "pause": faults.pause,
            "cut_power": faults.cut_power,
            "fill_disk": faults.fill_disk,
            "fail_disk": faults.fail_disk,
            "disconnect": faults.disconnect,
            "hold_answers": faults.hold_answers,
            "reset_connections": faults.reset_connections,
            "slow": lambda *nodes: faults.slow(*nodes, delay=draw_s(rng, 0.01, 3)),
            "skew_clock": lambda node, *_: faults.skew_clock(node, offset=rng.uniform(-2, 2)),
        }
        if len(self.nodes) > 1:
            kinds["partition"] = partitioning(faults, rng)
        return kinds

    async def _inject_random_faults(self, kinds: Sequence[Inject]) -> None:
        for pause_s in schedule(self.faults, self._rng, kinds, CALM_S, FAULT_S):
            await asyncio.sleep(pause_s)


Scenario = Callable[[Simulation], Coroutine[Any, Any, object]]


@dataclass(frozen=True, repr=False)
class Simulator:
    """Runs scenarios against simulated clusters. The fixture `simulated` provides an instance.

    Attributes:
        config: The configuration of the simulated cluster.
    """

    config: Config
    command: str = "pytest"
    """The command that runs only this test, printed in failure reports."""
    chosen: Sequence[int] = ()
    """Seeds selected on the command line. If there are any, they override the test's own."""

    def __call__(self, scenario: Scenario, *, seeds: int | Sequence[int] = 50, timeout: float = 600) -> None:
        """Run `await scenario(simulation)` on a new cluster for each seed.

        During a run, `KVNODE_URL` names the simulated cluster, so `kvclient.connect()` needs no address.

        The exception of the first failing run is re-raised, with a note that gives its seed and recent events.

        Args:
            scenario: An async function that takes a `Simulation`.
            seeds: The seeds to run, or a count `n` for the seeds 0 to n - 1.
            timeout: Virtual seconds allowed for each run.

        Raises:
            SimStuck: A run did not finish within `timeout`.
            ValueError: `seeds` selects no seed.
            RuntimeError: It was called from a running event loop.
            Exception: The scenario raised it, or a task that was never awaited failed.
        """
        __tracebackhide__ = True
        if asyncio._get_running_loop() is not None:
            raise RuntimeError("simulated() runs its own event loop: call it from a `def` test, not an `async def`")
        chosen = self.chosen or (range(seeds) if isinstance(seeds, int) else seeds)
        if not chosen:
            raise ValueError(f"seeds={seeds!r} would run nothing: pass a count of 1 or more, or a list of seeds")
        config = _virtual(self.config)
        for seed in chosen:
            with (
                _seeded(seed),
                _connecting_to(simulated_url(config)),
                closing(SimWorld(seed, config, fifo=True)) as world,
            ):
                world.notes_writers = True
                for host in world.hosts:
                    world.start(host.index)
                world.run(world.serving())
                world.loop.end_s = world.loop.now_s + timeout
                simulation = Simulation(world)
                try:
                    world.run(scenario(simulation))
                except BaseException as error:  # `pytest.fail` raises a BaseException
                    simulation.note("failed")
                    replay = f"Replay it: {self.command} --kv-seed={seed}"
                    error.add_note("\n".join([f"The last events of seed {seed}:", *simulation.events, replay]))
                    raise


def _virtual(config: Config) -> Config:
    """Return a copy of `config` for a simulation, with few partitions and with host names that never resolve.

    A client on another thread uses the real network, and these names (RFC 2606) keep it from reaching a real cluster.
    """
    nodes = tuple(replace(node, host=f"{node.id}.simulation.invalid") for node in config.nodes)
    return replace(config, nodes=nodes, partitions=PARTITIONS_A_NODE << (len(nodes) - 1).bit_length())


def simulated_url(config: Config) -> str:
    """Return the connection URL of the simulated cluster with `config`. Outside a scenario, it reaches nothing."""
    return "kvnode://" + ",".join(node.address for node in _virtual(config).nodes)


@contextmanager
def _connecting_to(where: str) -> Iterator[None]:
    """Make `connect()` without an address use `where`, instead of the developer's own cluster."""
    before = os.environ.get(URL_VARIABLE)
    os.environ[URL_VARIABLE] = where
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(URL_VARIABLE, None)
        else:
            os.environ[URL_VARIABLE] = before


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    """Seed the global `random` module, because programs use it for jitter, and restore its state afterwards."""
    before = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(before)
