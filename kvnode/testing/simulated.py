"""Somebody's coroutine against a whole cluster on virtual time, once for each seed.

Decides: which faults a scenario can ask for, which ones a seed draws, and what is told of a failure.  Leaves to others:
the world (`kvnode.simulation`), and what must hold in it (the scenario's assertions).

Within a process calls run in the order that asyncio promises, so a program is not blamed for relying on it.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Any

from kvnode.config import Config
from kvnode.local.partition import Pair, describe
from kvnode.simulation.world import MAIN, SimHost, SimWorld
from kvnode.testing.faults import Action, Faults

PARTITIONS_A_NODE = 4
"""Every node is the primary of some keys, and a cluster starts in milliseconds."""
EVENTS_MAX = 40
"""A failure shows so many of the last events."""
CALM_S = (0.001, 1.0)
"""Between two troubles of `chaos`: from less than one call to hundreds of them."""
TROUBLE_S = (0.1, 30.0)
"""How long one lasts: from what the client hides to several of its timeouts."""
RECOVERY_S = 5.0
"""After `chaos`, for connections to be made again and hints to be delivered."""


class SimulatedFaults(Faults):
    """The faults of a simulation, also of disks, clocks and the program's own network.  No call takes any time."""

    def __init__(self, world: SimWorld, note: Callable[[str], None]) -> None:
        super().__init__([host.name for host in world.hosts])
        self._world, self._note = world, note

    def disconnect(self, *nodes: str) -> None:
        """Let nothing pass between the program and these nodes; neither side is told."""
        for host in self._hosts("disconnect the program from", nodes):
            self._world.network.wire(MAIN, host.name).is_blocked = True
            self._world.network.wire(host.name, MAIN).is_blocked = True

    def hold_answers(self, *nodes: str) -> None:
        """Let the program's requests reach these nodes, and no answer come back."""
        for host in self._hosts("hold the answers of", nodes):
            self._world.network.wire(host.name, MAIN).is_blocked = True

    def reset_connections(self, *nodes: str) -> None:
        """Break the program's connections to these nodes, once; some of what is on its way is lost."""
        for host in self._hosts("reset the connections to", nodes):
            self._world.network.reset(MAIN, host.name)

    def cut_power(self, *nodes: str) -> None:
        """Switch off the machines of these nodes: what was not synced is lost, and nobody is told."""
        for host in self._hosts("cut the power of", nodes):
            host.kill(0, silently=True)

    def fill_disk(self, *nodes: str) -> None:
        """Leave these nodes no free space, which they notice with their next write."""
        for host in self._hosts("fill the disk of", nodes):
            host.disk.is_full = True

    def fail_disk(self, *nodes: str) -> None:
        """Let the next write of each of these nodes fail, which ends its process (R45)."""
        for host in self._hosts("fail the disk of", nodes):
            host.disk.fails = True

    def skew_clock(self, *nodes: str, offset: float) -> None:
        """Set the wall clocks of these nodes `offset` seconds ahead; negative: behind."""
        for host in self._hosts(f"skew by {offset:+.3g} s the clock of", nodes):
            host.clock.offset_ms = offset * 1000

    def heal(self) -> None:
        """Undo every fault, also those of disks and clocks."""
        self._note("heal")
        network = self._world.network
        for link in permutations([*self._nodes, MAIN], 2):
            wire = network.wire(*link)
            wire.latency_s, wire.is_blocked = network.latency_s, False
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
            network.wire(*link).latency_s = network.latency_s + (delay_s if link in links else 0)


