"""Convert a message trace (`kvnode.server.process.message_trace`) into the labelled arrows of a sequence diagram."""

from __future__ import annotations

import json
import re
from io import BytesIO
from typing import Any, NamedTuple

import msgpack  # type: ignore[import-untyped]

from kvclient import content
from kvclient.internal import item_from_body
from kvclient.wire.frames import pack
from kvclient.wire.integers import OPERAND_BYTES, operand_unpack
from kvnode.server import messages as m
from kvnode.server.cluster.batching import item_number
from kvnode.server.process.message_trace import TraceRecord

CLIENT_REQUESTS: m.Kinds = (m.Get, m.SessionGet, m.Write, m.Mutate, m.Merge)
DEFAULT_KINDS: m.Kinds = (
    *CLIENT_REQUESTS,
    m.Forward,
    m.Read,
    m.Entry,
    m.Entries,
    m.Accept,
    m.PrepareBatch,
    m.AcceptBatch,
    m.ReadBatch,
    m.Prewrite,
    m.CheckTxnStatus,
    m.ResolveIntent,
)
"""The request types drawn by default. Heartbeats, timestamps, commits and repair traffic would clutter the diagram."""
_REPLIES: m.Kinds = (
    *m.CLIENT_REPLIES, m.Promise, m.Accepted, m.Nack, m.UnseenOverlay, m.Refused, m.Digest, m.Written,
    m.ForwardReply, m.HintsReply, m.TreeDiff, m.TreeKeysReply, m.RecordsReply,
    m.ProgressReply, m.EntriesReply, m.BatchReply,
)  # fmt: skip
_ERRORS: m.Kinds = (m.Failed, m.Refused, m.Conflict, m.ConflictAt, m.Nack)
_CHECKS = {m.CHECK_NONE: "(strong)", m.CHECK_ETAG: "if unchanged", m.CHECK_ABSENT: "if absent"}
_LABELS: dict[type, str] = {
    m.Applied: "ok",
    m.Promise: "key state",  # also the reply to a Read
    m.PrepareBatch: "prepare",
    m.ReadBatch: "read",
}
_read = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REQUESTS, m.CLIENT_REPLIES, m.BETWEEN_NODES)


class Arrow(NamedTuple):
    """One message in a sequence diagram, or a note across the diagram if `source` and `target` are empty."""

    source: str
    target: str
    label: str
    has_arrived: bool = True
    message: Any = None

    @property
    def is_reply(self) -> bool:
        """Whether the message is a reply to a request."""
        return isinstance(self.message, _REPLIES)

    @property
    def is_error(self) -> bool:
        """Whether the message reports a failure, a rejection or a failed condition."""
        reply = self.message.answer if isinstance(self.message, m.ForwardReply) else self.message
        return isinstance(reply, _ERRORS)


def parse_trace(trace: bytes, nodes: list[str], kinds: m.Kinds) -> list[Arrow]:
    """Convert a message trace to the arrows of a sequence diagram.

    The result has the requests of the types in `kinds`, their replies, and the trace's notes. Messages are sorted by
    arrival time. A message that never arrived is placed at the time when it was sent.
    """
    # The trace has a message twice, when it is sent and when it arrives. The arrival replaces the first arrow by None.
    arrows: list[Arrow | None] = []
    requests: dict[tuple[str, str, int], m.Message] = {}  # by source, target and request number
    in_flight: dict[tuple[str, str, bytes], list[int]] = {}  # the positions in `arrows` of equal messages
    for source, target, has_arrived, payload in map(TraceRecord._make, msgpack.Unpacker(BytesIO(trace))):
        if not source:
            arrows.append(Arrow("", "", payload.decode()))
            continue
        for message in _read(payload):
            number = getattr(message, "number", 0)
            is_awaited = isinstance(message, _REPLIES) and (target, source, number) in requests
            if not (is_awaited or isinstance(message, kinds)):
                continue
            if isinstance(message, m.BatchReply) and message.acks == [None]:  # an ordinary reply stands for it
                continue
            sent = in_flight.setdefault((source, target, pack(message)), [])
            if not has_arrived:
                sent.append(len(arrows))
            elif sent:
                arrows[sent.pop(0)] = None
            elif source in nodes:  # sent before the recording started
                continue
            if not is_awaited:
                numbers = [item_number(number, at) for at in range(len(getattr(message, "items", ())))]
                requests.update({(source, target, each): message for each in (number, *numbers)})
            label = format_label(message)
            if isinstance(message, m.BatchReply) and len(message.acks) == 1:
                label = "digest" if isinstance(requests.get((target, source, number)), m.ReadBatch) else "key state"
            arrows.append(Arrow(source, target, label, has_arrived or target not in nodes, message))
    return [arrow for arrow in arrows if arrow]


def format_label(message: m.Message) -> str:
    """Return a short description of a message, for use as an arrow label."""
    match message:
        case m.Get():
            how = " (strong)" if message.strong else f" (r={message.r})" if message.r > 1 else ""
            return f"get {_key(message.name)}{how}"
        case m.SessionGet():
            return f"get {_key(message.name)} (session)"
        case m.Write():
            return _change(m.PUT if message.content else m.DELETE, message)
        case m.Merge():
            return _change(message.action, message)
        case m.Mutate():
            return f"{_change(message.action, message)} {_CHECKS[message.check]}"
        case m.Forward(request=inner) | m.ForwardReply(answer=inner):
            return format_label(inner)
        case m.ItemReply():
            return _value(message.body)
        case m.Conflict() | m.ConflictAt():
            return f"conflict: value is {_value(message.body)}"
        case m.Failed() | m.Refused():
            return f"error: {message.code}"
        case m.Entry() | m.Entries():
            entries = message.entries if isinstance(message, m.Entries) else [message.entry]
            return f"replicate {', '.join(_value(entry[1:]) for entry in entries)}"
        case m.Accept():
            return f"accept {_value(message.body)}"
    return _LABELS.get(type(message)) or re.sub(r"\B(?=[A-Z])", " ", type(message).__name__).lower()


def _change(action: int, message: m.Write | m.Merge | m.Mutate) -> str:
    key = _key(message.name)
    operand = message.content
    if action not in (m.PUT, m.ADD, m.REMOVE):
        return f"delete {key}" if action == m.DELETE else "transaction"
    is_sum = action == m.ADD and len(operand) == OPERAND_BYTES and not content.is_json(operand)
    value = _short(operand_unpack(operand)[0] if is_sum else content.decode(operand))
    return {m.PUT: f"put {key} = {value}", m.ADD: f"add {value} to {key}", m.REMOVE: f"remove {value}"}[action]


def _key(name: bytes) -> str:
    return name.partition(b"\0")[2].decode()


def _value(body: bytes) -> str:
    item = item_from_body("", body)
    return "not found" if item is None else _short(item.value)


def _short(value: Any) -> str:
    text = json.dumps(sorted(value) if isinstance(value, set | frozenset) else value, default=repr)
    return text if len(text) <= 24 else f"{text[:21]}..."
