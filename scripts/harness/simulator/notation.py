"""Describe messages and stored states in one line each, for the timeline of a key and for the tour's transcripts."""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from kvclient.wire.values import BODY_HEADER_BYTES, VERSION_BYTES, body_content, body_version
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import Digest
from kvnode.server import messages as m
from kvnode.server.cluster.batching import item_number
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS

_BALLOT: Final = struct.Struct(">QQIQ")


class Notation:
    """Turns messages into text. `hosts` maps the node ids in ballots and versions to names."""

    def __init__(self, hosts: Mapping[int, str]) -> None:
        self._hosts = hosts

    def details(self, message: Any) -> str:
        """Return the fields of a message that matter to the protocol, or "" if its type says enough."""
        formatter = _FORMATTERS.get(type(message))
        return formatter(self, message) if formatter else ""

    def message(self, message: Any) -> str:
        """Return the type of a message in lower case, and its details."""
        return f"{type(message).__name__.lower()} {self.details(message)}".rstrip()

    def _promise(self, promise: m.Promise) -> str:
        accepted, committed = promise.accepted_ballot, promise.committed_ballot
        parts = [f"accepted {self.ballot(accepted)} {self._body(promise.accepted_body)}"] if accepted else []
        parts += [f"committed {self.ballot(committed)} {self._body(promise.committed_body)}"] if committed else []
        parts += [f"overlay {self._body(promise.overlay[1:])}"] if promise.overlay else []
        return "; ".join([*parts, f"previous promise {self.ballot(promise.promised)}"])

    def _accept(self, accept: m.Accept) -> str:
        cached = " without a prepare" if accept.base else ""
        commit = f", commit {self.ballot(accept.commit)}" if accept.commit else ""
        record = f"{self.ballot(accept.ballot)} {self._body(accept.body)}"
        return f"{record}{cached}, next {self.ballot(accept.next_ballot)}{commit}"

    def _digest(self, message: m.Digest) -> str:
        try:
            digest = Digest(message.digest)
        except ValueError:  # the reply to `CheckRows` uses this message for a list of fingerprints
            return f"{len(message.digest)} bytes"
        parts = [f"accepted {self.ballot(digest.accepted_ballot)}"] if digest.accepted_ballot else []
        parts += [f"committed {self.ballot(digest.committed_ballot)}"] if digest.committed_ballot else []
        parts += [f"overlay {self._version(digest.overlay_version)}"] if digest.overlay_version else []
        return "; ".join(parts) or "nothing"

    def _records(self, message: m.Hints | m.Records) -> str:
        parts = []
        for at in range(0, len(message.fields), m.RECORD_FIELDS):
            _, ballot, body, _, overlay = message.fields[at : at + m.RECORD_FIELDS]
            parts += [f"committed {self.ballot(ballot)} {self._body(body)}"] if ballot else []
            parts += [f"overlay {self._body(overlay[1:])}"] if overlay else []
        return "; ".join(parts)

    # -- values

    def key_state(self, key_state: KeyState) -> str:
        """Return the state that a replica stores for a key."""
        parts = [f"promised {self.ballot(key_state.promised)}"] if key_state.promised else []
        if key_state.accepted_ballot:
            parts.append(f"accepted {self.ballot(key_state.accepted_ballot)} {self._body(key_state.accepted.body)}")
        if key_state.committed_ballot:
            parts.append(f"committed {self.ballot(key_state.committed_ballot)} {self._body(key_state.committed.body)}")
        if key_state.overlay:
            parts.append(f"overlay {self._body(key_state.overlay[1:])}")
        return "; ".join(parts) or "nothing"

    def ballot(self, ballot: bytes) -> str:
        """Return a ballot as `<time node/incarnation#number>`."""
        if not ballot:
            return "-"
        stamp, node, incarnation, number = _BALLOT.unpack(ballot)
        if node == 0xFFFF_FFFF_FFFF_FFFF:
            return f"<{self.timestamp(stamp)}>"
        return f"<{self.timestamp(stamp)} {self._hosts.get(node, '?')}/{incarnation}#{number}>"

    def timestamp(self, stamp: int) -> str:
        """Return the milliseconds since the start of the run, and the logical counter if it is not 0."""
        counter = stamp & 0xFFFF
        return f"{(stamp >> 16) - WALL_EPOCH_MS}" + (f".{counter}" if counter else "")

    def _version(self, version: bytes) -> str:
        if not version:
            return "-"
        stamp, last = struct.unpack(">QQ", version[28:])
        base = self.ballot(version[:28]) if any(version[:28]) else "<>"
        return f"{base}+{last}" if not stamp else f"{base}+{self.timestamp(stamp)}@{self._hosts.get(last, '?')}"

    def _body(self, body: bytes) -> str:
        if not body:
            return "nothing"
        content = body_content(body)
        value = "tombstone" if len(body) <= BODY_HEADER_BYTES else content[1:25].decode(errors="replace").rstrip(".")
        return f"{value} {self._version(body_version(body))}"


