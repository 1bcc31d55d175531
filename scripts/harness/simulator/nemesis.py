"""The nemesis: injects a scenario's faults into processes, links, disks and clocks on schedule, and finally heals them.

A node that exited on corrupt data or lost acknowledged writes stays down (R46-R48). Any other node is restarted as soon
as no active fault keeps it down. The faults themselves are defined in `faults`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.row_codec import META_PREFIX
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.simulator.faults import ALL_GROUPS, FaultState, combine_faults
from scripts.harness.simulator.scenario import Fault, Scenario

PIECE_BYTES_MAX = 40
"""Maximum size of a piece on a link with the "drip" fault."""


def client_name(number: int) -> str:
    """Return the host name of client `number`."""
    return f"c{number}"


class Nemesis:
    """Injects and heals the faults of one run."""

    def __init__(self, world: SimWorld, scenario: Scenario, on_start: Callable[[SimHost], None]) -> None:
        """`on_start` is called with the host right after each node process starts."""
        self.world, self.scenario, self._on_start = world, scenario, on_start
        self.damaged: set[int] = set()
        """Nodes that are allowed to stay down, because one of their rows was corrupted or lost."""
        self.is_over = False
        self.dead_clients: dict[str, float] = {}
        """The loop time at which each killed client died."""
        self.on_new_disk: Callable[[SimHost], None] = lambda host: None
        """Called with a host before the first process starts on its disk."""
        self.on_wires_changed: Callable[[], None] = lambda: None
        """Called after each change of the links' delays and faults."""
        self._active: list[Fault] = []
        self._cuts: dict[Fault, Fault] = {}
        """The partition that each triggered "last copy" fault has created."""
        self._state = FaultState()
        self._stopping: dict[int, asyncio.Task[None]] = {}
        self._rng = world.stream("nemesis")
        count = scenario.cluster.nodes
        self._names = [host.name for host in world.hosts[:count]]
        self._names += [client_name(number) for number in range(len(scenario.clients))]
        self._names += [host.name for host in world.hosts[count:]]
        self._sync_s = (scenario.cluster.sync_ms or 0.3) / 1000
        self._set_wires()

    def start(self, node: int) -> None:
        """Start a node's process."""
        if not self.world.hosts[node].incarnation:
            self.on_new_disk(self.world.hosts[node])
        self.world.start(node)
        self._on_start(self.world.hosts[node])

    def replace_disk(self, node: int) -> None:
        """Replace a node's disk with an empty one. The node restarts as soon as no fault keeps it down."""
        host = self.world.hosts[node]
        if host.is_up:
            self.world.crash(node)
        host.replace_disk()
        self._apply_state()

    # -- scheduling

    def begin(self) -> None:
        """Inject the faults that are active from time 0, before any client connects."""
        for fault in self.scenario.faults:
            if not fault.at_ms:
                self._begin(fault)

    async def run(self) -> None:
        """Inject the remaining faults and end all faults, each at its scheduled time."""
        start_ms = self.world.now_ms
        moments: list[tuple[float, int, Callable[[Fault], None], Fault]] = []
        for number, fault in enumerate(self.scenario.faults):
            if fault.at_ms:
                moments.append((fault.at_ms, 2 * number, self._begin, fault))
            moments.append((fault.at_ms + fault.for_ms, 2 * number + 1, self._end, fault))
        for at_ms, _, happen, fault in sorted(moments, key=lambda moment: moment[:2]):
            await asyncio.sleep(max(0.0, (start_ms + at_ms - self.world.now_ms) / 1000))
            happen(fault)

    async def heal(self) -> None:
        """End all faults and wait until every node that can serve is serving."""
        self.is_over = True
        self._active = []
        for host in self.world.hosts:
            host.disk.repair()
        self._apply_state()
        for task in list(self._stopping.values()):
            await asyncio.wait((task,))
        for host in self.world.hosts:
            host.clock.correct()
        await self.world.serving()

    def _begin(self, fault: Fault) -> None:
        self.world.emit_event("fault", "begins", fault.kind, repr(fault.nodes), f"{fault.amount:g}")
        self._active.append(fault)
        if fault.kind in ONE_SHOT_ACTIONS:
            ONE_SHOT_ACTIONS[fault.kind](self, fault)
        self._apply_state()

    def _end(self, fault: Fault) -> None:
        self.world.emit_event("fault", "ends", fault.kind, repr(fault.nodes), f"{fault.amount:g}")
        self._active.remove(fault)
        if (cut := self._cuts.pop(fault, None)) is not None:
            self._active.remove(cut)
        self._apply_state()

    def on_last_copy(self, node: int) -> None:
        """Isolate `node`, the last replica that still holds a purged tombstone, if a "last copy" fault is active.

        This runs inside another node's process, so it changes only the links.
        """
        for fault in self._active:
            if fault.kind == "last copy" and fault not in self._cuts:
                self.world.emit_event("fault", "isolates the last copy", self._names[node])
                self._cuts[fault] = cut = Fault("partition", fault.at_ms, fault.for_ms, (node,), fault.amount)
                self._active.append(cut)
                self._state = self._current_state()
                self._set_wires()
                return

    def isolate(self, node: int, for_ms: float) -> None:
        """Cut `node` off from its peers now, outside the schedule. Only links change, so any process may do this."""
        cut, loop = Fault("partition", self.world.now_ms, for_ms, (node,)), self.world.loop

        def set_cut(event: str) -> None:
            self.world.emit_event("fault", event, cut.kind, repr(cut.nodes))
            self._active = [fault for fault in self._active if fault is not cut] + [cut] * (event == "begins")
            self._state = self._current_state()
            self._set_wires()

        set_cut("begins")
        loop.post(loop.kernel, loop.now_s + for_ms / 1000, set_cut, "ends")

    async def cut_power(self, node: int, for_ms: float) -> None:
        """Cut the power of `node` now, outside the schedule, and return when it is back."""
        self._begin(cut := Fault("crash", self.world.now_ms, for_ms, (node,)))
        await asyncio.sleep(for_ms / 1000)
        if cut in self._active:  # `heal` may have ended it
            self._end(cut)

    # -- one-shot actions

    def _crash(self, fault: Fault) -> None:
        is_kill = fault.amount >= ALL_GROUPS
        for node in fault.nodes:
            if self.world.hosts[node].is_up:
                silently = not is_kill and self._rng.random() < 0.3
                kept = None if is_kill else int(fault.amount)
                self.world.crash(node, keep_unsynced=kept, silently=silently)

    def _reset(self, fault: Fault) -> None:
        self.world.network.reset(*(self._names[node] for node in fault.nodes))

    def _hang_up(self, fault: Fault) -> None:
        for host in self.world.hosts:
            self.world.network.reset(client_name(int(fault.amount)), host.name)

    def _wait(self, fault: Fault) -> None:
        """Do nothing: a "last copy" fault takes effect later, in `on_last_copy`."""

    def _black_hole(self, fault: Fault) -> None:
        self.world.network.black_hole(*(self._names[node] for node in fault.nodes))

    def _fail_disk(self, fault: Fault) -> None:
        for node in fault.nodes:
            self.world.hosts[node].disk.fails = True

    def _flip(self, fault: Fault) -> None:
        for node in fault.nodes:
            disk = self.world.hosts[node].disk
            if disk.keys:
                disk.flip_bit()
                self.damaged.add(node)

    def _misdirect(self, fault: Fault) -> None:
        for node in fault.nodes:
            disk = self.world.hosts[node].disk
            data = [key for key in disk.keys if not key.startswith(META_PREFIX)]
            if len(data) > 1:
                disk.misdirect(*self._rng.sample(data, 2))
                self.damaged.add(node)
                if fault.amount and self.world.hosts[node].is_up:
                    self.world.crash(node)

    def _lose_power(self, fault: Fault) -> None:
        for node in fault.nodes:
            host = self.world.hosts[node]
            if host.is_up:
                self.world.crash(node, keep_unsynced=int(fault.amount), silently=self._rng.random() < 0.5)
                if host.has_lost:
                    self.damaged.add(node)

    def _kill_client(self, fault: Fault) -> None:
        name = client_name(int(fault.amount))
        if name in self.world.clients:
            self.world.kill_client(name)
            self.dead_clients.setdefault(name, self.world.loop.time())

    # -- applying the fault state

    def _apply_state(self) -> None:
        """Recompute the fault state and apply it to all links, disks, clocks and processes."""
        self._state = self._current_state()
        self._set_wires()
        for node, host in enumerate(self.world.hosts):
            self._set_disk(node, host)
            self._set_clock(node, host)
            self._set_process(node, host)

    def _current_state(self) -> FaultState:
        return combine_faults(self._active, self.scenario.cluster, len(self.scenario.clients))

    def _set_wires(self) -> None:
        state, network = self._state, self.world.network
        low_ms, high_ms = self.scenario.cluster.delay_ms
        count = len(self._names)
        for a in range(count):
            for b in range(count):
                pair, wire = (a, b), network.wire(self._names[a], self._names[b])
                wire.latency_s = (low_ms + state.delays_ms.get(pair, 0.0)) / 1000
                wire.jitter_s = (high_ms - low_ms) / 2000
                wire.loss = state.losses.get(pair, 0.0)
                wire.bytes_per_s = state.bytes_per_s.get(pair, inf)
                wire.is_refused = pair in state.refused
                wire.piece_bytes_max = PIECE_BYTES_MAX if pair in state.dripping else 0
                wire.is_blocked = pair in state.blocked
        self.on_wires_changed()

    def _set_disk(self, node: int, host: SimHost) -> None:
        state, disk = self._state, host.disk
        disk.sync_s = self._sync_s + state.slow_disks_ms.get(node, 0.0) / 1000
        disk.is_stalled, disk.is_full = node in state.stalled_disks, node in state.full_disks
        disk.is_unreadable = node in state.unreadable_disks

    def _set_process(self, node: int, host: SimHost) -> None:
        state = self._state
        if not host.is_up:
            if host not in self.world.members:
                return
            away = state.down | state.stopped | state.unreadable_disks
            if node not in away and not self._is_lost(node, host):
                self.start(node)
        elif node in state.stopped and node not in self._stopping and host.is_serving:
            self._stopping[node] = asyncio.create_task(self._stop(node))
        if node in state.paused:
            self.world.pause(node)
        else:
            self.world.resume(node)

    def _is_lost(self, node: int, host: SimHost) -> bool:
        return node in self.damaged and (host.has_lost or isinstance(host.death, StorageError))

    async def _stop(self, node: int) -> None:
        await self.world.stop(node)
        del self._stopping[node]
        self._apply_state()

    def _set_clock(self, node: int, host: SimHost) -> None:
        state, clock = self._state, host.clock
        clock.offset_ms = state.offsets_ms.get(node, 0)
        clock.rate = max(0.05, 1.0 + state.drifts.get(node, 0.0))
        clock.is_frozen = node in state.frozen


ONE_SHOT_ACTIONS: dict[str, Callable[[Nemesis, Fault], None]] = {
    "crash": Nemesis._crash,
    "last copy": Nemesis._wait,
    "reset": Nemesis._reset,
    "hang up": Nemesis._hang_up,
    "half-open": Nemesis._black_hole,
    "failing disk": Nemesis._fail_disk,
    "bit flip": Nemesis._flip,
    "misdirected write": Nemesis._misdirect,
    "power loss": Nemesis._lose_power,
    "client": Nemesis._kill_client,
}
