"""Build the timeline of one key in a run: client calls, messages between nodes, disk writes and faults.

The scenario is replayed with observers attached, which does not change the run. `scripts/simulate.py` prints the
result.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal

from kvclient.wire.frames import Decoder
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import name_of
from kvnode.server import messages as m
from kvnode.testing.checker.operation import describe
from kvnode.testing.simulation.loop import EPOCH_S
from scripts.harness.simulator.notation import Notation, unbatched
from scripts.harness.simulator.quiescence import own_key
from scripts.harness.simulator.run import Trial, as_violations
from scripts.harness.simulator.scenario import Scenario
from scripts.harness.simulator.violation import Violation

Category = Literal["fault", "client", "message", "disk", "verdict"]

_FRAME_BYTES_MAX: Final = 64 << 20
_read: Final = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REQUESTS, m.CLIENT_REPLIES, m.BETWEEN_NODES)


@dataclass(frozen=True)
class Line:
    """One event in a timeline."""

    at_ms: float
    category: Category
    source: str
    what: str


def find_key(scenario: Scenario, text: str) -> str:
    """Return the key that the failure message `text` mentions, or else the scenario's first key."""
    # This also finds the keys of bursts, which no scenario lists.
    if quoted := re.search(r"(?:'(?:default|cache)(?:/|\\x00)|key ')([^']+)'", text):
        return quoted[1]
    words = text.replace("'", " ").replace("/", " ").replace(":", " ").replace(",", " ").split()
    keys = (*scenario.keys, *map(own_key, range(scenario.cluster.nodes)))
    return next((key for key in keys if key in words), keys[0])


def explain(scenario: Scenario, key: str) -> list[Line]:
    """Replay a scenario and return the timeline of `key`."""
    trial = Trial(scenario)
    timeline = _Timeline(trial, key)
    try:
        with as_violations():
            trial.execute()
    except Violation as violation:
        timeline.add("verdict", "", str(violation))
    timeline.add_operations()
    trial.world.close()
    return sorted(timeline.lines, key=lambda line: line.at_ms)


class _Timeline:
    """Observes a run and collects the timeline of one key."""

    def __init__(self, trial: Trial, key: str) -> None:
        self.lines: list[Line] = []
        self._trial, self._key = trial, key
        store = key.partition(":")[0] if ":" in key else "default"  # the keys of `aimed` start with their store
        self._name = f"{store}\0{key}".encode()
        self._decoders: dict[tuple[str, str, int], Decoder] = {}
        self._requests: set[tuple[int, str, int]] = set()
        """The (connection, source, number) of each request about the key, used to recognize its replies.

        A restarted node or a reconnected client uses the same numbers again.
        """
        self._disks: dict[int, str] = {}
        world = trial.world
        self._notation = Notation({host.node_id: host.name for host in world.hosts})
        world.on_event = lambda kind, at, *details: self.add("fault", "", " ".join((kind, *details)))
        world.network.on_bytes = self._on_bytes
        for host in world.hosts:
            host.disk.on_written = self._wrap_on_written(host.disk.on_written)

    def add(self, category: Category, actor: str, what: str) -> None:
        """Add a line at the current virtual time."""
        self.lines.append(Line(self._trial.world.now_ms, category, actor, what))

    def add_operations(self) -> None:
        """Add the clients' calls and responses. Call this after the run has ended."""
        context = self._trial.context
        for operation in (*context.operations, *context.last_writes.operations):
            if operation.key != self._key:
                continue
            actor = f"process {operation.process}"
            request = describe(operation).partition(" -> ")[0]
            self.lines.append(Line(operation.call_ns / 1e6 - EPOCH_S * 1000, "client", actor, f"calls {request}"))
            if operation.return_ns is not None:
                at_ms = operation.return_ns / 1e6 - EPOCH_S * 1000
                self.lines.append(Line(at_ms, "client", actor, describe(operation)))

    # -- disks

    def _wrap_on_written(
        self, before: Callable[[int, bytes, KeyState], None] | None
    ) -> Callable[[int, bytes, KeyState], None]:
        def on_written(index: int, key: bytes, key_state: KeyState) -> None:
            if name_of(key) == self._name:
                state = self._notation.key_state(key_state)
                if self._disks.get(index) != state:
                    self._disks[index] = state
                    self.add("disk", self._disk_name(index), state)
            if before is not None:
                before(index, key, key_state)

        return on_written

    def _disk_name(self, replica: int) -> str:
        hosts = self._trial.world.hosts
        return next((host.name for host in hosts if host.replica == replica), f"disk {replica}")

    # -- messages

    def _on_bytes(self, source: str, target: str, connection: int, data: bytes) -> None:
        decoder = self._decoders.setdefault((source, target, connection), Decoder(_FRAME_BYTES_MAX, _read))
        for batch in decoder.feed(data):
            for message in batch:
                self._on_message(source, target, connection, message)

    def _on_message(self, source: str, target: str, connection: int, message: Any) -> None:
        if isinstance(message, m.Commits):
            for key, ballot in zip(message.commits[::2], message.commits[1::2], strict=True):
                if name_of(key) == self._name:
                    self.add("message", f"{source} > {target}", f"commit {self._notation.ballot(ballot)}")
            return
        if isinstance(message, m.Records) and not message.number and name_of(message.fields[0]) == self._name:
            self.add("message", f"{source} > {target}", self._notation.message(message))
            return
        if isinstance(message, m.PrepareBatch | m.AcceptBatch | m.ReadBatch | m.BatchReply):
            # An `Rpc` reserves no numbers for its batch's items, so theirs would collide with other requests.
            if message.number > 0:
                message.number <<= 32
            for item in unbatched(message):
                self._on_message(source, target, connection, item)
            return
        number = getattr(message, "number", 0)
        if self._name in (getattr(message, "name", b""), name_of(getattr(message, "key", b""))):
            self._requests.add((connection, source, number))
        elif not number or (connection, target, number) not in self._requests:
            return
        self.add("message", f"{source} > {target}", self._notation.message(message))
