"""A replica's state of a key in messages: the whole of it as a PROMISE, and back; and the sizes of what replicas send.

Decides: which field stands where; both directions live here so that they cannot drift; which parts a register may be
given at all.  Leaves to others: when a state may be shown (`replica`: only what is durable, R6) and what it means
(`core.proposer`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvclient.wire import messages as m
from kvclient.wire.crdt import decode
from kvclient.wire.values import (
    BALLOT_BYTES,
    BODY_HEADER_BYTES,
    ENTRY_ABSENT,
    ENTRY_CRDT,
    NO_BALLOT,
    NO_VERSION,
    Ballot,
    Version,
    body_version,
)
from kvnode.core.model.crdt import is_crdt
from kvnode.core.model.dedup import ENTRY_BYTES as WINDOW_ENTRY_BYTES
from kvnode.core.model.hlc import TIMESTAMP_MAX
from kvnode.core.model.intents import validate_txn_state
from kvnode.core.model.record import Entry, KeyState, Record
from kvnode.core.paxos.proposer import ReplicaState

KEY_BYTES_MIN: Final = 5
"""Partition 2, a store's name of one byte, a zero byte, a key of one byte."""
_FIRST_BYTE_MAX: Final = TIMESTAMP_MAX >> 56


def is_ballot(ballot: bytes) -> bool:
    """Return whether this has the size of a ballot, and a time that a clock can show: one must be found above it."""
    return len(ballot) == BALLOT_BYTES and ballot[0] <= _FIRST_BYTE_MAX


def is_body(body: bytes, at: int = 0) -> bool:
    """Return the same of a body, which begins at `at`, and the two times of its version."""
    return len(body) >= at + BODY_HEADER_BYTES and body[at] | body[at + BALLOT_BYTES] <= _FIRST_BYTE_MAX


def check_ballot(key: bytes, ballot: bytes) -> None:
    """Raise MessageError unless key and ballot have the sizes that they must have."""
    if not is_ballot(ballot) or len(key) < KEY_BYTES_MIN:
        raise m.MessageError(f"a ballot of {len(ballot)} bytes, or of no clock's time, for a key of {len(key)} bytes")


def check_parts(key: bytes, ballot: bytes, body: bytes, window: bytes, entry: bytes) -> None:
    """Raise MessageError unless what another replica holds, a committed record and an entry, has the sizes that it must
    have; either may be missing."""
    check_record(ballot, body, window)
    if entry:
        check_entry(entry)
    if len(key) < KEY_BYTES_MIN:
        raise m.MessageError(f"a key of {len(key)} bytes")


def check_entry(entry: bytes) -> None:
    """Raise MessageError unless an overlay entry has the size that it must have, and a stamp that a clock can show: one
    must be found above it."""
    if not is_body(entry, 1):
        raise m.MessageError(f"an overlay entry of {len(entry)} bytes, or of a time that no clock shows")
    merges = is_crdt(entry, 1)
    if entry[0] > ENTRY_ABSENT | ENTRY_CRDT or merges != bool(entry[0] & ENTRY_CRDT):
        raise m.MessageError(f"an overlay entry with flags {entry[0]}, which do not fit what it holds")
    if merges:
        _check_state(entry, 1)


def _check_state(body: bytes, at: int = 0) -> None:
    """Raise MessageError if nobody can read the value that merges of a body, which begins at `at`."""
    try:
        decode(body[at + BODY_HEADER_BYTES :])
    except ValueError as error:
        raise m.MessageError(str(error)) from None


def check_record(ballot: bytes, body: bytes, window: bytes) -> None:
    """Raise MessageError unless ballot, body and window have the sizes of a record, or none at all.  In a row, or in a
    round, one of another size would stop this node."""
    is_record = is_ballot(ballot) and is_body(body)
    if not (is_record or not (ballot or body)):
        raise m.MessageError(
            f"a record with a ballot of {len(ballot)} bytes and a body of {len(body)}, or of no clock's time"
        )
    if len(window) % WINDOW_ENTRY_BYTES:
        try:
            validate_txn_state(window, WINDOW_ENTRY_BYTES)
        except ValueError as error:
            raise m.MessageError(str(error)) from None
    if is_crdt(body):
        _check_state(body)


def check_records(fields: list[bytes]) -> list[list[bytes]]:
    """Return the records that these fields are (`messages.RECORD_FIELDS`).  Raises MessageError unless each has the
    sizes that it must have."""
    if len(fields) % m.RECORD_FIELDS:
        raise m.MessageError(f"{len(fields)} fields are no records of {m.RECORD_FIELDS} each")
    records = [fields[at : at + m.RECORD_FIELDS] for at in range(0, len(fields), m.RECORD_FIELDS)]
    for record in records:
        check_parts(*record)
    return records


def promise_message(number: int, image: KeyState, floor: Ballot, before: Ballot) -> m.Promise:
    """Return the PROMISE that shows `image`; `before` is the promise that stood until now.  A floor is shown for an
    absent key only (R37)."""
    accepted, committed = image.accepted, image.committed
    return m.Promise(
        number,
        image.accepted_ballot,
        accepted.body,
        accepted.window,
        image.committed_ballot,
        committed.body,
        committed.window,
        image.overlay,
        int(image.settled),
        floor if not (image.accepted_ballot or image.committed_ballot) else NO_BALLOT,
        before,
    )


def _check_accepted(accepted: m.Accepted) -> None:
    if accepted.overlay:
        check_entry(accepted.overlay)


def _check_promise(promise: m.Promise) -> None:
    check_record(promise.accepted_ballot, promise.accepted_body, promise.accepted_window)
    check_record(promise.committed_ballot, promise.committed_body, promise.committed_window)
    if promise.overlay:
        check_entry(promise.overlay)
    for ballot in (promise.floor, promise.promised):
        if ballot and not is_ballot(ballot):
            raise m.MessageError(f"a promise with {m.short_repr(ballot)} for a ballot")


def _check_nack(nack: m.Nack) -> None:
    if not is_ballot(nack.promised):
        raise m.MessageError(f"a refusal with {m.short_repr(nack.promised)} for a ballot")


CHECKS: Final[dict[type[m.Message], Callable[[Any], None]]] = {
    m.Accepted: _check_accepted,
    m.Promise: _check_promise,
    m.Nack: _check_nack,
}
"""What raises MessageError unless an answer to a round or a read has the sizes that it must have."""


def parse_promise(promise: m.Promise) -> ReplicaState:
    """Return the state that a PROMISE shows."""
    return ReplicaState(
        promise.accepted_ballot,
        Record(promise.accepted_body, promise.accepted_window),
        promise.committed_ballot,
        Record(promise.committed_body, promise.committed_window),
        Entry(promise.overlay),
        bool(promise.settled),
        promise.floor,
    )


def to_key_state(state: ReplicaState) -> KeyState:
    """Return the image that a state shows."""
    return KeyState(
        state.accepted_ballot,
        state.accepted_ballot,
        state.accepted,
        state.committed_ballot,
        state.committed,
        Entry(state.overlay),
        state.settled,
    )


def spread_version(state: ReplicaState, shown: bytes) -> Version:
    """Return the version of the body that a state shows, by which a replica is ahead of others or behind; that of a
    settled tombstone is none (R38)."""
    return NO_VERSION if state.settled and shown == state.committed.body else body_version(shown)
