"""Row deltas: a key's new state, encoded without the values that its stored row already holds (R95).

A replica that accepts a tombstone must keep the old value until the tombstone is committed. A delta records that step
without writing the value again. It is stored separately from the row, as a metadata value, and contains the ballots of
the row that it applies to. If a crash leaves a delta behind after its row has changed, it therefore has no effect.
Only a row that is replaced by its own eventual write can still match, so its delta must be removed explicitly (R42).

A key's state has up to three values: the accepted one, the committed one and the latest eventual write. If the row
already holds a value with the same content, the delta stores only a reference to it, with the new version and times.
Otherwise the delta stores the whole value.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvclient.wire.values import BODY_HEADER_BYTES, Ballot
from kvnode.core.model.record import ENTRY_BODY_AT, NO_RECORD, Entry, KeyState, Record, entry_version
from kvnode.server.storage.row_codec import raise_damaged

PREFIX: Final = "delta/"
"""Name prefix of the metadata values that hold deltas. The row's key follows in hexadecimal."""
SHARED_BYTES_MIN: Final = 512
"""Minimum size of a value for which a delta is used to avoid rewriting the value.

Rewriting a smaller value costs less than writing a delta and removing it later.
"""

_CONTENT_AT: Final = (BODY_HEADER_BYTES, BODY_HEADER_BYTES, ENTRY_BODY_AT + BODY_HEADER_BYTES)
"""The offset of the content in each of a state's three values: the accepted one, the committed one and the overlay."""
_INLINE: Final = -1
"""The source of a value that the delta holds in full."""


class _Delta(msgspec.Struct, array_like=True):
    base: list[bytes]
    """The `_fingerprint` of the row to which the delta applies."""
    ballots: tuple[bytes, bytes, bytes]
    bodies: list[tuple[bytes, int]]
    """For each of the three values: its first bytes, and the index of the row's value whose content follows them."""
    dedup_tables: tuple[bytes, bytes]
    is_settled: bool
    anchored_ms: int
    """Only releases up to 0.13 use this, and they require it."""


def name_of(key: bytes) -> str:
    """Return the metadata name under which the delta of the row `key` is kept."""
    return PREFIX + key.hex()


def key_of(name: str) -> bytes:
    """Return the row key of a delta, given the delta's metadata name."""
    return bytes.fromhex(name[len(PREFIX) :])


def encode(base: KeyState, state: KeyState) -> bytes:
    """Encode `state` as a delta that refers to the large values of the stored row `base` instead of repeating them.

    Return empty bytes if a delta does not help, because `state` has no large value, or one that `base` lacks.
    """
    held = _contents(base)
    bodies: list[tuple[bytes, int]] = []
    for body, content, at in zip(_bodies(state), _contents(state), _CONTENT_AT, strict=True):
        if len(content) < SHARED_BYTES_MIN:
            bodies.append((body, _INLINE))
        elif content in held:
            bodies.append((body[:at], held.index(content)))
        else:
            return b""
    if all(source == _INLINE for _, source in bodies):
        return b""
    ballots = (state.promised, state.accepted_ballot, state.committed_ballot)
    dedup_tables = (state.accepted.dedup_table, state.committed.dedup_table)
    delta = _Delta(_fingerprint(base), ballots, bodies, dedup_tables, state.settled, anchored_ms=0)
    return msgspec.msgpack.encode(delta)


def apply(key: bytes, base: KeyState, encoded: bytes) -> KeyState:
    """Apply an encoded delta to the row `base`, and return the key's new state.

    Return `base` itself if the delta was made for another version of the row. Raises DamagedRow if the delta is
    malformed.
    """
    try:
        delta = msgspec.msgpack.decode(encoded, type=_Delta)
        if delta.base != _fingerprint(base):
            return base
        held = _contents(base)
        accepted, committed, overlay = (
            head if source == _INLINE else head + held[source] for head, source in delta.bodies
        )
    except msgspec.DecodeError, ValueError, IndexError:
        raise_damaged(key, "has a delta that this version cannot read")
    promised, accepted_ballot, committed_ballot = map(Ballot, delta.ballots)
    return KeyState(
        promised,
        accepted_ballot,
        Record(accepted, delta.dedup_tables[0]) if accepted else NO_RECORD,
        committed_ballot,
        Record(committed, delta.dedup_tables[1]) if committed else NO_RECORD,
        Entry(overlay),
        delta.is_settled,
    )


def _bodies(state: KeyState) -> tuple[bytes, bytes, bytes]:
    return state.accepted.body, state.committed.body, state.overlay


def _contents(state: KeyState) -> list[bytes]:
    return [body[at:] for body, at in zip(_bodies(state), _CONTENT_AT, strict=True)]


def _fingerprint(state: KeyState) -> list[bytes]:
    """Return a list that identifies a key's state: its three Paxos ballots and the version of its eventual write.

    The values themselves are not needed, because each ballot and each version belongs to only one value.
    """
    return [state.promised, state.accepted_ballot, state.committed_ballot, entry_version(state.overlay)]