class Prepare(NamedTuple):
    """An item of a `PrepareBatch`."""

    number: int
    key: bytes
    ballot: bytes


class Read(NamedTuple):
    """An item of a `ReadBatch`."""

    number: int
    key: bytes


class Acknowledged(NamedTuple):
    """An empty entry of a `BatchReply`."""

    number: int


def unbatched(batch: m.PrepareBatch | m.AcceptBatch | m.ReadBatch | m.BatchReply) -> list[Any]:
    """Return a message for each item of a batch."""
    number = partial(item_number, batch.number)
    if isinstance(batch, m.PrepareBatch):
        return [Prepare(number(at), key, ballot) for at, (key, ballot, _) in enumerate(batch.items)]
    if isinstance(batch, m.AcceptBatch):
        return [m.Accept(number(at), batch.epoch, *item) for at, item in enumerate(batch.items)]
    if isinstance(batch, m.ReadBatch):
        return [Read(number(at), key) for at, (key,) in enumerate(batch.items)]
    acks = [(number(at), ack) for at, ack in enumerate(batch.acks) if ack is not None]
    return [m.Digest(*each) if each[1] else Acknowledged(each[0]) for each in acks]


_FORMATTERS: Final[dict[type, Callable[[Notation, Any], str]]] = {
    Prepare: lambda notation, message: notation.ballot(message.ballot),
    m.Promise: Notation._promise,
    m.Accept: Notation._accept,
    m.Accepted: lambda notation, message: (
        f"with overlay {notation._body(message.overlay[1:])}" if message.overlay else ""
    ),
    m.Nack: lambda notation, message: notation.ballot(message.promised),
    m.Commits: lambda notation, message: ", ".join(map(notation.ballot, message.commits[1::2])),
    m.SyncCommit: lambda notation, message: notation.ballot(message.ballot),
    m.Hints: Notation._records,
    m.Records: Notation._records,
    m.UnknownBallot: lambda notation, message: notation.ballot(message.ballot),
    m.Read: lambda notation, message: "full state",
    Read: lambda notation, message: "digest",
    m.Digest: Notation._digest,
    m.Entry: lambda notation, message: notation._body(message.entry[1:]),
    m.Entries: lambda notation, message: ", ".join(notation._body(entry[1:]) for entry in message.entries),
    m.EntriesReply: lambda notation, message: "as a stand-in" if message.is_standing_in else "",
    m.Written: lambda notation, message: "superseded" if message.superseded else "",
    m.Refused: lambda notation, message: str(message.code),
    m.Failed: lambda notation, message: f"{message.code}, {message.outcome}",
    m.ItemReply: lambda notation, message: notation._body(message.body),
    m.Conflict: lambda notation, message: notation._body(message.body),
    m.Applied: lambda notation, message: notation._version(message.payload[:VERSION_BYTES]),  # it may be a CRDT's body
    m.TimestampReply: lambda notation, message: notation._version(message.stamp[1:]),
    m.Mutate: lambda notation, message: f"attempt {message.attempt}",
    m.Get: lambda notation, message: "strong" if message.strong else f"eventual r={message.r}",
    m.Write: lambda notation, message: f"w={message.w}" + (" with timestamp" if message.stamp else ""),
}
