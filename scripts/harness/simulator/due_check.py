"""Compare a settled node's due index with its rows (R254). Each function describes a difference, or returns "".

They read the index from the disk, by its format (docs/development/formats.md), and not through `DueIndex`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvclient.wire.values import body_expires_ms, body_is_absent
from kvnode.core.model import dedup
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import name_of, prefix_of
from kvnode.core.paxos.register import visible_body
from kvnode.testing.simulation.world import SimHost

_DIGITS: Final = 19


class _Entry(NamedTuple):
    key: bytes
    due_ms: int
    place: str
    """The start of the entry's name, which its pointer holds, or "" in a store's lane."""


def unfreed_values(host: SimHost) -> str:
    """Describe the expired or deleted values that the node still stores, although it is their primary."""
    now_ms = host.clock.wall_ms()
    left = []
    for key, state in _own_rows(host).items():
        body = visible_body(state)
        if state.overlay if body_is_absent(body) else 0 < body_expires_ms(body) <= now_ms:
            left.append(repr(name_of(key)))
    return ", ".join(left)


def missing_entries(host: SimHost) -> str:
    """Describe the keys that the node must purge, but whose entry is missing or comes too late."""
    entries = _entries(host)
    missing = []
    for key, state in _own_rows(host).items():
        due_ms = _due_ms(host, key, state)
        if due_ms is None or _is_left_to_walk(host, key, due_ms):
            continue
        if not any(entry.key == key and entry.due_ms <= due_ms for entry in entries):
            missing.append(repr(name_of(key)))
    return ", ".join(missing)


def _is_left_to_walk(host: SimHost, key: bytes, due_ms: int) -> bool:
    """Return whether a requested walk will find `key` by `due_ms`. A full disk has then refused its entry."""
    background = host.node.background
    walk = background.walker._requested[background.purge]._waiting.get(prefix_of(key))
    if walk is None or not walk.start <= key < walk.end:
        return False
    return walk.due_s - host.clock.monotonic_s() <= (due_ms - host.clock.wall_ms()) / 1000 + 1


def needless_entries(host: SimHost) -> str:
    """Describe the entries that are overdue or whose key has gone or moved, and pointers that match no entry."""
    entries, rows, now_ms = _entries(host), _own_rows(host), host.clock.wall_ms()
    wrong = [f"{name_of(each.key)!r} is not its key" for each in entries if each.key not in rows]
    wrong += [f"{name_of(each.key)!r} is overdue" for each in entries if each.due_ms < now_ms]
    places = {(each.key, each.place) for each in entries if each.place}
    pointers = {
        (name.removeprefix("due/key/").encode("latin-1"), place.decode())
        for name, place in host.engine.scan_meta("due/key/")
    }
    wrong += [f"{name_of(key)!r} has only one of an entry and a pointer" for key, _ in sorted(places ^ pointers)]
    counted = host.node.background.purge._queue._upcoming - {each.key for each in entries}
    wrong += [f"{name_of(key)!r} counts as waiting, but has no entry" for key in sorted(counted)]
    return ", ".join(wrong)


def _own_rows(host: SimHost) -> dict[bytes, KeyState]:
    """Return the latest states of the keys whose primary the node is."""
    view, registers = host.node.view, host.node.registers
    keys = [key for key, _ in host.engine.scan(b"", b"\xff\xfe") if view.of_key(key).owners[:1] == (view.local,)]
    return {key: state for key in keys if visible_body(state := registers.known(key))}


def _due_ms(host: SimHost, key: bytes, state: KeyState) -> int | None:
    """Return when the purge must look at a row, or None if it never must."""
    body = visible_body(state)
    if not body_is_absent(body):
        return body_expires_ms(body) or None
    if state.anchored_ms:
        return state.anchored_ms + _grace_ms(host, key)
    return dedup.ends_ms(state.committed.dedup_table)


def _grace_ms(host: SimHost, key: bytes) -> int:
    return 1000 * host.node.view.of_key(key).store.gc_grace_s + 2 * host.config.limits.max_offset_ms


def _entries(host: SimHost) -> list[_Entry]:
    entries = []
    for lane in ("due/value/", "due/tombstone/"):
        end = len(lane) + _DIGITS
        for name, _ in host.engine.scan_meta(lane):
            entries.append(_Entry(name[end:].encode("latin-1"), int(name[len(lane) : end]), name[:end]))
    for name, packed in host.engine.scan_meta("due/grace/"):
        anchored_ms, end = int(name.partition("\0")[2][:_DIGITS]), 0
        while end < len(packed):
            start = end + 2
            end = start + int.from_bytes(packed[end:start], "big")
            entries.append(_Entry(packed[start:end], anchored_ms + _grace_ms(host, packed[start:end]), ""))
    return entries
