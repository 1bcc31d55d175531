"""Compare a settled node's due index with its rows (R254). Each function describes a difference, or returns "".

They read the index from the disk, by its format (docs/development/formats.md), and not through `DueIndex`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvclient.wire.values import body_expires_ms, body_is_absent
from kvnode.core.model import dedup
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import name_of
from kvnode.core.model.version import ballot_ms
from kvnode.core.paxos.register import visible_body
from kvnode.testing.simulation.world import SimHost

_DIGITS: Final = 19
_WEEK_MS: Final = 7 * 86_400_000
_LATE_MS: Final = 100_000
"""An entry may be this late, because a batch lags and an expired value may wait for it."""


class _Entry(NamedTuple):
    key: bytes
    due_ms: int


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
        if due_ms is None or due_ms > host.clock.wall_ms() + _WEEK_MS - _LATE_MS:
            continue
        if not any(entry.key == key and entry.due_ms <= due_ms + _LATE_MS for entry in entries):
            missing.append(repr(name_of(key)))
    return ", ".join(missing)


def needless_entries(host: SimHost) -> str:
    """Describe the entries that are overdue or too distant, or whose key is another node's."""
    view, now_ms = host.node.view, host.clock.wall_ms()
    wrong = []
    for each in _entries(host):
        if view.of_key(each.key).owners[:1] != (view.local,):
            wrong.append(f"{name_of(each.key)!r} is not its key")
        if not now_ms <= each.due_ms <= now_ms + _WEEK_MS + _LATE_MS:
            wrong.append(f"{name_of(each.key)!r} is due in {each.due_ms - now_ms} ms")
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
    return max(dedup.ends_ms(state.committed.dedup_table), ballot_ms(state.committed_ballot)) + _grace_ms(host, key)


def _grace_ms(host: SimHost, key: bytes) -> int:
    return 1000 * host.node.view.of_key(key).store.gc_grace_s + 2 * host.config.limits.max_offset_ms


def _entries(host: SimHost) -> list[_Entry]:
    entries = []
    for name, packed in host.engine.scan_meta("due/"):
        due_ms, end = int(name.partition("\0")[2][:_DIGITS]), 0
        while end < len(packed):
            start = end + 2
            end = start + int.from_bytes(packed[end:start], "big")
            entries.append(_Entry(packed[start:end], due_ms))
    return entries