class Simulation:
    """What a scenario is given: an empty cluster that serves, and the means to hurt it."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self._rng = world.stream("chaos")
        self.seed = world.seed
        self.address = world.addresses
        """Of all nodes, as `kvclient.connect` takes it."""
        self.nodes = tuple(host.name for host in world.hosts)
        self.faults = SimulatedFaults(world, self.note)
        self.events: deque[str] = deque(maxlen=EVENTS_MAX)
        """The last faults and notes, each with its time."""

    @property
    def now(self) -> float:
        """Virtual seconds since the nodes were started."""
        return self._world.now_ms / 1000

    def note(self, text: str) -> None:
        """Add a line to the events that are shown if this seed fails."""
        self.events.append(f"{self.now:9.3f} s  {text}")

    async def crash(self, program: Coroutine[Any, Any, object], *, after: float) -> bool:
        """Run `program` as a process of its own and kill it `after` so many seconds; return False if it ended before.

        It must make its own connection.  Unlike a cancelled task it cannot clean up: no `finally` of it runs while the
        scenario lasts.  Raises what `program` raises.
        """
        loop = self._world.loop
        life = loop.new_process(MAIN, self._world.stream(f"process {len(loop.processes)}"))
        task = loop.start_task(life, program)
        try:
            await asyncio.wait((task,), timeout=after)
        finally:
            loop.kill(life)
            self._world.network.on_process_exit(life, silently=False)
        if task.done():
            task.result()
            return False
        self.note("kill the program")
        return True

    @asynccontextmanager
    async def chaos(self) -> AsyncIterator[None]:
        """Let faults come and go during the block, as the seed draws them; then heal, and let the cluster recover.

        They may hit every node and outlast a call's timeout, so the program will see errors.
        """
        troubles = asyncio.create_task(self._make_trouble())
        try:
            yield
        finally:
            troubles.cancel()
            if not self._world.loop.is_closed():  # else the scenario never ended, and is being disposed of
                self.note("chaos ends")
                self.faults.heal()
        await self._world.serving()
        await asyncio.sleep(RECOVERY_S)

    async def _make_trouble(self) -> None:
        faults, rng = self.faults, self._rng
        kinds: list[Callable[..., None]] = [
            faults.kill,
            faults.pause,
            faults.cut_power,
            faults.fill_disk,
            faults.fail_disk,
            faults.disconnect,
            faults.hold_answers,
            faults.reset_connections,
            lambda *nodes: faults.slow(*nodes, delay=self._draw_s(0.01, 3)),
            lambda node, *_: faults.skew_clock(node, offset=rng.uniform(-2, 2)),
        ]
        if len(self.nodes) > 1:
            kinds.append(lambda *nodes: faults.partition("/".join(nodes), one_way=rng.random() < 0.25))
        while True:
            await asyncio.sleep(self._draw_s(*CALM_S))
            for kind in rng.sample(kinds, rng.randint(1, 2)):
                kind(*rng.sample(self.nodes, rng.randint(1, len(self.nodes))))
            await asyncio.sleep(self._draw_s(*TROUBLE_S))
            faults.heal()

    def _draw_s(self, least_s: float, most_s: float) -> float:
        """Draw a time of which every order of magnitude is as likely as any other."""
        return float(least_s * (most_s / least_s) ** self._rng.random())


Scenario = Callable[[Simulation], Coroutine[Any, Any, object]]


@dataclass(frozen=True, repr=False)
class Simulator:
    """Runs scenarios: the fixture `simulated`."""

    config: Config
    command: str = "pytest"
    """What runs this test alone."""
    chosen: Sequence[int] = ()
    """The seeds that the command line asks for, in place of the test's own."""

    def __call__(self, scenario: Scenario, *, seeds: int | Sequence[int] = 50, timeout: float = 600) -> None:
        """Run `await scenario(simulation)` on a new cluster for each of these `seeds`, or for so many from 0 on.

        Raises what the first failing run raises, with a note of its seed and its faults; SimStuck if one has not ended
        after `timeout` virtual seconds, SimDefect if a task has failed that nobody awaited.
        """
        __tracebackhide__ = True
        if asyncio._get_running_loop() is not None:
            raise RuntimeError("simulated() brings its own event loop: call it from a `def` test, not an `async def`")
        chosen = self.chosen or (range(seeds) if isinstance(seeds, int) else seeds)
        if not chosen:
            raise ValueError(f"seeds={seeds!r} would run nothing: give a count of 1 or more, or a list of seeds")
        config = _virtual(self.config)
        for seed in chosen:
            with _seeded(seed), closing(SimWorld(seed, config, fifo=True)) as world:
                for host in world.hosts:
                    world.start(host.index)
                world.run(world.serving())
                world.loop.end_s = world.loop.now_s + timeout
                simulation = Simulation(world)
                try:
                    world.run(scenario(simulation))
                except BaseException as error:  # that of `pytest.fail` is no Exception
                    simulation.note("failed")
                    replay = f"Replay it: {self.command} --kv-seed={seed}"
                    error.add_note("\n".join([f"The last events of seed {seed}:", *simulation.events, replay]))
                    raise


def _virtual(config: Config) -> Config:
    """Return `config` on hosts that exist nowhere (RFC 2606): a client on a thread must not find a real cluster."""
    nodes = tuple(replace(node, host=f"{node.id}.simulation.invalid") for node in config.nodes)
    return replace(config, nodes=nodes, partitions=PARTITIONS_A_NODE << (len(nodes) - 1).bit_length())


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    """Let the module `random` follow the seed, for programs draw their pauses from it."""
    before = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(before)
