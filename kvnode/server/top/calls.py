"""Describes a client's request for `kvnode top`: who sent it, its kind, its key or prefix, and its work.

Nothing here keeps a value. All names come from the client and may be invalid, so each is cut to a fixed length.
"""

from __future__ import annotations

from typing import Any, Final, cast

from kvclient.wire.handshake import PROGRAM_CHARACTERS_MAX, HelloFields
from kvnode.core.client_load import KEY_LOAD, PAGE_LOAD, PROCESS, Client, Sample
from kvnode.server import messages as m
from kvnode.server.net.connection import SocketLink

NAME_BYTES_MAX: Final = 160
"""A longer store and key are kept as a prefix of this length."""
WATCH: Final = "watch"
STATUS: Final = "status"
_INSTANCE_CHARACTERS_MAX: Final = 16
_PID_LIMIT: Final = 1 << 32
_WRITES: Final = frozenset((m.Mutate, m.Write, m.Merge))
_FOR_ONE_KEY: Final = frozenset((m.Get, m.SessionGet, m.Mutate, m.Write, m.Merge, m.Explain))
_BACKUP: Final = frozenset(
    (m.TakeSnapshot, m.TakeMarkedSnapshot, m.KeepSnapshot, m.ReadSnapshot, m.ListChanges, m.LookUpRows)
)


def identify(link: SocketLink) -> Client:
    """Return the client of a connection. Its handshake need not name a program or a process id."""
    hello = cast(HelloFields, link.greeting)
    program = hello.get("program", "")[:PROGRAM_CHARACTERS_MAX]
    pid = hello.get("pid", 0)
    return Client(
        "" if link.user is None else link.user.name,
        link.address.removeprefix("::ffff:"),
        _printable(program),
        pid if pid < _PID_LIMIT else 0,
        _printable((hello.get("instance") or hello.get("client", ""))[:_INSTANCE_CHARACTERS_MAX]),
        PROCESS,
    )


def _printable(text: str) -> str:
    return text if text.isprintable() else "".join([each if each.isprintable() else "?" for each in text])


def describe(message: Any, kind: str, position: float) -> Sample:
    """Return a sample, without load, of a request that the node's statistics count as `kind`.

    `position`, which is at least 0 and below 1, selects one of the keys of a `GetMany`.
    """
    if type(message) in _FOR_ONE_KEY:
        return _sample(kind, message.name, is_prefix=False)
    if isinstance(message, m.GetMany):
        names = message.names
        return _sample("get_many", names[int(position * len(names))] if names else b"", is_prefix=False)
    if isinstance(message, m.GetTimestamp):  # it counts only if it fails, and then no write follows
        return _sample("eventual put", message.name, is_prefix=False)
    if isinstance(message, m.Scan):
        name = f"{message.store[:NAME_BYTES_MAX]}\0{message.prefix[:NAME_BYTES_MAX]}" if message.store else ""
        return _sample("count" if message.options & m.SCAN_COUNT else "scan", name.encode(), is_prefix=True)
    if isinstance(message, m.Watch):
        return _sample(WATCH, message.name, is_prefix=False)
    if isinstance(message, (m.WatchPrefix, m.ReadVersions)):
        return _sample(WATCH, message.name, is_prefix=True)
    return _sample("backup" if type(message) in _BACKUP else STATUS, b"", is_prefix=False)


def _sample(kind: str, name: bytes, *, is_prefix: bool) -> Sample:
    if len(name) > NAME_BYTES_MAX:
        return Sample(kind, name[:NAME_BYTES_MAX], True, 0.0)
    return Sample(kind, name, is_prefix, 0.0)


def value_bytes(message: Any) -> int:
    """Return the size of the value that a request carries."""
    return len(message.content) if type(message) in _WRITES else 0


def scan_load(reply: Any) -> float:
    """Return the load of the page of a scan, a count or a backup, or 0 for any other reply."""
    if isinstance(reply, (m.Page, m.SnapshotPage)):
        return PAGE_LOAD + KEY_LOAD * len(reply.rows)
    if isinstance(reply, m.Counted):
        return PAGE_LOAD + KEY_LOAD * reply.keys
    return 0.0


def calls_in(reply: Any) -> int:
    """Return how many calls a reply completes. The keys that an `ItemsReply` omits count when they are read again."""
    if isinstance(reply, m.ItemsReply):
        answered = 0
        for body in reply.bodies:  # `list.count` would make a slow comparison for each
            if body is not None:
                answered += 1
        return answered
    return 1
