"""Build the timeline of one key in a run: client calls, messages between nodes, disk writes and faults.

The scenario is replayed with observers attached, which does not change the run. `scripts/simulate.py` prints the
result.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from kvclient.wire.frames import Decoder
from kvclient.wire.values import BODY_HEADER_BYTES, body_content, body_version
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import digest_parse
from kvnode.server import messages as m
from kvnode.server.cluster.batching import item_number
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from kvnode.testing.simulation.loop import EPOCH_S
from scripts.harness.checkers.operation import describe
from scripts.harness.simulator.quiescence import own_key
from scripts.harness.simulator.run import Trial, as_violations
from scripts.harness.simulator.scenario import Scenario
from scripts.harness.simulator.violation import Violation

Category = Literal["fault", "client", "message", "disk", "verdict"]

_BALLOT: Final = struct.Struct(">QQIQ")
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
    if quoted := re.search(
        r"'(?:default|cache)/([^']+)'", text
    ):  # also finds the keys of bursts, which no scenario lists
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
        self._requests: set[tuple[str, str, int]] = set()
        """The (source, target, number) of each request about the key, used to recognize its replies."""
        self._disks: dict[int, str] = {}
        world = trial.world
        self._hosts = {host.node_id: host.name for host in world.hosts}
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
        for operation in (*context.recorder.operations, *context.last_writes.operations):
            if operation.key != self._key:
                continue
            actor = f"process {operation.process}"
            request = describe(operation).partition(" -> ")[0]
            self.lines.append(Line(operation.call_ns / 1e6 - EPOCH_S * 1000, "client", actor, f"calls {request}"))
            if operation.return_ns is not None:
                at_ms = operation.return_ns / 1e6 - EPOCH_S * 1000
                self.lines.append(Line(at_ms, "client", actor, describe(operation)))
        for aimed in context.aimed.workload.calls:
            if aimed.key == self._key:
                self.lines.append(Line((aimed.began_s - EPOCH_S) * 1000, "client", "", f"calls {aimed.f}"))
                self.lines.append(Line((aimed.ended_s - EPOCH_S) * 1000, "client", "", str(aimed)))
        for call in context.promises.workload.calls:
            if call.key == self._key:
                self.lines.append(Line((call.began_s - EPOCH_S) * 1000, "client", call.client, f"calls {call.f}"))
                self.lines.append(Line((call.ended_s - EPOCH_S) * 1000, "client", call.client, str(call)))

    # -- disks

    def _wrap_on_written(
        self, before: Callable[[int, bytes, KeyState], None] | None
    ) -> Callable[[int, bytes, KeyState], None]:
        def on_written(index: int, key: bytes, key_state: KeyState) -> None:
            if key[2:] == self._name:
                state = self._key_state(key_state)
                if self._disks.get(index) != state:
                    self._disks[index] = state
                    self.add("disk", self._disk_name(index), state)
            if before is not None:
                before(index, key, key_state)

        return on_written

    def _disk_name(self, replica: int) -> str:
        hosts = self._trial.world.hosts
        return next((host.name for host in hosts if host.replica == replica), f"disk {replica}")

    def _key_state(self, key_state: KeyState) -> str:
        parts = [f"promised {self._ballot(key_state.promised)}"]
        if key_state.accepted_ballot:
            parts.append(f"accepted {self._ballot(key_state.accepted_ballot)} {self._body(key_state.accepted.body)}")
        if key_state.committed_ballot:
            parts.append(f"committed {self._ballot(key_state.committed_ballot)} {self._body(key_state.committed.body)}")
        if key_state.overlay:
            parts.append(f"overlay {self._body(key_state.overlay[1:])}")
        return "; ".join(parts)

    # -- messages

    def _on_bytes(self, source: str, target: str, number: int, data: bytes) -> None:
        decoder = self._decoders.setdefault((source, target, number), Decoder(_FRAME_BYTES_MAX, _read))
        for batch in decoder.feed(data):
            for message in batch:
                self._on_message(source, target, message)

    def _on_message(self, source: str, target: str, message: Any) -> None:
        if isinstance(message, m.Commits):
            for key, ballot in zip(message.commits[::2], message.commits[1::2], strict=True):
                if key[2:] == self._name:
                    self.add("message", f"{source} > {target}", f"commit {self._ballot(ballot)}")
            return
        if isinstance(message, m.PrepareBatch | m.AcceptBatch | m.ReadBatch | m.BatchReply):
            for item in _unbatched(message):
                self._on_message(source, target, item)
            return
        number = getattr(message, "number", 0)
        if self._name in (getattr(message, "name", b""), getattr(message, "key", b"")[2:]):
            self._requests.add((source, target, number))
        elif not number or (target, source, number) not in self._requests:
            return
        self.add("message", f"{source} > {target}", self._message(message))

    def _message(self, message: Any) -> str:
        formatter, name = _FORMATTERS.get(type(message)), type(message).__name__.lower()
        return f"{name} {formatter(self, message)}" if formatter else name

    def _promise(self, promise: m.Promise) -> str:
        accepted, committed = promise.accepted_ballot, promise.committed_ballot
        parts = [f"accepted {self._ballot(accepted)} {self._body(promise.accepted_body)}"] if accepted else []
        parts += [f"committed {self._ballot(committed)} {self._body(promise.committed_body)}"] if committed else []
        parts += [f"overlay {self._body(promise.overlay[1:])}"] if promise.overlay else []
        return "; ".join([*parts, f"previous promise {self._ballot(promise.promised)}"])

    def _accept(self, accept: m.Accept) -> str:
        cached = " without a prepare" if accept.base else ""
        commit = f", commit {self._ballot(accept.commit)}" if accept.commit else ""
        record = f"{self._ballot(accept.ballot)} {self._body(accept.body)}"
        return f"{record}{cached}, next {self._ballot(accept.next_ballot)}{commit}"

    def _digest(self, message: m.Digest) -> str:
        digest = digest_parse(message.digest)
        parts = [f"accepted {self._ballot(digest.accepted_ballot)}"] if digest.accepted_ballot else []
        parts += [f"committed {self._ballot(digest.committed_ballot)}"] if digest.committed_ballot else []
        parts += [f"overlay {self._version(digest.overlay_version)}"] if digest.overlay_version else []
        return "; ".join(parts) or "nothing"

    # -- values

    def _ballot(self, ballot: bytes) -> str:
        if not ballot:
            return "-"
        stamp, node, incarnation, number = _BALLOT.unpack(ballot)
        if node == 0xFFFF_FFFF_FFFF_FFFF:
            return f"<{self._timestamp(stamp)}>"
        return f"<{self._timestamp(stamp)} {self._hosts.get(node, '?')}/{incarnation}#{number}>"

    @staticmethod
    def _timestamp(stamp: int) -> str:
        counter = stamp & 0xFFFF
        return f"{(stamp >> 16) - WALL_EPOCH_MS}" + (f".{counter}" if counter else "")

    def _version(self, version: bytes) -> str:
        if not version:
            return "-"
        stamp, last = struct.unpack(">QQ", version[28:])
        base = self._ballot(version[:28]) if any(version[:28]) else "<>"
        return f"{base}+{last}" if not stamp else f"{base}+{self._timestamp(stamp)}@{self._hosts.get(last, '?')}"

    def _body(self, body: bytes) -> str:
        if not body:
            return "nothing"
        content = body_content(body)
        value = "tombstone" if len(body) <= BODY_HEADER_BYTES else content[1:25].decode(errors="replace").rstrip(".")
        return f"{value} {self._version(body_version(body))}"


class Acknowledged(NamedTuple):
    """An empty entry of a `BatchReply`."""

    number: int


def _unbatched(batch: m.PrepareBatch | m.AcceptBatch | m.ReadBatch | m.BatchReply) -> list[Any]:
    """Return a message for each item of a batch."""
    number = partial(item_number, batch.number)
    if isinstance(batch, m.PrepareBatch):
        return [m.Prepare(number(at), batch.epoch, key, ballot) for at, (key, ballot, _) in enumerate(batch.items)]
    if isinstance(batch, m.AcceptBatch):
        return [m.Accept(number(at), batch.epoch, *item) for at, item in enumerate(batch.items)]
    if isinstance(batch, m.ReadBatch):
        return [m.Read(number(at), batch.epoch, key, m.READ_DIGEST) for at, (key,) in enumerate(batch.items)]
    acks = [(number(at), ack) for at, ack in enumerate(batch.acks) if ack is not None]
    return [m.Digest(*each) if each[1] else Acknowledged(each[0]) for each in acks]


_FORMATTERS: Final[dict[type[m.Message], Callable[[_Timeline, Any], str]]] = {
    m.Prepare: lambda timeline, message: timeline._ballot(message.ballot),
    m.Promise: _Timeline._promise,
    m.Accept: _Timeline._accept,
    m.Accepted: lambda timeline, message: (
        f"with overlay {timeline._body(message.overlay[1:])}" if message.overlay else ""
    ),
    m.Nack: lambda timeline, message: timeline._ballot(message.promised),
    m.Commit: lambda timeline, message: f"{timeline._ballot(message.ballot)} {timeline._body(message.body)}",
    m.UnknownBallot: lambda timeline, message: timeline._ballot(message.ballot),
    m.Read: lambda timeline, message: "full state" if message.what else "digest",
    m.Digest: _Timeline._digest,
    m.Entry: lambda timeline, message: timeline._body(message.entry[1:]),
    m.Entries: lambda timeline, message: ", ".join(timeline._body(entry[1:]) for entry in message.entries),
    m.EntriesReply: lambda timeline, message: "as a stand-in" if message.is_standing_in else "",
    m.Written: lambda timeline, message: "superseded" if message.superseded else "",
    m.Refused: lambda timeline, message: str(message.code),
    m.Failed: lambda timeline, message: f"{message.code}, {message.outcome}",
    m.ItemReply: lambda timeline, message: timeline._body(message.body),
    m.Conflict: lambda timeline, message: timeline._body(message.body),
    m.Applied: lambda timeline, message: timeline._version(message.version),
    m.TimestampReply: lambda timeline, message: timeline._version(message.stamp[1:]),
    m.Mutate: lambda timeline, message: f"attempt {message.attempt}",
    m.Get: lambda timeline, message: "strong" if message.strong else f"eventual r={message.r}",
    m.Write: lambda timeline, message: f"w={message.w}" + (" with timestamp" if message.stamp else ""),
}
